//! Formats queues, streams and their contents.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_coord_client::messaging::{Delivery, Entry, GroupInfo, Peeked, QueueInfo, StreamInfo};
use serde_json::{Value, json};

use crate::{
    Result,
    client::{
        output::{self, table, with_bytes},
        size,
    },
    escape::escape,
};

/// Prints `OK`, or an empty JSON object.
pub(super) fn ok(json: bool) -> Result {
    output::either(json, || json!({}), || "OK\n".to_owned())
}

/// Prints a value alone, or as the only field of a JSON object.
pub(super) fn value(json: bool, name: &str, value: impl Into<Value> + ToString) -> Result {
    let text = escape(value.to_string()) + "\n";
    output::either(json, || json!({ name: value.into() }), || text)
}

pub(super) fn queues(queues: &[QueueInfo]) -> String {
    let mut rows = vec![["NAME", "READY", "IN FLIGHT", "DELAYED", "OLDEST", "SIZE"].map(str::to_owned)];
    rows.extend(queues.iter().map(|queue| {
        let [ready, in_flight, delayed] =
            [queue.ready, queue.in_flight, queue.delayed].map(|n| n.to_string());
        [queue.name.clone(), ready, in_flight, delayed, age(queue.oldest), size(queue.bytes)]
    }));
    table(&rows)
}

pub(super) fn queue(queue: &QueueInfo) -> String {
    let dead_letters = |name| format!("to {name} after {} receives", queue.max_receives);
    fields([
        ("name", queue.name.clone()),
        ("ready", queue.ready.to_string()),
        ("in flight", queue.in_flight.to_string()),
        ("delayed", queue.delayed.to_string()),
        ("oldest", age(queue.oldest)),
        ("size", size(queue.bytes)),
        ("size limit", queue.max_bytes.map_or_else(none, size)),
        ("visibility", duration(queue.visibility)),
        ("delay", duration(queue.delay)),
        (
            "retention",
            if queue.retention.is_zero() { "unlimited".to_owned() } else { duration(queue.retention) },
        ),
        ("expired and discarded", queue.expired.to_string()),
        ("dead letters", queue.dead_letter_queue.as_ref().map_or_else(none, dead_letters)),
        ("content deduplication", if queue.content_deduplication { "on" } else { "off" }.to_owned()),
    ])
}

pub(crate) fn queue_json(queue: &QueueInfo) -> Value {
    json!({
        "name": queue.name,
        "ready": queue.ready,
        "in_flight": queue.in_flight,
        "delayed": queue.delayed,
        "oldest_sent_ms": queue.oldest.map(unix_ms),
        "bytes": queue.bytes,
        "max_bytes": queue.max_bytes,
        "visibility_seconds": queue.visibility.as_secs(),
        "delay_seconds": queue.delay.as_secs(),
        "retention_seconds": queue.retention.as_secs(),
        "expired": queue.expired,
        "dead_letter_queue": queue.dead_letter_queue,
        "max_receives": queue.max_receives,
        "content_deduplication": queue.content_deduplication,
    })
}

pub(super) fn delivery_json(delivery: &Delivery) -> Value {
    let attribute = |(name, value): &(String, Bytes)| with_bytes(json!({ "name": name }), "value", value);
    let object = json!({
        "id": delivery.id,
        "receipt": delivery.receipt,
        "attributes": delivery.attributes.iter().map(attribute).collect::<Value>(),
        "group": delivery.group,
        "receive_count": delivery.receive_count,
        "sent_ms": unix_ms(delivery.sent),
    });
    with_bytes(object, "body", &delivery.body)
}

/// Returns a line with a message's id, state, receive count, age and body.
pub(super) fn peeked(Peeked { is_hidden, message, .. }: &Peeked, json: bool) -> String {
    let state = match (is_hidden, message.receive_count) {
        (false, _) => "ready",
        (true, 0) => "delayed",
        (true, _) => "in-flight",
    };
    if json {
        let mut object = delivery_json(message);
        object["state"] = state.into();
        object.as_object_mut().map(|fields| fields.remove("receipt"));
        return format!("{object}\n");
    }
    let (id, age) = (escape(&message.id), age(Some(message.sent)).replace(' ', ""));
    format!("{id} {state} receives={} age={age} {}\n", message.receive_count, escape(&message.body))
}

pub(super) fn streams(streams: &[StreamInfo]) -> String {
    let mut rows = vec![["NAME", "LENGTH", "LAST ID", "GROUPS", "SIZE"].map(str::to_owned)];
    rows.extend(streams.iter().map(|stream| {
        let (length, groups) = (stream.length.to_string(), stream.groups.len().to_string());
        [escape(&stream.name), length, stream.last_id.to_string(), groups, size(stream.bytes)]
    }));
    table(&rows)
}

pub(super) fn stream(stream: &StreamInfo) -> String {
    let text = fields([
        ("name", escape(&stream.name)),
        ("length", stream.length.to_string()),
        ("first id", stream.first_id.map_or_else(none, |id| id.to_string())),
        ("last id", stream.last_id.to_string()),
        ("size", size(stream.bytes)),
        ("size limit", stream.max_bytes.map_or_else(none, size)),
        (
            "expires in",
            stream
                .expires
                .map_or_else(none, |at| duration(at.duration_since(SystemTime::now()).unwrap_or_default())),
        ),
    ]);
    if stream.groups.is_empty() {
        return text;
    }
    let mut rows = vec![["GROUP", "CONSUMERS", "PENDING", "LAG", "LAST DELIVERED"].map(str::to_owned)];
    rows.extend(stream.groups.iter().map(|group| {
        let [consumers, pending, lag] = [group.consumers, group.pending, group.lag].map(|n| n.to_string());
        [escape(&group.name), consumers, pending, lag, group.last_delivered_id.to_string()]
    }));
    format!("{text}\n{}", table(&rows))
}

pub(crate) fn stream_json(stream: &StreamInfo) -> Value {
    let group = |group: &GroupInfo| {
        let object = json!({
            "consumers": group.consumers,
            "pending": group.pending,
            "lag": group.lag,
            "last_delivered_id": group.last_delivered_id.to_string(),
        });
        with_bytes(object, "name", &group.name)
    };
    let object = json!({
        "length": stream.length,
        "first_id": stream.first_id.map(|id| id.to_string()),
        "last_id": stream.last_id.to_string(),
        "bytes": stream.bytes,
        "max_bytes": stream.max_bytes,
        "expires_ms": stream.expires.map(unix_ms),
        "groups": stream.groups.iter().map(group).collect::<Value>(),
    });
    with_bytes(object, "name", &stream.name)
}

/// Prints one line for each entry that has not been deleted. Returns whether stdout is still open.
pub(super) fn entries(entries: &[Entry], json: bool) -> Result<bool> {
    let line = |Entry { id, fields, .. }: &Entry| {
        let fields = fields.iter();
        if json {
            let fields =
                fields.map(|(name, value)| with_bytes(with_bytes(json!({}), "name", name), "value", value));
            return format!("{}\n", json!({ "id": id.to_string(), "fields": fields.collect::<Value>() }));
        }
        let fields: Vec<_> =
            fields.map(|(name, value)| format!("{}={}", escape(name), escape(value))).collect();
        format!("{id} {}\n", fields.join(" "))
    };
    let text: String = entries.iter().filter(|entry| !entry.fields.is_empty()).map(line).collect();
    output::try_print(text.as_bytes())
}

fn fields<const N: usize>(fields: [(&str, String); N]) -> String {
    table(&fields.map(|(name, value)| [name.to_owned(), value]))
}

fn none() -> String {
    "-".to_owned()
}

fn duration(time: Duration) -> String {
    humantime::format_duration(Duration::from_secs(time.as_secs())).to_string()
}

fn age(since: Option<SystemTime>) -> String {
    since.map_or_else(none, |since| duration(since.elapsed().unwrap_or_default()))
}

fn unix_ms(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
