//! Task queues.

use std::time::{Duration, SystemTime};

use quorate_coord_api::pb::messaging::{
    self as pb, operation::Target, outcome::Result as Done, queue_operation::Action,
};

use super::{
    Delivery, Message, Peeked, Receive,
    request::{Retry, malformed, seconds, system_time},
};
use crate::{Client, Result};

impl Client {
    /// Returns a handle to a queue, without sending a request.
    ///
    /// A name has up to 80 letters, digits, hyphens and underscores. The suffix `.fifo` makes a FIFO queue.
    #[must_use]
    pub fn queue(&self, name: impl Into<String>) -> Queue {
        Queue { client: self.clone(), name: name.into() }
    }

    /// Lists the queues whose names start with `prefix` and that the user may read, in order of their names.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn queues(&self, prefix: &str) -> Result<Vec<QueueInfo>> {
        let mut all: Vec<QueueInfo> = Vec::new();
        loop {
            let after = all.last().map(|queue| queue.name.clone()).unwrap_or_default();
            let list = Action::List(pb::ListQueues { after, ..pb::ListQueues::default() });
            let page = self.queue(prefix).run(list, Retry::Always).await?.queues;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page.into_iter().map(QueueInfo::new));
        }
    }
}

/// A task queue. Each message is delivered at least once, and to one consumer at a time.
///
/// All methods can fail with the [common errors](super#errors). Timeouts are rounded up to whole seconds.
#[derive(Clone, Debug)]
pub struct Queue {
    client: Client,
    name: String,
}

impl Queue {
    /// Returns the queue's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Creates the queue. It succeeds if the queue already exists with the given settings.
    pub async fn create(&self, settings: QueueSettings) -> Result<()> {
        self.configure(Action::Create, settings).await
    }

    /// Changes the given settings and keeps the others.
    pub async fn update(&self, settings: QueueSettings) -> Result<()> {
        self.configure(Action::Update, settings).await
    }

    async fn configure(&self, action: fn(pb::QueueChange) -> Action, settings: QueueSettings) -> Result<()> {
        self.write(action(pb::QueueChange { settings: Some(settings.0), ..pb::QueueChange::default() }))
            .await?;
        Ok(())
    }

    /// Sends a message and returns its id.
    pub async fn send(&self, message: impl Into<Message>) -> Result<String> {
        let mut sent = self.run(message.into().into_action(), Retry::IfNotApplied).await?;
        sent.messages.pop().map(|message| message.id).ok_or_else(malformed)
    }

    /// Receives messages and hides them from other consumers. Returns none if the wait ends first.
    ///
    /// If the future is dropped or a response is lost, messages that were taken return to the queue after
    /// their visibility timeout. That counts as a receive.
    pub async fn receive(&self, options: Receive) -> Result<Vec<Delivery>> {
        let target = operation(&self.name, Action::Receive(options.request));
        let received = result(self.client.poll(target, Retry::Always, options.wait).await?)?;
        Ok(received.messages.into_iter().map(|message| Delivery::new(&self.name, message)).collect())
    }

    /// Returns up to `limit` messages, at most 100, without receiving them. They are the oldest whose
    /// [`sequence`](Peeked::sequence) is above `after`. Large ones take several calls, and none means the end.
    pub async fn peek(&self, after: u64, limit: u32) -> Result<Vec<Peeked>> {
        if limit == 0 {
            return Ok(Vec::new());
        }
        let found = self.run(Action::Peek(pb::Peek { after, limit: limit.min(100) }), Retry::Always).await?;
        Ok(found.messages.into_iter().map(|message| Peeked::new(&self.name, message)).collect())
    }

    /// Deletes a received message.
    ///
    /// # Errors
    /// [`StaleReceipt`](crate::Error::StaleReceipt) if it was deleted or has been received again.
    pub async fn acknowledge(&self, receipt: &str) -> Result<()> {
        self.write(Action::Acknowledge(pb::Acknowledge { receipt: receipt.into(), accept_earlier: false }))
            .await
    }

    /// Hides a received message for `timeout` from now. Zero releases it to other consumers at once.
    ///
    /// # Errors
    /// [`StaleReceipt`](crate::Error::StaleReceipt) if it was deleted, or has gone to another consumer.
    pub async fn extend(&self, receipt: &str, timeout: Duration) -> Result<()> {
        self.write(change_visibility(receipt, timeout)).await
    }

    /// Like [`extend`](Self::extend), but tries every node within `limit`, whatever became of earlier attempts.
    #[doc(hidden)]
    pub async fn extend_within(&self, receipt: &str, timeout: Duration, limit: Duration) -> Result<()> {
        let request = super::request::single(operation(&self.name, change_visibility(receipt, timeout)));
        super::request::only_result(self.client.execute(&request, Retry::Always, limit).await?).map(drop)
    }

    /// Returns the queue's settings and message counts.
    pub async fn info(&self) -> Result<QueueInfo> {
        let mut described = self.run(Action::Describe(pb::Empty {}), Retry::Always).await?;
        described.queues.pop().map(QueueInfo::new).ok_or_else(malformed)
    }

    /// Deletes all messages, including those in flight.
    pub async fn purge(&self) -> Result<()> {
        self.write(Action::Purge(pb::Empty {})).await
    }

    /// Deletes the queue and its messages.
    pub async fn remove(&self) -> Result<()> {
        self.write(Action::Remove(pb::Empty {})).await
    }

    /// Moves up to `limit` ready messages, at most 1,000, and returns their number. Without a `destination`,
    /// each dead letter returns to the queue that it came from. One call moves at most about 8 MiB.
    pub async fn redrive(&self, destination: Option<&str>, limit: u32) -> Result<u32> {
        if limit == 0 {
            return Ok(0);
        }
        let (destination, limit) = (destination.unwrap_or_default().into(), limit.min(1000));
        Ok(self.run(Action::Redrive(pb::Redrive { destination, limit }), Retry::IfNotApplied).await?.moved)
    }

    async fn write(&self, action: Action) -> Result<()> {
        self.run(action, Retry::IfNotApplied).await.map(drop)
    }

    async fn run(&self, action: Action, retry: Retry) -> Result<pb::QueueResult> {
        result(self.client.operate(operation(&self.name, action), retry).await?)
    }
}

pub(super) fn operation(queue: &str, action: Action) -> Target {
    Target::Queue(pb::QueueOperation { queue: queue.into(), action: Some(action) })
}

fn change_visibility(receipt: &str, timeout: Duration) -> Action {
    Action::ChangeVisibility(pb::ChangeVisibility { receipt: receipt.into(), seconds: seconds(timeout) })
}

fn result(done: Done) -> Result<pb::QueueResult> {
    if let Done::Queue(result) = done { Ok(result) } else { Err(malformed()) }
}

/// Settings for a queue. Those that are not set keep their value, or get their default in a new queue.
#[derive(Clone, Default, Debug)]
#[must_use]
pub struct QueueSettings(pb::QueueSettings);

impl QueueSettings {
    /// Returns settings with nothing set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets how long a received message is hidden: up to 12 hours, by default 30 seconds.
    pub fn visibility(self, timeout: Duration) -> Self {
        Self(pb::QueueSettings { visibility_seconds: Some(seconds(timeout)), ..self.0 })
    }

    /// Sets how long a new message is hidden: up to 15 minutes, by default not at all.
    pub fn delay(self, delay: Duration) -> Self {
        Self(pb::QueueSettings { delay_seconds: Some(seconds(delay)), ..self.0 })
    }

    /// Sets when a waiting message expires: after 1 minute to 14 days. Zero, the default, means never.
    ///
    /// An expired message moves to the dead-letter queue. Without one it is discarded, and counted in
    /// [`QueueInfo::expired`].
    pub fn retention(self, period: Duration) -> Self {
        Self(pb::QueueSettings { retention_seconds: Some(seconds(period)), ..self.0 })
    }

    /// Moves a message to `queue` once it has been received `max_receives` times and not acknowledged, or has
    /// expired. That queue must exist. An empty name turns this off.
    pub fn dead_letters(self, queue: impl Into<String>, max_receives: u32) -> Self {
        self.dead_letter_queue(queue).max_receives(max_receives)
    }

    /// Sets only the queue of [`Self::dead_letters`].
    pub fn dead_letter_queue(self, queue: impl Into<String>) -> Self {
        Self(pb::QueueSettings { dead_letter_queue: Some(queue.into()), ..self.0 })
    }

    /// Sets only the count of [`Self::dead_letters`]. The default is 10.
    pub fn max_receives(self, count: u32) -> Self {
        Self(pb::QueueSettings { max_receives: Some(count), ..self.0 })
    }

    /// Sets whether a FIFO queue deduplicates a message by its body if it has no deduplication id.
    pub fn content_deduplication(self, enabled: bool) -> Self {
        Self(pb::QueueSettings { content_deduplication: Some(enabled), ..self.0 })
    }

    /// Refuses sends that would make the queue count more than `bytes` against the message quota. 0 removes the
    /// limit.
    pub fn max_bytes(self, bytes: u64) -> Self {
        Self(pb::QueueSettings { max_bytes: Some(bytes), ..self.0 })
    }
}

/// A queue's settings and message counts.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct QueueInfo {
    /// The queue's name.
    pub name: String,
    /// Messages that wait for a consumer.
    pub ready: u64,
    /// Messages that were received and are still hidden.
    pub in_flight: u64,
    /// Messages whose delay has not ended.
    pub delayed: u64,
    /// When the oldest message that is not delayed was sent.
    pub oldest: Option<SystemTime>,
    /// What the queue counts against the message quota.
    pub bytes: u64,
    /// The limit on `bytes`, if the queue has one.
    pub max_bytes: Option<u64>,
    /// How long a received message is hidden.
    pub visibility: Duration,
    /// How long a new message is hidden.
    pub delay: Duration,
    /// How long a message may wait before it expires. Zero means that it never does.
    pub retention: Duration,
    /// How many messages have expired and were discarded, for lack of a dead-letter queue.
    pub expired: u64,
    /// The queue that takes messages after `max_receives` receives, or when they expire.
    pub dead_letter_queue: Option<String>,
    /// How often a message is delivered before it moves to the dead-letter queue, if there is one.
    pub max_receives: u32,
    /// Whether messages are deduplicated by their body.
    pub content_deduplication: bool,
}

impl QueueInfo {
    #[doc(hidden)]
    pub fn new(info: pb::QueueInfo) -> Self {
        let settings = info.settings.unwrap_or_default();
        let duration = |seconds: u32| Duration::from_secs(seconds.into());
        Self {
            name: info.name,
            ready: info.ready,
            in_flight: info.in_flight,
            delayed: info.delayed,
            oldest: (info.oldest_sent_ms > 0).then(|| system_time(info.oldest_sent_ms)),
            bytes: info.bytes,
            max_bytes: settings.max_bytes,
            visibility: duration(settings.visibility_seconds()),
            delay: duration(settings.delay_seconds()),
            retention: duration(settings.retention_seconds()),
            expired: info.totals.map_or(0, |totals| totals.expired),
            max_receives: settings.max_receives(),
            content_deduplication: settings.content_deduplication(),
            dead_letter_queue: settings.dead_letter_queue.filter(|name| !name.is_empty()),
        }
    }
}
