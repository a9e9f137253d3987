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
        let term = self.log.term_at(applied).filter(|_| applied <= self.handed())?;
        Some(Snapshot { last: LogId::new(term, applied), membership: self.memberships.at(applied).clone() })
    }

    /// Records a durable snapshot at `index`, and removes the entries that it covers except the last `keep`.
    ///
    /// # Errors
    /// If `index` is not yet applied, or a later snapshot exists.
    pub(crate) fn compact(&mut self, index: Index, keep: u64) -> Result<(), Rejected> {
        let applied = self.applying.applied();
        let from = self.snapshot_id().index.max(self.log.base().index).max(Index(1));
        let known = self.log.term_at(index).filter(|_| (from..=applied).contains(&index));
        let Some(term) = known else {
            return Err(Rejected::BadSnapshot { snapshot: index, from, applied });
        };
        let membership = self.memberships.at(index).clone();
        self.snapshot = Some(Box::new(Snapshot { last: LogId::new(term, index), membership }));
        let end = Index(index.0.saturating_sub(keep));
        if end > self.log.base().index
            && let Some(term) = self.log.term_at(end)
        {
            let base = LogId::new(term, end);
            let membership = self.memberships.at(end).clone();
            self.log.compact(base);
            self.memberships.compact(end);
            self.outbox.write_rebase(Rebase::Compact(Snapshot { last: base, membership }));
            self.outbox.event(Event::Compacted { base });
        }
        Ok(())
    }

    /// Returns the last entry of the newest snapshot, or zero if there is none.
    pub(crate) fn snapshot_id(&self) -> LogId {
        self.snapshot.as_ref().map_or(LogId::ZERO, |snapshot| snapshot.last)
    }

    // ---- the leader ----

    /// Sends the newest snapshot to a peer that needs compacted entries.
    pub(crate) fn send_snapshot(&mut self, at: usize) {
        let (term, now) = (self.hard_state.term, self.now);
        let Role::Leader(leader) = &mut self.role else { return };
        let round = leader.round;
        // A compacted log always has a snapshot.
        let (Some(peer), Some(snapshot)) = (leader.peers.get_mut(at), &self.snapshot) else { return };
        let id = SendId(self.request_ids.next());
        peer.begin_snapshot(id, snapshot.last.index, round, now);
        let message = Message { term, body: Body::InstallSnapshot { snapshot: snapshot.clone() } };
        let to = peer.id;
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
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else {
            return Err(Rejected::StaleSend);
        };
        let round = leader.round;
        let Some(peer) = leader.peers.iter_mut().find(|peer| peer.sends(id)) else {
            return Err(Rejected::StaleSend);
        };
        peer.end_snapshot(arrived, round, now);
        let id = peer.id;
        self.outbox.event(Event::Peer { id, mode: Mode::Probe });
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
        if last.index <= self.commit || self.log.contains(last) {
            // "If existing log entry has same index and term as snapshot's last included entry, retain log
            // entries following it." The entries before it are kept too: they are committed, and can be
            // applied from the log.
            self.commit_up_to(last.index);
        } else {
            self.install(snapshot);
        }
        self.outbox.acknowledge(from, self.hard_state.term, last.index, &self.log);
        Ok(())
    }

    /// Returns whether this snapshot would change a committed entry.
    pub(crate) fn snapshot_contradicts_commit(&self, last: LogId) -> bool {
        if last.index > self.commit {
            // Terms never decrease along a log.
            return self.log.term_at(self.commit).is_some_and(|term| last.term < term);
        }
        last.index >= self.log.base().index && !self.log.contains(last)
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
        self.commit = last.index;
        self.snapshot = Some(snapshot.clone());
        self.applying.install(snapshot, &mut self.outbox);
    }
}
