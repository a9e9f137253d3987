//! Converts between SQS queue attributes and a queue's settings.

use std::collections::BTreeMap;

use quorate_coord_api::pb::messaging::{Label, QueueChange, QueueInfo, QueueSettings};
use serde_json::{Value, json};

use super::{
    error::{Code, Error, Result},
    names,
};

/// Attributes that are stored and reported, so that provisioning tools work, but have no effect. So only the values
/// that [claim no protection](Label::check_annotation) are accepted.
const ANNOTATIONS: [&str; 6] = [
    "Policy",
    "RedriveAllowPolicy",
    "KmsMasterKeyId",
    "KmsDataKeyReusePeriodSeconds",
    "SqsManagedSseEnabled",
    "FifoThroughputLimit",
];

/// Attributes that only a FIFO queue has.
const FIFO_ONLY: [&str; 4] =
    ["FifoQueue", "ContentBasedDeduplication", "DeduplicationScope", "FifoThroughputLimit"];

/// The attribute for a queue's size limit, which SQS does not have.
const MAX_BYTES: &str = "MaximumQueueSize";

const MAX_REDRIVE_POLICY_BYTES: usize = 1024;

pub(super) type Map = BTreeMap<String, String>;

/// Converts the attributes of a new queue. `FifoQueue` must agree with the name.
pub(super) fn parse_new(queue: &str, mut attributes: Map) -> Result<QueueChange> {
    let fifo = attributes.remove("FifoQueue").map(|value| boolean("FifoQueue", &value)).transpose()?;
    if fifo.unwrap_or(false) != names::is_fifo(queue) {
        let why = "a FIFO queue needs both the attribute FifoQueue=true and a name that ends with .fifo";
        return Err(Code::InvalidParameterValue.with(why));
    }
    parse(queue, attributes)
}

/// Converts attributes to a change. The state machine checks the ranges.
pub(super) fn parse(queue: &str, attributes: Map) -> Result<QueueChange> {
    let (mut settings, mut annotations) = (QueueSettings::default(), Vec::new());
    let mut dead_letter_arn = String::new();
    for (name, value) in attributes {
        let number = || value.parse::<u32>().map(Some).map_err(|_| invalid(&name, "a whole number in range"));
        match &*name {
            _ if FIFO_ONLY.contains(&&*name) && !names::is_fifo(queue) => {
                return Err(
                    Code::InvalidAttributeName.with(format!("only a FIFO queue has the attribute {name}"))
                );
            }
            "FifoQueue" if boolean(&name, &value)? => {}
            "FifoQueue" => return Err(invalid(&name, "true, because a queue's type cannot change")),
            "VisibilityTimeout" => settings.visibility_seconds = number()?,
            "DelaySeconds" => settings.delay_seconds = number()?,
            "MessageRetentionPeriod" => settings.retention_seconds = number()?,
            "MaximumMessageSize" => settings.max_message_bytes = number()?,
            "ReceiveMessageWaitTimeSeconds" => settings.wait_seconds = number()?,
            MAX_BYTES => {
                settings.max_bytes = Some(value.parse().map_err(|_| invalid(&name, "a number of bytes"))?);
            }
            "ContentBasedDeduplication" => settings.content_deduplication = Some(boolean(&name, &value)?),
            "DeduplicationScope" if matches!(&*value, "queue" | "messageGroup") => {
                settings.group_deduplication = Some(value == "messageGroup");
            }
            "DeduplicationScope" => return Err(invalid(&name, "queue or messageGroup")),
            "RedrivePolicy" if value.is_empty() => settings.dead_letter_queue = Some(String::new()),
            "RedrivePolicy" => {
                let expected = "JSON with a queue's ARN as deadLetterTargetArn, and a maxReceiveCount";
                let malformed = || Code::InvalidParameterValue.with(invalid(&name, expected).message);
                let (arn, count) = redrive_policy(&value).ok_or_else(malformed)?;
                let target = names::from_arn(&arn).ok_or_else(malformed)?;
                // Provisioning tools expect to read back the region and the account that they wrote.
                dead_letter_arn = if arn == names::arn(&target) { String::new() } else { arn };
                (settings.dead_letter_queue, settings.max_receives) = (Some(target), Some(count));
            }
            _ if ANNOTATIONS.contains(&&*name) => {
                let annotation = Label { name, value: Some(value).filter(|value| !value.is_empty()) };
                annotation.check_annotation().map_err(|why| Code::InvalidAttributeValue.with(why))?;
                annotations.push(annotation);
            }
            _ => return Err(Code::InvalidAttributeName.with(format!("cannot set the attribute {name:?}"))),
        }
    }
    Ok(QueueChange {
        settings: Some(settings),
        tags: Vec::new(),
        annotations,
        dead_letter_arn,
        sqs_defaults: true,
    })
}

/// Returns the dead-letter queue's ARN and the receive count, which may be a number or a string.
fn redrive_policy(text: &str) -> Option<(String, u32)> {
    let text = Some(text).filter(|text| text.len() <= MAX_REDRIVE_POLICY_BYTES)?;
    let policy: Value = serde_json::from_str(text).ok()?;
    let count = match policy.get("maxReceiveCount") {
        None => 10,
        Some(Value::String(count)) => count.parse().ok()?,
        Some(count) => count.as_u64()?.try_into().ok()?,
    };
    Some((policy.get("deadLetterTargetArn")?.as_str()?.to_owned(), count))
}

fn boolean(name: &str, value: &str) -> Result<bool> {
    value.to_ascii_lowercase().parse().map_err(|_| invalid(name, "true or false"))
}

fn invalid(name: &str, expected: &str) -> Error {
    Code::InvalidAttributeValue.with(format!("the attribute {name} must be {expected}"))
}

/// Returns those of the `wanted` attributes that the queue has.
pub(super) fn select(queue: QueueInfo, wanted: &[String]) -> Result<BTreeMap<&'static str, String>> {
    let all = all(queue);
    if let Some(name) = wanted.iter().find(|name| *name != "All" && !all.contains_key(name.as_str())) {
        return Err(Code::InvalidAttributeName.with(format!("unknown attribute {name:?}")));
    }
    let is_wanted = |name: &str| wanted.iter().any(|it| it == "All" || it == name);
    Ok(all
        .into_iter()
        .filter(|(name, _)| is_wanted(name))
        .filter_map(|(name, it)| Some((name, it?)))
        .collect())
}

/// Returns every attribute, with its value if the queue has one.
fn all(queue: QueueInfo) -> BTreeMap<&'static str, Option<String>> {
    let settings = queue.settings.unwrap_or_default();
    let numbers: [(_, u64); 10] = [
        ("ApproximateNumberOfMessages", queue.ready),
        ("ApproximateNumberOfMessagesNotVisible", queue.in_flight),
        ("ApproximateNumberOfMessagesDelayed", queue.delayed),
        ("CreatedTimestamp", queue.created_ms / 1000),
        ("LastModifiedTimestamp", queue.modified_ms / 1000),
        ("VisibilityTimeout", settings.visibility_seconds().into()),
        ("DelaySeconds", settings.delay_seconds().into()),
        ("MessageRetentionPeriod", settings.retention_seconds().into()),
        ("MaximumMessageSize", settings.max_message_bytes().into()),
        ("ReceiveMessageWaitTimeSeconds", settings.wait_seconds().into()),
    ];
    let policy = Some(settings.dead_letter_queue()).filter(|target| !target.is_empty()).map(|target| {
        let arn =
            Some(queue.dead_letter_arn).filter(|arn| !arn.is_empty()).unwrap_or_else(|| names::arn(target));
        json!({"deadLetterTargetArn": arn, "maxReceiveCount": settings.max_receives()}).to_string()
    });
    let if_fifo = |value: &str| names::is_fifo(&queue.name).then(|| value.to_owned());
    let texts = [
        ("QueueArn", Some(names::arn(&queue.name))),
        ("RedrivePolicy", policy),
        (MAX_BYTES, settings.max_bytes.map(|bytes| bytes.to_string())),
        ("FifoQueue", if_fifo("true")),
        ("ContentBasedDeduplication", if_fifo(&settings.content_deduplication().to_string())),
        (
            "DeduplicationScope",
            if_fifo(if settings.group_deduplication() { "messageGroup" } else { "queue" }),
        ),
    ];
    let annotation = |name: &str| queue.annotations.iter().find(|label| label.name == name)?.value.clone();
    let numbers = numbers.map(|(name, number)| (name, Some(number.to_string())));
    numbers.into_iter().chain(texts).chain(ANNOTATIONS.map(|name| (name, annotation(name)))).collect()
}
