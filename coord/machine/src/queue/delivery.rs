//! The life of a message: sending, receiving, timeouts and dead letters.

use quorate_coord_api::pb::messaging::{
    ChangeVisibility, DeduplicationRecord, Failure, QueueMessage, Receive, Redrive, Send, StoredMessage,
    failure::Code,
};

use super::{
    Queue, Queues,
    backlog::{Delivery, MESSAGE_BYTES, Message},
    check::{self, DELAY_SECONDS, VISIBILITY_SECONDS},
    deduplication::ID_BYTES,
    timer::{Timer, has_passed},
};
use crate::{
    auth::Access,
    messaging::{Kind, Payload, Scope},
};

/// The limit on the timers and expiries that one tick handles, so that it does not delay other commands. The
/// rest wait for the next tick.
const MAX_TICK_STEPS: usize = 50_000;

const MAX_REDRIVE: u32 = 1000;

impl Queues {
    pub(super) fn send(
        &mut self,
        name: &str,
        send: &Send,
        scope: &Scope<'_>,
    ) -> Result<QueueMessage, Failure> {
        let (queue, fifo) = (self.get(name)?, check::is_fifo(name));
        let (settings, mut content) = (queue.settings(), send.content.clone().unwrap_or_default());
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
        // Neither part contains a space.
        let group = if settings.group_deduplication() { &*content.group } else { "" };
        let id = fifo.then(|| format!("{group} {}", content.deduplication_id));
        if let Some((sequence, sent_ms)) = id.as_ref().and_then(|id| queue.deduplication.get(id)) {
            return Ok(sent(sequence, sent_ms));
        }
        let (enqueued, sent_ms) = (scope.clock, scope.time_ms);
        let stored = StoredMessage { enqueued, sent_ms, content: Some(content), ..StoredMessage::default() };
        let payload = Payload::store(&stored);
        scope.reserve(
            MESSAGE_BYTES + payload.len() + id.as_ref().map_or(0, |id| ID_BYTES + id.len() as u64),
        )?;
        let sequence = self.next_sequence();
        let delivery = Delivery { timer: Timer::set(enqueued, delay), ..Delivery::default() };
        self.edit(name, |queue| {
            queue.backlog.insert(sequence, Message { payload, delivery });
            id.map(|id| queue.deduplication.insert(DeduplicationRecord { id, sequence, enqueued, sent_ms }));
        })?;
        Ok(sent(sequence, sent_ms))
    }

    pub(super) fn receive(
        &mut self,
        name: &str,
        receive: Receive,
        scope: &Scope<'_>,
    ) -> Result<Vec<QueueMessage>, Failure> {
        let queue = self.get(name)?;
        let (limit, seconds) = queue.receive_limits(receive)?;
        let mut messages = Vec::new();
        for sequence in queue.backlog.next(limit) {
            let Some(mut message) = self.get(name)?.backlog.get(sequence) else { break };
            if !scope.respond_with(message.payload.len()) {
                break;
            }
            if message.delivery.receives == 0 {
                message.delivery.first_received_ms = scope.time_ms;
            }
            message.delivery.receives = message.delivery.receives.saturating_add(1);
            let (stored, delivery) = (message.payload.load::<StoredMessage>(), message.delivery);
            messages.push(QueueMessage {
                id: message_id(if stored.origin == 0 { sequence } else { stored.origin }, stored.sent_ms),
                sequence,
                content: stored.content,
                receipt: receipt(sequence, &delivery),
                receive_count: delivery.receives,
                sent_ms: stored.sent_ms,
                first_received_ms: delivery.first_received_ms,
                source: stored.source,
            });
            self.set_timer(name, sequence, message, Timer::set(scope.clock, seconds), scope.clock)?;
        }
        Ok(messages)
    }

    pub(super) fn acknowledge(&mut self, name: &str, receipt: &str) -> Result<(), Failure> {
        let (sequence, _) = self.get(name)?.redeem(receipt)?;
        self.edit(name, |queue| drop(queue.backlog.remove(sequence)))
    }

    pub(super) fn change_visibility(
        &mut self,
        name: &str,
        change: &ChangeVisibility,
        clock: u64,
    ) -> Result<(), Failure> {
        let seconds = check::within("visibility timeout", change.seconds, &VISIBILITY_SECONDS)?;
        let (sequence, message) = self.get(name)?.redeem(&change.receipt)?;
        if !message.delivery.is_in_flight() {
            return Err(Code::NotInFlight.with("the message's visibility timeout has ended"));
        }
        self.set_timer(name, sequence, message, Timer::set(clock, seconds), clock)
    }

    /// Hides a message until `timer` ends. Without a timer, it becomes ready or, if it was received too often,
    /// a dead letter.
    fn set_timer(
        &mut self,
        name: &str,
        sequence: u64,
        mut message: Message,
        timer: Option<Timer>,
        clock: u64,
    ) -> Result<(), Failure> {
        let settings = self.get(name)?.settings();
        let target = settings.dead_letter_queue();
        if timer.is_none() && message.delivery.receives >= settings.max_receives() && self.get(target).is_ok()
        {
            let target = target.to_owned();
            return self.transfer(name, sequence, &target, name, clock);
        }
        message.delivery.timer = timer;
        self.edit(name, |queue| {
            queue.backlog.remove(sequence);
            queue.backlog.insert(sequence, message);
        })
    }

    /// Moves a message to the end of the queue `to`, which must exist. It keeps its id.
    fn transfer(
        &mut self,
        from: &str,
        sequence: u64,
        to: &str,
        source: &str,
        clock: u64,
    ) -> Result<(), Failure> {
        let Some(message) = self.edit(from, |queue| queue.backlog.remove(sequence))? else { return Ok(()) };
        let stored = message.payload.load::<StoredMessage>();
        let origin = if stored.origin == 0 { sequence } else { stored.origin };
        let payload =
            Payload::store(&StoredMessage { enqueued: clock, origin, source: source.into(), ..stored });
        // A dead letter keeps its receive count.
        let delivery = if source.is_empty() { Delivery::default() } else { message.delivery };
        let message = Message { payload, delivery: Delivery { timer: None, ..delivery } };
        let sequence = self.next_sequence();
        self.edit(to, |queue| queue.backlog.insert(sequence, message))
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
                Ok(to) => self.transfer(name, sequence, &to, "", scope.clock)?,
                Err(failure) if moved == 0 => return Err(failure),
                Err(_) => break,
            }
            moved += 1;
        }
        Ok(moved)
    }

    fn destination(
        &self,
        name: &str,
        sequence: u64,
        redrive: &Redrive,
        scope: &Scope<'_>,
    ) -> Result<String, Failure> {
        let mut to = redrive.destination.clone();
        if let Some(Message { payload, .. }) = self.get(name)?.backlog.get(sequence) {
            // A move copies the payload, and updates several indexes.
            scope.spend(16 * MESSAGE_BYTES + payload.len())?;
            if to.is_empty() {
                to = payload.load::<StoredMessage>().source;
            }
        }
        if to.is_empty() {
            return Err(Code::Invalid.with("the next message is not a dead letter: name a destination"));
        }
        self.check_target(name, &to, scope)?;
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

    pub(crate) fn needs_ticks(&self) -> bool {
        self.queues.iter().any(|(_, queue)| !queue.backlog.is_empty() || queue.deduplication.bytes() > 0)
    }

    /// Runs the timers after the replicated clock has advanced.
    pub(crate) fn tick(&mut self, from: u64, to: u64) {
        let is_due = |(_, queue): &&(_, std::sync::Arc<Queue>)| {
            queue.backlog.due(from, to).or(queue.expired(to)).is_some() || queue.deduplication.has_expired(to)
        };
        let mut due: Vec<_> = self.queues.iter().filter(is_due).map(|(name, _)| name.clone()).collect();
        // Take turns, so that a burst in one queue does not hold up the timers of the others.
        let mut steps = 0;
        while !due.is_empty() && steps < MAX_TICK_STEPS {
            steps += due.len();
            due.retain(|name| self.step(name, from, to) == Ok(true));
        }
    }

    /// Handles one due timer or expiry, and returns whether there was one.
    fn step(&mut self, name: &str, from: u64, to: u64) -> Result<bool, Failure> {
        let queue = self.get(name)?;
        if let Some(sequence) = queue.backlog.due(from, to)
            && let Some(message) = queue.backlog.get(sequence)
        {
            let timer = message.delivery.timer.and_then(|timer| timer.advance(to));
            self.set_timer(name, sequence, message, timer, to)?;
        } else if let Some(sequence) = queue.expired(to) {
            self.edit(name, |queue| queue.backlog.remove(sequence))?;
        } else if queue.deduplication.has_expired(to) {
            self.edit(name, |queue| queue.deduplication.forget_oldest())?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}

impl Queue {
    /// Returns the message limit and the visibility timeout of a receive.
    pub(super) fn receive_limits(&self, receive: Receive) -> Result<(usize, u32), Failure> {
        let limit = check::within("number of messages", receive.limit.max(1), &(1..=10))?;
        let seconds = receive.visibility_seconds.unwrap_or(self.settings().visibility_seconds());
        Ok((limit as usize, check::within("visibility timeout", seconds, &VISIBILITY_SECONDS)?))
    }

    /// Returns the message whose latest receipt this is.
    fn redeem(&self, text: &str) -> Result<(u64, Message), Failure> {
        let mut parts = text.split('-').map(|part| u64::from_str_radix(part, 16));
        let [Some(Ok(sequence)), Some(Ok(1..)), Some(Ok(_)), None] = [(); 4].map(|()| parts.next()) else {
            return Err(Code::InvalidReceipt.with("the receipt is not one that a receive returned"));
        };
        let message = self.backlog.get(sequence).filter(|it| receipt(sequence, &it.delivery) == text);
        let stale = || Code::StaleReceipt.with("the message was deleted or has been received again");
        Ok((sequence, message.ok_or_else(stale)?))
    }

    /// Returns the oldest ready message if its retention period has ended.
    fn expired(&self, clock: u64) -> Option<u64> {
        let (sequence, payload) = self.backlog.first_ready()?;
        let enqueued = payload.load::<StoredMessage>().enqueued;
        has_passed(enqueued, self.settings().retention_seconds(), clock).then_some(*sequence)
    }
}

/// The time tells apart the receipts of a cluster and those of its restored backup.
fn receipt(sequence: u64, delivery: &Delivery) -> String {
    format!("{sequence:x}-{:x}-{:x}", delivery.receives, delivery.first_received_ms)
}

fn sent(sequence: u64, sent_ms: u64) -> QueueMessage {
    QueueMessage { id: message_id(sequence, sent_ms), sequence, sent_ms, ..QueueMessage::default() }
}

/// Formats a version 7 UUID, with the sequence number in place of the random bits.
fn message_id(sequence: u64, sent_ms: u64) -> String {
    let (time_high, time_low) = ((sent_ms >> 16) & 0xffff_ffff, sent_ms & 0xffff);
    let (high, middle, low) = (sequence >> 60, (sequence >> 48) & 0xfff, sequence & 0xffff_ffff_ffff);
    format!("{time_high:08x}-{time_low:04x}-7{high:03x}-8{middle:03x}-{low:012x}")
}
