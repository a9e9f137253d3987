//! [`ReadAhead`]: the entries of a replay, read somewhat ahead.
//!
//! Whether a step has failed is decided in a later entry. So an entry is only handed out once a later confirmation has been
//! seen, which lets all steps before it stand that have no verdict. If an archive ends first, what has failed on its uploader
//! stays failed.

use std::{collections::VecDeque, time::SystemTime, vec};

use quorate_core::{Entry, StateMachine};

use super::source::Log;
use crate::{
    archive::Segment,
    error::{Error, Result},
    replica::Replica,
};

/// Bounds the memory for a log that has no confirmations.
const MAX_AHEAD_BYTES: usize = 64 << 20;

pub(super) struct ReadAhead {
    /// `None` once it has ended.
    log: Option<Log>,
    /// Why it has ended early. That matters only to a replay that gets there.
    error: Option<Error>,
    /// The current segment comes first, without the runs that have been taken.
    segments: VecDeque<Segment>,
    /// The rest of the current run.
    entries: vec::IntoIter<Entry>,
    ahead_bytes: usize,
    /// In the order of the log.
    confirmations: VecDeque<Confirmation>,
}

/// A comparison of the state that the log confirms.
struct Confirmation {
    /// The index of the comparison.
    comparison: u64,
    /// An index by which the log has confirmed it.
    confirmed_by: u64,
}

impl ReadAhead {
    pub(super) fn new(log: Option<Log>) -> Self {
        Self {
            log,
            error: None,
            segments: VecDeque::new(),
            entries: Vec::new().into_iter(),
            ahead_bytes: 0,
            confirmations: VecDeque::new(),
        }
    }

    /// Returns the entry at `index`, which must be the next, with its time. `replica` learns of the verdicts ahead.
    pub(super) fn peek<M: StateMachine>(
        &mut self,
        index: u64,
        replica: &mut Replica<M>,
    ) -> Result<Option<(&Entry, Option<SystemTime>)>> {
        self.read_ahead(index, replica);

        while self.entries.as_slice().is_empty() {
            let Some(segment) = self.segments.front_mut() else {
                return match &self.error {
                    Some(error) => Err(error.clone()),
                    None => Ok(None),
                };
            };
            let Some(run) = segment.runs.pop() else {
                self.segments.pop_front();
                continue;
            };

            self.ahead_bytes -= run.bytes();
            self.entries = run.entries().collect::<Vec<_>>().into_iter();
        }

        let time_of =
            |entry: &Entry| self.segments.front().and_then(|segment| segment.time_of(entry.id.index));
        Ok(self.entries.as_slice().first().map(|entry| (entry, time_of(entry))))
    }

    /// Takes the entry that [`ReadAhead::peek`] has returned.
    pub(super) fn take(&mut self) -> Option<Entry> {
        self.entries.next()
    }

    /// Returns the last comparison that is known to be confirmed by the entry `index`, or 0.
    pub(super) fn last_confirmed_by(&self, index: u64) -> u64 {
        let last = self.confirmations.iter().rfind(|it| it.confirmed_by <= index);
        last.map_or(0, |it| it.comparison)
    }

    fn read_ahead<M: StateMachine>(&mut self, index: u64, replica: &mut Replica<M>) {
        while self.confirmations.front().is_some_and(|it| it.comparison <= index) {
            self.confirmations.pop_front();
        }

        while self.confirmations.is_empty() && self.ahead_bytes < MAX_AHEAD_BYTES {
            let Some(log) = &mut self.log else { return };
            let mut segment = match log.next().transpose() {
                Ok(Some(segment)) => segment,
                ended => {
                    self.log = None;
                    self.error = ended.err();

                    // No further verdict can come, so what has failed on the uploader stays failed.
                    let failed = self.segments.iter().flat_map(|segment| &segment.failed);
                    let failed_ahead = failed.filter(|step| step.index >= index).copied().collect();
                    replica.checker.skip_undecided(failed_ahead);
                    return;
                }
            };

            for run in &segment.runs {
                self.ahead_bytes += run.bytes();

                let comparison = replica.checker.preview(run);
                let latest = self.confirmations.back().map_or(index, |it| it.comparison);
                if comparison > latest {
                    self.confirmations.push_back(Confirmation { comparison, confirmed_by: run.last().0 });
                }
            }

            // Runs are taken from the end.
            segment.runs.reverse();
            self.segments.push_back(segment);
        }
    }
}
