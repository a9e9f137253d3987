//! The series of individual queues, streams and consumer groups.
//!
//! A recorder cannot delete series, and these come and go with their objects. They therefore bypass the
//! recorder: [`Page`](super::Page) renders each node's latest sample.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    sync::{Arc, Mutex},
    time::SystemTime,
};

use bytes::Bytes;
use quorate_coord_api::pb::command::Author;
use quorate_coord_machine::Machine;

use super::names::{self, Metric};
use crate::guard::lock;

/// How many queues have series, and likewise how many streams and groups. The first by name are chosen.
const MAX_OBJECTS: usize = 1000;

/// The latest sample of each node in this process. Like the recorder, it is global.
static SAMPLES: Mutex<BTreeMap<u64, Arc<Sample>>> = Mutex::new(BTreeMap::new());

/// The queues and streams whose series a page shows. Their names often tell customers or projects.
#[derive(Debug)]
pub(crate) enum Names {
    All,
    /// Those that a caller may read in this state.
    ReadableBy(Author, Box<Machine>),
    None,
}

impl Names {
    fn shows(&self, may_read: fn(&Machine, &Author, &[u8]) -> bool, name: &[u8]) -> bool {
        match self {
            Self::All => true,
            Self::ReadableBy(author, machine) => may_read(machine, author, name),
            Self::None => false,
        }
    }
}

/// Counts and names only, because sampling delays the node's writes. Formatting waits for a scrape.
#[derive(Debug, Default)]
pub(super) struct Sample {
    /// Each queue's name, its ready, in-flight and delayed messages, and when the oldest was sent.
    queues: Vec<(String, [u64; 3], u64)>,
    /// Each stream's name and length.
    streams: Vec<(Bytes, u64)>,
    /// Each group's stream and name, its lag and its pending entries.
    groups: Vec<(Bytes, Bytes, u64, u64)>,
}

impl Sample {
    pub(super) fn of(machine: &Machine) -> Self {
        let mut sample = Self::default();
        for queue in machine.queues().take(MAX_OBJECTS) {
            sample.queues.push((
                queue.name,
                [queue.ready, queue.in_flight, queue.delayed],
                queue.oldest_sent_ms,
            ));
        }
        for stream in machine.streams().take(MAX_OBJECTS) {
            for group in stream.groups.into_iter().take(MAX_OBJECTS - sample.groups.len()) {
                sample.groups.push((stream.name.clone(), group.name, group.lag, group.pending));
            }
            sample.streams.push((stream.name, stream.length));
            // Each further stream would describe all its groups.
            if sample.groups.len() == MAX_OBJECTS {
                break;
            }
        }
        sample
    }
}

/// Publishes a node's samples. Dropping it removes the node's series.
#[derive(Debug)]
pub(super) struct Publisher(pub(super) u64);

impl Publisher {
    pub(super) fn publish(&self, sample: Sample) {
        lock(&SAMPLES).insert(self.0, Arc::new(sample));
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        lock(&SAMPLES).remove(&self.0);
    }
}

/// Appends the series that `shown` allows, in the Prometheus text format.
pub(super) fn render(page: &mut String, shown: &Names) {
    let shows_queue = |name: &str| shown.shows(Machine::may_read_queue, name.as_bytes());
    let shows_stream = |name: &[u8]| shown.shows(Machine::may_read_stream, name);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    let mut families = BTreeMap::new();
    let samples = lock(&SAMPLES).clone();
    for (node, sample) in samples {
        let mut add = |Metric { name, help, .. }: Metric, labels: &str, value: f64| {
            let head = || format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
            let lines = families.entry(name).or_insert_with(head);
            let _infallible = writeln!(lines, "{name}{{node=\"{node}\",{labels}}} {value}");
        };
        for (name, counts, oldest_ms) in sample.queues.iter().filter(|(name, ..)| shows_queue(name)) {
            let queue = label("queue", name.as_bytes());
            for (state, count) in ["ready", "in_flight", "delayed"].iter().zip(counts) {
                add(names::QUEUE_MESSAGES, &format!("{queue},state=\"{state}\""), *count as f64);
            }
            let age = if *oldest_ms == 0 { 0.0 } else { (now - *oldest_ms as f64 / 1000.0).max(0.0) };
            add(names::QUEUE_OLDEST_AGE, &queue, (age * 1000.0).round() / 1000.0);
        }
        for (name, length) in sample.streams.iter().filter(|(name, _)| shows_stream(name)) {
            add(names::STREAM_ENTRIES, &label("stream", name), *length as f64);
        }
        for (stream, name, lag, pending) in sample.groups.iter().filter(|(stream, ..)| shows_stream(stream)) {
            let labels = format!("{},{}", label("stream", stream), label("group", name));
            add(names::STREAM_LAG, &labels, *lag as f64);
            add(names::STREAM_PENDING, &labels, *pending as f64);
        }
    }
    page.extend(families.into_values().map(|lines| lines + "\n"));
}

/// Formats a label. Backslashes, control characters and bytes that are not UTF-8 become `\xNN` in its value,
/// so different names never share a series.
fn label(key: &str, name: &[u8]) -> String {
    let mut text = format!("{key}=\"");
    let escape = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            let _infallible = write!(text, "\\\\x{byte:02x}");
        }
    };
    for chunk in name.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' => text.push_str("\\\""),
                _ if c == '\\' || c.is_control() => escape(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => text.push(c),
            }
        }
        escape(&mut text, chunk.invalid());
    }
    text + "\""
}
