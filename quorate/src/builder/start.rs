//! The calls that start a node, one for each kind of state.
//!
//! This code is compiled again for each type of state, so it only erases that type and calls boxed steps.

use std::{
    any::type_name,
    future::ready,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use quorate_core::{StateError, StateMachine};
use quorate_runtime_tokio::{self as runtime, AnyMachine};

use super::{
    Builder, builder,
    plan::{Plan, Release},
};
use crate::{
    app::{Engine, OnDisk, Service},
    apply::{Adapter as _, Monitor, Replicate, Sinks},
    cluster::{Member, Running},
    env::{MachineContext, StateDir, state_dir::Contents},
    error::{Error, Result},
    feed::Publisher,
    formation::{self, RaftBuilder},
    machine::{DiskMachine, Machine, Plain},
    members::{Registry, control::RegistryType},
    node::{AnyNode, Node, ReplicaLinks},
    replica::Replica,
    tables::{Rows, TableService, Tables},
    upgrade::CurrentVersion,
};

/// Starts one durable node without peers, which keeps its data in `dir`. To grow it later, start it with
/// [`builder()`] instead.
///
/// # Errors
/// As [`Builder::start`].
pub async fn open<A: Service>(dir: impl Into<PathBuf>, app: A) -> Result<Node<A>> {
    builder(dir).start(app).await
}

impl Builder {
    /// Starts the node. `app` is the state at [version](crate::App#upgrades) 1, before the first command. A new
    /// cluster stores its first leader's value and uses that from then on; a node with another one logs a warning.
    ///
    /// Returns once the node has caught up with a quorum, votes unless it was added as a learner, and has compared its
    /// state with any peers that report theirs. Until then it waits, and logs the reason through `tracing`, so start
    /// the nodes of one process concurrently. Cancelling the call is safe; the port and the directory are released a
    /// moment later.
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// let node = quorate::builder(dir).name("first").start(Counter::default()).await?;
    /// assert_eq!(node.propose(5).await?, 5);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If a setting is invalid, the directory or the port cannot be used, the node was removed, its data is
    /// damaged and it has no peers, or its snapshot is damaged and no peer provides one within 30 s. Also if its
    /// release is older than the cluster's version, or computes another state.
    pub async fn start<A: Service>(self, app: A) -> Result<Node<A>> {
        let mut machine = Machine::new(app);
        machine.snapshots.store_hash = true;

        let initial_hash = machine.state_hash();
        self.start_node(Ok(initial_hash), move |_, sinks| ready(Ok(machine.clone().connected_to(sinks))))
            .await
    }

    /// Like [`Builder::start`], for a state in [tables](crate::tables). A new cluster's tables are empty. That module
    /// has an example.
    ///
    /// # Errors
    /// As [`Builder::start`]. Also if the state is missing or damaged and no peer provides it within 30 s, or if it
    /// belongs to another node.
    pub async fn start_tables<S: TableService>(mut self) -> Result<Node<Tables<S>>> {
        self.state = Contents::Tables;
        let cache_bytes = self.table_cache_bytes;
        self.start_on_disk(move |dir| Rows::open(dir.clone(), cache_bytes)).await
    }

    /// Like [`Builder::start`], for a state in your own [database](crate::engine). `open` opens or creates it in the
    /// given directory, which is `state` in the node's own and must start out empty. It may block, and may be called
    /// several times.
    ///
    /// # Errors
    /// As [`Builder::start_tables`].
    pub async fn start_engine<E: Engine>(
        mut self,
        open: impl Fn(&Path) -> Result<E, StateError> + Send + Sync + 'static,
    ) -> Result<Node<OnDisk<E>>> {
        self.state = Contents::Database;
        self.start_on_disk(move |dir| open(dir.path())).await
    }

    /// **Advanced.** Like [`Builder::start`], for a hand-written state machine. `new` returns an empty one, and is
    /// called again if the node has to replace its data. The machine must keep its state in memory; for one on disk,
    /// see [`Builder::start_engine`].
    ///
    /// It has no versions and no recorded initial state. To roll out another `state_hash`, first give all nodes a
    /// release in which it returns `None`.
    ///
    /// # Errors
    /// As [`Builder::start`].
    pub async fn start_machine<M: StateMachine>(self, mut new: impl FnMut() -> M) -> Result<Node<Plain<M>>> {
        // Creating a replica refuses a state machine that it cannot run.
        let replica = Replica::new::<Plain<M>>(new(), Arc::default(), Arc::default());
        let initial_hash = replica.map(|replica| replica.machine().state_hash());
        self.start_node(initial_hash, move |_, _| ready(Ok(new()))).await
    }

    /// **Advanced.** Starts a state machine that holds the [member list](crate::members) itself, without sessions.
    /// `tune` adjusts the runtime's builder.
    ///
    /// Returns as soon as the node has a store and runs, without waiting for a quorum. Call [`Member::until_ready`] or
    /// [`Member::until_joined`] next.
    ///
    /// # Errors
    /// As [`Builder::start`].
    pub async fn start_member<M: Registry>(
        mut self,
        mut new: impl FnMut() -> M,
        mut tune: impl FnMut(runtime::Builder<M>) -> runtime::Builder<M> + Send,
    ) -> Result<Member<M>> {
        self.health = self.health.for_start();
        let health = self.health();

        let priority = self.priority;
        let space = self.disk_space();
        let guard = space.guard(None);
        let tune = |raft: RaftBuilder| {
            let raft = raft.leader_preference(priority).guard_snapshots(guard.clone());
            tune(raft.retype()).retype()
        };
        let start = async {
            let options = self.operations().await?;
            let registry = RegistryType::of::<M>();

            let member = if let Some(manual) = self.manual.take() {
                let settings = self.settings(M::PROTOCOL, 0).map_err(Error::Config)?;
                let machine = AnyMachine::new(new());
                formation::manual::start(manual, self.dir, settings, machine, registry, Box::new(tune))
                    .await?
            } else {
                let new = |_| ready(Ok(AnyMachine::new(new())));
                self.begin(0, registry).await?.run(new, tune).await?
            };

            let running = Running::new(member, space, &options);
            running.begin(None).await;
            Ok(Member::new(running, guard.clone()))
        };

        let member = health.track(None, start).await?;
        health.waiting("it has yet to catch up with a quorum of its cluster");
        Ok(member)
    }

    async fn start_on_disk<E: Engine>(
        self,
        open: impl Fn(&Arc<dyn StateDir>) -> Result<E, StateError> + Send + Sync + 'static,
    ) -> Result<Node<OnDisk<E>>> {
        let open = Arc::new(open);
        self.start_node(Ok(None), move |context, sinks| DiskMachine::open(context, open.clone(), sinks)).await
    }

    /// Starts a node, and reports the outcome to its health handle. `new` returns an empty state machine.
    async fn start_node<S: Replicate, F: Future<Output = Result<S::Machine>>>(
        mut self,
        initial_hash: Result<Option<u64>>,
        new: impl FnMut(MachineContext, Sinks<S>) -> F,
    ) -> Result<Node<S>> {
        const { assert!(S::PrivateAdapter::VERSION >= 1, "`VERSION` must be at least 1") }

        self.health = self.health.for_start();
        let health = self.health();
        let start = async {
            let observer = self.hooks.observer()?;
            let release = Release {
                kind: S::PrivateAdapter::KIND,
                version: S::PrivateAdapter::VERSION,
                type_name: type_name::<S>(),
                application: S::PrivateAdapter::names(),
                recoder: S::PrivateAdapter::RECODER,
                initial_hash: initial_hash?,
            };
            let plan = Plan::new(self, release).await?;

            // The attempts take turns, but the compiler cannot know that.
            let new = Mutex::new(new);
            formation::restarting(|| {
                let events = Publisher::new(plan.event_buffer());
                let sinks = Sinks::new(events, Arc::default(), observer.clone());
                attempt(&plan, sinks, |context, sinks| {
                    new.lock().unwrap_or_else(PoisonError::into_inner)(context, sinks)
                })
            })
            .await
        };
        health.track(Some(S::PrivateAdapter::VERSION), start).await
    }
}

/// Starts a member, and waits until it may serve.
async fn attempt<S: Replicate, F: Future<Output = Result<S::Machine>>>(
    plan: &Plan,
    sinks: Sinks<S>,
    new: impl Fn(MachineContext, Sinks<S>) -> F,
) -> Result<Node<S>> {
    let monitor = &sinks.monitor;
    let version = &Arc::<CurrentVersion>::default();
    let new_replica = |context: MachineContext| {
        let (checks, record) = plan.checks(&context, monitor);
        // A machine that only tries a backup has no directory of its own.
        let dir = context.disk.path().filter(|_| !context.identities.is_empty());
        let watched = plan.watch_steps(monitor, dir);

        let machine = new(context, sinks.clone());
        async move {
            watched.await;
            let replica = Replica::new::<S>(machine.await?, monitor.clone(), version.clone())?;
            Ok(AnyMachine::new(replica.with_checks(checks, record)))
        }
    };

    let start = plan.begin(RegistryType::of::<Replica<S::Machine>>()).await?;
    let guard = plan.guard(monitor);
    let space = plan.disk_space();
    let member = start.run(new_replica, |raft| plan.tune(raft, monitor, &space, &guard)).await;
    let member = member.map_err(|error| root_cause(error, monitor))?;

    let running = Running::new(member, space, &plan.options.operations);
    let readers = Replica::<S::Machine>::readers(running.member.raft());
    let links = ReplicaLinks { monitor: monitor.clone(), version: version.clone(), guard, readers };
    let node = AnyNode::start(running, links, &plan.options).await?;
    Ok(Node::new(node, sinks.gate.events.downgrade()))
}

/// Prefers the replica's own reason for failing to what the runtime has made of it.
fn root_cause(error: Error, monitor: &Monitor) -> Error {
    match monitor.fault.get() {
        Some(fault) if !matches!(error, Error::Backup(_)) => fault.clone().into(),
        _ => error,
    }
}
