//! Matches sent and received messages across recordings, and notifies the observers.

use std::collections::BTreeMap;

use quorate_core::{Message, NodeId, recording::Digest};

use crate::{
    Trace,
    check::violation::{Broken, Verdict},
    report::observer::{Observation, Observer},
};

/// Identifies messages by content, because recordings have no message ids and a network may duplicate them.
pub(super) struct Wire {
    /// The ids of sent messages, by content hash.
    left: BTreeMap<u64, u64>,
    numbers: u64,
    pub(super) observers: Vec<Box<dyn Observer>>,
    pub(super) trace: Trace,
    /// The number of received messages with a recorded send. `unseen` counts the others.
    pub(super) matched: u64,
    pub(super) unseen: u64,
}

impl Wire {
    pub(super) fn new(trace: Trace, observers: Vec<Box<dyn Observer>>) -> Self {
        Self { left: BTreeMap::new(), numbers: 0, observers, trace, matched: 0, unseen: 0 }
    }

    /// Returns whether the message's send has been replayed.
    pub(super) fn has_left(&self, from: NodeId, to: u64, message: &Message) -> bool {
        self.left.contains_key(&key(from.0, to, message))
    }

    pub(super) fn sent(&mut self, at: u64, from: u64, to: u64, message: &Message) -> Verdict {
        let id = self.tell_sent(at, from, to, message)?;
        self.left.insert(key(from, to, message), id);
        Ok(())
    }

    /// Returns the id of a received message. One without a recorded send counts as sent now.
    pub(super) fn received(
        &mut self,
        at: u64,
        from: NodeId,
        to: u64,
        message: &Message,
    ) -> Result<u64, Broken> {
        if let Some(id) = self.left.get(&key(from.0, to, message)) {
            self.matched += 1;
            return Ok(*id);
        }
        self.unseen += 1;
        self.tell_sent(at, from.0, to, message)
    }

    /// Gives a message the next id, and returns that.
    fn tell_sent(&mut self, at: u64, from: u64, to: u64, message: &Message) -> Result<u64, Broken> {
        self.numbers += 1;
        let id = self.numbers;
        let slot = |node: u64| usize::try_from(node.saturating_sub(1)).unwrap_or(usize::MAX);
        self.observe(at, &Observation::Sent { id, from: slot(from), to: slot(to), message })?;
        Ok(id)
    }

    pub(super) fn observe(&mut self, at: u64, seen: &Observation<'_>) -> Verdict {
        self.observers.iter_mut().try_for_each(|observer| observer.observe(at, seen))
    }
}

fn key(from: u64, to: u64, message: &Message) -> u64 {
    let mut digest = Digest::default();
    digest.add(&(from, to));
    digest.message(message);
    digest.value()
}
