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
        let invalid = |why: &str| Err(Error::Options(why.into()));

        self.config.validate().map_err(|error| Error::Options(format!("{error}")))?;

        if self.cluster.len() > MAX_CLUSTER_NAME {
            return invalid("the cluster's name is longer than 256 bytes");
        }

        // A sleeping follower relies on its transport to notice a leader whose host has died.
        if !self.config.quiesce_after.is_zero() {
            return invalid("a `Driver` does not quiesce; set quiesce_after to zero");
        }

        if self.disk_stall_timeout.is_some_and(|timeout| timeout < self.config.heartbeat_interval) {
            return invalid(
                "disk_stall_timeout is shorter than heartbeat_interval, at which it is checked; raise it or leave it `None`",
            );
        }

        // A counter or a constant would repeat after a wipe, and hide it.
        let looks_random = self.run > u64::from(u32::MAX);
        if !looks_random {
            return invalid(NOT_RANDOM);
        }
        Ok(())
    }
}

pub(super) const NOT_RANDOM: &str = "`run` is not random; draw 64 new random bits for each start";
