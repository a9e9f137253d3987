//! [`Merge`]: reads layers, runs and the base together, in the order of their keys.

use std::{cmp::Ordering, collections::btree_map, ops::Bound};

use redb::AccessGuard;

use super::{
    layer::{Layer, Ranges, Raw},
    store::{ByteRange, ByteTable, Result, Run, RunCursor},
};

/// A key and its row, or `None` for a removed one.
pub(super) type Entry<'a> = (&'a [u8], Option<&'a [u8]>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Direction {
    Forward,
    Backward,
}

impl Direction {
    pub(super) fn take<I: DoubleEndedIterator>(self, items: &mut I) -> Option<I::Item> {
        match self {
            Self::Forward => items.next(),
            Self::Backward => items.next_back(),
        }
    }

    /// Returns the keys that lie ahead of the gap before `key`.
    fn ahead_of(self, key: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
        match self {
            Self::Forward => (Bound::Included(key), Bound::Unbounded),
            Self::Backward => (Bound::Unbounded, Bound::Excluded(key)),
        }
    }

    /// Returns whether `key` lies ahead of the gap before `limit`.
    fn is_beyond(self, key: &[u8], limit: &[u8]) -> bool {
        match self {
            Self::Forward => key >= limit,
            Self::Backward => key < limit,
        }
    }

    /// Compares two keys by which of them comes first.
    fn compare(self, a: &[u8], b: &[u8]) -> Ordering {
        match self {
            Self::Forward => a.cmp(b),
            Self::Backward => b.cmp(a),
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Layer(&'a Layer),
    Run(&'a Run),
    Base(&'a ByteTable),
}

impl<'a> Source<'a> {
    fn cleared(self) -> Option<&'a Ranges> {
        match self {
            Self::Layer(layer) => Some(&layer.cleared),
            Self::Run(run) => Some(run.cleared()),
            Self::Base(_) => None,
        }
    }
}

/// Yields the newest entry of each key, unless a newer source has cleared it.
pub(super) struct Merge<'a> {
    /// Newest first.
    cursors: Vec<(Source<'a>, Cursor<'a>)>,
    /// The positions of the cursors that have an entry. The last one has the next.
    queue: Vec<usize>,
    /// The cleared ranges of each source that has any, with its position.
    cleared: Vec<(usize, &'a Ranges)>,
    direction: Direction,
    /// The key of the current entry. No key is empty.
    key: Vec<u8>,
}

impl<'a> Merge<'a> {
    /// Begins in the gap before the key `from`. The newest of the `sources` comes first.
    pub(super) fn new(
        sources: impl Iterator<Item = Source<'a>>,
        from: &[u8],
        direction: Direction,
    ) -> Result<Self> {
        let mut merge =
            Self { cursors: Vec::new(), queue: Vec::new(), cleared: Vec::new(), direction, key: Vec::new() };

        for (position, source) in sources.enumerate() {
            let cursor = Cursor::open(source, from, direction)?;
            merge.cursors.push((source, cursor));

            if let Some(cleared) = source.cleared()
                && !cleared.is_empty()
            {
                merge.cleared.push((position, cleared));
            }
            merge.enqueue(position);
        }
        Ok(merge)
    }

    /// Moves to the next entry. Returns `false` if there is none until the gap before the key `limit`.
    pub(super) fn advance(&mut self, limit: &[u8]) -> Result<bool> {
        while let Some(&position) = self.queue.last() {
            let (source, cursor) = &mut self.cursors[position];
            let (key, _) = cursor.entry().unwrap_or_default();

            if key == self.key {
                // This is the entry that was found last, or an older one of its key.
                cursor.advance(self.direction)?;
            } else if self.direction.is_beyond(key, limit) {
                break;
            } else if let Some((start, end)) = hiding(&self.cleared, position, key) {
                // All entries of this source in that range are hidden, so skip them at once.
                let beyond = if self.direction == Direction::Forward { end } else { start };
                *cursor = Cursor::open(*source, beyond, self.direction)?;
            } else {
                key.clone_into(&mut self.key);
                return Ok(true);
            }

            self.queue.pop();
            self.enqueue(position);
        }
        Ok(false)
    }

    /// Returns the entry that [`Merge::advance`] has found.
    pub(super) fn entry(&self) -> Entry<'_> {
        self.queue.last().and_then(|position| self.cursors[*position].1.entry()).unwrap_or_default()
    }

    /// Puts a cursor into the queue, unless it has ended. Of two with the same key, the newer source has its turn first.
    fn enqueue(&mut self, position: usize) {
        let key_at = |position: usize| self.cursors[position].1.entry().map(|(key, _)| key);
        let Some(key) = key_at(position) else { return };

        let comes_later = |other: &usize| {
            let other_key = key_at(*other).unwrap_or_default();
            self.direction.compare(other_key, key).then(other.cmp(&position)).is_gt()
        };

        // Most entries come from the same few sources, so the search begins with the cursor that is next.
        let place = self.queue.iter().rposition(comes_later).map_or(0, |later| later + 1);
        self.queue.insert(place, position);
    }
}

/// Returns a range with `key` that a source before `position` has cleared.
fn hiding<'a>(cleared: &[(usize, &'a Ranges)], position: usize, key: &[u8]) -> Option<(&'a Raw, &'a Raw)> {
    cleared.iter().take_while(|(newer, _)| *newer < position).find_map(|(_, ranges)| ranges.covering(key))
}

type Bytes = AccessGuard<'static, &'static [u8]>;

/// The current entry of a source, and those that lie ahead.
enum Cursor<'a> {
    Layer { current: Option<(&'a Raw, &'a Option<Raw>)>, ahead: btree_map::Range<'a, Raw, Option<Raw>> },
    Run(RunCursor),
    Base { current: Option<(Bytes, Bytes)>, ahead: ByteRange },
}

impl<'a> Cursor<'a> {
    fn open(source: Source<'a>, from: &[u8], direction: Direction) -> Result<Self> {
        let mut cursor = match source {
            Source::Layer(layer) => {
                Self::Layer { current: None, ahead: layer.rows.range::<[u8], _>(direction.ahead_of(from)) }
            }
            Source::Run(run) => return run.cursor(from, direction).map(Self::Run),
            Source::Base(base) => {
                Self::Base { current: None, ahead: base.range::<&[u8]>(direction.ahead_of(from))? }
            }
        };

        cursor.advance(direction)?;
        Ok(cursor)
    }

    fn advance(&mut self, direction: Direction) -> Result<()> {
        match self {
            Self::Layer { current, ahead } => *current = direction.take(ahead),
            Self::Run(cursor) => cursor.advance(direction)?,
            Self::Base { current, ahead } => *current = direction.take(ahead).transpose()?,
        }
        Ok(())
    }

    #[inline]
    fn entry(&self) -> Option<Entry<'_>> {
        match self {
            Self::Layer { current, .. } => current.map(|(key, row)| (&key[..], row.as_deref())),
            Self::Run(cursor) => cursor.entry(),
            Self::Base { current, .. } => current.as_ref().map(|(key, row)| (key.value(), Some(row.value()))),
        }
    }
}
