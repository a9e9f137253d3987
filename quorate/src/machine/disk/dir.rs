//! Opens an engine's directory, checks that it belongs to this node, and reports the engine's failures.

use std::{any::Any, sync::Arc};

use bytes::Bytes;
use prost::Message as _;
use quorate_core::{Index, LogId, NodeId, StateError, Term};
use quorate_storage_redb::Identity;
use tokio::sync::{Semaphore, oneshot};
use tracing::{error, warn};

use crate::{
    app::{Damaged, Engine},
    apply::Monitor,
    codec::Declined,
    env::{
        Flag, MachineContext, StateDir,
        state_dir::{DAMAGED, UNFINISHED},
    },
    error::{Error, Result, Stopped},
    problem::{Problem, ProblemKind},
    timers::Timing,
};

/// The data of a checkpoint is this byte, a [`Record`], and the CRC-32C of both as 4 little-endian bytes.
const FORMAT: u8 = 1;

/// Further detached reads wait, so that checkpoints find a free thread.
const READERS: usize = 64;

/// An error that is no fault of the database, and does not stop the node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejected {
    #[error("{0}")]
    Encode(String),
    /// A type does not fit the rows, or two executions differ. That is no command's result, because another release may
    /// succeed.
    #[error("{0}")]
    Misfit(String),
    #[error("{0}")]
    Declined(Declined),
    #[error("the read was interrupted, because the node has stopped or is restoring a snapshot")]
    Closed,
}

/// A read has met a damaged page. Unlike after [`Damaged`], all other pages can still be used.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct DamagedPage(pub(crate) String);

pub(crate) fn is_damage(error: &StateError) -> bool {
    error.is::<Damaged>() || error.is::<DamagedPage>()
}

#[derive(prost::Message)]
struct Record {
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    #[prost(uint64, tag = "2")]
    node: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
    #[prost(uint64, tag = "4")]
    index: u64,
    #[prost(bytes = "vec", tag = "5")]
    timing: Vec<u8>,
    #[prost(bytes = "bytes", tag = "6")]
    wrappers: Bytes,
}

/// What a checkpoint holds besides the application's state.
pub(crate) struct Saved {
    pub(super) at: LogId,
    pub(super) timing: Timing,
    pub(super) wrappers: Bytes,
}

/// An engine's directory and node.
#[derive(Debug)]
pub(super) struct EngineDir {
    pub(super) files: Arc<dyn StateDir>,
    pub(super) readers: Arc<Semaphore>,
    owner: Identity,
    pub(super) monitor: Arc<Monitor>,
    /// Whether the engine can be replaced while it is damaged.
    is_managed: Flag,
}

/// An open engine.
#[allow(missing_debug_implementations, reason = "it is not exported")]
#[allow(unreachable_pub, reason = "`Replicate` needs it, which Rust overlooks before 1.95")]
pub struct Opened<E> {
    pub(super) engine: E,
    pub(super) dir: Arc<EngineDir>,
    /// Whether the next checkpoint must remove [`UNFINISHED`].
    pub(super) is_unfinished: bool,
    /// Dropped after the engine.
    pub(super) lock: Arc<dyn Any + Send + Sync>,
}

impl<E: Engine> Opened<E> {
    /// Returns a copy whose changes are never stored and whose failures stop no node, if the engine can make one.
    pub(super) fn scratch(&self) -> Option<Self> {
        Some(Self {
            engine: self.engine.scratch()?,
            dir: EngineDir::new(self.dir.files.clone(), None, Arc::default()),
            is_unfinished: false,
            // A copy that is still being checked must not keep the next start from locking the directory.
            lock: Arc::new(()),
        })
    }
}

/// Opens the engine on another thread, and returns it with its last checkpoint.
pub(super) async fn open<E: Engine>(
    context: MachineContext,
    monitor: Arc<Monitor>,
    open: Arc<impl Fn(&Arc<dyn StateDir>) -> Result<E, StateError> + Send + Sync + 'static>,
) -> Result<(Opened<E>, Saved)> {
    let files = context.disk.state().ok_or_else(|| Error::Config("this disk cannot hold a state".into()))?;
    let dir = EngineDir::new(files.clone(), context.identities.first().copied(), monitor);

    let (sender, opened) = oneshot::channel();
    files.spawn(Box::new(move || {
        let result = dir.open(&context.identities, &*open);
        let _cancelled = sender.send(result);
    }));

    let opened = opened.await.unwrap_or_else(|_| Err("opening it has panicked".into()));
    opened.map_err(|error| Error::Start(format!("{}: {error}", files.path().display())))
}

impl EngineDir {
    pub(super) fn new(files: Arc<dyn StateDir>, owner: Option<Identity>, monitor: Arc<Monitor>) -> Arc<Self> {
        Arc::new(Self {
            files,
            readers: Arc::new(Semaphore::new(READERS)),
            owner: owner.unwrap_or(Identity { cluster: 0, node: NodeId(0) }),
            monitor,
            is_managed: Flag::default(),
        })
    }

    /// Opens the engine. If its files are unfinished or damaged, it starts again from an empty directory.
    pub(super) fn open<E: Engine>(
        self: Arc<Self>,
        identities: &[Identity],
        open: &impl Fn(&Arc<dyn StateDir>) -> Result<E, StateError>,
    ) -> Result<(Opened<E>, Saved), StateError> {
        match self.try_open(identities, open) {
            Ok(Some(opened)) => return Ok(opened),
            Ok(None) => {}
            Err(error) if error.is::<Damaged>() => {
                self.files.discard(true)?;
                let dir = self.files.path().display();
                let kept = self.files.kept_path();
                warn!(
                    "{dir} is damaged: {error}. It was moved to {}; delete that once the node runs again, or if \
                     the disk has no room for a peer's state",
                    kept.display()
                );
            }
            Err(error) => return Err(error),
        }

        let opened = self.try_open(identities, open)?;
        opened.ok_or_else(|| "it cannot be emptied".into())
    }

    /// Returns `None` after discarding unfinished files.
    fn try_open<E: Engine>(
        self: &Arc<Self>,
        identities: &[Identity],
        open: &impl Fn(&Arc<dyn StateDir>) -> Result<E, StateError>,
    ) -> Result<Option<(Opened<E>, Saved)>, StateError> {
        let lock: Arc<dyn Any + Send + Sync> = self.files.lock()?.into();
        let names = self.files.list()?;

        // The creation of the database, or an import, was interrupted before its first checkpoint.
        if names.iter().any(|name| name == UNFINISHED) {
            self.files.discard(false)?;
            return Ok(None);
        }
        if names.iter().any(|name| name == DAMAGED) {
            return Err(Damaged("the node has stopped because of that".into()).into());
        }

        // A new database is marked before it is created, so that files without a checkpoint otherwise mean damage.
        let is_unfinished = names.is_empty();
        if is_unfinished {
            self.files.open(UNFINISHED)?;
        }
        let engine = open(&self.files)?;
        self.is_managed.set(engine.managed().is_some());

        let saved = match engine.checkpoint_data()? {
            Some(data) => decode(&data, identities)?,
            None if is_unfinished => Saved { at: LogId::ZERO, timing: Timing::NEW, wrappers: Bytes::new() },
            None => return Err(Damaged("it has files, but no checkpoint".into()).into()),
        };
        let opened = Opened { engine, dir: self.clone(), is_unfinished, lock };
        Ok(Some((opened, saved)))
    }

    /// Returns the data of a checkpoint.
    pub(super) fn encode(
        &self,
        at: LogId,
        timing: &Timing,
        wrappers: Vec<u8>,
    ) -> Result<Vec<u8>, StateError> {
        let mut record = Record {
            cluster: self.owner.cluster.try_into()?,
            node: self.owner.node.0,
            term: at.term.0,
            index: at.index.0,
            timing: Vec::new(),
            wrappers: wrappers.into(),
        };
        timing.write(&mut record.timing)?;

        let mut data = vec![FORMAT];
        record.encode(&mut data)?;
        data.extend(crc32c::crc32c(&data).to_le_bytes());
        Ok(data)
    }

    /// Has the state replaced because of `error`, or else stops the node. Returns the error for a caller.
    pub(super) fn fail(&self, error: &StateError) -> Error {
        let is_damaged = is_damage(error);
        let dir = self.files.path().display().to_string();

        // Without the mark, a restart would go on from a checkpoint that may be missing.
        let mark = if is_damaged { Some(self.files.open(DAMAGED)) } else { None };
        match mark {
            Some(Ok(_)) if self.can_repair() => {
                self.begin_repair(&dir, error);
                return repairing();
            }
            Some(Err(error)) => warn!(%error, "cannot mark the state as damaged"),
            Some(Ok(_)) | None => {}
        }

        let reason = Stopped::Engine { dir, why: error.to_string(), is_damaged };
        error!("{reason}");
        self.monitor.fault.set_urgently(reason.clone());
        reason.into()
    }

    /// Reports the damage and withdraws the state, unless that has already been done.
    fn begin_repair(&self, dir: &str, error: &StateError) {
        if self.monitor.confirm.is_damaged() {
            return;
        }

        error!("the state in {dir} is damaged: {error}. It is being replaced by a peer's; check the disk");
        let what = format!("the state in {dir} was found damaged: {error}");
        self.monitor.problems.note("repair", Problem::new(ProblemKind::Diverged, what, "Check the disk"));
        self.monitor.confirm.report_damage();
    }

    /// Like [`EngineDir::fail`], for a read or an export. Those change nothing, so the state stays right without the page.
    pub(super) fn fail_read(&self, error: &StateError) -> Error {
        if error.is::<DamagedPage>() && self.can_repair() {
            self.note_idle_damage(Some(error.to_string()));
            repairing()
        } else {
            self.fail(error)
        }
    }

    /// Handles the damage, if any, that the state has in pages which no command has needed so far.
    pub(super) fn note_idle_damage(&self, damage: Option<String>) {
        let problems = &self.monitor.problems;
        let Some(damage) = damage else {
            if !self.monitor.confirm.has_idle_damage() {
                problems.clear("idle", ProblemKind::Diverged);
            }
            return;
        };

        // Withdrawing the state would also take away the rows that are intact, and the peers may be damaged too.
        let what = format!("the state in {} is damaged: {damage}", self.files.path().display());
        let advice = if self.can_repair() {
            "The node serves its other rows until it has a peer's state. Check the disk. If all members are damaged, \
             restore a backup"
        } else {
            "The node stops if it needs those rows. Check the disk, and restore a backup"
        };
        let problem = Problem::new(ProblemKind::Diverged, what, advice);

        let is_known = problems.list().contains(&problem) || self.monitor.confirm.has_idle_damage();
        if !is_known {
            error!("{problem}");
        }
        problems.set("idle", problem);

        if self.can_repair() {
            self.monitor.confirm.report_idle_damage();
        }
    }

    /// Clears the reports of damage, once a peer's state has taken the place of this one.
    pub(super) fn note_replaced(&self) -> Result<(), StateError> {
        let is_marked = self.files.list()?.iter().any(|name| name == DAMAGED);
        if is_marked {
            self.files.remove(DAMAGED)?;
        }

        let had_idle_damage = self.monitor.confirm.has_idle_damage();
        self.monitor.confirm.clear_damage();
        if had_idle_damage {
            self.monitor.problems.clear("idle", ProblemKind::Diverged);

            let what =
                format!("the state in {} was found damaged, and replaced", self.files.path().display());
            self.monitor.problems.note("repair", Problem::new(ProblemKind::Diverged, what, "Check the disk"));
        }
        Ok(())
    }

    fn can_repair(&self) -> bool {
        let is_peer = |id: &u64| *id != self.owner.node.0;
        let has_peers = self.monitor.confirm.findings().count.voters.iter().any(is_peer);
        self.is_managed.get() && has_peers
    }
}

fn repairing() -> Error {
    Error::Unavailable("this node is repairing its state; use another one".into())
}

/// Returns whose checkpoint has this `data`, and the last entry in it.
pub(crate) fn checkpoint_position(data: &[u8]) -> Result<(Identity, LogId), StateError> {
    let record = read_record(data)?;
    let owner = Identity { cluster: record.cluster.into(), node: NodeId(record.node) };
    Ok((owner, LogId::new(Term(record.term), Index(record.index))))
}

fn read_record(data: &[u8]) -> Result<Record, StateError> {
    let verified_body = match data.split_last_chunk() {
        Some((body, checksum)) if crc32c::crc32c(body) == u32::from_le_bytes(*checksum) => Some(body),
        Some(_) | None => None,
    };
    match verified_body.and_then(<[u8]>::split_first) {
        Some((&FORMAT, record)) => Ok(Record::decode(record)?),
        Some((format, _)) => {
            Err(format!("its checkpoint has the unknown format {format}; run a newer release of quorate")
                .into())
        }
        None => Err(Damaged("the checksum of its checkpoint is wrong".into()).into()),
    }
}

fn decode(data: &[u8], identities: &[Identity]) -> Result<Saved, StateError> {
    let record = read_record(data)?;
    let owner = Identity { cluster: record.cluster.into(), node: NodeId(record.node) };
    if !identities.contains(&owner) {
        return Err(format!(
            "it holds the state of another node ({owner}). Nothing was changed. Put this node's own state back, or \
             move the directory away, and the node gets its state from a peer or a backup"
        )
        .into());
    }

    let at = LogId::new(Term(record.term), Index(record.index));
    let timing = Timing::read(&mut &record.timing[..])?;
    Ok(Saved { at, timing, wrappers: record.wrappers })
}
