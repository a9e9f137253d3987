//! ReadIndex (R3): a read is served only after a quorum of voters has confirmed the leader since the read
//! arrived. The only alternative is a valid lease (R4).
//!
//! The check ignores heartbeat rounds. Message ids grow in the order of sending across the cluster, so a voter
//! has confirmed the leader after a read if the leader received a heartbeat reply or ReadIndex request of its
//! term from that voter, whose id is above the number of messages sent when the read arrived.

use std::collections::{BTreeMap, VecDeque};

use quorate_core::{
    Action, Body, Instant, Message, NodeId, Outcome, Raft, ReadKind, RequestId, RoleKind, Token,
};

use super::{Ghost, membership::agree};
use crate::check::violation::{Broken, Verdict, ensure};

/// A step, as the read and lease checks see it.
#[derive(Debug)]
pub(crate) struct Exchange<'a> {
    /// The highest clock reading that the process has seen.
    pub(crate) now: Instant,
    /// This step's clock reading was lower than that.
    pub(crate) clock_went_back: bool,
    /// The number of messages that the cluster sent before this step.
    pub(crate) sent: u64,
    /// The sender, id and contents of an accepted control message.
    pub(crate) received: Option<(NodeId, u64, &'a Message)>,
    /// An accepted read.
    pub(crate) read: Option<(Token, ReadKind)>,
    pub(crate) actions: &'a [Action],
}

/// A read that neither a quorum nor a lease has confirmed.
#[derive(Clone, Copy, Debug)]
struct Unconfirmed {
    token: u64,
    kind: ReadKind,
    /// The number of messages sent before it arrived.
    after: u64,
}

/// The reads of one node.
#[derive(Clone, Debug, Default)]
pub(super) struct Reads {
    /// In arrival order.
    unconfirmed: VecDeque<Unconfirmed>,
    /// The term and id of the newest confirmation received from each slot.
    confirmations: Vec<(u64, u64)>,
    /// The number of messages sent before each ReadIndex request of this node, in any incarnation.
    forwarded: BTreeMap<RequestId, u64>,
}

impl Reads {
    pub(super) fn new(nodes: usize) -> Self {
        Self { confirmations: vec![(0, 0); nodes], ..Self::default() }
    }

    pub(super) fn restart(&mut self) {
        self.unconfirmed.clear();
    }
}

impl Ghost {
    /// Checks the reads of a step. Call it after `on_write` and before `after_step`.
    pub(crate) fn check_reads(&mut self, slot: usize, raft: &Raft, step: &Exchange<'_>) -> Verdict {
        if let Some((token, kind @ (ReadKind::Linearizable | ReadKind::Lease))) = step.read
            && !(kind == ReadKind::Lease && self.holds_lease(slot, raft, step.now))
        {
            self.reads[slot].unconfirmed.push_back(Unconfirmed { token: token.0, kind, after: step.sent });
        }
        let reads = &mut self.reads[slot];
        if let Some((from, number, message)) = step.received {
            match message.body {
                Body::HeartbeatReply { .. } | Body::ReadIndex { .. } => {
                    let newest = &mut reads.confirmations[from.0 as usize - 1];
                    *newest = (*newest).max((message.term.0, number));
                }
                // The leader's quorum was checked when it sent this reply.
                Body::ReadIndexReply { id, index: Some(_) } => {
                    let asked = reads.forwarded.get(&id);
                    let covered = reads.unconfirmed.partition_point(|read| Some(&read.after) <= asked);
                    reads.unconfirmed.drain(..covered);
                }
                _ => {}
            }
        }
        while let Some(read) = self.reads[slot].unconfirmed.front()
            && self.is_confirmed(slot, raft, read.after)
        {
            self.reads[slot].unconfirmed.pop_front();
        }
        for action in step.actions {
            match action {
                Action::Send { message: Message { body: Body::ReadIndex { id }, .. }, .. } => {
                    self.reads[slot].forwarded.entry(*id).or_insert(step.sent);
                }
                Action::Send { to, message: Message { body: Body::ReadIndexReply { id, index }, .. } } => {
                    let asked = self.reads[to.0 as usize - 1].forwarded.get(id);
                    ensure!(
                        index.is_none() || asked.is_some_and(|after| self.is_confirmed(slot, raft, *after)),
                        "R3",
                        "node {} gives node {to} a read index, but no quorum of {:?} has confirmed its \
                         leadership since the request was sent",
                        slot + 1,
                        raft.membership()
                    );
                }
                Action::Resolve { tokens, outcome } => {
                    tokens.iter().try_for_each(|token| self.end_read(slot, raft, token, *outcome))?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns whether the node leads, and a quorum has confirmed that since `after` messages were sent.
    fn is_confirmed(&self, slot: usize, raft: &Raft, after: u64) -> bool {
        let (images, term) = (&self.nodes[slot], raft.term().0);
        let confirms = |voter: usize| {
            let (confirmed_in, number) = self.reads[slot].confirmations[voter];
            voter == slot || confirmed_in == term && number > after
        };
        // One step can confirm a read and then change the membership or end the leadership.
        let led = images.role == RoleKind::Leader && images.term == term;
        led && agree(&images.membership, confirms)
            || (led || raft.role() == RoleKind::Leader) && agree(images.live.membership().1, confirms)
    }

    fn end_read(&mut self, slot: usize, raft: &Raft, token: Token, outcome: Outcome) -> Verdict {
        let unconfirmed = &mut self.reads[slot].unconfirmed;
        let at = unconfirmed.binary_search_by_key(&token.0, |read| read.token);
        let (Some(read), Outcome::Read { .. }) = (at.ok().and_then(|at| unconfirmed.remove(at)), outcome)
        else {
            return Ok(());
        };
        let (n, membership) = (slot + 1, raft.membership());
        let what = format!(
            "node {n} serves the read {token:?}, but no quorum of {membership:?} has confirmed the leader \
             since it arrived"
        );
        if read.kind == ReadKind::Lease && raft.role() == RoleKind::Leader {
            return Err(Broken("R4", format!("{what}, and the node had no valid lease")));
        }
        Err(Broken("R3", what))
    }
}
