//! The rules by which the data of earlier releases is read. Nothing here writes it.
//!
//! A stored log must replay as it was first applied, which depends on the cluster version of its time. It leaves these
//! rules behind with the first entry that this release appends.
//!
//! | Release | Cluster version | Commands | Snapshots |
//! | --- | --- | --- | --- |
//! | 0.1.0 | 2 | 1 for keys, otherwise 2 | 2, without a messaging section |
//! | 0.1.1 | 3 | 3 for messaging | 3 |
//! | 0.1.2 | 5 | 4 for newer messaging | 4 |
//! | 0.1.3 | 6 | 4 | 5 |
//!
//! Each wrote a command or a snapshot in the oldest format that could hold it.

use bytes::Bytes;
use prost::Message as _;
use quorate_coord_api::pb::{
    command::{self, Author, command::Op},
    messaging::{Failure, MessagingCommand, QueueChange, failure::Code},
};

pub(crate) const OLDEST_SNAPSHOT: u32 = 2;

/// Returns whether a snapshot of this format has queues, streams and access keys.
pub(crate) const fn has_messaging_section(format: u32) -> bool {
    format > OLDEST_SNAPSHOT
}

/// What a messaging command of format 3 or 4 has besides its own fields. It was a whole payload.
#[derive(prost::Message)]
struct MessagingHead {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(message, optional, tag = "31")]
    author: Option<Author>,
}

/// Decodes a messaging command of format 3 or 4, if `payload` starts like one: with its format, and then field 30.
pub(crate) fn decode_messaging(payload: &Bytes) -> Option<command::Command> {
    let [0x08, 3 | 4, 0xf2, 0x01, ..] = payload[..] else { return None };

    let MessagingHead { version, author } = MessagingHead::decode(payload.clone()).ok()?;
    let op = Some(Op::Messaging(MessagingCommand::decode(payload.clone()).ok()?));
    Some(command::Command { version, op, author, ticket: Bytes::new() })
}

/// The behavior at one cluster version. This release's own entries have every rule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules(u32);

impl Rules {
    pub(crate) const CURRENT: Self = Self(u32::MAX);

    pub(crate) const fn of(cluster_version: u32) -> Self {
        Self(cluster_version)
    }

    /// A tick ends a bounded number of leases.
    pub(crate) const fn paces_expiry(self) -> bool {
        self.0 >= 3
    }

    /// Queues count their messages.
    pub(crate) const fn counts_totals(self) -> bool {
        self.0 >= 4
    }

    /// Idle queues need a tick only every few seconds, so timers allow for that.
    pub(crate) const fn has_long_ticks(self) -> bool {
        self.0 >= 4
    }

    /// Queues take turns in a tick, and a tick or a request copies a bounded amount. Before, a tick took up to
    /// [`Self::UNBOUNDED_STEPS`].
    pub(crate) const fn bounds_work(self) -> bool {
        self.0 >= 4
    }

    pub(crate) const UNBOUNDED_STEPS: u64 = 50_000;

    /// A visibility timeout that has ended can be set again.
    pub(crate) const fn allows_late_timeouts(self) -> bool {
        self.0 >= 4
    }

    /// A message that was received keeps its count as a dead letter, and otherwise goes behind those that wait.
    pub(crate) const fn tracks_receives(self) -> bool {
        self.0 >= 4
    }

    /// A purge also forgets the deduplication ids.
    pub(crate) const fn purges_deduplication(self) -> bool {
        self.0 >= 4
    }

    /// A user may have the permission to produce only.
    pub(crate) const fn has_producers(self) -> bool {
        self.0 >= 4
    }

    /// A read without entries still shows that its consumer is alive.
    pub(crate) const fn notes_idle_consumers(self) -> bool {
        self.0 >= 4
    }

    /// A full description of a stream is cut short, instead of refused as too large.
    pub(crate) const fn cuts_descriptions(self) -> bool {
        self.0 >= 4
    }

    /// An expired message becomes a dead letter, or is counted.
    pub(crate) const fn tracks_expired_messages(self) -> bool {
        self.0 >= 7
    }

    /// An idempotency key lasts for its whole period, and the leader then deletes it. Before, a producer had a limited
    /// number, and a change of the settings dropped them all.
    pub(crate) const fn keeps_idempotency_keys(self) -> bool {
        self.0 >= 7
    }

    /// Returns what a change of a queue means. Before version 7, every queue had a retention period.
    pub(crate) fn queue_change(self, change: &QueueChange) -> Result<QueueChange, Failure> {
        if self.0 >= 7 {
            return Ok(change.clone());
        }
        if change.settings.as_ref().is_some_and(|settings| settings.retention_seconds == Some(0)) {
            return Err(Code::InvalidSetting.with("a queue needs a retention period"));
        }
        Ok(QueueChange { sqs_defaults: true, ..change.clone() })
    }
}
