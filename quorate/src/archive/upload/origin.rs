//! Finds out whether a segment has this cluster's entries, or those of a copy.
//!
//! A node compares it with its log. Where that is compacted, it goes by the [writers](Writer) in the inventory.

use quorate_core::{EntryKind, Index, Term};
use quorate_runtime_tokio::{FeedError, FeedItem};

use super::{Uploader, check::End};
use crate::archive::{
    Segment,
    format::Fingerprint,
    inventory::{Gap, Position, Writer},
    names::SegmentName,
    objects::ReadError,
};

/// Whose entries a segment has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Own,
    Foreign,
    /// It cannot be read, or neither the log nor the inventory can tell.
    Unknown,
}

impl Uploader {
    /// Records that this node uploads in `term`, after the `end` that it has compared. Returns the id for its segments.
    pub(super) async fn record_writer(&self, term: Term, end: &End) -> Result<u64, String> {
        let is_own = |segment: &SegmentName| segment.last <= self.state().own.index;
        let after = end.segment().filter(is_own).map(Position::end_of);

        // Two copies do not elect their leaders in the same nanosecond.
        let writer = Writer { id: self.clock.own().as_nanos() as u64, term: term.0, after };
        self.update(&|inventory| inventory.add_writer(writer)).await?;

        let recorded = self.inventory.known().writers.iter().find(|it| it.term == term.0).map(|it| it.id);
        recorded.ok_or_else(|| "this node no longer leads".to_owned())
    }

    /// Notes that the archive is this cluster's up to the end of `segment`.
    pub(super) fn note_own(&self, segment: SegmentName) {
        let own = &mut self.state().own;
        if segment.last > own.index {
            *own = Position { index: segment.last, time: segment.time.max(own.time) };
        }
    }

    /// Returns the origin of `last`, which is the last segment of the `end`.
    pub(super) async fn origin_of_end(&self, last: SegmentName, end: &End) -> Result<Origin, String> {
        let inventory = self.inventory.known();
        let is_recorded = |segment: &SegmentName| {
            inventory.writers.iter().any(|it| it.after == Some(Position::end_of(*segment)))
        };
        end.catalog.segments.keys().copied().filter(is_recorded).for_each(|segment| self.note_own(segment));

        let origin = match self.origin_of(last).await? {
            Origin::Unknown if is_recorded(&last) => Origin::Own,
            origin => origin,
        };
        if origin == Origin::Own {
            self.note_own(last);
        }
        Ok(origin)
    }

    async fn origin_of(&self, name: SegmentName) -> Result<Origin, String> {
        if let Some((_, origin)) = self.state().compared.filter(|(compared, _)| *compared == name) {
            return Ok(origin);
        }
        if !self.objects.has_key(name.key) {
            return Ok(Origin::Unknown);
        }

        // The segment also has the fingerprint of the entry before its first.
        let first = (name.first - 1).max(1);
        let own = self.own_entries(first, name.last).await.map_err(|error| error.to_string())?;

        // The first entry of a term is the same in every copy, so a few such entries prove nothing.
        let mut compared = own.runs.iter().flatten().take_while(|entry| entry.id.index.0 <= name.last);
        let is_conclusive =
            compared.any(|entry| entry.id.index.0 == first || entry.kind == EntryKind::Command);

        let origin = match self.objects.get_segment(self.cluster, name).await {
            Ok(segment) if segment.contradicts(&own) => Origin::Foreign,
            Ok(_) if is_conclusive => Origin::Own,
            Ok(segment) => self.origin_by_writer(segment.writer).await?,
            Err(ReadError::Unavailable(why)) => return Err(why),
            // No restore can pass this segment, so the later entries need a new full backup.
            Err(ReadError::Unusable(why)) => {
                let gap = Gap { after: self.position_before(name.first), last: name.last };
                self.record_gap(gap, &why).await?;
                Origin::Unknown
            }
        };

        self.state().compared = Some((name, origin));
        Ok(origin)
    }

    /// Returns the origin of the entries that have left this node's log, in a segment of the writer `id`.
    async fn origin_by_writer(&self, id: u64) -> Result<Origin, String> {
        // A read after the listing has every writer of this cluster that the listing can show.
        let inventory = self.inventory.read().await.map_err(|error| error.to_string())?;
        let base = self.raft.status().await.map_err(|error| error.to_string())?.raft.base;

        Ok(match inventory.writers.iter().find(|writer| writer.id == id) {
            // The last of those entries is from that leader, so all match its log (§5.3).
            Some(writer) if writer.term == base.term.0 => Origin::Own,
            // This cluster may be a copy from that term, in which the original has gone on.
            Some(_) => Origin::Unknown,
            None if id == 0 => Origin::Unknown,
            None => Origin::Foreign,
        })
    }

    /// Returns this node's entry at `index`, if it still has it.
    pub(super) async fn own_entry(&self, index: u64) -> Result<Option<Fingerprint>, FeedError> {
        let FeedItem::Entries(entries) = self.raft.subscribe(Index(index)).max_bytes(1).next().await? else {
            return Ok(None);
        };
        Ok(entries.runs().iter().flatten().find(|entry| entry.id.index.0 == index).map(Fingerprint::of))
    }

    /// Returns this node's entries from `first` to at least `last`, as far as it still has them.
    async fn own_entries(&self, first: u64, last: u64) -> Result<Segment, FeedError> {
        let mut feed = self.raft.subscribe(Index(first));
        let mut runs = Vec::new();

        while feed.position().0 <= last {
            match feed.next().await? {
                FeedItem::Entries(entries) => runs.extend_from_slice(entries.runs()),
                FeedItem::Gap { .. } => runs.clear(),
            }
        }
        Ok(Segment::untimed(runs))
    }
}
