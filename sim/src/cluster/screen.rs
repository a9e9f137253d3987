//! Passes received messages through the core's [`Screen`].
//!
//! No node of these runs loses state. They show that the screen raises no false alarm, and that a joining node's
//! withheld vote never blocks an election while it knows the current voters. One with an outdated list can block it
//! (decision 34), so its messages are not screened.

use std::collections::BTreeMap;

use quorate_core::{Action, Body, Index, Input, Instant, NodeId, Recovered, driver::Screen};

use super::{Cluster, Envelope};
use crate::check::violation::{Broken, Verdict};

#[derive(Debug)]
pub(super) struct Screened {
    screen: Screen,
    /// The message id of each candidate's latest request, which the screen may hold.
    requests: BTreeMap<NodeId, u64>,
}

impl Screened {
    pub(super) fn new(node: NodeId, recovered: &Recovered) -> Self {
        Self { screen: Screen::new(node, recovered, Index(0)), requests: BTreeMap::new() }
    }
}

impl Cluster {
    pub(super) fn receive(&mut self, slot: usize, now: Instant, envelope: Envelope) -> Verdict {
        let (from, id, message) = (NodeId(envelope.from as u64 + 1), envelope.id, envelope.message);
        let Some(process) = &mut self.nodes[slot].process else { return Ok(()) };
        let (me, known) = (process.raft.id(), process.raft.membership());
        let others = self.ghost.membership().voters().iter().filter(|voter| **voter != me);
        let is_informed = known.contains(me) || known.voters().iter().eq(others);
        let Some(Screened { screen, requests }) = process.screen.as_mut().filter(|_| is_informed) else {
            return self.step(slot, now, id, Input::Receive { from, message });
        };
        let is_request = |body: &Body| matches!(body, Body::PreVote { .. } | Body::Vote { .. });
        if is_request(&message.body) {
            requests.insert(from, id);
        }

        let mut sends = Vec::new();
        screen.advance(&process.raft, now);
        let passed = screen
            .filter(&process.raft, now, from, message, |to, message| sends.push(Action::Send { to, message }))
            .map_err(|alarm| {
                Broken("fence", format!("no state was lost, but node {} reports: {alarm}", slot + 1))
            })?;
        let passed = passed.map(|(from, message)| {
            let id = if is_request(&message.body) { requests[&from] } else { id };
            (id, Input::Receive { from, message })
        });

        for send in sends {
            self.trace.line(self.now, || format!("n{} -> {send:?}", slot + 1));
            self.place(slot, send)?;
        }
        passed.map_or(Ok(()), |(id, input)| self.step(slot, now, id, input))
    }
}
