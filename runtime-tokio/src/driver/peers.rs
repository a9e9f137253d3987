//! Passes messages and changes of reachability to the core.

use quorate_core::{Index, Input, Message, Mode, NodeId, PeerStatus, driver::internal::Report};

use super::{Driver, leadership::Handover, notices};
use crate::{host, request::inbox::Reachability};

impl Driver {
    /// On a leader, returns the peers that have responded within an election timeout.
    pub(super) fn live_peers(&self) -> Vec<NodeId> {
        let timeout = u64::try_from(self.raft.config().election_timeout.as_micros()).unwrap_or(u64::MAX);
        let is_live = |peer: &PeerStatus| {
            // A new leader initializes `heard` at its election, but `match_index` only on a response.
            peer.match_index > Index(0) && self.now.since(peer.heard) < timeout
        };
        self.raft.progress().filter(is_live).map(|peer| peer.id).collect()
    }

    /// On a leader, returns whether the group survives fewer failures than it is meant to.
    pub(super) fn lacks_voter(&self) -> bool {
        let membership = self.raft.membership();

        // Groups are sized with an odd number of voters, so one has been removed and is not replaced yet.
        let is_one_removed = membership.voters().len().is_multiple_of(2);

        // A voter that receives a snapshot answers, but acknowledges no entry.
        let live = self.live_peers();
        let mut voters = self.raft.progress().filter(|peer| membership.is_voter(peer.id));
        is_one_removed || voters.any(|peer| peer.mode == Mode::Snapshot || !live.contains(&peer.id))
    }

    pub(super) fn receive(&mut self, from: NodeId, message: Message) {
        let shared = &self.shared;
        shared.meter.received(message.class());

        // A node that is fenced for lost state takes no part in the protocol (decision 34).
        if shared.host.verifier.fenced().is_some() {
            return;
        }
        self.rules.receive(&mut self.raft, self.now, from, message, |notice| notices::handle(shared, notice));
    }

    pub(super) fn receive_report(&mut self, from: NodeId, report: Report) {
        let shared = &self.shared;

        // A node must not be handed leadership if it is stopping, or if its state may be wrong.
        let is_in_doubt = shared.guard.get().is_some_and(|guard| guard.is_in_doubt());
        let declines =
            self.stopping.is_some() || is_in_doubt || !shared.findings.divergences.borrow().is_empty();

        if shared.host.verifier.fenced().is_some() {
            return;
        }
        self.rules.receive_report(&self.raft, self.now, (from, report), declines, |notice| {
            notices::handle(shared, notice);
        });
    }

    /// Raises the commit hint, and sends it to the store if that is due.
    ///
    /// Must be called when no action is pending, so that a hint never reaches the store ahead of the term in which
    /// it was learned.
    pub(super) fn update_commit_hint(&mut self) {
        let has_advanced = self.rules.screen().advance(&self.raft, self.now);
        if has_advanced {
            self.shared.host.verifier.committed(self.shared.group);
        }

        let hint = self.rules.screen().take_due_hint(self.now);
        self.store_hint(hint);
    }

    pub(super) fn store_hint(&self, hint: Option<Index>) {
        if let Some(hint) = hint {
            drop(self.queues.store.writes.send(host::Job::Hint(self.shared.group, hint)));
        }
    }

    /// Reports the members that are already unreachable, at startup and after a membership change. The transport
    /// does not repeat such reports, and a leader would wait for those peers before it quiesces. Later reports
    /// are queued in the inbox, so the newest one wins.
    pub(super) fn sync_unreachable(&mut self) {
        let me = self.shared.id();
        let others = self.raft.membership().members().into_iter().filter(|peer| *peer != me);
        for peer in self.shared.host.groups.unreachable_among(others) {
            self.peer_unreachable(peer);
        }
    }

    pub(super) fn reachability_changed(&mut self, peer: NodeId, change: Reachability) {
        // A reconnect counts as a loss too, because the peer may have restarted.
        let was_disconnected =
            matches!(change, Reachability::Unreachable | Reachability::Ended | Reachability::Reconnected);
        if was_disconnected {
            self.peer_unreachable(peer);
        }

        match change {
            Reachability::Unreachable => {}
            Reachability::Ended => self.rules.ended(&mut self.raft, self.now, peer),
            Reachability::Silent => self.rules.silent(&mut self.raft, self.now, peer),
            Reachability::Reachable | Reachability::Reconnected => {
                self.rules.reachable(&mut self.raft, self.now, peer);
            }
        }
    }

    fn peer_unreachable(&mut self, peer: NodeId) {
        self.rules.unreachable(&mut self.raft, self.now, peer);

        // A stopping leader does not wait for a successor that it cannot reach.
        let handover = self.stopping.as_ref().map(|stopping| stopping.handover);
        if handover == Some(Handover::Running(Some(peer))) {
            self.step(Input::AbortTransfer);
        }
    }
}
