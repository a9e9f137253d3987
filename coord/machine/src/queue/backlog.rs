//! The messages of one queue, and the order in which they are delivered.

use std::ops::Bound::Included;

use quorate_coord_api::pb::messaging::StoredMessage;

use super::timer::Timer;
use crate::{hash::Hasher, messaging::Payload, tree::Tree};

/// What a message counts against the quota besides its payload.
pub(super) const MESSAGE_BYTES: u64 = 64;

/// A message with its delivery state.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Message {
    pub(super) payload: Payload,
    pub(super) delivery: Delivery,
}

/// A message with a timer is hidden: in flight if it has been received, and otherwise delayed.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub(super) struct Delivery {
    pub(super) receives: u32,
    pub(super) first_received_ms: u64,
    pub(super) timer: Option<Timer>,
}

impl Delivery {
    pub(super) const fn is_in_flight(&self) -> bool {
        self.timer.is_some() && self.receives > 0
    }
}

/// Messages by sequence number. Most messages of a long backlog are only in `ready`.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Backlog {
    ready: Tree<u64, Payload>,
    hidden: Tree<u64, Payload>,
    /// The delivery states that differ from the default.
    deliveries: Tree<u64, Delivery>,
    timers: Tree<(Timer, u64), ()>,
    /// Present in a FIFO queue.
    groups: Option<Groups>,
    in_flight: usize,
    bytes: u64,
}

/// Groups are identified by a hash of their name. If two collide, they are delivered as one, still in order.
#[derive(Clone, Default, PartialEq, Debug)]
struct Groups {
    /// Every message, by group and sequence number.
    members: Tree<(u64, u64), ()>,
    /// The number of messages in flight, for each group that has any.
    busy: Tree<u64, usize>,
    /// The first message of each group, if it is ready and the group is not busy.
    heads: Tree<u64, ()>,
}

impl Backlog {
    pub(super) fn new(fifo: bool) -> Self {
        Self { groups: fifo.then(Groups::default), ..Self::default() }
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.hidden.is_empty()
    }

    /// Returns how many messages are ready, in flight and delayed.
    pub(super) fn counts(&self) -> [u64; 3] {
        [self.ready.len(), self.in_flight, self.hidden.len() - self.in_flight].map(|count| count as u64)
    }

    /// Returns how many receives would each find a message now.
    pub(super) fn available(&self) -> usize {
        self.groups.as_ref().map_or(self.ready.len(), |groups| groups.heads.len())
    }

    pub(super) fn first_ready(&self) -> Option<&(u64, Payload)> {
        self.ready.first()
    }

    /// Returns the oldest ready message or, if it is older and in flight, the oldest hidden one.
    pub(super) fn oldest(&self) -> Option<&Payload> {
        let in_flight = self.hidden.first().filter(|(sequence, _)| self.delivery(*sequence).is_in_flight());
        self.ready.first().into_iter().chain(in_flight).min_by_key(|entry| entry.0).map(|entry| &entry.1)
    }

    fn delivery(&self, sequence: u64) -> Delivery {
        self.deliveries.get(&sequence).copied().unwrap_or_default()
    }

    pub(super) fn get(&self, sequence: u64) -> Option<Message> {
        let payload = self.hidden.get(&sequence).or_else(|| self.ready.get(&sequence))?.clone();
        Some(Message { payload, delivery: self.delivery(sequence) })
    }

    /// Iterates over the ready messages, then the hidden ones.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Payload, Delivery)> {
        let all = self.ready.iter().chain(self.hidden.iter());
        all.map(|(sequence, payload)| (*sequence, payload, self.delivery(*sequence)))
    }

    /// Returns up to `limit` messages to deliver together. In a FIFO queue, these are as many as possible of
    /// the oldest available group, then of the next.
    pub(super) fn next(&self, limit: usize) -> Vec<u64> {
        let Some(groups) = &self.groups else {
            return self.ready.iter().take(limit).map(|(sequence, _)| *sequence).collect();
        };
        let heads = groups.heads.iter().filter_map(|(head, ())| self.ready.get(head));
        let is_ready = |sequence: &u64| self.ready.get(sequence).is_some();
        heads.flat_map(|head| groups.members_of(group_of(head)).take_while(is_ready)).take(limit).collect()
    }

    /// Returns a message whose timer a tick from `from` to `to` ends or, failing that, starts.
    pub(super) fn due(&self, from: u64, to: u64) -> Option<u64> {
        let running = self.timers.ascending(Included(&(Timer::FIRST_RUNNING, 0))).next();
        let is_due = |((timer, _), ()): &&((Timer, u64), ())| timer.is_due(from, to);
        running.filter(is_due).or_else(|| self.timers.first().filter(is_due)).map(|(key, ())| key.1)
    }

    /// Adds a message. `sequence` must not be in use.
    pub(super) fn insert(&mut self, sequence: u64, Message { payload, delivery }: Message) {
        let group = self.groups.as_mut().map(|groups| groups.before_change(&payload));
        self.bytes += MESSAGE_BYTES + payload.len();
        self.in_flight += usize::from(delivery.is_in_flight());
        if delivery != Delivery::default() {
            self.deliveries.insert(sequence, delivery);
        }
        if let Some(timer) = delivery.timer {
            self.timers.insert((timer, sequence), ());
            self.hidden.insert(sequence, payload);
        } else {
            self.ready.insert(sequence, payload);
        }
        if let Some((groups, group)) = self.groups.as_mut().zip(group) {
            groups.members.insert((group, sequence), ());
            groups.after_change(group, isize::from(delivery.is_in_flight()), &self.ready);
        }
    }

    pub(super) fn remove(&mut self, sequence: u64) -> Option<Message> {
        let delivery = self.deliveries.remove(&sequence).unwrap_or_default();
        let payload = if let Some(timer) = delivery.timer {
            self.timers.remove(&(timer, sequence));
            self.hidden.remove(&sequence)?
        } else {
            self.ready.remove(&sequence)?
        };
        self.bytes -= MESSAGE_BYTES + payload.len();
        self.in_flight -= usize::from(delivery.is_in_flight());
        if let Some(groups) = &mut self.groups {
            let group = groups.before_change(&payload);
            groups.members.remove(&(group, sequence));
            groups.after_change(group, -isize::from(delivery.is_in_flight()), &self.ready);
        }
        Some(Message { payload, delivery })
    }
}

impl Groups {
    fn members_of(&self, group: u64) -> impl Iterator<Item = u64> {
        let from_group = self.members.ascending(Included(&(group, 0)));
        from_group.map_while(move |((other, sequence), ())| (*other == group).then_some(*sequence))
    }

    /// Withdraws the head of a message's group, and returns the group.
    fn before_change(&mut self, payload: &Payload) -> u64 {
        let group = group_of(payload);
        let head = self.members_of(group).next();
        head.map(|head| self.heads.remove(&head));
        group
    }

    /// Adjusts the group's number of messages in flight, and offers its head if that is available.
    fn after_change(&mut self, group: u64, in_flight: isize, ready: &Tree<u64, Payload>) {
        let busy = self.busy.remove(&group).unwrap_or(0).saturating_add_signed(in_flight);
        if busy > 0 {
            self.busy.insert(group, busy);
            return;
        }
        let head = self.members_of(group).next().filter(|head| ready.get(head).is_some());
        head.map(|head| self.heads.insert(head, ()));
    }
}

fn group_of(payload: &Payload) -> u64 {
    let mut hasher = Hasher::new();
    hasher.bytes(payload.load::<StoredMessage>().content.unwrap_or_default().group.as_bytes());
    hasher.finish()
}
