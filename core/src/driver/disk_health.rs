//! Detects a leader whose store has stalled, so that another node can take over.
//!
//! A leader sends appends without waiting for its own disk, so its followers would keep committing and never
//! start an election. But the leader can make nothing durable, and whatever depends on that would wait forever.

use core::time::Duration;

use crate::{Instant, Membership, RoleKind, WriteSeq};

/// Tracks whether a leader's outstanding writes make progress, for a driver that writes on another thread.
///
/// [`DiskHealth::poll`] gives up leadership even if every member's store is as slow. A [`Driver`](super::Driver) first asks
/// whether another member is better.
#[derive(Debug)]
pub struct DiskHealth {
    /// How long a leader's store may make no progress, in µs.
    timeout: u64,
    /// The newest write that was sent to the store.
    sent: WriteSeq,
    /// Since when writes have been outstanding without progress.
    since: Option<Instant>,
    response: Response,
}

/// How the current stall has been handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Response {
    None,
    Transferring,
    /// The node has stepped down, or is the only voter.
    Done,
}

impl DiskHealth {
    /// A store counts as stalled once it has made no progress for `timeout`.
    #[must_use]
    pub fn new(timeout: Duration) -> Self {
        Self { timeout: super::micros(timeout), sent: WriteSeq(0), since: None, response: Response::None }
    }

    /// Records that a write was sent to the store.
    #[inline]
    pub fn sent(&mut self, seq: WriteSeq, now: Instant) {
        self.sent = seq;
        self.since.get_or_insert(now);
    }

    /// Records that all writes up to `seq` are durable. Returns the wait in µs, if writes were outstanding.
    #[inline]
    pub fn persisted(&mut self, seq: WriteSeq, now: Instant) -> Option<u64> {
        let waited = self.since.map(|since| now.since(since));

        // Progress ends any stall. The wait starts again for the writes that remain.
        let has_more_writes = seq < self.sent;
        self.response = Response::None;
        self.since = has_more_writes.then_some(now);

        waited
    }

    /// Returns how long writes have been outstanding without progress, in µs.
    pub(super) fn waited(&self, now: Instant) -> u64 {
        self.since.map_or(0, |since| now.since(since))
    }

    pub(super) const fn is_stall(&self, waited: u64) -> bool {
        waited >= self.timeout
    }

    /// Like [`DiskHealth::waited`], if that makes a stall.
    pub(super) fn stalled_for(&self, now: Instant) -> Option<u64> {
        let waited = self.waited(now);
        self.is_stall(waited).then_some(waited)
    }

    /// Returns when the store will count as stalled.
    #[must_use]
    pub fn deadline(&self, role: RoleKind) -> Option<Instant> {
        let is_watching = self.response == Response::None && role == RoleKind::Leader;
        if !is_watching {
            return None;
        }
        self.since.map(|since| since.plus(self.timeout))
    }

    /// Returns the length of the stall if the caller must transfer leadership now. Reports each stall once.
    pub fn poll(&mut self, now: Instant, role: RoleKind, membership: &Membership) -> Option<Duration> {
        let deadline = self.deadline(role)?;
        if now < deadline {
            return None;
        }

        // A sole voter has nobody to hand over to. The stall still counts as handled, because an expired deadline would
        // make the driver spin.
        if membership.voters().len() < 2 {
            self.response = Response::Done;
            return None;
        }

        self.response = Response::Transferring;
        self.since.map(|since| Duration::from_micros(now.since(since)))
    }

    /// Records that a transfer has ended or could not start. Returns `true` if the caller must step down.
    pub fn transfer_ended(&mut self, role: RoleKind) -> bool {
        let failed = self.response == Response::Transferring && role == RoleKind::Leader;
        if failed {
            self.response = Response::Done;
        }
        failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        NodeId,
        RoleKind::{Follower, Leader},
    };

    /// Two writes have been outstanding since time 0, with a timeout of 100 µs.
    fn writing() -> DiskHealth {
        let mut disk = DiskHealth::new(Duration::from_micros(100));
        disk.sent(WriteSeq(1), Instant(0));
        disk.sent(WriteSeq(2), Instant(10));
        disk
    }

    fn voters(count: u64) -> Membership {
        Membership::of_voters((1..=count).map(NodeId))
    }

    #[test]
    fn progress_restarts_the_timeout() {
        let mut disk = writing();
        assert_eq!(disk.deadline(Leader), Some(Instant(100)));
        assert_eq!(disk.persisted(WriteSeq(1), Instant(60)), Some(60));
        assert_eq!(disk.deadline(Leader), Some(Instant(160)));
        assert_eq!(disk.persisted(WriteSeq(2), Instant(70)), Some(10));
        assert_eq!(disk.deadline(Leader), None);
    }

    #[test]
    fn a_stalled_leader_transfers_once_and_steps_down_if_that_fails() {
        let mut disk = writing();
        assert_eq!(disk.poll(Instant(99), Leader, &voters(3)), None);
        assert!(!disk.transfer_ended(Leader), "an unrelated transfer");
        assert_eq!(disk.poll(Instant(100), Leader, &voters(3)), Some(Duration::from_micros(100)));
        assert_eq!(disk.poll(Instant(500), Leader, &voters(3)), None);
        assert!(!disk.transfer_ended(Follower), "the transfer succeeded");
        assert!(disk.transfer_ended(Leader));
        assert!(!disk.transfer_ended(Leader));
    }

    #[test]
    fn a_leader_stays_if_its_store_recovers_during_the_transfer() {
        let mut disk = writing();
        assert!(disk.poll(Instant(100), Leader, &voters(3)).is_some());
        disk.persisted(WriteSeq(1), Instant(110));
        assert!(!disk.transfer_ended(Leader));
    }

    #[test]
    fn followers_and_sole_voters_do_nothing() {
        let mut disk = writing();
        assert_eq!(disk.poll(Instant(500), Follower, &voters(3)), None);
        assert_eq!(disk.poll(Instant(500), Leader, &voters(1)), None);
        assert_eq!(disk.deadline(Leader), None, "an expired deadline would make the driver spin");
    }
}
