//! The names of all metrics. A test in `coord` keeps `docs/metrics.md` consistent with them.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Only increases, from 0 at process start.
    Counter,
    /// Can increase and decrease.
    Gauge,
    /// A distribution of values, in buckets.
    Histogram,
}

/// A metric's name and description.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Metric {
    /// The name, in Prometheus style: base units, and `_total` for a counter.
    pub name: &'static str,
    /// The metric's type.
    pub kind: Kind,
    /// The metric's unit.
    pub unit: Unit,
    /// The labels, excluding `group`. With [`MetricsLevel::PerGroup`](super::MetricsLevel::PerGroup), all
    /// metrics except the store's also have that label.
    pub labels: &'static [&'static str],
    /// The help text.
    pub help: &'static str,
}

impl Metric {
    /// Registers the metric's description with the installed recorder.
    pub fn describe(&self) {
        match self.kind {
            Kind::Counter => describe_counter!(self.name, self.unit, self.help),
            Kind::Gauge => describe_gauge!(self.name, self.unit, self.help),
            Kind::Histogram => describe_histogram!(self.name, self.unit, self.help),
        }
    }
}

/// Histogram bucket bounds for durations: 50 µs to 10 s, growing by a factor of 2 to 2.5. A commit on a fast
/// disk takes 0.2 ms, and an election about a second.
pub const SECONDS_BUCKETS: &[f64] = &[
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0,
];

/// Histogram bucket bounds for counts: powers of four.
pub const COUNT_BUCKETS: &[f64] = &[1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0];

macro_rules! metrics {
    ($($name:ident = $text:literal, $kind:ident, $unit:ident, [$($label:literal),*], $help:literal;)*) => {
        $(#[doc = $help] pub const $name: Metric = Metric {
            name: $text,
            kind: Kind::$kind,
            unit: Unit::$unit,
            labels: &["node", $($label),*],
            help: $help,
        };)*

        /// All metrics of this crate.
        pub const ALL: &[Metric] = &[$($name),*];
    };
}

metrics! {
    // Requests.
    PROPOSALS = "quorate_proposals_total", Counter, Count, [],
        "Commands accepted by this node for replication.";
    PROPOSAL_BATCHES = "quorate_proposal_batches_total", Counter, Count, [],
        "Proposal batches; each is one block in the log.";
    PROPOSAL_FAILURES = "quorate_proposal_failures_total", Counter, Count, ["reason"],
        "Proposals made on this node that failed, by reason: overloaded, no_leader, too_big, refused, \
         unknown, reply or stopped.";
    PROPOSAL_SECONDS = "quorate_proposal_duration_seconds", Histogram, Seconds, [],
        "Latency of successful proposals made on this node, from call to reply, including forwarding and \
         retries.";
    FORWARDED = "quorate_proposals_forwarded_total", Counter, Count, [],
        "Proposals forwarded to the leader; each attempt counts.";
    COMMIT_SECONDS = "quorate_commit_duration_seconds", Histogram, Seconds, [],
        "Time from the leader accepting a proposal until it is committed and passed to the state machine.";
    APPLY_SECONDS = "quorate_apply_duration_seconds", Histogram, Seconds, [],
        "Time from passing committed entries to the state machine until they are applied; one sample per \
         entry batch.";
    APPLIED = "quorate_entries_applied_total", Counter, Count, [],
        "Entries applied to the state machine.";
    DIVERGENCES = "quorate_divergences_total", Counter, Count, [],
        "Replicas found to differ from this node after applying the same entries.";
    FAILED_STEPS = "quorate_failed_steps_total", Counter, Count, [],
        "Commands and timers of an application that had no effect, for example because they panicked.";
    READS = "quorate_reads_total", Counter, Count, [],
        "Reads accepted by the Raft core; excludes stale reads, which bypass it.";
    READ_BATCHES = "quorate_read_batches_total", Counter, Count, [],
        "Read batches; concurrent reads with the same consistency share one.";
    READ_SECONDS = "quorate_read_duration_seconds", Histogram, Seconds, [],
        "Latency of reads on this node, from call to result, including stale reads.";
    OVERLOADED = "quorate_overloaded_total", Counter, Count, [],
        "Requests rejected because they would exceed a limit.";

    // The store.
    STORE_COMMIT_SECONDS = "quorate_store_commit_duration_seconds", Histogram, Seconds, [],
        "Duration of a durable commit, including the write and its fsync.";
    STORE_COMMIT_WRITES = "quorate_store_commit_writes", Histogram, Count, [],
        "Writes per durable commit.";
    STORE_BYTES = "quorate_store_bytes_total", Counter, Bytes, [],
        "Bytes of entries made durable.";
    LOADS = "quorate_loads_total", Counter, Count, [],
        "Log reads for a slow follower, a lagging state machine or a changefeed.";
    LOAD_SECONDS = "quorate_load_duration_seconds", Histogram, Seconds, [],
        "Duration of a log read.";

    // Queues.
    QUEUE = "quorate_queue_depth", Gauge, Count, ["queue"],
        "Queue depth: proposals (awaiting an outcome), reads (awaiting a result), messages (in the inbox), \
         store (writes), apply (entry batches).";
    QUEUE_BYTES = "quorate_queue_bytes", Gauge, Bytes, ["queue"],
        "Queued bytes: proposals and messages (in the inbox), uncommitted, unpersisted (entries), cached \
         (entries in memory).";

    // The protocol.
    GROUPS = "quorate_groups", Gauge, Count, ["role"],
        "Groups on this node by role: follower, pre_candidate, candidate or leader.";
    HAS_LEADER = "quorate_has_leader", Gauge, Count, [],
        "1 if every group of this node knows its leader, else 0.";
    TERM = "quorate_term", Gauge, Count, [],
        "Current term; the maximum over groups.";
    COMMIT_INDEX = "quorate_commit_index", Gauge, Count, [],
        "Commit index; summed over groups.";
    APPLIED_INDEX = "quorate_applied_index", Gauge, Count, [],
        "Applied index; summed over groups.";
    LAST_INDEX = "quorate_last_index", Gauge, Count, [],
        "Last log index; summed over groups.";
    APPLY_LAG = "quorate_apply_lag_entries", Gauge, Count, [],
        "Entries committed but not yet applied; the maximum over groups.";
    LOG_ENTRIES = "quorate_log_entries", Gauge, Count, [],
        "Entries in the log, excluding compacted ones; summed over groups.";
    ELECTIONS = "quorate_elections_total", Counter, Count, [],
        "Elections started by this node, that is, vote requests in a new term.";
    ELECTIONS_WON = "quorate_elections_won_total", Counter, Count, [],
        "Times this node became leader.";
    LEADER_CHANGES = "quorate_leader_changes_total", Counter, Count, [],
        "Times this node learned of a new leader, or of the same leader in a new term.";

    // Peers, as a leader sees them.
    PEER_LAG = "quorate_peer_lag_entries", Gauge, Count, ["peer"],
        "Entries in the leader's log that the peer has not acknowledged; the maximum over groups; 0 if \
         this node leads no group.";
    PEER_INFLIGHT = "quorate_peer_inflight_bytes", Gauge, Bytes, ["peer"],
        "Bytes of entries in flight to the peer; summed over groups.";
    PEER_SNAPSHOTS = "quorate_peer_snapshots", Gauge, Count, ["peer"],
        "Groups in which the peer is receiving or waiting for a snapshot.";

    // Snapshots.
    SNAPSHOTS = "quorate_snapshots_total", Counter, Count, ["kind"],
        "Snapshots taken, sent, received and restored.";
    SNAPSHOT_FAILURES = "quorate_snapshot_failures_total", Counter, Count, ["kind"],
        "Snapshot operations that did not complete.";
    SNAPSHOT_REPAIRS = "quorate_snapshot_repairs_total", Counter, Count, ["source"],
        "Damaged snapshots that were repaired, by the source of the replacement.";
    SNAPSHOTS_DAMAGED = "quorate_snapshots_damaged", Gauge, Count, [],
        "Groups with a damaged snapshot that has not been replaced yet.";
    SNAPSHOT_SECONDS = "quorate_snapshot_duration_seconds", Histogram, Seconds, ["kind"],
        "Duration of a snapshot operation.";
    SNAPSHOT_BYTES = "quorate_snapshot_bytes_total", Counter, Bytes, ["kind"],
        "Snapshot bytes written, sent or read, counted as the operation progresses.";
    SNAPSHOTS_ACTIVE = "quorate_snapshots_active", Gauge, Count, ["kind"],
        "Snapshot operations in progress.";
    SNAPSHOT_PROGRESS = "quorate_snapshot_progress_ratio", Gauge, Count, ["kind"],
        "Completed fraction, from 0 to 1, of the snapshot operation in progress, if its size is known; \
         with several, the most recently updated.";

    // Messages between nodes.
    MESSAGES_SENT = "quorate_messages_sent_total", Counter, Count, ["class"],
        "Messages passed to the transport: control (votes, heartbeats, acknowledgements, reads) or append \
         (entries).";
    MESSAGES_RECEIVED = "quorate_messages_received_total", Counter, Count, ["class"],
        "Messages received from the transport.";
    MESSAGES_REFUSED = "quorate_messages_refused_total", Counter, Count, [],
        "Messages rejected: malformed, for a group that is not open on this host, or from an invalid \
         sender.";
    MESSAGES_DROPPED = "quorate_messages_dropped_total", Counter, Count, [],
        "Messages dropped because the inbox was full.";
    STATE_MISMATCHES = "quorate_state_mismatches_total", Counter, Count, [],
        "Times that this node found itself or a peer wiped, stale or restored from a different backup.";
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_follow_prometheus_conventions() {
        let mut seen = BTreeSet::new();
        for metric in ALL {
            let Metric { name, kind, unit, help, .. } = metric;
            assert!(seen.insert(name), "{name} is there twice");
            assert!(name.starts_with("quorate_"), "{name}");
            assert!(name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'), "{name}");
            assert_eq!(*kind == Kind::Counter, name.ends_with("_total"), "{name}");
            assert_eq!(*unit == Unit::Seconds, name.contains("_seconds"), "{name}");
            assert_eq!(*unit == Unit::Bytes, name.contains("_bytes"), "{name}");
            assert!(help.ends_with('.'), "{name}");
        }
    }
}
