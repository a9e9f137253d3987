//! `ReceiveMessage`.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use quorate_coord_api::pb::messaging::{self, Attribute, Content, QueueMessage, queue_operation::Action};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::{
    content::{self, AttributeValue, Attributes, Checksum},
    error::{Code, Result},
    input::{self, within},
    names,
    session::{Format, Session},
};
use crate::messaging::Room;

/// The message attribute that marks a body as base64. JSON and XML cannot carry every native body.
const ENCODING: &str = "quorate.encoding";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Parameters {
    queue_url: String,
    /// The former name of `message_system_attribute_names`.
    attribute_names: Option<Vec<String>>,
    message_system_attribute_names: Option<Vec<String>>,
    message_attribute_names: Option<Vec<String>>,
    max_number_of_messages: Option<i64>,
    visibility_timeout: Option<i64>,
    wait_time_seconds: Option<i64>,
    receive_request_attempt_id: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Response<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    messages: Vec<Message<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Message<'a> {
    message_id: &'a str,
    receipt_handle: &'a str,
    #[serde(rename = "MD5OfBody")]
    body_checksum: Checksum,
    body: Cow<'a, str>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<&'static str, String>,
    #[serde(rename = "MD5OfMessageAttributes", skip_serializing_if = "Option::is_none")]
    attributes_checksum: Option<Checksum>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    message_attributes: Attributes,
}

pub(super) struct Receive {
    queue: String,
    action: messaging::Receive,
    wait_seconds: Option<u32>,
    system_attributes: Vec<String>,
    attributes: Vec<String>,
}

impl Receive {
    pub(super) fn parse(body: &[u8]) -> Result<Self> {
        let given: Parameters = input::parse(body)?;
        let system_attributes = [given.attribute_names, given.message_system_attribute_names];
        let queue = names::from_url(&given.queue_url)?;
        let attempt = given.receive_request_attempt_id.filter(|_| names::is_fifo(&queue));
        Ok(Self {
            queue,
            action: messaging::Receive {
                limit: within("MaxNumberOfMessages", given.max_number_of_messages, 1..=10)?.unwrap_or(1),
                visibility_seconds: input::visibility_timeout(given.visibility_timeout)?,
                attempt: attempt.as_deref().map_or(Ok(0), attempt_number)?,
            },
            wait_seconds: within("WaitTimeSeconds", given.wait_time_seconds, 0..=20)?,
            system_attributes: system_attributes.into_iter().flatten().flatten().collect(),
            attributes: given.message_attribute_names.unwrap_or_default(),
        })
    }

    pub(super) async fn run(self, session: &Session<'_>) -> Result<Bytes> {
        let (mut messages, mut room) = self.receive(session, self.wait_seconds.unwrap_or(0)).await?;
        // The queue's default wait matters only if it is empty, so a busy queue is never asked for it.
        if messages.is_empty() && self.wait_seconds.is_none() {
            room = Room::default();
            let seconds = session.describe(&self.queue).await?.settings.unwrap_or_default().wait_seconds();
            if seconds > 0 {
                (messages, room) = self.receive(session, seconds).await?;
            }
        }
        let format = session.format;
        let encode = move || {
            let messages =
                messages.iter().filter_map(|it| Some(self.present(it, it.content.as_ref()?, format)));
            format.encode(&Response { messages: messages.collect() })
        };
        let body = room.run(encode).await??;
        Ok(match session.context.settle(room, body.len()) {
            Some(permit) => permit.attach(body),
            None => body.into(),
        })
    }

    async fn receive(&self, session: &Session<'_>, wait_seconds: u32) -> Result<(Vec<QueueMessage>, Room)> {
        let wait = Duration::from_secs(wait_seconds.into());
        let (result, room) = session.wait_for(&self.queue, Action::Receive(self.action), wait).await?;
        Ok((result.messages, room))
    }

    fn present<'a>(&self, message: &'a QueueMessage, content: &'a Content, format: Format) -> Message<'a> {
        let mut attributes = content.attributes.clone();
        let fits = |text: &&str| matches!(format, Format::Json) || text.chars().all(content::is_xml_char);
        let body = str::from_utf8(&content.body).ok().filter(fits).map_or_else(
            || {
                attributes.retain(|attribute| attribute.name != ENCODING);
                attributes.push(Attribute {
                    name: ENCODING.into(),
                    r#type: "String".into(),
                    value: "base64".into(),
                });
                Cow::Owned(STANDARD.encode(&content.body))
            },
            Cow::Borrowed,
        );
        attributes
            .retain(|attribute| self.attributes.iter().any(|pattern| selects(pattern, &attribute.name)));
        if !matches!(format, Format::Json) {
            attributes.iter_mut().for_each(content::fit_to_xml);
        }
        attributes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Message {
            message_id: &message.id,
            receipt_handle: &message.receipt,
            body_checksum: Checksum::of_body(body.as_bytes()),
            body,
            attributes: self.system_attributes(message, content),
            attributes_checksum: Checksum::of_attributes(&attributes),
            message_attributes: attributes.into_iter().map(AttributeValue::of).collect(),
        }
    }

    fn system_attributes(&self, message: &QueueMessage, content: &Content) -> BTreeMap<&'static str, String> {
        if self.system_attributes.is_empty() {
            return BTreeMap::new();
        }
        let sequence = names::is_fifo(&self.queue).then(|| content::sequence_number(message.sequence));
        let source = (!message.source.is_empty()).then(|| names::arn(&message.source));
        let all = [
            ("SenderId", names::ACCOUNT.to_owned()),
            ("SentTimestamp", message.sent_ms.to_string()),
            ("ApproximateReceiveCount", message.receive_count.to_string()),
            ("ApproximateFirstReceiveTimestamp", message.first_received_ms.to_string()),
            ("SequenceNumber", sequence.unwrap_or_default()),
            ("MessageDeduplicationId", content.deduplication_id.clone()),
            ("MessageGroupId", content.group.clone()),
            (content::TRACE_HEADER, content.trace_header.clone()),
            ("DeadLetterQueueSourceArn", source.unwrap_or_default()),
        ];
        let is_wanted = |name: &str| self.system_attributes.iter().any(|it| it == "All" || it == name);
        all.into_iter().filter(|(name, value)| !value.is_empty() && is_wanted(name)).collect()
    }
}

/// Turns a `ReceiveRequestAttemptId` into a number other than 0.
fn attempt_number(id: &str) -> Result<u64> {
    if !(1..=128).contains(&id.len()) || !id.bytes().all(|byte| byte.is_ascii_graphic()) {
        let why = "a ReceiveRequestAttemptId has 1 to 128 ASCII letters, digits or punctuation marks";
        return Err(Code::InvalidParameterValue.with(why));
    }
    Ok(digest(&SHA256, id.as_bytes())
        .as_ref()
        .first_chunk()
        .map_or(1, |bytes| u64::from_le_bytes(*bytes).max(1)))
}

/// A pattern is a name, a prefix followed by `.*`, or `All`.
fn selects(pattern: &str, name: &str) -> bool {
    ["All", "*", name].contains(&pattern) || pattern.strip_suffix(".*").is_some_and(|it| name.starts_with(it))
}
