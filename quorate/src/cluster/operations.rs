//! [`Operations`]: what a running member does for its operator, whatever its state is.

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock, PoisonError, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_runtime_tokio::{self as runtime, AnyMachine};
use tokio::{sync::watch, task::JoinSet};

use super::{
    DiskSpace,
    backup::{Progress, Schedule},
    health::RaftHealth,
};
use crate::{
    archive::{Archive, Host, Keeper, Uploader},
    env::{
        BoxedFuture, Health, Status,
        admin::{Action, Details},
        space::Usage,
    },
    error::{Result, Stopped},
    formation::{AnyMember, Survey},
    members::control::{Client, view::Views},
    problem::{Problem, Problems, Supervisor},
};

/// What a [`Node`](crate::Node) adds to the operations of its member.
pub(crate) trait Application: Send + Sync {
    fn problems(&self) -> Vec<Problem>;

    /// Returns whether a linearizable read succeeds, on a state that may be shown.
    fn can_read(&self) -> BoxedFuture<'_, bool>;

    /// Waits until no failed step keeps the state from being copied.
    fn until_copyable(&self) -> BoxedFuture<'_, ()>;

    /// Returns how often one has, or the state has been replaced. A copy from such a moment is of no use.
    fn spoiled_copies(&self) -> u64;

    /// Returns whether only a restart can help.
    fn is_stuck(&self) -> bool;

    /// Returns why the state machine has stopped the node, if it has.
    fn fault(&self) -> Option<Stopped>;

    /// Returns how the state uses the disk, unless it is in memory.
    fn usage(&self) -> Option<Usage>;

    fn add_to_status(&self, status: &mut Status);

    fn add_to_details(&self, details: &mut Details);

    fn set_gauges(&self);

    /// Carries out a request that is about the state.
    fn carry_out(&self, action: Action) -> BoxedFuture<'_, Result<String>>;
}

/// The checked settings of the operations.
#[derive(Clone)]
pub(crate) struct Options {
    /// The election timeout.
    pub(crate) tick: Duration,
    pub(crate) schedule: Option<Schedule>,
    pub(crate) archive: Option<Archive>,
    /// See [`Builder::resume`](crate::Builder::resume).
    pub(crate) resume: Option<u64>,
    pub(crate) health: Health,
}

/// What the tasks and the calls of one member share. The other modules add its methods.
pub(crate) struct Operations {
    pub(super) raft: runtime::Node<AnyMachine>,
    /// Changes the members, and has a recent sample of them.
    pub(super) members: Client,
    pub(super) views: Views,
    pub(super) survey: Survey,
    pub(super) tick: Duration,
    is_told_to_resume: bool,
    /// The node's directory, unless it is simulated.
    pub(super) dir: Option<PathBuf>,
    pub(crate) space: Arc<DiskSpace>,

    pub(super) schedule: Option<Schedule>,
    pub(super) backups: watch::Sender<Progress>,
    /// Held while this node writes a backup that an operator has asked for.
    pub(super) requested_backup: Arc<tokio::sync::Mutex<()>>,
    pub(super) uploader: Option<Uploader>,
    pub(super) inventory: Arc<Keeper>,

    pub(super) health: Health,
    pub(super) raft_health: RaftHealth,
    /// The panics of the member's tasks.
    pub(super) task_problems: Arc<Problems>,
    /// A shutdown has begun, so nobody may count on this node any more.
    pub(super) is_stopping: AtomicBool,
    /// The member has been dropped, and is about to stop.
    pub(super) is_dropped: AtomicBool,
    stopped: watch::Receiver<Option<Stopped>>,
    application: OnceLock<Weak<dyn Application>>,
}

/// A member with its operations. Dropping it stops their tasks.
pub(crate) struct Running {
    pub(crate) member: AnyMember,
    pub(crate) operations: Arc<Operations>,
    tasks: Mutex<JoinSet<()>>,
}

impl Operations {
    pub(crate) const fn cluster(&self) -> u64 {
        self.members.cluster
    }

    pub(crate) fn backup_dir(&self) -> Option<PathBuf> {
        self.schedule.as_ref().map(|schedule| schedule.dir.clone())
    }

    /// Returns why the node has stopped, if it has.
    pub(crate) fn stop_reason(&self) -> Option<Stopped> {
        self.application()
            .and_then(|application| application.fault())
            .or_else(|| self.stopped.borrow().clone())
    }

    pub(super) fn application(&self) -> Option<Arc<dyn Application>> {
        self.application.get()?.upgrade()
    }
}

impl Running {
    /// `space` must be the one in the guard of the member's snapshots.
    pub(crate) fn new(member: AnyMember, space: Arc<DiskSpace>, options: &Options) -> Self {
        let raft = member.raft().clone();
        let inventory = Arc::new(Keeper::new(member.client.clone(), member.views.clone()));
        let new_uploader = |archive| {
            Uploader::new(
                archive,
                &raft,
                inventory.clone(),
                member.client.cluster,
                member.dir(),
                member.survey(),
            )
        };

        let operations = Operations {
            members: member.client.clone(),
            views: member.views.clone(),
            survey: member.survey(),
            tick: options.tick,
            is_told_to_resume: options.resume == Some(member.client.cluster),
            dir: member.dir(),
            space,
            schedule: options.schedule.clone(),
            backups: watch::Sender::default(),
            requested_backup: Arc::default(),
            uploader: options.archive.as_ref().map(new_uploader),
            inventory,
            health: options.health.clone(),
            raft_health: RaftHealth::new(raft.clone(), member.peers()),
            task_problems: member.problems.clone(),
            is_stopping: AtomicBool::new(false),
            is_dropped: AtomicBool::new(false),
            stopped: member.stop_reason(),
            application: OnceLock::new(),
            raft,
        };
        Self { member, operations: Arc::new(operations), tasks: Mutex::default() }
    }

    /// Begins to report on the node, and to watch its disk.
    pub(crate) fn begin(&self, application: Option<Weak<dyn Application>>) -> BoxedFuture<'_, ()> {
        let operations = &self.operations;
        if let Some(application) = application {
            operations.application.get_or_init(|| application);
        }
        operations.health.attach(Arc::<Operations>::downgrade(operations));

        Box::pin(async move {
            operations.remove_partial_backups().await;

            // This creates the reserve file, and gives the first backup a ledger.
            operations.measure_space().await;
            self.spawn("watches the disk", |operations| Box::pin(operations.watch_space()));
            self.spawn("sets gauges", |operations| Box::pin(operations.publish_gauges()));
            if operations.is_told_to_resume {
                self.spawn("resumes the cluster", |operations| Box::pin(operations.resume_as_configured()));
            }
        })
    }

    /// Begins the scheduled backups and the archive, once the node's state can be trusted.
    pub(crate) fn begin_backups(&self) {
        if let Some(schedule) = self.operations.schedule.clone() {
            self.spawn("writes backups", move |operations| Box::pin(schedule.clone().run(operations)));
        }
        if let Some(uploader) = &self.operations.uploader {
            uploader.begin();
        }
    }

    /// Spawns the archive's task, which waits until it may [begin](Uploader::begin).
    pub(crate) fn prepare_archive(&self, host: impl Host + Send + 'static) {
        if self.operations.uploader.is_some() {
            let host = Arc::new(host);
            self.spawn("keeps the archive", move |operations| {
                let host = host.clone();
                Box::pin(async move {
                    if let Some(uploader) = &operations.uploader {
                        uploader.run(&*host).await;
                    }
                })
            });
        }
    }

    /// Makes the node report that it is not ready.
    pub(crate) fn begin_stopping(&self) {
        self.operations.is_stopping.store(true, Relaxed);
    }

    /// Uploads the last entries, and stops the node. On return, its directory and its port are free.
    pub(crate) fn shutdown(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            self.begin_stopping();
            if let Some(uploader) = &self.operations.uploader {
                uploader.flush().await;
            }
            self.member.shutdown().await;
        })
    }

    /// Runs `task` until it returns or the node stops, and again if it panics.
    fn spawn(
        &self,
        name: &'static str,
        task: impl Fn(&Operations) -> BoxedFuture<'_, ()> + Send + Sync + 'static,
    ) {
        let operations = self.operations.clone();
        let mut supervisor = Supervisor::new(&operations.task_problems, name);

        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).spawn(async move {
            tokio::select! {
                biased;
                _ = operations.raft.stopped() => {}
                () = async { while supervisor.run(task(&operations)).await.is_none() {} } => {}
            }
        });
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.operations.is_dropped.store(true, Relaxed);
    }
}
