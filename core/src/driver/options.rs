//! The settings of a [`Driver`](super::Driver).

use alloc::{format, string::String};
use core::time::Duration;

use super::{Error, SnapshotRules};
use crate::Config;

/// The longest cluster name, in bytes. Every greeting carries it.
pub(super) const MAX_CLUSTER_NAME: usize = 256;

/// The settings of a [`Driver`](super::Driver).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The cluster's name, of at most 256 bytes. Nodes with different names refuse each other, so give a test cluster
    /// another name than the production cluster.
    pub cluster: String,
    /// The settings of the protocol. `quiesce_after` must be zero.
    pub config: Config,
    /// The id of this run: 64 random bits, drawn anew for each start. Peers remember it, and so notice when this node's
    /// store is wiped or replaced by an older copy.
    pub run: u64,
    /// When to take snapshots, and how much of the log to keep.
    pub snapshots: SnapshotRules,
    /// Once a leader's store has made no progress for this long, it hands over to a member whose store works. This must be
    /// at least a heartbeat interval. The default, `None`, means one election timeout.
    pub disk_stall_timeout: Option<Duration>,
    /// A voter takes over from a leader with a lower preference, once it has been as good for ten election timeouts.
    /// Default 0.
    pub leader_preference: u8,
}

impl Options {
    /// Returns the default settings for one run of a node.
    #[must_use]
    pub fn new(cluster: impl Into<String>, config: Config, run: u64) -> Self {
        Self {
            cluster: cluster.into(),
            config,
            run,
            snapshots: SnapshotRules::default(),
            disk_stall_timeout: None,
            leader_preference: 0,
        }
    }

    pub(super) fn validate(&self) -> Result<(), Error> {
        let check =
            |is_valid: bool, why: &str| if is_valid { Ok(()) } else { Err(Error::Options(why.into())) };

        self.config.validate().map_err(|error| Error::Options(format!("{error}")))?;
        check(self.cluster.len() <= MAX_CLUSTER_NAME, "the cluster's name is longer than 256 bytes")?;
        // A sleeping follower relies on its transport to notice a leader whose host has died.
        check(self.config.quiesce_after.is_zero(), "a `Driver` does not quiesce; set quiesce_after to zero")?;
        check(
            self.disk_stall_timeout.is_none_or(|timeout| timeout >= self.config.heartbeat_interval),
            "disk_stall_timeout is shorter than heartbeat_interval, at which it is checked; raise it or leave it `None`",
        )?;
        // A counter or a constant would repeat after a wipe, and hide it.
        check(self.run > u64::from(u32::MAX), NOT_RANDOM)
    }
}

pub(super) const NOT_RANDOM: &str = "`run` is not random; draw 64 new random bits for each start";
