//! Snapshot settings: the per-group policy and the per-host limits.

use std::{num::NonZeroU64, time::Duration};

#[cfg(feature = "serde")]
use super::text;

/// The largest chunk that a transfer frame can carry, in bytes.
pub(crate) const MAX_CHUNK: usize = 1 << 20;

/// When a node takes snapshots by itself, and what stays in its log then.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(default, deny_unknown_fields)
)]
pub struct SnapshotPolicy {
    /// Take any at all? Off, only [`Node::snapshot`](crate::Node) takes one. Default on.
    pub automatic: bool,
    /// One is due when so many entries have been applied since the last one, at least 1. Default 100,000.
    pub entries: u64,
    /// Or when they have so many bytes, at least 1. Default 64 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub bytes: u64,
    /// But not before those entries have so many hundredths of the last snapshot's bytes, so that a big state is not written
    /// over and over for a few changes. 0: it doesn't matter how big it was; nor does it if some of them were applied before the
    /// node was started, for nobody knows how many bytes those have. Default 50.
    pub size_percent: u32,
    /// Nor sooner than this after the last one has begun, or failed. Default 10 s.
    #[cfg_attr(feature = "serde", serde(with = "text::duration"))]
    pub min_pause: Duration,
    /// So many of the entries before a snapshot stay in the log, for followers that lag a little. Default 10,000.
    pub keep_entries: u64,
    /// But only as many as have no more bytes than this. Default 16 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub keep_bytes: u64,
    /// While a snapshot is on its way to a follower, what comes after it stays in the log, or the follower would need the next
    /// one at once; unless that is more than so many bytes. Default 1 GiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub hold_bytes: u64,
    /// The log is cut by this many bytes at a time, for commits wait while it is; or by twice as many as it has grown since the last piece, if
    /// that is more. At least 1, default 1 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub piece_bytes: u64,
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        Self {
            automatic: true,
            entries: 100_000,
            bytes: 64 << 20,
            size_percent: 50,
            min_pause: Duration::from_secs(10),
            keep_entries: 10_000,
            keep_bytes: 16 << 20,
            hold_bytes: 1 << 30,
            piece_bytes: 1 << 20,
        }
    }
}

/// Why a [`SnapshotPolicy`] or [`SnapshotLimits`](crate::SnapshotLimits) is not valid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("snapshots: {field} must be {must}, not {found}")]
pub struct SnapshotConfigError {
    /// Which field.
    pub field: &'static str,
    /// What it must be.
    pub must: &'static str,
    /// What it is.
    pub found: u64,
}

impl SnapshotPolicy {
    /// None are taken but those that are asked for.
    #[must_use]
    pub fn manual() -> Self {
        Self { automatic: false, ..Self::default() }
    }

    /// Is it possible?
    ///
    /// # Errors
    /// If a number is 0 that must not be.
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

/// How much snapshots may take of a process and its network, all groups together.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(default, deny_unknown_fields)
)]
pub struct SnapshotLimits {
    /// Bytes a second that are written of snapshots taken here; `None`: as fast as it goes, at the cost of whoever commits
    /// meanwhile. Default 32 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::rate"))]
    pub take_rate: Option<NonZeroU64>,
    /// Bytes a second that are sent. Default 32 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::rate"))]
    pub send_rate: Option<NonZeroU64>,
    /// Bytes a second that are staged of what peers send. Default 32 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::rate"))]
    pub receive_rate: Option<NonZeroU64>,
    /// How many are sent at a time; others wait their turn. At least 1, default 2.
    pub sends: usize,
    /// How many are received at a time; others wait their turn, with their sender. At least 1, default 2.
    pub receives: usize,
    /// Bytes of a chunk, 4 KiB to 1 MiB; a transfer holds one or two of them in memory. Default 128 KiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub chunk_bytes: usize,
    /// What is received is synced each time it has grown by this many bytes: no more is sent again after a crash. Default 8 MiB.
    #[cfg_attr(feature = "serde", serde(with = "text::bytes"))]
    pub sync_bytes: u64,
    /// A transfer is given up when not even one chunk has moved for this long, and no sign of life has come. At least 1 ms, default
    /// 30 s. Also how long a node that starts without an intact snapshot waits for a peer to provide one.
    #[cfg_attr(feature = "serde", serde(with = "text::duration"))]
    pub stall_timeout: Duration,
    /// For how long one waits its turn to be received before it is refused. Default 5 min.
    #[cfg_attr(feature = "serde", serde(with = "text::duration"))]
    pub queue_timeout: Duration,
    /// When a leader asks another node to send a snapshot in its place.
    pub source: SnapshotSourcing,
}

/// When a leader asks another node, one that has caught up, to send a snapshot in its place.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum SnapshotSourcing {
    /// Never: it sends all of them itself.
    Never,
    /// When it sends as many already as it may at a time, or can't read its own.
    #[default]
    WhenBusy,
    /// Whenever there is one.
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

    /// Is it possible?
    ///
    /// # Errors
    /// If a number is not within its range.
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
        // Slower than that, and a chunk would take so long that the other side gives up.
        for (field, rate) in [("send_rate", self.send_rate), ("receive_rate", self.receive_rate)] {
            if let Some(found) = rate.map(NonZeroU64::get).filter(|rate| *rate < chunk) {
                return Err(SnapshotConfigError { field, must: "at least chunk_bytes a second", found });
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
}
