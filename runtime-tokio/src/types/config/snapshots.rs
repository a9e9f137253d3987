//! Snapshot settings: the per-group policy and the per-host limits.

use std::{num::NonZeroU64, time::Duration};

use quorate_core::driver::SnapshotRules;

#[cfg(feature = "serde")]
use super::text;

/// The largest chunk that a transfer frame can carry, in bytes.
pub(crate) const MAX_CHUNK: usize = 1 << 20;

/// Controls when a node takes automatic snapshots and how much of the log it keeps.
///
/// A state machine with [checkpoints](quorate_core::StateMachine::begin_checkpoint) gets a marker every `min_pause`
/// instead, whatever `entries`, `bytes` and `size_percent` are. Its leader holds up to `hold_bytes` of log for any
/// follower that lags, and up to four times the state's size for one that receives a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(default, deny_unknown_fields)
)]
pub struct SnapshotPolicy {
    /// Enables automatic snapshots. If off, only [`Node::snapshot`](crate::Node) takes one. Default on.
    pub automatic: bool,
    /// A snapshot is due after this many entries have been applied since the last one. At least 1, default
    /// 100,000.
    pub entries: u64,
    /// A snapshot is also due after this many bytes of entries. At least 1, default 64 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub bytes: u64,
    /// Defers a due snapshot until the new entries reach this percentage of the last snapshot's size, so that
    /// a large state is not rewritten for a few changes. 0 disables the check. It is also skipped if some of
    /// the entries were applied before the node started, because their size is unknown. Default 50.
    pub size_percent: u32,
    /// Minimum time since the last snapshot started or failed. Default 10 s.
    #[cfg_attr(feature = "serde", serde(with = "text::duration"))]
    pub min_pause: Duration,
    /// Entries to keep in the log before a snapshot, for slightly lagging followers. Default 10,000.
    pub keep_entries: u64,
    /// Maximum total size of the kept entries. Default 16 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub keep_bytes: u64,
    /// Maximum bytes of log retained after a snapshot that is being sent to a follower. Without those entries
    /// the follower would immediately need another snapshot. Default 1 GiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub hold_bytes: u64,
    /// Bytes removed per compaction step, limited because commits wait for each step. A step removes twice
    /// the log's growth since the previous one if that is more. At least 1, default 1 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub piece_bytes: u64,
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        let SnapshotRules {
            automatic,
            entries,
            bytes,
            size_percent,
            keep_entries,
            keep_bytes,
            hold_bytes,
            piece_bytes,
            ..
        } = SnapshotRules::default();

        let min_pause = Duration::from_secs(10);
        Self {
            automatic,
            entries,
            bytes,
            size_percent,
            min_pause,
            keep_entries,
            keep_bytes,
            hold_bytes,
            piece_bytes,
        }
    }
}

/// Why a [`SnapshotPolicy`] or [`SnapshotLimits`](crate::SnapshotLimits) is not valid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("snapshots: {field} must be {must}, not {found}")]
pub struct SnapshotConfigError {
    /// The field's name.
    pub field: &'static str,
    /// The requirement that the value violates.
    pub must: &'static str,
    /// The invalid value.
    pub found: u64,
}

impl SnapshotPolicy {
    /// Returns a policy that takes snapshots only on request.
    #[must_use]
    pub fn manual() -> Self {
        Self { automatic: false, ..Self::default() }
    }

    /// Returns the part that the core decides on.
    pub(crate) fn rules(&self) -> SnapshotRules {
        let mut rules = SnapshotRules::default();
        rules.automatic = self.automatic;
        rules.entries = self.entries;
        rules.bytes = self.bytes;
        rules.size_percent = self.size_percent;
        rules.keep_entries = self.keep_entries;
        rules.keep_bytes = self.keep_bytes;
        rules.hold_bytes = self.hold_bytes;
        rules.piece_bytes = self.piece_bytes;
        rules
    }

    /// Validates the policy.
    ///
    /// # Errors
    /// If a field that must be positive is 0.
    pub fn validate(&self) -> Result<(), SnapshotConfigError> {
        let zero = |field| Err(SnapshotConfigError { field, must: "at least 1", found: 0 });
        match self {
            Self { entries: 0, .. } => zero("entries"),
            Self { bytes: 0, .. } => zero("bytes"),
            Self { piece_bytes: 0, .. } => zero("piece_bytes"),
            _ => Ok(()),
        }
    }
}

/// Snapshot rate and concurrency limits, shared by all groups in a process.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(default, deny_unknown_fields)
)]
pub struct SnapshotLimits {
    /// Bytes per second written when taking snapshots. `None` is unlimited, which slows concurrent commits.
    /// Default 32 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::rate"))]
    pub take_rate: Option<NonZeroU64>,
    /// Bytes per second sent to peers. Default 32 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::rate"))]
    pub send_rate: Option<NonZeroU64>,
    /// Bytes per second staged from peers. Default 32 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::rate"))]
    pub receive_rate: Option<NonZeroU64>,
    /// Maximum concurrent sends; others are queued. At least 1, default 2.
    pub sends: usize,
    /// Maximum concurrent receives; others are queued, and their senders wait. At least 1, default 2.
    pub receives: usize,
    /// Chunk size in bytes, 4 KiB to 1 MiB. A transfer holds one or two chunks in memory. Default 128 KiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub chunk_bytes: usize,
    /// Bytes received between syncs, and so the most that is resent after a crash. Default 8 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub sync_bytes: u64,
    /// A transfer is aborted after this long without a chunk or a keepalive. At least 1 ms, default 30 s.
    /// Also how long a node that starts without an intact snapshot waits for a peer to provide one.
    #[cfg_attr(feature = "serde", serde(with = "text::duration"))]
    pub stall_timeout: Duration,
    /// How long an incoming transfer may stay queued before it is refused. Default 5 min.
    #[cfg_attr(feature = "serde", serde(with = "text::duration"))]
    pub queue_timeout: Duration,
    /// When a leader delegates sending a snapshot to another node.
    pub source: SnapshotSourcing,
}

/// When a leader delegates sending a snapshot to another, up-to-date node.
#[doc(alias = "delegation")]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum SnapshotSourcing {
    /// Never: the leader sends every snapshot itself.
    Never,
    /// When the leader is at its limit of concurrent sends, or can't read its own snapshot.
    #[default]
    WhenBusy,
    /// Whenever such a node exists.
    Always,
}

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self::standard()
    }
}

impl SnapshotLimits {
    /// The defaults.
    pub(crate) const fn standard() -> Self {
        let rate = NonZeroU64::new(32 << 20);
        Self {
            take_rate: rate,
            send_rate: rate,
            receive_rate: rate,
            sends: 2,
            receives: 2,
            chunk_bytes: 128 << 10,
            sync_bytes: 8 << 20,
            stall_timeout: Duration::from_secs(30),
            queue_timeout: Duration::from_secs(300),
            source: SnapshotSourcing::WhenBusy,
        }
    }

    /// Validates the limits.
    ///
    /// # Errors
    /// If a field is out of range.
    pub fn validate(&self) -> Result<(), SnapshotConfigError> {
        let chunk = self.chunk_bytes as u64;
        if !(4 << 10..=MAX_CHUNK).contains(&self.chunk_bytes) {
            let must = "4 KiB to 1 MiB";
            return Err(SnapshotConfigError { field: "chunk_bytes", must, found: chunk });
        }

        for (field, found) in [("sends", self.sends), ("receives", self.receives)] {
            if found == 0 || found > 1024 {
                return Err(SnapshotConfigError { field, must: "1 to 1024", found: found as u64 });
            }
        }

        if self.stall_timeout < Duration::from_millis(1) {
            return Err(SnapshotConfigError { field: "stall_timeout", must: "at least 1 ms", found: 0 });
        }

        // At a lower rate, one chunk would take so long that the peer would time out.
        for (field, rate) in [("send_rate", self.send_rate), ("receive_rate", self.receive_rate)] {
            if let Some(found) = rate.map(NonZeroU64::get).filter(|rate| *rate < chunk) {
                return Err(SnapshotConfigError { field, must: "at least chunk_bytes per second", found });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_out_of_range_are_rejected() {
        let good = SnapshotLimits::default;
        assert_eq!(good().validate(), Ok(()));
        for (bad, field) in [
            (SnapshotLimits { chunk_bytes: 4095, ..good() }, "chunk_bytes"),
            (SnapshotLimits { chunk_bytes: MAX_CHUNK + 1, ..good() }, "chunk_bytes"),
            (SnapshotLimits { sends: 0, ..good() }, "sends"),
            (SnapshotLimits { receives: 0, ..good() }, "receives"),
            (SnapshotLimits { stall_timeout: Duration::ZERO, ..good() }, "stall_timeout"),
            (SnapshotLimits { send_rate: NonZeroU64::new(1), ..good() }, "send_rate"),
            (SnapshotLimits { receive_rate: NonZeroU64::new(1), ..good() }, "receive_rate"),
        ] {
            let error = bad.validate().unwrap_err();
            assert_eq!(error.field, field);
            assert!(error.to_string().contains(field), "{error}");
        }
    }

    #[test]
    fn zeros_are_refused() {
        assert_eq!(SnapshotPolicy::default().validate(), Ok(()));
        for (bad, field) in [
            (SnapshotPolicy { entries: 0, ..SnapshotPolicy::default() }, "entries"),
            (SnapshotPolicy { bytes: 0, ..SnapshotPolicy::default() }, "bytes"),
            (SnapshotPolicy { piece_bytes: 0, ..SnapshotPolicy::default() }, "piece_bytes"),
        ] {
            assert_eq!(bad.validate().unwrap_err().field, field);
        }
    }
}
