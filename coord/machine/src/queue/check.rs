//! Validates queue names, settings and messages. The limits are those of SQS.

use std::ops::RangeInclusive;

use quorate_coord_api::pb::messaging::{
    Content, Failure, Label, QueueChange, QueueInfo, QueueSettings, failure::Code,
};

pub(super) const VISIBILITY_SECONDS: RangeInclusive<u32> = 0..=43_200;
pub(super) const DELAY_SECONDS: RangeInclusive<u32> = 0..=900;
const RETENTION_SECONDS: RangeInclusive<u32> = 60..=1_209_600;
const SQS_RETENTION_SECONDS: u32 = 345_600;
const MAX_LABELS: usize = 50;
const MAX_ATTRIBUTES: usize = 10;
const MAX_ARN_BYTES: usize = 1024;

pub(super) fn is_fifo(name: &str) -> bool {
    name.ends_with(".fifo")
}

pub(super) fn name(name: &str) -> Result<(), Failure> {
    let stem = name.strip_suffix(".fifo").unwrap_or(name);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if !stem.is_empty() && name.len() <= 80 && stem.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(Code::Invalid.with(
        "a queue name has 1 to 80 letters, digits, hyphens or underscores, and ends with .fifo for a FIFO queue",
    ))
}

/// Returns `value` if it is in range.
pub(super) fn within(what: &str, value: u32, range: &RangeInclusive<u32>) -> Result<u32, Failure> {
    let (min, max) = (range.start(), range.end());
    let wrong = || Code::Invalid.with(format!("the {what} must be from {min} to {max}, not {value}"));
    range.contains(&value).then_some(value).ok_or_else(wrong)
}

/// Returns the definition of a queue after a change. All its settings are present, except that there may be no
/// size limit.
pub(super) fn changed(queue: &QueueInfo, change: &QueueChange) -> Result<QueueInfo, Failure> {
    let old = queue.settings.clone().unwrap_or_default();
    let new = change.settings.clone().unwrap_or_default();
    // A numeric setting takes its new value, or else its old one, or else its default.
    let number = |what, field: fn(&QueueSettings) -> Option<u32>, default, range| {
        let value = within(what, field(&new).or(field(&old)).unwrap_or(default), &range);
        value.map(Some).map_err(|failure| Code::InvalidSetting.with(failure.message))
    };
    // The ARN is kept as the client wrote it, until the dead-letter queue is set again.
    let arn = if new.dead_letter_queue.is_some() { &change.dead_letter_arn } else { &queue.dead_letter_arn };
    if arn.len() > MAX_ARN_BYTES {
        return Err(Code::InvalidSetting.with(format!("an ARN has up to {MAX_ARN_BYTES} bytes")));
    }
    // Only a client that asks for it gets a queue whose messages expire.
    let default_retention = if change.sqs_defaults { SQS_RETENTION_SECONDS } else { 0 };
    let retention_seconds = match new.retention_seconds.or(old.retention_seconds).unwrap_or(default_retention)
    {
        0 => Some(0),
        seconds => number("retention period", |it| it.retention_seconds, seconds, RETENTION_SECONDS)?,
    };
    let settings = QueueSettings {
        max_bytes: new.max_bytes.or(old.max_bytes).filter(|bytes| *bytes > 0),
        visibility_seconds: number("visibility timeout", |it| it.visibility_seconds, 30, VISIBILITY_SECONDS)?,
        delay_seconds: number("delay", |it| it.delay_seconds, 0, DELAY_SECONDS)?,
        retention_seconds,
        max_message_bytes: number(
            "maximum message size",
            |it| it.max_message_bytes,
            1 << 20,
            1024..=1 << 20,
        )?,
        wait_seconds: number("wait time", |it| it.wait_seconds, 0, 0..=20)?,
        max_receives: number("maximum receive count", |it| it.max_receives, 10, 1..=1000)?,
        content_deduplication: new.content_deduplication.or(old.content_deduplication).or(Some(false)),
        group_deduplication: new.group_deduplication.or(old.group_deduplication).or(Some(false)),
        dead_letter_queue: new.dead_letter_queue.or(old.dead_letter_queue).or(Some(String::new())),
    };
    if !is_fifo(&queue.name) && (settings.content_deduplication() || settings.group_deduplication()) {
        return Err(Code::InvalidSetting.with("only a FIFO queue, whose name ends with .fifo, deduplicates"));
    }
    Ok(QueueInfo {
        name: queue.name.clone(),
        settings: Some(settings),
        tags: labels("tag", &queue.tags, &change.tags, 256)?,
        annotations: labels("annotation", &queue.annotations, &change.annotations, 8192)?,
        created_ms: queue.created_ms,
        modified_ms: queue.modified_ms,
        dead_letter_arn: arn.clone(),
        ..QueueInfo::default()
    })
}

/// Applies changes to labels, and sorts the result by name. A change without a value removes its label.
fn labels(what: &str, old: &[Label], changes: &[Label], max_value: usize) -> Result<Vec<Label>, Failure> {
    let mut labels = old.to_vec();
    for change in changes {
        let name_fits = (1..=128).contains(&change.name.chars().count());
        let value_fits = change.value().chars().count() <= max_value;
        if !name_fits || !value_fits {
            let why =
                format!("each {what} has a name of 1 to 128 characters and a value of up to {max_value}");
            return Err(Code::Invalid.with(why));
        }
        labels.retain(|label| label.name != change.name);
        labels.extend(change.value.is_some().then(|| change.clone()));
        if labels.len() > MAX_LABELS {
            return Err(Code::Limit.with(format!("a queue can have {MAX_LABELS} {what}s")));
        }
    }
    labels.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(labels)
}

pub(super) fn content(content: &Content, fifo: bool, max_bytes: u32) -> Result<(), Failure> {
    let Content { body, attributes, group, deduplication_id, trace_header } = content;
    let invalid = |why: &str| Err(Code::Invalid.with(why));
    let bytes = attributes.iter().map(|it| it.name.len() + it.r#type.len() + it.value.len()).sum::<usize>();
    let bytes = bytes + body.len();
    if bytes > max_bytes as usize {
        let why = format!("the message has {bytes} bytes, and the queue's limit is {max_bytes}");
        return Err(Code::TooLarge.with(why));
    }
    if attributes.len() > MAX_ATTRIBUTES {
        return invalid("a message can have 10 attributes");
    }
    for (at, attribute) in attributes.iter().enumerate() {
        let kind = attribute.r#type.split('.').next();
        let is_text = matches!(kind, Some("String" | "Number")) && str::from_utf8(&attribute.value).is_ok();
        if !is_text && kind != Some("Binary") {
            return invalid("an attribute's type is Binary, or String or Number with a UTF-8 value");
        }
        let is_repeated = attributes[..at].iter().any(|other| other.name == attribute.name);
        if attribute.name.is_empty() || is_repeated {
            return invalid("each attribute of a message needs a name of its own");
        }
    }
    let is_valid_id = |id: &str| id.len() <= 128 && id.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid_id(group) || !is_valid_id(deduplication_id) {
        return invalid(
            "a group or deduplication id has up to 128 ASCII letters, digits or punctuation marks",
        );
    }
    if trace_header.len() > 1024 {
        return invalid("a trace header has up to 1024 bytes");
    }
    if fifo && group.is_empty() {
        return Err(Code::MissingGroup.with("a message for a FIFO queue needs a group"));
    }
    if !fifo && !deduplication_id.is_empty() {
        return invalid("only a message for a FIFO queue can have a deduplication id");
    }
    Ok(())
}
