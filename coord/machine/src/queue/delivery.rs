//! The life of a message: sending, receiving, timeouts and dead letters.
//!
//! ```text
//! send ──► delayed ──► ready ── receive ──► in flight ── acknowledge ──► deleted
//!                        ▲                      │
//!                        └──── timeout ends ────┴──► dead-letter queue, after `max_receives`
//! ```
//!
//! If the queue has a retention period, a message that is still ready at its end becomes a dead letter too.
//!
//! A delay or timeout of 0 skips its state. A receipt names a message and its receive count, so the next receive
//! makes it stale. The end of the timeout alone does not.

use std::mem;

use quorate_coord_api::pb::messaging::{
    Acknowledge, ChangeVisibility, DeduplicationRecord, Failure, Peek, QueueMessage, QueueOperation,
    QueueResult, Receive, Redrive, Send, StoredMessage, failure::Code, queue_operation::Action,
};

use super::{
    Queue, Queues,
    backlog::{Attempt, Delivery, MESSAGE_BYTES, Message},
    check::{self, DELAY_SECONDS, VISIBILITY_SECONDS},
    deduplication::ID_BYTES,
    timer::Timer,
};
use crate::{
    auth::Access,
    messaging::{Kind, Moment, Payload, Scope},
};

const MAX_REDRIVE: u32 = 1000;

const DEFAULT_PEEK: u32 = 10;
const MAX_PEEK: u32 = 100;

/// Roughly the memory of a peeked message besides its payload.
const PEEKED_BYTES: u64 = 512;

impl Queues {
    /// Adds a message. For a duplicate in a FIFO queue, adds nothing and returns the id of the original.
    pub(super) fn send(
        &mut self,
        name: &str,
        send: &Send,
        scope: &Scope<'_>,
    ) -> Result<QueueMessage, Failure> {
        let queue = self.get(name)?;
        let settings = queue.settings();
        let fifo = check::is_fifo(name);
        let mut content = send.content.clone().unwrap_or_default();
        check::content(&content, fifo, settings.max_message_bytes())?;
        let delay = match send.delay_seconds {
            Some(1..) if fifo => {
                return Err(Code::Invalid.with("a FIFO queue has one delay for all messages"));
            }
            Some(seconds) if !fifo => check::within("delay", seconds, &DELAY_SECONDS)?,
            _ => settings.delay_seconds(),
        };

        if content.deduplication_id.is_empty() && settings.content_deduplication() {
            content.deduplication_id.clone_from(&send.body_digest);
        }
        if fifo && content.deduplication_id.is_empty() {
            let why = "a message for a FIFO queue without content deduplication needs a deduplication id";
            return Err(Code::Invalid.with(why));
        }
        // A group contains no space, so different pairs give different ids.
        let group = if settings.group_deduplication() { &*content.group } else { "" };
        let id = fifo.then(|| format!("{group} {}", content.deduplication_id));
        if let Some((sequence, sent_ms)) = id.as_ref().and_then(|id| queue.deduplication.get(id)) {
            return Ok(sent(sequence, sent_ms));
        }

        let enqueued = scope.at.clock;
        let sent_ms = scope.time_ms;
        let stored = StoredMessage { enqueued, sent_ms, content: Some(content), ..StoredMessage::default() };
        let payload = Payload::store(&stored);
        let id_bytes = id.as_ref().map_or(0, |id| ID_BYTES + id.len() as u64);
        let bytes = MESSAGE_BYTES + payload.len() + id_bytes;
        queue.reserve(bytes)?;
        // A move cannot fail, so a full dead-letter queue stops the sends that would fill it further.
        if let Some(target) = self.queues.get(settings.dead_letter_queue())
            && let Err(full) = target.reserve(0)
        {
            return Err(Code::NoSpace.with(format!("the dead-letter queue is full: {}", full.message)));
        }
        scope.reserve(bytes)?;

        let sequence = self.next_sequence();
        let delivery = Delivery { timer: Timer::set(enqueued, delay), ..Delivery::default() };
        self.edit(name, |queue| {
            queue.totals.sent += u64::from(scope.at.rules.counts_totals());
            queue.backlog.insert(sequence, Message { payload, delivery });
            if let Some(id) = id {
                queue.deduplication.insert(DeduplicationRecord { id, sequence, enqueued, sent_ms });
            }
        })?;
        Ok(sent(sequence, sent_ms))
    }

    /// Returns the next messages and hides them. A retry of an attempt returns the same messages and receipts, and
    /// restarts their timeouts.
    pub(super) fn receive(
        &mut self,
        name: &str,
        receive: Receive,
        scope: &Scope<'_>,
    ) -> Result<Vec<QueueMessage>, Failure> {
        let queue = self.get(name)?;
        let (limit, seconds) = queue.receive_limits(receive)?;
        let (sequences, is_retry) = queue.deliverable(receive.attempt, limit, scope.at);
        if !is_retry {
            self.end_attempt(name, receive.attempt)?;
        }
        let mut messages = Vec::new();
        for sequence in sequences {
            let Some(mut message) = self.get(name)?.backlog.get(sequence) else { break };
            let is_allowed = is_retry || scope.has_allowance();
            if !is_allowed || !scope.respond_with(message.payload.len()) {
                break;
            }
            if message.delivery.receives == 0 {
                message.delivery.first_received_ms = scope.time_ms;
            }
            if !is_retry {
                message.delivery.receives = message.delivery.receives.saturating_add(1);
            }
            if !is_retry && receive.attempt != 0 {
                message.delivery.attempt = Attempt { id: receive.attempt, clock: scope.at.clock };
            }
            messages.push(QueueMessage {
                receipt: receipt(sequence, &message.delivery),
                ..present(sequence, &message)
            });
            let timer = Timer::set(scope.at.clock, seconds);
            self.set_timer(name, sequence, message, timer, scope.at)?;
        }
        if scope.at.rules.counts_totals() && !is_retry {
            self.edit(name, |queue| queue.totals.received += messages.len() as u64)?;
        }
        Ok(messages)
    }

    /// Counts what an operation would return towards the response, if it is a receive.
    pub(crate) fn measure(&self, operation: &QueueOperation, scope: &Scope<'_>) {
        let Some(Action::Receive(receive)) = &operation.action else { return };
        let Ok(queue) = self.get(&operation.queue) else { return };
        let limit = receive.limit.max(1) as usize;
        let (sequences, _) = queue.deliverable(receive.attempt, limit, scope.at);
        for message in sequences.into_iter().filter_map(|sequence| queue.backlog.get(sequence)) {
            scope.respond_with(message.payload.len());
        }
    }

    pub(super) fn acknowledge(
        &mut self,
        name: &str,
        request: &Acknowledge,
        at: Moment,
    ) -> Result<(), Failure> {
        let (sequence, message) = self.get(name)?.redeem(&request.receipt, request.accept_earlier)?;
        if check::is_fifo(name) && receipt(sequence, &message.delivery) != request.receipt {
            return Err(Code::Invalid.with("the receipt has expired: the message has been received again"));
        }
        self.end_attempt(name, message.delivery.attempt.id)?;
        self.edit(name, |queue| {
            queue.totals.acknowledged += u64::from(at.rules.counts_totals());
            queue.backlog.remove(sequence);
        })
    }

    pub(super) fn change_visibility(
        &mut self,
        name: &str,
        change: &ChangeVisibility,
        scope: &Scope<'_>,
    ) -> Result<(), Failure> {
        let seconds = check::within("visibility timeout", change.seconds, &VISIBILITY_SECONDS)?;
        let queue = self.get(name)?;
        let at = scope.at;
        let (sequence, mut message) = queue.redeem(&change.receipt, false)?;
        // A timeout that has ended can be set again, unless the FIFO group has moved on.
        let may_be_late = || at.rules.allows_late_timeouts() && !queue.backlog.has_lost_group(&message);
        if !message.delivery.is_in_flight() && !may_be_late() {
            return Err(Code::NotInFlight.with("the message's visibility timeout has ended"));
        }
        let mut timer = Timer::set(at.clock, seconds);
        let is_moved = timer.is_none() && self.dead_letter_queue(queue, &message).is_some();
        if at.rules.bounds_work() && is_moved && !scope.respond_with(message.payload.len()) {
            // The request has copied enough. Ticks move the rest.
            timer = Some(Timer::Running { deadline: at.clock });
        }
        let attempt = mem::take(&mut message.delivery.attempt);
        self.end_attempt(name, attempt.id)?;
        self.set_timer(name, sequence, message, timer, at)
    }

    /// Keeps a repeated receive from returning only some of its messages, which could break a FIFO queue's order.
    fn end_attempt(&mut self, name: &str, id: u64) -> Result<(), Failure> {
        if id == 0 { Ok(()) } else { self.edit(name, |queue| queue.backlog.end_attempt(id)) }
    }

    /// Returns where a message goes instead of returning to `queue`, if it was received too often.
    pub(super) fn dead_letter_queue<'a>(&self, queue: &'a Queue, message: &Message) -> Option<&'a str> {
        let settings = queue.settings();
        let target = settings.dead_letter_queue();
        let is_exhausted = message.delivery.receives >= settings.max_receives();
        (is_exhausted && self.queues.get(target).is_some()).then_some(target)
    }

    /// Takes a message whose retention period has ended out of its queue, and returns how many bytes that has copied.
    ///
    /// Its sender was told that it is safe, so it becomes a dead letter or is at least counted.
    pub(super) fn expire(&mut self, name: &str, sequence: u64, at: Moment) -> Result<u64, Failure> {
        let queue = self.get(name)?;
        let target = queue.settings().dead_letter_queue().to_owned();
        if at.rules.tracks_expired_messages() && self.queues.get(&*target).is_some() {
            let copied = queue.backlog.get(sequence).map_or(0, |message| message.payload.len());
            self.transfer(name, sequence, &target, name, at)?;
            return Ok(copied);
        }

        self.edit(name, |queue| {
            queue.totals.expired += u64::from(at.rules.tracks_expired_messages());
            queue.backlog.remove(sequence);
        })?;
        Ok(0)
    }

    /// Hides a message until `timer` ends. Without a timer, it becomes ready or a dead letter.
    pub(super) fn set_timer(
        &mut self,
        name: &str,
        sequence: u64,
        mut message: Message,
        timer: Option<Timer>,
        at: Moment,
    ) -> Result<(), Failure> {
        message.delivery.timer = timer;
        message.delivery.position = 0;
        if timer.is_none() {
            let attempt = mem::take(&mut message.delivery.attempt);
            self.end_attempt(name, attempt.id)?;
            let queue = self.get(name)?;
            if let Some(target) = self.dead_letter_queue(queue, &message).map(str::to_owned) {
                if at.rules.tracks_receives() {
                    // A receive with a timeout of 0 has not stored its count yet.
                    self.replace(name, sequence, message)?;
                }
                return self.transfer(name, sequence, &target, name, at);
            }
            // It goes behind the messages that are waiting, so that a job that keeps failing cannot starve them.
            if at.rules.tracks_receives() && message.delivery.receives > 0 {
                message.delivery.position = self.next_sequence();
            }
        }
        self.replace(name, sequence, message)
    }

    fn replace(&mut self, name: &str, sequence: u64, message: Message) -> Result<(), Failure> {
        self.edit(name, |queue| {
            queue.backlog.remove(sequence);
            queue.backlog.insert(sequence, message);
        })
    }

    /// Moves a message to the end of the queue `to`, which must exist. It keeps its id, but gets a new sequence
    /// number, so its receipts become stale. `source` is `from` for a dead letter, and empty for a redrive.
    fn transfer(
        &mut self,
        from: &str,
        sequence: u64,
        to: &str,
        source: &str,
        at: Moment,
    ) -> Result<(), Failure> {
        let Some(message) = self.edit(from, |queue| queue.backlog.remove(sequence))? else { return Ok(()) };
        let stored = message.payload.load::<StoredMessage>();
        let origin = original_sequence(sequence, &stored);
        let stored = StoredMessage { enqueued: at.clock, origin, source: source.into(), ..stored };
        // A dead letter keeps its receive count.
        let kept = if source.is_empty() { Delivery::default() } else { message.delivery };
        let delivery = Delivery { timer: None, position: 0, attempt: Attempt::default(), ..kept };
        let message = Message { payload: Payload::store(&stored), delivery };
        let sequence = self.next_sequence();
        self.edit(to, |queue| {
            queue.totals.sent += u64::from(at.rules.counts_totals());
            queue.backlog.insert(sequence, message);
        })
    }

    /// Moves available messages until one cannot be moved, and returns their number.
    pub(super) fn redrive(
        &mut self,
        name: &str,
        redrive: &Redrive,
        scope: &Scope<'_>,
    ) -> Result<u32, Failure> {
        let limit = if redrive.limit == 0 { MAX_REDRIVE } else { redrive.limit };
        let limit = check::within("limit", limit, &(1..=MAX_REDRIVE))?;
        let mut moved = 0;
        scope.spend(MESSAGE_BYTES * u64::from(limit))?;
        for sequence in self.get(name)?.backlog.next(limit as usize) {
            match self.destination(name, sequence, redrive, scope) {
                Ok(to) => self.transfer(name, sequence, &to, "", scope.at)?,
                Err(failure) if moved == 0 => return Err(failure),
                Err(_) => break,
            }
            moved += 1;
        }
        Ok(moved)
    }

    /// Returns the queue to which a redrive moves a message, after checking the permissions and that queue's limit.
    fn destination(
        &self,
        name: &str,
        sequence: u64,
        redrive: &Redrive,
        scope: &Scope<'_>,
    ) -> Result<String, Failure> {
        let mut to = redrive.destination.clone();
        let mut bytes = MESSAGE_BYTES;
        if let Some(Message { payload, .. }) = self.get(name)?.backlog.get(sequence) {
            // A move copies the payload, and updates several indexes.
            scope.spend(16 * MESSAGE_BYTES + payload.len())?;
            bytes += payload.len();
            if to.is_empty() {
                to = payload.load::<StoredMessage>().source;
            }
        }
        if to.is_empty() {
            return Err(Code::Invalid.with("the next message is not a dead letter: name a destination"));
        }
        self.check_target(name, &to, scope)?;
        self.get(&to)?.reserve(bytes)?;
        Ok(to)
    }

    /// Checks that the caller may move messages between two queues.
    pub(super) fn check_target(&self, from: &str, to: &str, scope: &Scope<'_>) -> Result<(), Failure> {
        check::name(to)?;
        scope.authorize(Access::Read, Kind::Queue, from.as_bytes())?;
        scope.authorize(Access::Write, Kind::Queue, to.as_bytes())?;
        if from == to || check::is_fifo(from) != check::is_fifo(to) {
            return Err(Code::Invalid.with("messages can move only to another queue of the same type"));
        }
        self.get(to).map(drop)
    }
}

impl Queue {
    /// Returns the message limit and the visibility timeout of a receive.
    pub(super) fn receive_limits(&self, receive: Receive) -> Result<(usize, u32), Failure> {
        let limit = check::within("number of messages", receive.limit.max(1), &(1..=10))?;
        let seconds = receive.visibility_seconds.unwrap_or(self.settings().visibility_seconds());
        let seconds = check::within("visibility timeout", seconds, &VISIBILITY_SECONDS)?;
        Ok((limit as usize, seconds))
    }

    /// Returns the messages for a receive, and whether it repeats an earlier attempt.
    fn deliverable(&self, attempt: u64, limit: usize, at: Moment) -> (Vec<u64>, bool) {
        let held = Vec::from_iter(self.backlog.held_by(attempt, at.clock));
        if held.is_empty() { (self.backlog.next(limit), false) } else { (held, true) }
    }

    pub(super) fn peek(&self, peek: Peek, scope: &Scope<'_>) -> Result<QueueResult, Failure> {
        let limit = if peek.limit == 0 { DEFAULT_PEEK } else { peek.limit };
        let limit = check::within("limit", limit, &(1..=MAX_PEEK))? as usize;
        let mut next = self.backlog.after(peek.after);
        let mut messages = Vec::new();
        while let Some(sequence) = next
            && let Some(message) = self.backlog.get(sequence)
            && messages.len() < limit
            && scope.has_allowance()
            && scope.respond_with(PEEKED_BYTES + message.payload.len())
        {
            messages.push(QueueMessage {
                hidden: message.delivery.timer.is_some(),
                ..present(sequence, &message)
            });
            next = self.backlog.after(sequence);
        }
        Ok(QueueResult { messages, more: next.is_some(), ..QueueResult::default() })
    }

    /// Checks that the queue's own limit allows `bytes` more.
    fn reserve(&self, bytes: u64) -> Result<(), Failure> {
        let name = &self.definition.name;
        let needed = self.bytes() + bytes;
        match self.settings().max_bytes {
            Some(limit) if needed > limit => Err(Code::NoSpace.with(format!(
                "the queue {name} would exceed its limit of {limit} bytes: consume messages, or raise the limit \
                 to at least {needed}"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the message whose latest receipt this is or, if `accepts_earlier`, whose receipt it ever was.
    fn redeem(&self, text: &str, accepts_earlier: bool) -> Result<(u64, Message), Failure> {
        let Some((sequence, count)) = parse_receipt(text) else {
            return Err(Code::InvalidReceipt.with("the receipt is not one that a receive returned"));
        };
        let is_meant = |Message { delivery, .. }: &Message| {
            let is_earlier = count < u64::from(delivery.receives);
            let receives = if accepts_earlier && is_earlier { count as u32 } else { delivery.receives };
            receipt(sequence, &Delivery { receives, ..*delivery }) == text
        };
        let stale = || Code::StaleReceipt.with("the message was deleted or has been received again");
        let message = self.backlog.get(sequence).filter(is_meant).ok_or_else(stale)?;
        Ok((sequence, message))
    }
}

/// Returns a message without a receipt.
fn present(sequence: u64, Message { payload, delivery }: &Message) -> QueueMessage {
    let stored = payload.load::<StoredMessage>();
    QueueMessage {
        id: message_id(original_sequence(sequence, &stored), stored.sent_ms),
        sequence,
        content: stored.content,
        receipt: String::new(),
        receive_count: delivery.receives,
        sent_ms: stored.sent_ms,
        first_received_ms: delivery.first_received_ms,
        source: stored.source,
        hidden: false,
    }
}

/// Returns the sequence number that a message was sent with, before any move to another queue.
const fn original_sequence(sequence: u64, stored: &StoredMessage) -> u64 {
    if stored.origin == 0 { sequence } else { stored.origin }
}

/// Formats a receipt. The time tells apart the receipts of a cluster and those of its restored backup.
fn receipt(sequence: u64, delivery: &Delivery) -> String {
    format!("{sequence:x}-{:x}-{:x}", delivery.receives, delivery.first_received_ms)
}

/// Returns the sequence number and the receive count of a well-formed receipt.
fn parse_receipt(text: &str) -> Option<(u64, u64)> {
    let mut parts = text.split('-').map(|part| u64::from_str_radix(part, 16).ok());
    let sequence = parts.next()??;
    let receives = parts.next()??;
    let _first_received_ms = parts.next()??;
    let is_valid = receives > 0 && parts.next().is_none();
    is_valid.then_some((sequence, receives))
}

fn sent(sequence: u64, sent_ms: u64) -> QueueMessage {
    QueueMessage { id: message_id(sequence, sent_ms), sequence, sent_ms, ..QueueMessage::default() }
}

/// Formats a version 7 UUID, with the sequence number in place of the random bits.
fn message_id(sequence: u64, sent_ms: u64) -> String {
    let time_high = (sent_ms >> 16) & 0xffff_ffff;
    let time_low = sent_ms & 0xffff;
    let high = sequence >> 60;
    let middle = (sequence >> 48) & 0xfff;
    let low = sequence & 0xffff_ffff_ffff;
    format!("{time_high:08x}-{time_low:04x}-7{high:03x}-8{middle:03x}-{low:012x}")
}
