//! Continuous, encrypted backup to a directory or to S3. It needs the feature `archive`.
//!
//! ```no_run
//! # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
//! # struct Bank;
//! # impl quorate::App for Bank { type Command = (); type Reply = (); fn apply(&mut self, (): ()) {} }
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate::archive::Archive;
//!
//! let keys = std::fs::read_to_string("/etc/bank/archive.key")?;
//! let archive = Archive::open("s3://backups/bank?region=eu-west-1", &keys)?;
//! let node = quorate::builder("data").archive(archive).start(Bank).await?;
//! # Ok(())
//! # }
//! ```
//!
//! The leader uploads the new log entries every five seconds, and a full backup about once a day. It deletes what is
//! older than a week, and audits the rest. [`History`](crate::history::History) replays an archive, and writes a backup of any moment in it.
//!
//! A bucket that is slow, full or unreachable delays no command and fills no disk. The
//! [status](crate::ProblemKind::Backup) reports it. `docs/archive.md` in the repository has the details.

// | Module | Job |
// | --- | --- |
// | `settings`, `location` | Read what an operator has written |
// | `bucket`, `directory`, `s3` | Store objects |
// | `cipher`, `keys` | Encrypt them |
// | `names`, `format`, `objects` | Name, encode and transfer them |
// | `catalog` | Finds in the names what can be restored |
// | `fork` | Finds where two copies of a cluster have written different entries |
// | `inventory` | Says what a cluster's archive should hold |
// | `upload` | Writes the archive of a running node |
// | `reader`, `moments`, `contents`, `download`, `scan`, `verify` | Read an archive |
mod bucket;
mod catalog;
mod cipher;
mod contents;
#[cfg(feature = "archive")]
mod directory;
mod download;
mod fork;
mod format;
mod inventory;
#[cfg(feature = "archive")]
mod keys;
#[cfg(feature = "archive")]
mod location;
mod moments;
mod names;
mod objects;
mod reader;
#[cfg(feature = "archive")]
mod s3;
mod scan;
mod settings;
#[cfg(all(test, feature = "testing"))]
mod tests;
mod upload;
mod verify;

use std::{
    fmt,
    path::{self, Path},
    sync::Arc,
    time::Duration,
};

use crate::{
    error::{Error, Result},
    settings::escape::escape_path,
};
use names::Kind;
use objects::Objects;

pub use crate::env::Range;
pub(crate) use {
    inventory::{Inventory, Keeper},
    upload::{Host, Uploader},
};
// The server and the simulator are built from these. Not a stable interface.
#[doc(hidden)]
pub use {
    bucket::{Bucket, Extent, Listed},
    cipher::Cipher,
    contents::{FullBackup, Segments},
    format::Segment,
    moments::Moment,
    reader::Reader,
    scan::Scan,
    settings::{KEY_VARIABLE, Settings, is_key, is_url},
};

const DAY: Duration = Duration::from_secs(86_400);

/// Where an archive is, its keys, and how it is kept. Clones share the connections.
#[derive(Clone)]
pub struct Archive {
    objects: Objects,
    interval: Duration,
    retention: Duration,
    /// The cluster to read, if one was chosen.
    cluster: Option<String>,
}

impl Archive {
    /// Describes the archive at `location`, without accessing it.
    ///
    /// | Location | Is |
    /// | --- | --- |
    /// | `/mnt/archive`, `file:///mnt/archive` | A directory that all nodes share |
    /// | `s3://BUCKET/PREFIX?region=REGION` | A bucket of Amazon S3 |
    /// | `s3://BUCKET/PREFIX?endpoint=https://HOST` | A bucket of a compatible service |
    ///
    /// The credentials are found as by Amazon's tools: in `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, in a profile of
    /// `~/.aws`, or from the role of the pod, the container or the instance. `AWS_REGION` and `AWS_ENDPOINT_URL`, or else
    /// the profile's, apply unless the URL has these settings.
    ///
    /// `keys` has one or more [keys](Archive::generate_key), on separate lines or with commas between them. The first
    /// encrypts, and all decrypt. **Keep a copy away from the cluster**: nothing can be restored without it.
    ///
    /// # Errors
    /// [`Error::Config`] if the location or a key is invalid.
    #[cfg(feature = "archive")]
    pub fn open(location: &str, keys: &str) -> Result<Self> {
        let bucket = location::bucket(location).map_err(|why| location::invalid(location, &why))?;
        let keys =
            keys::Keys::parse(keys).map_err(|why| Error::Config(format!("the archive's keys: {why}")))?;
        Ok(Self::on(bucket, Arc::new(keys)))
    }

    /// Returns a new secret key. It is a post-quantum identity of [age](https://age-encryption.org), as
    /// `quorate archive key` prints one.
    #[cfg(feature = "archive")]
    #[must_use]
    pub fn generate_key() -> String {
        keys::generate()
    }

    #[doc(hidden)]
    pub fn on(bucket: Arc<dyn Bucket>, cipher: Arc<dyn Cipher>) -> Self {
        let objects = Objects::new(bucket, cipher);
        Self { objects, interval: Duration::from_secs(5), retention: 7 * DAY, cluster: None }
    }

    /// Sets how long new entries may wait for their upload, from 100 ms to 1 h. That is about what is lost if all
    /// nodes are. Default 5 s.
    #[must_use]
    pub const fn interval(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self
    }

    /// Sets how far back the cluster can be restored, at least ten intervals. Default 7 days.
    #[must_use]
    pub const fn retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    /// Chooses the cluster to read, by its [id](Range::cluster). An archive has several once a cluster was restored or
    /// recovered, because that gives it a new id. A node ignores this setting.
    #[must_use]
    pub fn cluster(mut self, id: impl Into<String>) -> Self {
        self.cluster = Some(id.into());
        self
    }

    /// Lists what can be restored, going by the names of the objects. Blocks meanwhile.
    ///
    /// # Errors
    /// [`Error::Backup`] if the archive cannot be listed, or is empty.
    pub fn ranges(&self) -> Result<Vec<Range>> {
        let ranges: Result<Vec<_>> = Reader::open_all(self)?.iter().map(Reader::ranges).collect();
        Ok(ranges?.concat())
    }

    /// Downloads and decrypts every object, and checks that none is missing. Blocks meanwhile.
    ///
    /// # Errors
    /// [`Error::Backup`], which names the first object that is missing, damaged or encrypted with another key.
    pub fn verify(&self) -> Result<()> {
        for reader in &mut Reader::open_all(self)? {
            reader.verify(&mut |_| {})?;
        }
        Ok(())
    }

    /// Refuses an archive that would be moved or deleted with the `data` directory, or would hold its plaintext.
    #[doc(hidden)]
    pub fn check_apart_from(&self, data: &Path) -> Result<()> {
        let Some(root) = self.objects.directory() else { return Ok(()) };
        let Ok(data) = path::absolute(data) else { return Ok(()) };

        let is_nested = root.starts_with(&data) || data.starts_with(root);
        if !is_nested {
            return Ok(());
        }

        Err(Error::Config(format!(
            "the archive {} and the data directory {} must not contain each other. Put the archive on another disk",
            escape_path(root),
            escape_path(&data)
        )))
    }

    /// Checks the settings for writing.
    pub(crate) fn validate(&self) -> Result<()> {
        let Self { interval, retention, .. } = self;
        if !(Duration::from_millis(100)..=Duration::from_secs(3600)).contains(interval) {
            return Err(Error::Config(format!(
                "the archive's interval is {interval:?}, but must be from 100 ms to 1 h"
            )));
        }

        if *retention < *interval * 10 {
            return Err(Error::Config(format!(
                "the archive's retention is {retention:?}, but must be at least ten times its interval of {interval:?}"
            )));
        }

        Ok(())
    }

    /// Returns the location if any cluster has written to it.
    pub(crate) async fn location_if_used(&self) -> Result<Option<String>, String> {
        self.objects.prepare(None).await?;
        for cluster in self.objects.clusters().await? {
            for kind in [Kind::Manifests, Kind::Segments] {
                if !self.objects.list(cluster, kind, 0, Extent::Page).await?.is_empty() {
                    return Ok(Some(self.objects.location()));
                }
            }
        }
        Ok(None)
    }
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archive")
            .field("location", &self.objects.location())
            .field("interval", &self.interval)
            .field("retention", &self.retention)
            .finish_non_exhaustive()
    }
}
