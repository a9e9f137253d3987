//! Replays what a cluster has done, offline and in your own types.
//!
//! A [`History`] comes from a stopped node's directory, a backup or an [archive](crate::archive). It is never changed.
//! All calls block, and need no runtime.
//!
//! # Undo a mistake
//!
//! Find the first step after which a condition is false, and write a backup of the moment before it.
//! [`Builder::restore`](crate::Builder::restore) starts a new cluster from that.
//!
//! ```
//! # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
//! # struct Bank { balance: i64 }
//! # impl quorate::App for Bank {
//! #     type Command = i64;
//! #     type Reply = ();
//! #     fn apply(&mut self, amount: i64) { self.balance += amount }
//! # }
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let root = tempfile::tempdir()?;
//! # let (dir, file) = (root.path().join("data"), root.path().join("before.backup"));
//! # let node = quorate::open(&dir, Bank::default()).await?;
//! # for amount in [10, -50, 5] { node.propose(amount).await? }
//! # node.shutdown().await;
//! use quorate::history::{History, Moment};
//!
//! let found = History::open(&dir)?.replay(Bank::default())?.find_map(|step| {
//!     println!("{} {:?} -> {:?}", step.index, step.cause, step.reply);
//!     (step.state.balance < 0).then_some(step.index)
//! })?;
//!
//! let before = Moment::Index(found.ok_or("no step overdraws")? - 1);
//! let mut replay = History::open(&dir)?.start_at(before).replay(Bank::default())?;
//! assert_eq!(replay.state().balance, 10);
//! replay.write_backup(&file)?;
//! # Ok(())
//! # }
//! ```
//!
//! # Test the next release
//!
//! With the release that runs in production, [write a transcript](Replay::write_transcript) of a copy of its history.
//! A test of the next release then names the first step that differs, and tries the migration:
//!
//! ```no_run
//! # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
//! # struct Bank;
//! # impl quorate::App for Bank { type Command = (); type Reply = (); fn apply(&mut self, (): ()) {} }
//! # use quorate::history::History;
//! # fn test() -> quorate::Result<()> {
//! let mut replay = History::open("production/data")?.replay(Bank::default())?;
//! let steps = replay.check_transcript("production/transcript")?;
//! let pause = replay.migrate()?;
//! println!("{steps} steps are unchanged, and the migration takes {pause:?}");
//! # Ok(())
//! # }
//! ```
//!
//! Even without a transcript, every replay checks its state against the hashes that the cluster has confirmed.
//!
//! # Move to tables
//!
//! [`Replay::to_tables`] converts a state in memory, with its timers and idempotency keys.
//!
//! # What each source holds
//!
//! | Source | Begins at | Times |
//! | --- | --- | --- |
//! | A directory, for a state in memory | The first entry, or the last snapshot once the log has been compacted | Those of a [`Service`] |
//! | A directory, for a state on disk | The first entry, or else its last second. [Add a backup](History::with_backup) to begin earlier | The same |
//! | A backup | Its state, with no step after it | |
//! | An archive | Its oldest full backup | When each entry was committed |
//!
//! A state on disk is replayed in a temporary directory, which `TMPDIR` chooses. It needs room for all of it.

// | Module | Job |
// | --- | --- |
// | `source`, `stopped` | Read a state and the entries after it |
// | `read_ahead` | Reads ahead, for the verdicts and confirmations that follow an entry |
// | `replay`, `step` | Apply the entries, and show their steps |
// | `scratch` | Keeps a state on disk in a temporary directory |
// | `transcript`, `convert` | Compare two releases; move a state to tables |
mod convert;
mod read_ahead;
mod replay;
mod scratch;
mod source;
mod step;
mod stopped;
mod transcript;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use quorate_core::{StateError, StateMachine};

use crate::{
    app::{Engine, OnDisk, Service},
    archive::{Archive, Reader},
    env::{StateDir, state_dir::Contents},
    error::{Error, Result},
    machine::{Machine, Plain},
    tables::{TableService, Tables},
};
use source::{Backup, Source};
use stopped::StoppedNode;

pub use crate::archive::Moment;
pub use replay::Replay;
pub use step::{Cause, Step};

/// A state of a cluster, and the log entries after it. Choose the method that matches how the node was started.
#[must_use = "nothing is read before a replay begins"]
pub struct History {
    source: Source,
    start: Option<Moment>,
    compares: bool,
}

impl History {
    /// Opens a backup, or the data directory of a node that has stopped. No node can start on the directory until the
    /// history or its replay is dropped.
    ///
    /// # Errors
    /// [`Error::Backup`] if a node runs on the directory, or the data is missing or damaged.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let source = if path.is_dir() {
            Source::Node(Box::new(StoppedNode::open(path)?))
        } else {
            Source::Backup(Backup::open(path)?)
        };
        Ok(Self::of(source))
    }

    /// Opens an archive. Its cluster may still be running, but later uploads are not seen.
    ///
    /// # Errors
    /// [`Error::Backup`] if it cannot be listed, or has several clusters and none was
    /// [chosen](Archive::cluster).
    pub fn from_archive(archive: &Archive) -> Result<Self> {
        Ok(Self::of(Source::Archive(Reader::open(archive)?)))
    }

    const fn of(source: Source) -> Self {
        Self { source, start: None, compares: true }
    }

    /// Lets the history of a directory begin at a backup of the same cluster.
    ///
    /// # Errors
    /// If this is no directory, or its log no longer reaches back to the backup.
    pub fn with_backup(mut self, file: impl Into<PathBuf>) -> Result<Self> {
        let node = self.source.stopped_node()?;
        let backup = Backup::open(&file.into())?;
        node.add_backup(backup)?;
        Ok(self)
    }

    /// Begins the replay at `moment`, and not at the oldest one. It gets there from the nearest snapshot or full backup.
    pub const fn start_at(mut self, moment: Moment) -> Self {
        self.start = Some(moment);
        self
    }

    /// Returns how many entries at the end of a directory's log are left out, because the node did not know whether they
    /// were committed. After a crash, some of them may have been acknowledged.
    #[must_use]
    pub fn uncommitted_entries(&self) -> u64 {
        match &self.source {
            Source::Node(node) => node.uncommitted_entries(),
            Source::Backup(_) | Source::Archive(_) => 0,
        }
    }

    /// Replays [those entries](History::uncommitted_entries) too. The cluster may never have applied them.
    pub fn include_uncommitted(mut self) -> Self {
        if let Source::Node(node) = &mut self.source {
            node.include_uncommitted();
        }
        self
    }

    /// Goes on if the state is not the one that the cluster has confirmed. Use it to see what a changed `apply` would
    /// have made of the same commands.
    pub const fn ignore_hashes(mut self) -> Self {
        self.compares = false;
        self
    }

    /// Begins a replay of a state in memory. `app` is the value that [`Builder::start`](crate::Builder::start) gets.
    ///
    /// # Errors
    /// [`Error::Backup`] if the history does not cover its [start](History::start_at), or cannot be
    /// read. [`Error::Replay`] if this release cannot load it, or computes another state.
    #[expect(clippy::needless_pass_by_value, reason = "it is passed as to `Builder::start`")]
    pub fn replay<S: Service>(self, app: S) -> Result<Replay<S>> {
        let compares = self.compares;
        Replay::begin(self, None, |sinks, _, _| {
            let mut machine = Machine::new(app.clone());
            machine.snapshots.store_hash = true;
            machine.snapshots.enforce_hash = compares;
            Ok(machine.connected_to(sinks))
        })
    }

    /// Like [`History::replay`], for [tables](crate::tables).
    ///
    /// # Errors
    /// As [`History::replay`].
    pub fn replay_tables<S: TableService>(self) -> Result<Replay<Tables<S>>> {
        self.replay_on_disk(Contents::Tables, scratch::open_tables)
    }

    /// Like [`History::replay`], for your own database. `open` is that of
    /// [`Builder::start_engine`](crate::Builder::start_engine).
    ///
    /// # Errors
    /// As [`History::replay`].
    pub fn replay_engine<E: Engine>(
        self,
        open: impl Fn(&Path) -> Result<E, StateError>,
    ) -> Result<Replay<OnDisk<E>>> {
        self.replay_on_disk(Contents::Database, |dir| open(dir.path()))
    }

    /// **Advanced.** Like [`History::replay`], for a hand-written state machine, of which `new` returns an empty one. It
    /// has no steps to show, but can be restored to any moment.
    ///
    /// # Errors
    /// As [`History::replay`].
    pub fn replay_machine<M: StateMachine>(self, new: impl Fn() -> M) -> Result<Replay<Plain<M>>> {
        Replay::begin(self, None, |_, _, _| Ok(new()))
    }

    fn replay_on_disk<E: Engine>(
        self,
        contents: Contents,
        open: impl Fn(&Arc<dyn StateDir>) -> Result<E, StateError>,
    ) -> Result<Replay<OnDisk<E>>> {
        Replay::begin(self, Some(contents), |sinks, scratch, identities| {
            let scratch = scratch.ok_or_else(|| Error::Replay("the replay has no directory".into()))?;
            scratch::open(scratch.state_dir(), identities, &open, sinks)
        })
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History")
            .field("source", &self.source.name())
            .field("start", &self.start)
            .finish_non_exhaustive()
    }
}
