//! Finds the log index of a [`Moment`].

use std::time::SystemTime;

use super::{
    Reader, Segment,
    catalog::Chain,
    format::TOLERANCE,
    names::{SegmentName, micros, show},
};
use crate::error::{Error, Result};

/// Two leaders' clocks may differ by this many µs before a time counts as ambiguous.
const CLOCK_SKEW: u64 = 5_000_000;

/// A point in a cluster's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Moment {
    /// After the log entry with this index. All steps of one entry take effect together, so the state before a
    /// [step](crate::history::Step) is at its index less 1.
    Index(u64),
    /// After the last entry that was committed by this time.
    Time(SystemTime),
    /// After the last entry.
    End,
}

impl Reader {
    /// Returns the index of `moment`.
    ///
    /// # Errors
    /// If exactly that state cannot be restored.
    pub fn index_of(&self, moment: Moment) -> Result<u64> {
        let index = match moment {
            Moment::Index(index) => index,
            Moment::Time(time) => {
                let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                return self.index_at(micros(since_epoch));
            }
            Moment::End => self.last_index(),
        };

        if self.catalog_for(index)?.chains().iter().any(|chain| chain.contains(index)) {
            return Ok(index);
        }

        let what = match moment {
            Moment::End => format!(
                "the last entry, at index {index}, cannot be restored, because earlier ones are missing"
            ),
            _ => format!("index {index} cannot be restored"),
        };
        Err(self.uncovered(&what))
    }

    /// Returns the index of the last entry that was committed by `time`.
    fn index_at(&self, time: u64) -> Result<u64> {
        // Only the whole log shows whether a time occurs twice.
        let mut catalog = self.whole()?.intact();

        // Another leader's segment may take the place of one that cannot be read.
        let mut first_error = None;
        loop {
            let mut unreadable = None;
            match (self.index_in(&catalog.chains(), time, &mut unreadable), unreadable) {
                (Ok(index), _) => return Ok(index),
                (Err(error), None) => return Err(first_error.unwrap_or(error)),
                (Err(error), Some(name)) => {
                    first_error.get_or_insert(error);
                    catalog.segments.remove(&name);
                }
            }
        }
    }

    /// If it fails because of one segment, it names that in `unreadable`.
    fn index_in(&self, chains: &[Chain], time: u64, unreadable: &mut Option<SegmentName>) -> Result<u64> {
        // The archive cannot tell whether anything happened after its last segment.
        let reaches = |chain: &&Chain| chain.segments.iter().any(|segment| segment.time >= time);
        let is_after_end = chains.last().is_some_and(|chain| chain.last_time() < time);
        let why = if is_after_end {
            ", because it is after the last entry. To restore all, choose no time"
        } else {
            ""
        };

        let mut chains = chains.iter().filter(|chain| chain.backup.time <= time).filter(reaches);
        let chain = chains
            .next_back()
            .ok_or_else(|| self.uncovered(&format!("{} cannot be restored{why}", show(time))))?;

        // If no segment is later than `time`, one ends exactly then.
        let first_later = chain.segments.iter().position(|segment| segment.time > time);
        let position = first_later.or_else(|| chain.segments.iter().rposition(SegmentName::has_time));
        let (earlier, later) = chain.segments.split_at(position.unwrap_or_default());

        let is_repeated = later.iter().any(|segment| segment.has_time() && segment.time + CLOCK_SKEW < time);

        // A chain's times are upper bounds, so it may seem to end a little after the next has begun.
        let is_in_another_chain = chains.any(|earlier| earlier.last_time() > chain.backup.time + CLOCK_SKEW);
        if is_repeated || is_in_another_chain {
            return Err(Error::Backup(format!(
                "{} is ambiguous, because later entries have earlier times, as when clocks are set back. Choose an index instead",
                show(time)
            )));
        }

        let mut read = |name| Ok(self.client.read_segment(name).inspect_err(|_| *unreadable = Some(name))?);
        Self::index_within(&read(later[0])?, earlier, chain.backup.index, time, &mut read)
    }

    /// Finds `time` in the marks of `segment`. Its chain has a full backup at `start`, and the `earlier` segments.
    fn index_within(
        segment: &Segment,
        earlier: &[SegmentName],
        start: u64,
        time: u64,
        read: &mut dyn FnMut(SegmentName) -> Result<Segment>,
    ) -> Result<u64> {
        // The last entry that is known to have been committed by `time`.
        let last_timed = earlier.iter().rfind(|segment| segment.has_time());
        let mut index = last_timed.map_or(start, |segment| segment.last);

        // No entry after `index` was committed before this. Only a mark's lower bound shows that: the time of a mark, a
        // segment or a backup may be long after the commits of later entries.
        let mut earliest = 0;

        // Segments may overlap, so the marks of entries that an earlier one has are skipped.
        let before = earlier.last().map_or(start, |segment| segment.last);
        for mark in segment.marks.iter().filter(|mark| mark.last > before) {
            let is_included = mark.time <= time;
            let follows_untimed = index < before;
            if is_included || !follows_untimed {
                earliest = earliest.max(mark.time.saturating_sub(mark.uncertainty));
            }
            if !is_included {
                break;
            }
            index = mark.last;
        }

        let is_within_tolerance = |earliest: u64| earliest + TOLERANCE >= time;
        if is_within_tolerance(earliest) {
            return Ok(index);
        }

        // Entries are committed in order, so the lower bounds of the previous segment hold too.
        if let Some(previous) = last_timed {
            let marks = read(*previous)?.marks;
            if marks.iter().any(|mark| is_within_tolerance(mark.time.saturating_sub(mark.uncertainty))) {
                return Ok(index);
            }
        }
        Err(Error::Backup(format!(
            "{} cannot be restored, because the entries after index {index} were committed at unknown times, perhaps \
             before then. Choose an index, such as {index} for the state before them, or another time",
            show(time),
        )))
    }
}
