//! Sends and deletes messages and changes their visibility. A single action is a batch of one.

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{
    self, Acknowledge, ChangeVisibility, Content, failure, queue_operation::Action,
};
use serde::{Deserialize, Serialize};

use super::{
    content::{self, Attributes, Checksum},
    error::{Code, Error, Result},
    input::{self, required, within},
    names,
    session::Session,
};
use crate::status::mismatch;

const MAX_ENTRIES: usize = 10;
const MAX_ID_BYTES: usize = 80;

/// The limit on the bodies and attributes of all messages in a request.
pub(super) const MAX_PAYLOAD_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Send,
    Delete,
    ChangeVisibility,
}

/// The parameters of all three kinds, as a request of its own or as an entry of a batch.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    queue_url: Option<String>,
    id: Option<String>,
    message_body: Option<String>,
    delay_seconds: Option<i64>,
    message_attributes: Option<Attributes>,
    message_system_attributes: Option<Attributes>,
    message_deduplication_id: Option<String>,
    message_group_id: Option<String>,
    receipt_handle: Option<String>,
    visibility_timeout: Option<i64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entries {
    queue_url: String,
    entries: Option<Vec<Entry>>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Success {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_id: Option<String>,
    #[serde(rename = "MD5OfMessageBody", skip_serializing_if = "Option::is_none")]
    body: Option<Checksum>,
    #[serde(rename = "MD5OfMessageAttributes", skip_serializing_if = "Option::is_none")]
    attributes: Option<Checksum>,
    #[serde(rename = "MD5OfMessageSystemAttributes", skip_serializing_if = "Option::is_none")]
    system_attributes: Option<Checksum>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sequence_number: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Failed {
    id: String,
    sender_fault: bool,
    code: String,
    message: String,
}

impl Failed {
    fn new(id: String, Error { code, message }: Error) -> Self {
        Self { id, sender_fault: code.is_senders_fault(), code: code.query_code(), message }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Response {
    successful: Vec<Success>,
    failed: Vec<Failed>,
}

pub(super) struct Batch {
    kind: Kind,
    queue: String,
    actions: Vec<Action>,
    /// What to report for each action if it succeeds. Only a single action has no id.
    pending: Vec<Success>,
    /// The entries that are invalid.
    failed: Vec<Failed>,
}

impl Batch {
    pub(super) fn single(kind: Kind, body: &[u8]) -> Result<Self> {
        let mut entry: Entry = input::parse(body)?;
        let queue = names::from_url(&required("QueueUrl", entry.queue_url.take())?)?;
        let (action, success) = entry.prepare(kind)?;
        if payload_bytes(&action) > MAX_PAYLOAD_BYTES {
            let why = format!("a message with its attributes can have {MAX_PAYLOAD_BYTES} bytes");
            return Err(Code::InvalidParameterValue.with(why));
        }
        Ok(Self { kind, queue, actions: vec![action], pending: vec![success], failed: Vec::new() })
    }

    pub(super) fn parse(kind: Kind, body: &[u8]) -> Result<Self> {
        let Entries { queue_url, entries } = input::parse(body)?;
        let (queue, entries) = (names::from_url(&queue_url)?, entries.unwrap_or_default());
        check_ids(&entries)?;
        let (actions, pending) = (Vec::with_capacity(entries.len()), Vec::with_capacity(entries.len()));
        let mut batch = Self { kind, queue, actions, pending, failed: Vec::new() };
        for mut entry in entries {
            let id = entry.id.take().unwrap_or_default();
            match entry.prepare(kind) {
                Ok((action, success)) => {
                    batch.actions.push(action);
                    batch.pending.push(Success { id: Some(id), ..success });
                }
                Err(error) if batch.is_atomic() => return Err(error),
                Err(error) => batch.failed.push(Failed::new(id, error)),
            }
        }
        if batch.actions.iter().map(payload_bytes).sum::<usize>() > MAX_PAYLOAD_BYTES {
            let why = format!("the messages of a batch can have {MAX_PAYLOAD_BYTES} bytes in total");
            return Err(Code::BatchRequestTooLong.with(why));
        }
        Ok(batch)
    }

    /// Returns whether the entries fail together. Otherwise a FIFO queue would have a gap in its order.
    fn is_atomic(&self) -> bool {
        self.kind == Kind::Send && names::is_fifo(&self.queue)
    }

    pub(super) async fn run(self, session: &Session<'_>) -> Result<Bytes> {
        let independent = !self.is_atomic();
        let Self { kind, queue, mut actions, pending, failed } = self;
        for action in &mut actions {
            if let Action::Send(messaging::Send { content: Some(content), .. }) = action
                && content.trace_header.is_empty()
            {
                session.trace_header.clone_into(&mut content.trace_header);
            }
        }
        let results = session.run_all(&queue, actions, independent).await?;
        if results.len() != pending.len() {
            return Err(mismatch().into());
        }
        let mut response = Response { successful: Vec::with_capacity(pending.len()), failed };
        for (mut success, result) in pending.into_iter().zip(results) {
            match result {
                Ok(mut result) => {
                    if let Some(sent) = result.messages.pop() {
                        success.message_id = Some(sent.id);
                        success.sequence_number =
                            names::is_fifo(&queue).then(|| content::sequence_number(sent.sequence));
                    }
                }
                // As in SQS, deleting a message that is gone succeeds.
                Err(failure) if kind == Kind::Delete && failure.code() == failure::Code::StaleReceipt => {}
                Err(failure) => {
                    let error = Error::from(failure);
                    let concerns_queue = matches!(error.code, Code::QueueDoesNotExist | Code::AccessDenied);
                    let Some(id) = success.id.filter(|_| !concerns_queue) else { return Err(error) };
                    response.failed.push(Failed::new(id, error));
                    continue;
                }
            }
            if success.id.is_none() {
                return session.respond(success).await;
            }
            response.successful.push(success);
        }
        session.respond(response).await
    }
}

fn check_ids(entries: &[Entry]) -> Result<()> {
    if entries.is_empty() {
        return Err(Code::EmptyBatchRequest.with("a batch needs at least one entry"));
    }
    if entries.len() > MAX_ENTRIES {
        let why = format!("a batch can have {MAX_ENTRIES} entries, not {}", entries.len());
        return Err(Code::TooManyEntriesInBatchRequest.with(why));
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    for (at, entry) in entries.iter().enumerate() {
        let id = required("Id", entry.id.as_ref())?;
        if !(1..=MAX_ID_BYTES).contains(&id.len()) || !id.bytes().all(is_allowed) {
            let why =
                format!("an entry's id has 1 to {MAX_ID_BYTES} letters, digits, hyphens or underscores");
            return Err(Code::InvalidBatchEntryId.with(why));
        }
        if entries[..at].iter().any(|other| other.id == entry.id) {
            return Err(Code::BatchEntryIdsNotDistinct.with(format!("two entries have the id {id}")));
        }
    }
    Ok(())
}

fn payload_bytes(action: &Action) -> usize {
    let Action::Send(messaging::Send { content: Some(content), .. }) = action else { return 0 };
    let attributes = content.attributes.iter().map(|it| it.name.len() + it.r#type.len() + it.value.len());
    content.body.len() + attributes.sum::<usize>()
}

impl Entry {
    fn prepare(self, kind: Kind) -> Result<(Action, Success)> {
        let action = match kind {
            Kind::Send => return self.prepare_send(),
            Kind::Delete => Action::Acknowledge(Acknowledge {
                receipt: required("ReceiptHandle", self.receipt_handle)?,
                accept_earlier: true,
            }),
            Kind::ChangeVisibility => Action::ChangeVisibility(ChangeVisibility {
                receipt: required("ReceiptHandle", self.receipt_handle)?,
                seconds: required("VisibilityTimeout", input::visibility_timeout(self.visibility_timeout)?)?,
            }),
        };
        Ok((action, Success::default()))
    }

    fn prepare_send(self) -> Result<(Action, Success)> {
        let body = required("MessageBody", self.message_body.filter(|body| !body.is_empty()))?;
        content::check_text("the message body", &body)?;
        let attributes = content::parse_attributes(self.message_attributes.unwrap_or_default())?;
        let trace = content::parse_system_attributes(self.message_system_attributes.unwrap_or_default())?;
        let delay_seconds = within("DelaySeconds", self.delay_seconds, 0..=900)?;
        let success = Success {
            body: Some(Checksum::of_body(body.as_bytes())),
            attributes: Checksum::of_attributes(&attributes),
            system_attributes: Checksum::of_attributes(trace.as_slice()),
            ..Success::default()
        };
        let content = Content {
            body: body.into(),
            attributes,
            group: self.message_group_id.unwrap_or_default(),
            deduplication_id: self.message_deduplication_id.unwrap_or_default(),
            trace_header: trace.map(|it| String::from_utf8_lossy(&it.value).into_owned()).unwrap_or_default(),
        };
        let send = messaging::Send { content: Some(content), delay_seconds, ..messaging::Send::default() };
        Ok((Action::Send(send), success))
    }
}
