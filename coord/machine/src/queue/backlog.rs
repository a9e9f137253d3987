//! The messages of one queue, and the order in which they are delivered.
//!
//! Ready messages wait in the order of their *positions*. A message's position is its sequence number until it
//! returns to the queue after a receive. It then gets a new one, behind all others.
//! In a FIFO queue, positions order only the groups. Within a group, the order is that of the sequence numbers.

use std::{
    iter::from_fn,
    ops::Bound::{Excluded, Included},
};

use quorate_coord_api::pb::messaging::{StoredMessage, TimerRecord};

use super::timer::{Timer, certainly_after};
use crate::{
    hash::{Hasher, Sum},
    messaging::Payload,
    tree::{Garbage, Tree},
};

/// What a message counts against the quota besides its payload.
pub(super) const MESSAGE_BYTES: u64 = 64;

/// For how long a receive can be repeated, as in SQS.
const ATTEMPT_SECONDS: u32 = 300;

/// A message with its delivery state.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Message {
    pub(super) payload: Payload,
    pub(super) delivery: Delivery,
}

/// The mutable state of a message. With a timer it is hidden: in flight if it has been received, otherwise delayed.
///
/// # Invariants
/// Only a hidden message has an `attempt`, and only a ready one has a `position`. `Queues::set_timer` clears the
/// one that does not apply, and `Queues::restore` rejects a record that has it.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub(super) struct Delivery {
    pub(super) receives: u32,
    pub(super) first_received_ms: u64,
    pub(super) timer: Option<Timer>,
    /// If not 0, the message has returned to the queue, and waits as if this were its sequence number.
    pub(super) position: u64,
    pub(super) attempt: Attempt,
}

/// The receive that holds a message in flight, if that receive can be repeated.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub(super) struct Attempt {
    /// 0 if there is none.
    pub(super) id: u64,
    /// The replicated clock at the first try.
    pub(super) clock: u64,
}

impl Delivery {
    pub(super) const fn is_in_flight(&self) -> bool {
        self.timer.is_some() && self.receives > 0
    }

    const fn has_returned(&self) -> bool {
        self.position != 0
    }

    /// Does not cover `attempt`, so [`Backlog::end_attempt`] can clear that in place.
    fn hash(&self, sequence: u64, payload: &Payload) -> Sum {
        let TimerRecord { clock, seconds } = self.timer.map(Into::into).unwrap_or_default();
        payload.hash([sequence, self.receives.into(), self.position, clock, seconds.into()])
    }
}

/// Messages by sequence number. A message is *ready* unless it is hidden.
///
/// # Invariants
/// - Each message is in exactly one tree: `hidden` if it has a timer, `returned` if it has a position, else `fresh`.
/// - `deliveries` has exactly the states that differ from the default. Most messages of a long standard queue are
///   therefore in no other tree than `fresh`.
/// - All other fields are derived from the messages and their states. Snapshots omit them.
///
/// [`Backlog::insert`] and [`Backlog::remove`] maintain all of this. To change a message, remove it and insert it
/// again. Only [`Backlog::end_attempt`] edits one in place.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Backlog {
    fresh: Tree<u64, Payload>,
    returned: Tree<u64, Payload>,
    hidden: Tree<u64, Payload>,
    deliveries: Tree<u64, Delivery>,
    /// The sequence numbers of `returned`, by position.
    positions: Tree<u64, u64>,
    /// The timer and sequence number of each message in `hidden`. Starting timers sort before running ones.
    timers: Tree<(Timer, u64), ()>,
    /// The attempt id and sequence number of each message whose attempt id is not 0.
    attempts: Tree<(u64, u64), ()>,
    /// Present in a FIFO queue.
    groups: Option<Groups>,
    /// How many messages in `hidden` are in flight. The rest are delayed.
    in_flight: usize,
    /// The size of all payloads, plus [`MESSAGE_BYTES`] for each.
    bytes: u64,
    /// The sum of [`Delivery::hash`] over all messages.
    contents: Sum,
}

/// The message groups of a FIFO queue. A group's *head* is its message with the lowest sequence number.
///
/// Groups are identified by a hash of their name. If two collide, they are delivered as one, still in order.
///
/// # Invariants
/// A group is in `available` exactly if its head is ready, and either the head has returned or the group is not in
/// `busy`. Adding or removing a message can change the head, so [`Backlog::withdraw_group`] comes before each such
/// change and [`Backlog::offer_group`] after it.
#[derive(Clone, Default, PartialEq, Debug)]
struct Groups {
    /// Every message, by group and sequence number.
    members: Tree<(u64, u64), ()>,
    /// The number of messages in flight, for each group that has any.
    busy: Tree<u64, usize>,
    /// The groups that can be received, by the position of their head.
    available: Tree<u64, u64>,
}

impl Backlog {
    pub(super) fn new(fifo: bool) -> Self {
        Self { groups: fifo.then(Groups::default), ..Self::default() }
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) const fn contents(&self) -> Sum {
        self.contents
    }

    /// Returns how many messages are ready, in flight and delayed.
    pub(super) fn counts(&self) -> [u64; 3] {
        let delayed = self.hidden.len() - self.in_flight;
        [self.ready(), self.in_flight, delayed].map(|count| count as u64)
    }

    const fn ready(&self) -> usize {
        self.fresh.len() + self.returned.len()
    }

    /// Returns how many receives would each find a message now.
    pub(super) fn available(&self) -> usize {
        self.groups.as_ref().map_or(self.ready(), |groups| groups.available.len())
    }

    /// Returns the oldest ready message.
    pub(super) fn first_ready(&self) -> Option<&(u64, Payload)> {
        self.fresh.first().into_iter().chain(self.returned.first()).min_by_key(|entry| entry.0)
    }

    /// Returns the oldest ready message or, if it is older and in flight, the oldest hidden one.
    pub(super) fn oldest(&self) -> Option<&Payload> {
        let in_flight = self.hidden.first().filter(|(sequence, _)| self.delivery(*sequence).is_in_flight());
        let candidates = self.first_ready().into_iter().chain(in_flight);
        candidates.min_by_key(|entry| entry.0).map(|entry| &entry.1)
    }

    fn delivery(&self, sequence: u64) -> Delivery {
        self.deliveries.get(&sequence).copied().unwrap_or_default()
    }

    pub(super) fn get(&self, sequence: u64) -> Option<Message> {
        let payload = self.trees().into_iter().find_map(|tree| tree.get(&sequence))?.clone();
        Some(Message { payload, delivery: self.delivery(sequence) })
    }

    /// Returns whether `number` is the sequence number or the position of a message. 0 is neither.
    pub(super) fn uses(&self, number: u64) -> bool {
        self.get(number).is_some() || self.positions.get(&number).is_some()
    }

    const fn trees(&self) -> [&Tree<u64, Payload>; 3] {
        [&self.fresh, &self.hidden, &self.returned]
    }

    /// Iterates over all messages, in the order of a snapshot.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Payload, Delivery)> {
        let all = self.trees().into_iter().flat_map(Tree::iter);
        all.map(|(sequence, payload)| (*sequence, payload, self.delivery(*sequence)))
    }

    /// Returns the lowest sequence number above `sequence`.
    pub(super) fn after(&self, sequence: u64) -> Option<u64> {
        let next_in = |tree: &Tree<u64, Payload>| Some(tree.ascending(Excluded(&sequence)).next()?.0);
        self.trees().into_iter().filter_map(next_in).min()
    }

    /// Returns up to `limit` messages to deliver together. In a FIFO queue, these are as many as possible of
    /// the group that has waited longest, then of the next.
    pub(super) fn next(&self, limit: usize) -> Vec<u64> {
        if let Some(groups) = &self.groups {
            let is_ready = |sequence: &u64| self.hidden.get(sequence).is_none();
            let ready = |(_, group): &(u64, u64)| of(&groups.members, *group).take_while(is_ready);
            return groups.available.iter().flat_map(ready).take(limit).collect();
        }
        // Merge the fresh and the returned messages by position.
        let mut fresh = self.fresh.iter().map(|(sequence, _)| *sequence).peekable();
        let mut returned = self.positions.iter().peekable();
        let next = || {
            let next_fresh = fresh.peek().copied();
            let earlier = returned.next_if(|(position, _)| next_fresh.is_none_or(|fresh| *position < fresh));
            earlier.map(|(_, sequence)| *sequence).or_else(|| fresh.next())
        };
        from_fn(next).take(limit).collect()
    }

    /// Returns the messages that a repetition of the attempt `id` gets at `clock`.
    pub(super) fn held_by(&self, id: u64, clock: u64) -> impl Iterator<Item = u64> {
        of(&self.attempts, id).filter(move |sequence| {
            let first_try = self.delivery(*sequence).attempt.clock;
            clock < certainly_after(first_try, ATTEMPT_SECONDS)
        })
    }

    /// Makes the next receive with the attempt `id` a new one.
    pub(super) fn end_attempt(&mut self, id: u64) {
        for sequence in Vec::from_iter(of(&self.attempts, id)) {
            self.attempts.remove(&(id, sequence));
            if let Some(delivery) = self.deliveries.get_mut(&sequence) {
                delivery.attempt = Attempt::default();
            }
        }
    }

    /// Returns a message whose timer a tick from `from` to `to` ends or, failing that, starts.
    pub(super) fn due(&self, from: u64, to: u64) -> Option<u64> {
        let is_due = |((timer, _), ()): &&((Timer, u64), ())| timer.is_due(from, to);
        let ending = self.first_running().filter(is_due);
        let ((_, sequence), ()) = ending.or_else(|| self.timers.first().filter(is_due))?;
        Some(*sequence)
    }

    fn first_running(&self) -> Option<&((Timer, u64), ())> {
        self.timers.ascending(Included(&(Timer::FIRST_RUNNING, 0))).next()
    }

    /// Returns when the first running timer ends.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.first_running().and_then(|((timer, _), ())| timer.deadline())
    }

    /// Returns how many timers have not started yet.
    pub(super) fn starting(&self) -> usize {
        self.timers.rank(&(Timer::FIRST_RUNNING, 0))
    }

    /// Adds a message. `sequence` must not be in use.
    pub(super) fn insert(&mut self, sequence: u64, Message { payload, delivery }: Message) {
        let group = self.withdraw_group(&payload);
        self.bytes += MESSAGE_BYTES + payload.len();
        self.contents.add(delivery.hash(sequence, &payload));
        self.in_flight += usize::from(delivery.is_in_flight());
        if delivery != Delivery::default() {
            self.deliveries.insert(sequence, delivery);
        }
        if delivery.attempt.id != 0 {
            self.attempts.insert((delivery.attempt.id, sequence), ());
        }
        if let Some(timer) = delivery.timer {
            self.timers.insert((timer, sequence), ());
            self.hidden.insert(sequence, payload);
        } else if delivery.has_returned() {
            self.positions.insert(delivery.position, sequence);
            self.returned.insert(sequence, payload);
        } else {
            self.fresh.insert(sequence, payload);
        }
        if let Some((groups, group)) = self.groups.as_mut().zip(group) {
            groups.members.insert((group, sequence), ());
            self.offer_group(group, isize::from(delivery.is_in_flight()));
        }
    }

    pub(super) fn remove(&mut self, sequence: u64) -> Option<Message> {
        // The group's position depends on its head, which may be this message.
        let member = self.groups.as_ref().and_then(|_| self.get(sequence));
        let group = member.and_then(|message| self.withdraw_group(&message.payload));
        let delivery = self.deliveries.remove(&sequence).unwrap_or_default();
        if delivery.attempt.id != 0 {
            self.attempts.remove(&(delivery.attempt.id, sequence));
        }
        let payload = if let Some(timer) = delivery.timer {
            self.timers.remove(&(timer, sequence));
            self.hidden.remove(&sequence)?
        } else if delivery.has_returned() {
            self.positions.remove(&delivery.position);
            self.returned.remove(&sequence)?
        } else {
            self.fresh.remove(&sequence)?
        };
        self.bytes -= MESSAGE_BYTES + payload.len();
        self.contents.subtract(delivery.hash(sequence, &payload));
        self.in_flight -= usize::from(delivery.is_in_flight());
        if let Some((groups, group)) = self.groups.as_mut().zip(group) {
            groups.members.remove(&(group, sequence));
            self.offer_group(group, -isize::from(delivery.is_in_flight()));
        }
        Some(Message { payload, delivery })
    }

    /// Returns whether the head of a message's FIFO group is in flight, and has been received more often than it.
    pub(super) fn has_lost_group(&self, Message { payload, delivery }: &Message) -> bool {
        let head = self.groups.as_ref().and_then(|_| self.head(group_of(payload)));
        head.is_some_and(|(_, head)| head.is_in_flight() && head.receives > delivery.receives)
    }

    /// Returns the position and the delivery state of a group's head.
    fn head(&self, group: u64) -> Option<(u64, Delivery)> {
        let sequence = of(&self.groups.as_ref()?.members, group).next()?;
        let delivery = self.delivery(sequence);
        let position = if delivery.has_returned() { delivery.position } else { sequence };
        Some((position, delivery))
    }

    /// In a FIFO queue, makes a message's group unavailable while it changes, and returns the group.
    fn withdraw_group(&mut self, payload: &Payload) -> Option<u64> {
        let group = self.groups.as_ref().map(|_| group_of(payload))?;
        if let Some((position, _)) = self.head(group) {
            self.groups.as_mut()?.available.remove(&position);
        }
        Some(group)
    }

    /// Adds `in_flight` to a group's number of messages in flight, and makes the group available if its head is.
    fn offer_group(&mut self, group: u64, in_flight: isize) {
        let head = self.head(group);
        let Some(groups) = &mut self.groups else { return };
        let busy = groups.busy.remove(&group).unwrap_or(0).saturating_add_signed(in_flight);
        if busy > 0 {
            groups.busy.insert(group, busy);
        }
        let Some((position, head)) = head else { return };
        // As in SQS, a head that has returned does not wait for the rest of its batch.
        let is_blocked = busy > 0 && !head.has_returned();
        if head.timer.is_none() && !is_blocked {
            groups.available.insert(position, group);
        }
    }

    /// Prepares for the backlog to be dropped.
    pub(super) fn discard(&self, garbage: &mut Garbage) {
        self.trees().into_iter().for_each(|tree| garbage.keep(tree));
        garbage.keep(&self.deliveries);
        garbage.keep(&self.positions);
        garbage.keep(&self.timers);
        garbage.keep(&self.attempts);
        if let Some(Groups { members, busy, available }) = &self.groups {
            garbage.keep(members);
            garbage.keep(busy);
            garbage.keep(available);
        }
    }
}

/// Iterates over the sequence numbers that an index has under `key`.
fn of(index: &Tree<(u64, u64), ()>, key: u64) -> impl Iterator<Item = u64> {
    index
        .ascending(Included(&(key, 0)))
        .map_while(move |((other, sequence), ())| (*other == key).then_some(*sequence))
}

fn group_of(payload: &Payload) -> u64 {
    let content = payload.load::<StoredMessage>().content.unwrap_or_default();
    let mut hasher = Hasher::new();
    hasher.bytes(content.group.as_bytes());
    hasher.finish()
}
