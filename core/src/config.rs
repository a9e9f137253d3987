//! A node's settings and their validation.

use core::time::Duration;

use crate::{GroupId, NodeId, wire::MAX_FRAME};

/// A node's settings. [`Config::new`] gives defaults for a local network, and [`Raft::new`](crate::Raft::new)
/// validates them.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Config {
    /// This node's id.
    pub id: NodeId,
    /// The group that this node belongs to.
    pub group: GroupId,
    /// The seed for randomized election timeouts. The group, node id and incarnation are mixed in, so all
    /// nodes may use the same seed.
    pub seed: u64,
    /// A follower starts an election after one to two times this long without hearing from a leader (paper
    /// §5.2). Default 1 s; at least two heartbeat intervals and at most an hour.
    pub election_timeout: Duration,
    /// How often a leader sends heartbeats. Default 200 ms; at least 1 ms. A fifth of `election_timeout`
    /// works well, so set both together. Followers learn of commits immediately, whatever the interval.
    pub heartbeat_interval: Duration,
    /// Run a pre-vote before each election, so that a node returning from a partition does not disrupt the
    /// cluster (dissertation 9.6). Default on.
    pub pre_vote: bool,
    /// Make a leader step down when no quorum has responded for an election timeout (dissertation 6.2).
    /// Default on.
    pub check_quorum: bool,
    /// Serve [`ReadKind::Lease`](crate::ReadKind) from a leader lease. Default off.
    ///
    /// Enable this on all nodes, with the same election timeout, or on none. A lease relies on followers
    /// withholding their votes for an election timeout after hearing from the leader, even across a restart.
    /// The clock must include time spent suspended.
    pub lease_reads: bool,
    /// How far two clocks may drift apart within an election timeout. Leases are shortened by this much.
    /// Default 100 ms; at most half an election timeout.
    pub max_clock_drift: Duration,
    /// The idle time after which a group quiesces (sleeps): it sends no heartbeats and runs no timers until
    /// it has work again. Zero, the default, means never; any other value must be at least
    /// `election_timeout`.
    ///
    /// A node that has this off, or runs a release without it, keeps the leader awake, so enable it on all
    /// nodes. A leader has no lease from the time it asks its followers to sleep until the group wakes.
    ///
    /// The driver must then report [`Input::Unreachable`](crate::Input::Unreachable) and
    /// [`Input::Reachable`](crate::Input::Reachable), because nothing else detects the failure of a sleeping
    /// leader.
    #[cfg_attr(feature = "serde", serde(default))]
    pub quiesce_after: Duration,
    /// Election priority. Below 255, a node waits longer before it campaigns: at 0, by one extra election
    /// timeout. The delay applies only to its first attempt, so a failed high-priority node cannot block
    /// elections. Default 255.
    pub priority: u8,
    /// Maximum bytes of entries in one append. Default 256 KiB; at most 8 MiB.
    pub max_append_bytes: usize,
    /// Maximum appends in flight to one peer. Default 64.
    pub max_inflight_messages: usize,
    /// Maximum bytes of entries in flight to one peer. Default 4 MiB.
    pub max_inflight_bytes: usize,
    /// Maximum bytes of proposals that are not yet committed and handed to the state machine. Further
    /// proposals are rejected, so this also limits the size of one batch. Default 16 MiB; at most 32 MiB.
    pub max_uncommitted_bytes: usize,
    /// Maximum bytes of entries that are not yet durable. Beyond it, a follower drops appends and a leader
    /// rejects proposals. Default 16 MiB.
    pub max_unpersisted_bytes: usize,
    /// Maximum bytes of durable entries cached for replication and apply. Default 4 MiB.
    pub max_cached_bytes: usize,
    /// Maximum bytes of entries handed to the state machine and not yet applied. Default 4 MiB.
    pub max_applying_bytes: usize,
    /// Maximum pending reads, whether local or forwarded. Reads that wait for a given index have a separate
    /// limit of the same size. Default 8,192.
    pub max_reads: usize,
    /// Maximum actions waiting to be polled. While the queue is full, requests, messages and ticks are
    /// rejected. Default 8,192.
    pub max_actions: usize,
}

/// A [`Config`] field that is out of range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{field} is {value}, but must be {rule}")]
pub struct ConfigError {
    /// The field's name.
    pub field: &'static str,
    /// The field's value, in µs, bytes or as a count.
    pub value: u64,
    /// The valid range, in words.
    pub rule: &'static str,
}

impl Config {
    /// Returns the default settings for node `id`.
    #[must_use]
    pub const fn new(id: NodeId) -> Self {
        Self {
            id,
            group: GroupId(0),
            seed: 0,
            election_timeout: Duration::from_millis(1000),
            heartbeat_interval: Duration::from_millis(200),
            pre_vote: true,
            check_quorum: true,
            lease_reads: false,
            max_clock_drift: Duration::from_millis(100),
            quiesce_after: Duration::ZERO,
            priority: 255,
            max_append_bytes: 256 << 10,
            max_inflight_messages: 64,
            max_inflight_bytes: 4 << 20,
            max_uncommitted_bytes: 16 << 20,
            max_unpersisted_bytes: 16 << 20,
            max_cached_bytes: 4 << 20,
            max_applying_bytes: 4 << 20,
            max_reads: 8192,
            max_actions: 8192,
        }
    }

    /// Checks that every field is in range.
    ///
    /// # Errors
    /// The first field that is not, with its valid range.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let id = self.id.0;
        require(id > 0 && id < u64::MAX, "id", id, "from 1 to 2^64 - 2")?;
        self.validate_timing()?;
        self.validate_limits()
    }

    fn validate_timing(&self) -> Result<(), ConfigError> {
        let heartbeat = micros(self.heartbeat_interval);
        require(heartbeat >= 1000, "heartbeat_interval (µs)", heartbeat, "at least 1 ms")?;

        // A follower must hear from a live leader well before it times out (paper §5.2).
        let election = micros(self.election_timeout);
        let min_election = heartbeat.saturating_mul(2);
        let field = "election_timeout (µs)";
        require(election >= min_election, field, election, "at least twice heartbeat_interval")?;
        require(election <= 3_600_000_000, field, election, "at most an hour")?;

        // The drift matters only to leases, which it shortens.
        if self.lease_reads {
            let drift = micros(self.max_clock_drift);
            require(
                drift <= election / 2,
                "max_clock_drift (µs)",
                drift,
                "at most half of election_timeout",
            )?;
        }

        let quiesce = micros(self.quiesce_after);
        let is_valid = quiesce == 0 || quiesce >= election;
        require(is_valid, "quiesce_after (µs)", quiesce, "zero, or at least election_timeout")
    }

    fn validate_limits(&self) -> Result<(), ConfigError> {
        // An append's frame needs room for many small runs whose headers are longer than their entries.
        let append_bytes = self.max_append_bytes;
        let in_range = (1..=MAX_FRAME / 8).contains(&append_bytes);
        require(in_range, "max_append_bytes", append_bytes as u64, "from 1 B to 8 MiB")?;

        // An entry cannot be split, so every accepted batch must fit in a frame or it could never be
        // replicated.
        let batch_bytes = self.max_uncommitted_bytes;
        let in_range = (1..=MAX_FRAME / 2).contains(&batch_bytes);
        require(in_range, "max_uncommitted_bytes", batch_bytes as u64, "from 1 B to 32 MiB")?;

        for (field, bytes) in [
            ("max_inflight_bytes", self.max_inflight_bytes),
            ("max_unpersisted_bytes", self.max_unpersisted_bytes),
            ("max_applying_bytes", self.max_applying_bytes),
        ] {
            require((1..=1 << 30).contains(&bytes), field, bytes as u64, "from 1 B to 1 GiB")?;
        }

        for (field, count) in [
            ("max_inflight_messages", self.max_inflight_messages),
            ("max_reads", self.max_reads),
            ("max_actions", self.max_actions),
        ] {
            require((1..=1 << 20).contains(&count), field, count as u64, "from 1 to 1,048,576")?;
        }
        Ok(())
    }
}

fn require(is_valid: bool, field: &'static str, value: u64, rule: &'static str) -> Result<(), ConfigError> {
    if is_valid { Ok(()) } else { Err(ConfigError { field, value, rule }) }
}

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
