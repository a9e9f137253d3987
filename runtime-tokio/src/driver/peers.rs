//! Passes messages and changes of reachability to the core.

use quorate_core::{Body, Index, Input, Message, NodeId, PeerStatus, Rejected, Term};
use tracing::{debug, warn};

use super::{Driver, leadership::Handover};
use crate::{host, request::inbox::Reachability, types::status::count};

impl Driver {
    /// On a leader, returns the peers that have responded within an election timeout.
    pub(super) fn live_peers(&self) -> Vec<NodeId> {
        let timeout = u64::try_from(self.raft.config().election_timeout.as_micros()).unwrap_or(u64::MAX);
        let answers = |peer: &PeerStatus| {
            // A new leader initializes `heard` at its election, but `match_index` only on a response.
            peer.match_index > Index(0) && self.now.since(peer.heard) < timeout
        };
        self.raft.progress().filter(answers).map(|peer| peer.id).collect()
    }

    pub(super) fn receive(&mut self, from: NodeId, message: Message) {
        // Fast path: the set is almost always empty.
        if !self.unreachable.is_empty() && self.unreachable.contains(&from) {
            self.peer_reachable(from);
        }
        self.shared.meter.received(message.class());
        if matches!(message.body, Body::PreVote { .. }) {
            self.check_leader(from, message.term);
        }
        if let Some((from, message)) = self.screen(from, message)
            && let Err(rejected) = self.raft.step(self.now, Input::Receive { from, message })
        {
            self.refused(from, &rejected);
        }
    }

    /// Handles a pre-vote as a sign that the leader may be gone, since this node would otherwise withhold its vote.
    fn check_leader(&mut self, candidate: NodeId, term: Term) {
        let Some(leader) = self.raft.leader().filter(|leader| *leader != self.shared.id()) else { return };
        if candidate == leader && term == self.raft.term() {
            // It no longer leads. It may have restarted before its closed port was noticed.
            self.step(Input::ForgetLeader);
        } else if let Some(transport) = &self.shared.host.transport {
            // An idle follower sends the leader nothing, so it would not notice by itself.
            transport.probe(leader);
        }
    }

    /// Returns what the core may see of a message.
    fn screen(&mut self, from: NodeId, message: Message) -> Option<(NodeId, Message)> {
        let (shared, verifier) = (&self.shared, &self.shared.host.verifier);
        if verifier.fenced().is_some() {
            return None;
        }
        let passed =
            self.screen.filter(&self.raft, self.now, from, message, |to, reply| shared.send(to, reply));
        // A fence outlasts a restart, after which the leader's snapshot could replace the log.
        passed.inspect_err(|why| verifier.fence(*why)).ok()?
    }

    /// Must be called when no action is pending.
    pub(super) fn update_commit_hint(&mut self) {
        if self.screen.advance(&self.raft, self.now) {
            self.shared.host.verifier.committed(self.shared.group);
        }
        let hint = self.screen.take_due_hint(self.now);
        self.store_hint(hint);
    }

    pub(super) fn store_hint(&self, hint: Option<Index>) {
        if let Some(hint) = hint {
            drop(self.queues.store.writes.send(host::Job::Hint(self.shared.group, hint)));
        }
    }

    pub(super) fn report_regressions(&mut self) {
        while let Some((why, peer, missing)) = self.screen.take_regression(&self.raft, self.now) {
            let (node, group) = (self.shared.id(), self.shared.group);
            warn!(%node, %group, %peer, %missing, "a follower's log is shorter than it acknowledged: {why}");
            self.shared.host.meters.state_mismatch();
        }
    }

    fn refused(&self, from: NodeId, rejected: &Rejected) {
        count(&self.shared.counters.messages_refused, 1);
        self.shared.meter.message_refused();
        let (node, group) = (self.shared.id(), self.shared.group);
        match rejected {
            // No correct node sends such a thing.
            Rejected::Malformed(why) => warn!(%node, %group, %from, %why, "malformed message refused"),
            _ => debug!(%node, %group, %from, %rejected, "message refused"),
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
        if change != Reachability::Reachable {
            self.peer_unreachable(peer);
        }
        match change {
            Reachability::Unreachable => {}
            Reachability::Ended => {
                if self.failover.ended(&self.raft, self.now, peer) {
                    self.step(Input::ForgetLeader);
                }
            }
            Reachability::Reachable | Reachability::Reconnected => self.peer_reachable(peer),
        }
    }

    fn peer_unreachable(&mut self, peer: NodeId) {
        self.unreachable.insert(peer);
        self.step(Input::Unreachable { peer });
        let handover = self.stopping.as_ref().map(|stopping| stopping.handover);
        if handover == Some(Handover::Running(Some(peer))) {
            self.step(Input::AbortTransfer);
        }
    }

    fn peer_reachable(&mut self, peer: NodeId) {
        self.failover.heard(peer);
        self.unreachable.remove(&peer);
        self.step(Input::Reachable { peer });
    }
}
