//! [`NodeShared`]: the parts of a node, which its handles and its tasks share.

use std::{sync::Arc, time::Duration};

use super::{
    stalls::Stalls,
    submit::{Limits, Submitter},
    trial::Trials,
};
use crate::{
    apply::{Monitor, Recoder},
    cluster::{self, Running},
    confirm::{Confirmer, Guard},
    env::{Flag, Kind},
    replica::{Readers, View},
    task::{NodeContext, Reader},
    timers::{EnvelopeWriter, Ticker},
    upgrade::{CurrentVersion, OtherBuilds, OwnRelease, Switcher},
};

/// The settings that a node needs once its member runs.
pub(crate) struct Options {
    pub(crate) kind: Kind,
    pub(crate) release: OwnRelease,
    pub(crate) recoder: Option<Recoder>,
    /// See [`NodeContext::tick`].
    pub(crate) tick: Duration,
    /// See [`NodeContext::build`].
    pub(crate) build: u64,
    pub(crate) limits: Limits,
    /// The hash of the state with which this node was started.
    pub(crate) initial_hash: Option<u64>,
    pub(crate) operations: cluster::Options,
}

/// What connects a node to its replica, which exists before it.
pub(crate) struct ReplicaLinks {
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) version: Arc<CurrentVersion>,
    pub(crate) guard: Arc<Guard>,
    pub(crate) readers: Readers,
}

pub(super) struct NodeShared {
    pub(super) context: Arc<NodeContext>,
    pub(super) submitter: Arc<Submitter>,
    pub(super) monitor: Arc<Monitor>,
    pub(super) version: Arc<CurrentVersion>,
    pub(super) replica: Reader<dyn View>,

    pub(super) confirmer: Arc<Confirmer>,
    pub(super) switcher: Switcher,
    pub(super) ticker: Ticker,
    pub(super) stalls: Stalls,
    pub(super) trials: Trials,
}

impl NodeShared {
    pub(super) fn new(running: &Running, links: ReplicaLinks, options: &Options) -> Arc<Self> {
        let ReplicaLinks { monitor, version, guard, readers } = links;
        let Options { kind, tick, build, .. } = *options;
        let member = &running.member;
        let raft = member.raft().clone();

        let envelopes = Arc::new(EnvelopeWriter::new(member.survey(), monitor.stopwatch.clone(), kind));
        let other_builds =
            options.recoder.map(|recoder| OtherBuilds::new(raft.clone(), recoder, build, tick));
        let submitter =
            Arc::new(Submitter::new(raft.clone(), &monitor, other_builds, options.limits, envelopes.clone()));

        let context = Arc::new(NodeContext {
            raft,
            submitter: submitter.clone(),
            operations: running.operations.clone(),
            problems: monitor.problems.clone(),
            fault: monitor.fault.clone(),
            tick,
            build,
            kind,
            dir: member.dir(),
            has_started: Flag::default(),
            is_stopping: Flag::default(),
        });

        let confirmer = Confirmer::new(context.clone(), member, readers.confirm, guard);
        let ticker = Ticker::new(context.clone(), envelopes.clone(), monitor.confirm.clone());
        let switcher = Switcher::new(
            context.clone(),
            confirmer.clone(),
            envelopes,
            readers.upgrade,
            version.clone(),
            options.release.clone(),
        );

        Arc::new(Self {
            context,
            submitter,
            monitor,
            version,
            replica: readers.node,
            confirmer,
            switcher,
            ticker,
            stalls: Stalls::default(),
            trials: Trials::default(),
        })
    }
}
