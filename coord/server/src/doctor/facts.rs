//! What is known about a cluster before it is evaluated.

use std::time::Duration;

use quorate::{archive, backup::Progress};
use quorate_coord_api::pb::etcdserverpb::StatusResponse;

use tonic::metadata::{MetadataMap, MetadataValue};

use super::Scrape;

/// The delay between the two status samples.
pub const PAUSE: Duration = Duration::from_secs(1);

/// Everything collected.
#[derive(Debug)]
pub struct Facts {
    pub nodes: Vec<Node>,
    /// Whether `nodes` omits members that could not be queried.
    pub partial: bool,
    /// Whether any two comparable hashes differ.
    pub diverged: bool,
    /// Why there is no member list. `nodes` then has only those that answer at the given endpoints.
    pub unlisted: Option<String>,
    /// The given endpoints that are not the client URL of any member, each with the error if it does not answer.
    pub unknown_endpoints: Vec<(String, Option<String>)>,
    /// The given endpoints at which another cluster answers, with its id.
    pub foreign_endpoints: Vec<(String, u64)>,
    /// The latency of a linearizable read.
    pub read: Result<Duration, String>,
    /// The member id and name of each alarm.
    pub alarms: Result<Vec<(u64, &'static str)>, String>,
    /// The report of the node with the least room, if any has reported.
    pub message_space: Option<MessageSpace>,
    pub scrapes: Vec<Scrape>,
    pub certificates: Vec<Certificate>,
}

/// A member, as seen from this machine.
#[derive(Debug)]
pub struct Node {
    pub id: u64,
    pub name: String,
    pub learner: bool,
    /// The release of quorate that it runs, if that is known.
    pub release: Option<String>,
    /// The state of its scheduled backups, if it reports any.
    pub backups: Option<BackupState>,
    /// The same for its continuous backup.
    pub archive: Option<BackupState>,
    /// The endpoint at which the member answers, or else its advertised client URL.
    pub endpoint: Option<String>,
    /// Another member that hears from this one.
    pub witness: Option<u64>,
    /// A leader has reported that it does not hear from this member.
    pub is_cut_off: bool,
    pub peer_urls: Vec<String>,
    /// Two status samples, [`PAUSE`] apart.
    pub status: [Result<StatusResponse, String>; 2],
    /// The compaction revision, and the hash up to a revision that all members have.
    pub hash: Option<(i64, u32)>,
}

/// A certificate that is presented or trusted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Which certificate it is, as in "peer certificate of http://n1:2379".
    pub name: String,
    /// The expiry time, in seconds since the Unix epoch.
    pub ends: i64,
}

/// The size of all queues and streams, and a node's quota for them, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageSpace {
    pub used: u64,
    pub quota: u64,
}

impl MessageSpace {
    /// Response metadata of `Status`, as `USED/QUOTA`.
    const METADATA: &str = "quorate-message-bytes";

    pub(crate) fn write(self, metadata: &mut MetadataMap) {
        if let Ok(value) = format!("{}/{}", self.used, self.quota).parse() {
            metadata.insert(Self::METADATA, value);
        }
    }

    /// Returns what a node has reported. etcd reports nothing.
    pub fn read(metadata: &MetadataMap) -> Option<Self> {
        let (used, quota) = metadata.get(Self::METADATA)?.to_str().ok()?.split_once('/')?;
        Some(Self { used: used.parse().ok()?, quota: quota.parse().ok()? })
    }
}

/// The state of a node's scheduled backups, or of its archive. Every user may see it, so it omits the error, which names paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupState {
    OnSchedule,
    /// The last attempt has failed, but no backup is overdue yet.
    Failing,
    Overdue,
}

impl BackupState {
    /// Response metadata of `Status`.
    pub const SCHEDULE: &str = "quorate-backups";
    pub const ARCHIVE: &str = "quorate-archive";

    pub(crate) fn of(progress: &Progress) -> Self {
        Self::new(progress.is_overdue(), progress.error.is_some())
    }

    pub(crate) const fn of_archive(progress: &archive::Progress) -> Self {
        Self::new(progress.is_behind, progress.error.is_some())
    }

    const fn new(is_overdue: bool, has_failed: bool) -> Self {
        if is_overdue {
            Self::Overdue
        } else if has_failed {
            Self::Failing
        } else {
            Self::OnSchedule
        }
    }

    pub(crate) fn write(self, key: &'static str, metadata: &mut MetadataMap) {
        metadata.insert(key, MetadataValue::from_static(self.name()));
    }

    /// Returns what a node has reported. One without that setting reports nothing.
    pub fn read(key: &str, metadata: &MetadataMap) -> Option<Self> {
        let name = metadata.get(key)?.to_str().ok()?;
        [Self::OnSchedule, Self::Failing, Self::Overdue].into_iter().find(|state| state.name() == name)
    }

    const fn name(self) -> &'static str {
        match self {
            Self::OnSchedule => "on-schedule",
            Self::Failing => "failing",
            Self::Overdue => "overdue",
        }
    }
}
