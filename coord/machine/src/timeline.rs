//! What a restore or a recovery changes in the state (decision 66).
//!
//! The lost cluster has issued revisions and granted leases that this state does not know. So numbers jump ahead, the
//! known leases only run out, and no new one is granted until the holders of all of them have had time to notice.

use quorate::members::{MARGIN, Timeline};
use quorate_coord_api::pb::{command::TimelineState, etcdserverpb::DeleteRangeRequest};

use super::Machine;

/// How long no lease is granted, in milliseconds. Replicas must agree on it.
const PAUSE_MS: u64 = 60_000;

impl Machine {
    /// Returns the cluster's timeline.
    #[must_use]
    pub const fn timeline(&self) -> Timeline {
        self.members.list().timeline()
    }

    /// Returns the first revision after `revision` from which a watch can start, if it cannot start at that one.
    #[must_use]
    pub fn compacted_after(&self, revision: i64) -> Option<i64> {
        if revision < self.compacted() {
            return Some(self.compacted());
        }

        // A client that has seen just what this state has may go on. Any other has seen changes that are lost.
        let last_seen = revision.saturating_sub(1);
        self.store.jump_over(last_seen).map(|jump| jump.to).filter(|end| *end > revision)
    }

    /// Returns the revision that is `count` revisions back, not counting those that were skipped.
    #[must_use]
    pub fn revision_before(&self, count: i64) -> i64 {
        let mut revision = self.revision().saturating_sub(count);
        for jump in self.store.jumps().iter().rev() {
            if revision < jump.to {
                revision = revision.saturating_sub(jump.to - jump.from);
            }
        }
        revision
    }

    /// Follows the entry that has begun a timeline.
    pub(super) fn begin_timeline(&mut self) {
        let floor = self.timeline().floor;
        let revision = self.revision().cast_unsigned();
        let target = if floor > revision { floor } else { revision.saturating_add(MARGIN) };
        self.store.jump_to(i64::try_from(target).unwrap_or(i64::MAX));
        self.messaging.skip_sequences_to(floor);

        self.resumes_at = self.now().saturating_add(PAUSE_MS);
        self.leases.inherit();
        self.release_locks();
    }

    /// Ends the pause once its time has passed.
    pub(super) fn resume_if_due(&mut self) {
        if self.timeline().is_paused && self.now() >= self.resumes_at {
            self.members.resume();
        }
    }

    /// Deletes the keys of locks and elections. Their holders may have released them since, and others taken them.
    fn release_locks(&mut self) {
        let mut keys = Vec::new();
        for id in self.leases.ids() {
            // etcd's clients name such a key after its lease, with Go's `%x`.
            let suffix = format!("/{}{:x}", if id < 0 { "-" } else { "" }, id.unsigned_abs());
            keys.extend(self.leases.bound(id).filter(|key| key.ends_with(suffix.as_bytes())));
        }

        let mut change = self.change(false);
        for key in keys {
            change.delete_range(&DeleteRangeRequest { key, ..DeleteRangeRequest::default() });
        }
        change.commit();
    }

    /// Returns the part of a snapshot that only a restored or recovered state has.
    pub(super) fn timeline_state(&self) -> Option<TimelineState> {
        let state = || TimelineState { jumps: self.store.jumps().to_vec(), resumes_at: self.resumes_at };
        (self.timeline().number > 0).then(state)
    }

    /// Takes that part from a snapshot. Returns `None` if it is invalid.
    pub(super) fn set_timeline_state(&mut self, state: &TimelineState) -> Option<()> {
        let ends: Vec<i64> = state.jumps.iter().flat_map(|jump| [jump.from, jump.to]).collect();
        let is_valid = ends.is_sorted() && ends.iter().all(|end| (1..=self.revision()).contains(end));
        is_valid.then(|| {
            self.store.set_jumps(state.jumps.clone());
            self.resumes_at = state.resumes_at;
        })
    }
}
