//! Log compaction and snapshot installation (paper §7).
//!
//! Snapshot data never passes through the core. The core tracks which snapshot is the newest, which peers
//! need it, and when a received one may be installed.

use alloc::boxed::Box;

use crate::{
    Action, Event, Index, LogId, Mode, NodeId, Rebase, Rejected, SendId, SendSnapshot, Snapshot,
    message::{Body, Message},
    raft::{Raft, Role},
};

impl Raft {
    // ---- every node ----

    /// Returns the metadata for a snapshot of a state machine that has applied exactly up to `applied`: the
    /// id of that entry and the membership as of it. [`Raft::membership`] may be newer, and uncommitted.
    ///
    /// Returns `None` if the entry has not been handed to the state machine, or if it precedes the log's base
    /// because a newer snapshot exists.
    #[must_use]
    pub fn snapshot_at(&self, applied: Index) -> Option<Snapshot> {
        if applied > self.handed() {
            return None;
        }

        let term = self.log.term_at(applied)?;
        let membership = self.memberships.at(applied).clone();
        Some(Snapshot { last: LogId::new(term, applied), membership })
    }

    /// Records a durable snapshot at `index`, and removes the entries that it covers except the last `keep`.
    ///
    /// # Errors
    /// If `index` is not yet applied, or a later snapshot exists.
    pub(crate) fn compact(&mut self, index: Index, keep: u64) -> Result<(), Rejected> {
        // A snapshot covers at least one entry, and at least what the previous snapshot and compaction
        // covered. It holds the state machine's state, so it cannot cover an entry that is not applied.
        let from = self.snapshot_id().index.max(self.log.base().index).max(Index(1));
        let applied = self.applying.applied();
        let in_range = (from..=applied).contains(&index);
        let Some(term) = self.log.term_at(index).filter(|_| in_range) else {
            return Err(Rejected::BadSnapshot { snapshot: index, from, applied });
        };

        // Record the membership as of `index` (§7). The current one may come from a later entry that is never
        // committed, and a snapshot cannot be rolled back.
        let membership = self.memberships.at(index).clone();
        self.snapshot = Some(Box::new(Snapshot { last: LogId::new(term, index), membership }));

        // The entries that are kept let a follower that lags slightly catch up without a snapshot.
        let end = Index(index.0.saturating_sub(keep));
        self.compact_log(end);
        Ok(())
    }

    /// Removes the entries up to and including `end`, unless they are already gone.
    fn compact_log(&mut self, end: Index) {
        if end <= self.log.base().index {
            return;
        }
        let Some(term) = self.log.term_at(end) else { return };

        // The id of the last removed entry remains, for the consistency check of the entry after it (§7).
        let base = LogId::new(term, end);
        let membership = self.memberships.at(end).clone();
        self.log.compact(base);
        self.memberships.compact(end);

        self.outbox.write_rebase(Rebase::Compact(Snapshot { last: base, membership }));
        self.outbox.event(Event::Compacted { base });
    }

    /// Returns the last entry of the newest snapshot, or zero if there is none.
    pub(crate) fn snapshot_id(&self) -> LogId {
        self.snapshot.as_ref().map_or(LogId::ZERO, |snapshot| snapshot.last)
    }

    // ---- the leader ----

    /// Sends the newest snapshot to a peer that needs compacted entries.
    pub(crate) fn send_snapshot(&mut self, at: usize) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(at) else { return };
        // A compacted log always has a snapshot.
        let Some(snapshot) = &self.snapshot else { return };

        let id = SendId(self.request_ids.next());
        peer.begin_snapshot(id, snapshot.last.index, leader.round, self.now);

        let to = peer.id;
        let body = Body::InstallSnapshot { snapshot: snapshot.clone() };
        let message = Message { term: self.hard_state.term, body };
        // This may bypass `Outbox::send`. It claims only the term, and a leader's term is durable, or its own
        // vote would not have counted.
        debug_assert!(self.outbox.is_hard_state_durable(), "a leader's term is durable");
        self.outbox.emit(Action::SendSnapshot(SendSnapshot { id, to, message }));
        self.outbox.event(Event::Peer { id: to, mode: Mode::Snapshot });
    }

    /// Handles the end of a snapshot transfer. Whether or not it succeeded, the peer is probed again after a
    /// heartbeat, because it may have installed the snapshot or may still need one.
    ///
    /// # Errors
    /// If the transfer is no longer pending.
    pub(crate) fn on_snapshot_sent(&mut self, id: SendId, arrived: bool) -> Result<(), Rejected> {
        let Role::Leader(leader) = &mut self.role else {
            return Err(Rejected::StaleSend);
        };
        let Some(peer) = leader.peers.iter_mut().find(|peer| peer.sends(id)) else {
            return Err(Rejected::StaleSend);
        };

        peer.end_snapshot(arrived, leader.round, self.now);
        self.outbox.event(Event::Peer { id: peer.id, mode: Mode::Probe });
        Ok(())
    }

    // ---- the follower ----

    /// The InstallSnapshot receiver (paper Figure 13), called once the data is staged.
    ///
    /// Differs from the paper: there are no chunks, because the driver transfers the data.
    ///
    /// # Errors
    /// If the snapshot contradicts a committed entry, which no correct leader's does. Nothing changes then.
    pub(crate) fn on_install_snapshot(
        &mut self,
        from: NodeId,
        snapshot: Box<Snapshot>,
    ) -> Result<(), Rejected> {
        let last = snapshot.last;
        if self.snapshot_contradicts_commit(last) {
            return Err(Rejected::Unexpected { from });
        }
        self.follow(from)?;

        // A snapshot can arrive late, after this node has caught up. Installing it then would discard later
        // entries, which the leader may have counted towards a commit.
        let already_committed = last.index <= self.commit;
        let matches_log = self.log.contains(last);
        if already_committed || matches_log {
            // "If existing log entry has same index and term as snapshot's last included entry, retain log
            // entries following it." The entries before it are kept too: they are committed, and can be
            // applied from the log.
            self.commit_up_to(last.index);
        } else {
            self.install(snapshot);
        }

        // Either way, this node now matches the leader up to `last`. The reply waits until that is durable.
        self.outbox.acknowledge(from, self.hard_state.term, last.index, &self.log);
        Ok(())
    }

    /// Returns whether this snapshot would change a committed entry.
    pub(crate) fn snapshot_contradicts_commit(&self, last: LogId) -> bool {
        if last.index > self.commit {
            // The snapshot must extend the committed entries, and terms never decrease along a log.
            return self.log.term_at(self.commit).is_some_and(|commit_term| last.term < commit_term);
        }

        // The snapshot ends at a committed index, so its last entry must be the one in this log. Below the
        // base, there is no term left to compare.
        let is_comparable = last.index >= self.log.base().index;
        is_comparable && !self.log.contains(last)
    }

    /// "Discard the entire log; reset state machine using snapshot contents (and load snapshot's cluster
    /// configuration)." The state machine is restored once the write is durable.
    fn install(&mut self, snapshot: Box<Snapshot>) {
        let last = snapshot.last;
        self.log.install(last, self.commit, self.outbox.draft_seq());
        self.memberships.install(last.index, snapshot.membership.clone());

        let membership = Box::new(snapshot.membership.clone());
        self.outbox.write_rebase(Rebase::Install((*snapshot).clone()));
        self.outbox.event(Event::Installed { last });
        self.outbox.event(Event::Membership { index: last.index, membership });

        // A snapshot covers only committed entries (§7).
        self.commit = last.index;
        self.snapshot = Some(snapshot.clone());
        self.applying.install(snapshot, &mut self.outbox);
    }
}
