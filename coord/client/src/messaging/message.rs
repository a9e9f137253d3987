//! The messages of a queue, as they are sent and received.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_coord_api::{bytes, pb::messaging as pb};

use super::request::{seconds, system_time};

/// A message to send. A string or bytes convert into a message with that body.
#[derive(Clone, Debug)]
#[must_use]
pub struct Message {
    content: pb::Content,
    delay: Option<Duration>,
}

impl Message {
    /// Creates a message. SQS clients expect the body to be text.
    pub fn new(body: impl Into<Vec<u8>>) -> Self {
        Self { content: pb::Content { body: bytes(body), ..pb::Content::default() }, delay: None }
    }

    /// Adds a text attribute. A message can have ten.
    pub fn attribute(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let (name, value) = (name.into(), bytes(value.into()));
        self.content.attributes.push(pb::Attribute { name, r#type: "String".into(), value });
        self
    }

    /// Hides the message for up to 15 minutes, instead of the queue's delay. Not for FIFO queues.
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay: Some(delay), ..self }
    }

    /// Sets the group, which a FIFO queue requires. A group's messages are delivered in order.
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.content.group = group.into();
        self
    }

    /// Makes a FIFO queue drop the message if one with this id was sent in the last five minutes.
    pub fn deduplication_id(mut self, id: impl Into<String>) -> Self {
        self.content.deduplication_id = id.into();
        self
    }

    pub(super) fn into_action(self) -> pb::queue_operation::Action {
        let (content, delay_seconds) = (Some(self.content), self.delay.map(seconds));
        pb::queue_operation::Action::Send(pb::Send { content, delay_seconds, ..pb::Send::default() })
    }
}

impl<B: Into<Vec<u8>>> From<B> for Message {
    fn from(body: B) -> Self {
        Self::new(body)
    }
}

/// The options of [`Queue::receive`](super::Queue::receive). By default it takes one message and does not
/// wait.
#[derive(Clone, Copy, Default, Debug)]
#[must_use]
pub struct Receive {
    pub(super) request: pb::Receive,
    pub(super) wait: Duration,
}

impl Receive {
    /// Returns the default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Takes up to this many messages, at most ten.
    pub fn limit(mut self, limit: u32) -> Self {
        self.request.limit = limit;
        self
    }

    /// Hides the messages for this long, instead of the queue's visibility timeout.
    pub fn visibility(mut self, timeout: Duration) -> Self {
        self.request.visibility_seconds = Some(seconds(timeout));
        self
    }

    /// Waits up to this long for the first message. It may exceed the client's request timeout.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }
}

/// A received message. It is delivered again unless it is acknowledged within its visibility timeout.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Delivery {
    /// The queue that delivered it.
    pub queue: String,
    /// The message id, which is the same in every delivery.
    pub id: String,
    /// Identifies this delivery. It is current until the message is deleted or received again.
    pub receipt: String,
    /// The body.
    pub body: Bytes,
    /// The attributes' names and values.
    pub attributes: Vec<(String, Bytes)>,
    /// The message group, if it has one.
    pub group: Option<String>,
    /// How often the message has been received, including this time.
    pub receive_count: u32,
    /// When the message was sent.
    pub sent: SystemTime,
}

impl Delivery {
    pub(super) fn new(queue: &str, message: pb::QueueMessage) -> Self {
        let pb::Content { body, attributes, group, .. } = message.content.unwrap_or_default();
        Self {
            queue: queue.to_owned(),
            id: message.id,
            receipt: message.receipt,
            body,
            attributes: attributes.into_iter().map(|attribute| (attribute.name, attribute.value)).collect(),
            group: Some(group).filter(|group| !group.is_empty()),
            receive_count: message.receive_count,
            sent: system_time(message.sent_ms),
        }
    }
}

/// A message that was [looked at](super::Queue::peek) and not received.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Peeked {
    /// Increases within a queue.
    pub sequence: u64,
    /// Whether the message is in flight or, if it was never received, delayed.
    pub is_hidden: bool,
    /// The message. Its receipt is empty.
    pub message: Delivery,
}

impl Peeked {
    pub(super) fn new(queue: &str, message: pb::QueueMessage) -> Self {
        Self { sequence: message.sequence, is_hidden: message.hidden, message: Delivery::new(queue, message) }
    }
}
