//! Counters and histograms, registered once so that recording needs no lookup.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use metrics::{Counter, Gauge, Histogram, Label, SharedString, counter, gauge, histogram};
use quorate_core::{Class, GroupId, NodeId};

use super::names::{self, Metric};
use crate::types::error::ProposeError;

/// The label granularity of metrics.
///
/// A process may host thousands of groups, and most monitoring systems can't handle a series for each.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum MetricsLevel {
    /// No metrics are reported.
    Off,
    /// One series per node, without a `group` label. Each value is the sum or maximum over groups, as its
    /// help text states.
    #[default]
    PerHost,
    /// One series per group, with a `group` label. For processes with few groups.
    PerGroup,
}

/// Gives each group its [`Meter`].
#[derive(Debug)]
pub(crate) struct Meters {
    node: NodeId,
    level: MetricsLevel,
    /// The meter that all groups share, unless metrics are per group.
    host: Arc<Meter>,
    store: Arc<StoreMeter>,
    /// Messages for groups that are not open. Never labelled by group, because peers would control the
    /// cardinality.
    unroutable: Counter,
    mismatches: Counter,
}

impl Meters {
    pub(crate) fn new(node: NodeId, level: MetricsLevel) -> Self {
        if level != MetricsLevel::Off {
            super::describe();
        }

        let host = match level {
            MetricsLevel::PerHost => Meter::new(&labels(node, None)),
            MetricsLevel::Off | MetricsLevel::PerGroup => Meter::off(),
        };
        let store = match level {
            MetricsLevel::PerHost | MetricsLevel::PerGroup => StoreMeter::new(&labels(node, None)),
            MetricsLevel::Off => StoreMeter::off(),
        };
        let node_counter = |metric: Metric| match level {
            MetricsLevel::PerHost | MetricsLevel::PerGroup => counter!(metric.name, labels(node, None)),
            MetricsLevel::Off => Counter::noop(),
        };
        let unroutable = node_counter(names::MESSAGES_REFUSED);
        let mismatches = node_counter(names::STATE_MISMATCHES);

        Self { node, level, host: Arc::new(host), store: Arc::new(store), unroutable, mismatches }
    }

    pub(crate) fn state_mismatch(&self) {
        self.mismatches.increment(1);
    }

    /// Counts a message for a group that is not open on this host.
    pub(crate) fn message_unroutable(&self) {
        self.unroutable.increment(1);
    }

    pub(crate) const fn store(&self) -> &Arc<StoreMeter> {
        &self.store
    }

    pub(crate) fn of(&self, group: GroupId) -> Arc<Meter> {
        match self.level {
            MetricsLevel::PerGroup => Arc::new(Meter::new(&labels(self.node, Some(group)))),
            MetricsLevel::Off | MetricsLevel::PerHost => self.host.clone(),
        }
    }
}

/// Returns the labels common to all of a node's metrics.
pub(super) fn labels(node: NodeId, group: Option<GroupId>) -> Vec<Label> {
    let node = Label::new("node", node.0.to_string());
    std::iter::once(node).chain(group.map(|group| Label::new("group", group.0.to_string()))).collect()
}

/// Adds a label.
pub(super) fn with(labels: &[Label], name: &'static str, value: impl Into<SharedString>) -> Vec<Label> {
    let mut labels = labels.to_vec();
    labels.push(Label::new(name, value));
    labels
}

/// Records a group's metrics. Each call updates one or two preregistered values.
#[derive(Debug)]
pub(crate) struct Meter {
    proposals: Counter,
    proposal_batches: Counter,
    proposal_failures: [Counter; Failure::ALL.len()],
    proposal_seconds: Histogram,
    forwarded: Counter,
    commit_seconds: Histogram,
    apply_seconds: Histogram,
    applied: Counter,
    divergences: Counter,
    failed_steps: Counter,
    reads: Counter,
    read_batches: Counter,
    read_seconds: Histogram,
    overloaded: Counter,
    elections: Counter,
    elections_won: Counter,
    leader_changes: Counter,
    snapshots: [SnapshotHandles; SnapshotKind::ALL.len()],
    repairs: [Counter; RepairSource::ALL.len()],
    damaged: Gauge,
    sent: [Counter; 2],
    received: [Counter; 2],
    messages_refused: Counter,
    messages_dropped: Counter,
}

/// Why a proposal failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Failure {
    Overloaded,
    NoLeader,
    TooBig,
    Refused,
    Unknown,
    Reply,
    Stopped,
}

impl Failure {
    const ALL: [Self; 7] = [
        Self::Overloaded,
        Self::NoLeader,
        Self::TooBig,
        Self::Refused,
        Self::Unknown,
        Self::Reply,
        Self::Stopped,
    ];

    /// The value of the label `reason`.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Overloaded => "overloaded",
            Self::NoLeader => "no_leader",
            Self::TooBig => "too_big",
            Self::Refused => "refused",
            Self::Unknown => "unknown",
            Self::Reply => "reply",
            Self::Stopped => "stopped",
        }
    }
}

impl From<&ProposeError> for Failure {
    fn from(error: &ProposeError) -> Self {
        match error {
            ProposeError::NoLeader { .. } => Self::NoLeader,
            ProposeError::Overloaded { .. } => Self::Overloaded,
            ProposeError::TooBig { .. } => Self::TooBig,
            ProposeError::Refused { .. } => Self::Refused,
            ProposeError::Unknown { .. } => Self::Unknown,
            ProposeError::Reply { .. } => Self::Reply,
            ProposeError::Stopped(_) => Self::Stopped,
        }
    }
}

/// An operation on a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SnapshotKind {
    /// Written from the state machine.
    Taken,
    /// Sent to a peer.
    Sent,
    /// Received from a peer, and staged.
    Received,
    /// Read into the state machine.
    Restored,
}

impl SnapshotKind {
    const ALL: [Self; 4] = [Self::Taken, Self::Sent, Self::Received, Self::Restored];

    const fn name(self) -> &'static str {
        match self {
            Self::Taken => "taken",
            Self::Sent => "sent",
            Self::Received => "received",
            Self::Restored => "restored",
        }
    }
}

/// What replaced a damaged snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RepairSource {
    /// The state machine.
    Memory,
    /// The log, replayed from its start or from an older snapshot.
    Log,
    /// A peer's snapshot.
    Peer,
    /// A newer local snapshot.
    Newer,
}

impl RepairSource {
    const ALL: [Self; 4] = [Self::Memory, Self::Log, Self::Peer, Self::Newer];

    /// The value of the label `source`.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Log => "log",
            Self::Peer => "peer",
            Self::Newer => "newer",
        }
    }
}

/// Counts a group as having a damaged snapshot until dropped.
pub(crate) struct DamageGuard(Gauge);

impl Drop for DamageGuard {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

#[derive(Clone, Debug)]
struct SnapshotHandles {
    done: Counter,
    failures: Counter,
    seconds: Histogram,
    bytes: Counter,
    active: Gauge,
    progress: Gauge,
}

const fn class_index(class: Class) -> usize {
    match class {
        Class::Control => 0,
        Class::Append => 1,
    }
}

impl Meter {
    /// Returns a meter that records nothing.
    pub(crate) fn off() -> Self {
        Self::register(&|_, _| Counter::noop(), &|_, _| Gauge::noop(), &|_, _| Histogram::noop())
    }

    fn new(labels: &[Label]) -> Self {
        let labels = |label: Option<(&'static str, &'static str)>| match label {
            Some((name, value)) => with(labels, name, value),
            None => labels.to_vec(),
        };
        Self::register(
            &|metric, label| counter!(metric.name, labels(label)),
            &|metric, label| gauge!(metric.name, labels(label)),
            &|metric, label| histogram!(metric.name, labels(label)),
        )
    }

    /// Creates each handle from its metric and an optional extra label.
    fn register(
        counter: &dyn Fn(Metric, Option<(&'static str, &'static str)>) -> Counter,
        gauge: &dyn Fn(Metric, Option<(&'static str, &'static str)>) -> Gauge,
        histogram: &dyn Fn(Metric, Option<(&'static str, &'static str)>) -> Histogram,
    ) -> Self {
        let classes = |metric| ["control", "append"].map(|class| counter(metric, Some(("class", class))));
        Self {
            proposals: counter(names::PROPOSALS, None),
            proposal_batches: counter(names::PROPOSAL_BATCHES, None),
            proposal_failures: Failure::ALL
                .map(|failure| counter(names::PROPOSAL_FAILURES, Some(("reason", failure.name())))),
            proposal_seconds: histogram(names::PROPOSAL_SECONDS, None),
            forwarded: counter(names::FORWARDED, None),
            commit_seconds: histogram(names::COMMIT_SECONDS, None),
            apply_seconds: histogram(names::APPLY_SECONDS, None),
            applied: counter(names::APPLIED, None),
            divergences: counter(names::DIVERGENCES, None),
            failed_steps: counter(names::FAILED_STEPS, None),
            reads: counter(names::READS, None),
            read_batches: counter(names::READ_BATCHES, None),
            read_seconds: histogram(names::READ_SECONDS, None),
            overloaded: counter(names::OVERLOADED, None),
            elections: counter(names::ELECTIONS, None),
            elections_won: counter(names::ELECTIONS_WON, None),
            leader_changes: counter(names::LEADER_CHANGES, None),
            snapshots: SnapshotKind::ALL.map(|kind| {
                let label = Some(("kind", kind.name()));
                SnapshotHandles {
                    done: counter(names::SNAPSHOTS, label),
                    failures: counter(names::SNAPSHOT_FAILURES, label),
                    seconds: histogram(names::SNAPSHOT_SECONDS, label),
                    bytes: counter(names::SNAPSHOT_BYTES, label),
                    active: gauge(names::SNAPSHOTS_ACTIVE, label),
                    progress: gauge(names::SNAPSHOT_PROGRESS, label),
                }
            }),
            repairs: RepairSource::ALL
                .map(|source| counter(names::SNAPSHOT_REPAIRS, Some(("source", source.name())))),
            damaged: gauge(names::SNAPSHOTS_DAMAGED, None),
            sent: classes(names::MESSAGES_SENT),
            received: classes(names::MESSAGES_RECEIVED),
            messages_refused: counter(names::MESSAGES_REFUSED, None),
            messages_dropped: counter(names::MESSAGES_DROPPED, None),
        }
    }

    /// The core accepted a batch of `commands`.
    pub(crate) fn proposed(&self, commands: usize) {
        self.proposals.increment(commands as u64);
        self.proposal_batches.increment(1);
    }

    /// A proposal made on this node was applied, with latency `after`.
    pub(crate) fn replied(&self, after: Duration) {
        self.proposal_seconds.record(after);
    }

    /// A proposal made on this node failed.
    pub(crate) fn failed(&self, failure: Failure) {
        if let Some(failures) = self.proposal_failures.get(failure as usize) {
            failures.increment(1);
        }
        if failure == Failure::Overloaded {
            self.overloaded.increment(1);
        }
    }

    /// A proposal was forwarded to the leader.
    pub(crate) fn forwarded(&self) {
        self.forwarded.increment(1);
    }

    /// A batch of proposals was committed, `after` the core accepted it.
    pub(crate) fn committed(&self, after: Duration, proposals: usize) {
        self.commit_seconds.record_many(after.as_secs_f64(), proposals);
    }

    /// Entries were applied, `after` they were passed to the state machine.
    pub(crate) fn applied(&self, after: Duration, entries: usize) {
        self.apply_seconds.record(after);
        self.applied.increment(entries as u64);
    }

    /// Another replica was found to differ.
    pub(crate) fn diverged(&self) {
        self.divergences.increment(1);
    }

    pub(crate) fn steps_failed(&self, steps: u64) {
        self.failed_steps.increment(steps);
    }

    pub(crate) fn damaged(&self) -> DamageGuard {
        self.damaged.increment(1);
        DamageGuard(self.damaged.clone())
    }

    pub(crate) fn repaired(&self, source: RepairSource) {
        if let Some(repairs) = self.repairs.get(source as usize) {
            repairs.increment(1);
        }
    }

    /// The core accepted a batch of `reads`.
    pub(crate) fn reads_requested(&self, reads: usize) {
        self.reads.increment(reads as u64);
        self.read_batches.increment(1);
    }

    /// A read was answered.
    pub(crate) fn read_completed(&self, after: Duration) {
        self.read_seconds.record(after);
    }

    /// A request other than a proposal was rejected as overloaded.
    pub(crate) fn overloaded(&self) {
        self.overloaded.increment(1);
    }

    /// This node asks for votes in a new term.
    pub(crate) fn campaigned(&self) {
        self.elections.increment(1);
    }

    /// This node became leader.
    pub(crate) fn won(&self) {
        self.elections_won.increment(1);
    }

    /// A new leader was elected.
    pub(crate) fn leader_elected(&self) {
        self.leader_changes.increment(1);
    }

    /// A message was sent to a peer.
    pub(crate) fn sent(&self, class: Class) {
        if let Some(sent) = self.sent.get(class_index(class)) {
            sent.increment(1);
        }
    }

    /// A message was received.
    pub(crate) fn received(&self, class: Class) {
        if let Some(received) = self.received.get(class_index(class)) {
            received.increment(1);
        }
    }

    /// The core rejected a message as invalid.
    pub(crate) fn message_refused(&self) {
        self.messages_refused.increment(1);
    }

    /// A message was dropped because the inbox was full.
    pub(crate) fn message_dropped(&self) {
        self.messages_dropped.increment(1);
    }

    /// Starts measuring a snapshot operation. `length` is its size in bytes, if known.
    pub(crate) fn snapshot(&self, kind: SnapshotKind, length: Option<u64>) -> SnapshotMeter {
        let handles = self.snapshots[kind as usize].clone();
        handles.active.increment(1.0);

        let meter = SnapshotMeter {
            handles,
            begun: Instant::now(),
            length,
            bytes: AtomicU64::new(0),
            done: AtomicBool::new(false),
        };
        meter.resume(0);
        meter
    }
}

/// Records the store's metrics for all groups together, because a commit spans groups.
#[derive(Debug)]
pub(crate) struct StoreMeter {
    commit_seconds: Histogram,
    commit_writes: Histogram,
    bytes: Counter,
    loads: Counter,
    load_seconds: Histogram,
}

impl StoreMeter {
    fn off() -> Self {
        Self {
            commit_seconds: Histogram::noop(),
            commit_writes: Histogram::noop(),
            bytes: Counter::noop(),
            loads: Counter::noop(),
            load_seconds: Histogram::noop(),
        }
    }

    fn new(labels: &[Label]) -> Self {
        Self {
            commit_seconds: histogram!(names::STORE_COMMIT_SECONDS.name, labels.to_vec()),
            commit_writes: histogram!(names::STORE_COMMIT_WRITES.name, labels.to_vec()),
            bytes: counter!(names::STORE_BYTES.name, labels.to_vec()),
            loads: counter!(names::LOADS.name, labels.to_vec()),
            load_seconds: histogram!(names::LOAD_SECONDS.name, labels.to_vec()),
        }
    }

    /// A commit persisted `writes`, containing `bytes` of entries.
    pub(crate) fn committed(&self, took: Duration, writes: usize, bytes: usize) {
        self.commit_seconds.record(took);
        self.commit_writes.record(writes as f64);
        self.bytes.increment(bytes as u64);
    }

    /// A log read completed.
    pub(crate) fn loaded(&self, took: Duration) {
        self.loads.increment(1);
        self.load_seconds.record(took);
    }
}

/// Measures one snapshot operation. Dropping it before it is [done](SnapshotMeter::done) counts as a failure.
#[derive(Debug)]
#[must_use = "a snapshot operation dropped before it finishes counts as failed"]
pub(crate) struct SnapshotMeter {
    handles: SnapshotHandles,
    begun: Instant,
    length: Option<u64>,
    bytes: AtomicU64,
    done: AtomicBool,
}

impl SnapshotMeter {
    /// Resumes an interrupted operation that had already processed `bytes`.
    pub(crate) fn resume(&self, bytes: u64) {
        self.bytes.store(bytes, Relaxed);
        // An unknown length reports no progress.
        let length = self.length.unwrap_or(u64::MAX).max(1);
        self.handles.progress.set((bytes as f64 / length as f64).min(1.0));
    }

    /// Sets the total bytes written, sent or read.
    pub(crate) fn reached(&self, bytes: u64) {
        self.handles.bytes.increment(bytes.saturating_sub(self.bytes.load(Relaxed)));
        self.resume(bytes);
    }

    /// Adds to the bytes written, sent or read.
    pub(crate) fn add(&self, bytes: usize) {
        self.reached(self.bytes.load(Relaxed).saturating_add(bytes as u64));
    }

    /// Marks the operation as successful.
    pub(crate) fn done(&self) {
        self.done.store(true, Relaxed);
    }
}

impl Drop for SnapshotMeter {
    fn drop(&mut self) {
        self.handles.active.decrement(1.0);
        if self.done.load(Relaxed) {
            self.handles.done.increment(1);
            self.handles.seconds.record(self.begun.elapsed());
            self.handles.progress.set(1.0);
        } else {
            self.handles.failures.increment(1);
        }
    }
}
