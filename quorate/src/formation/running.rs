//! [`AnyMember`]: a running Raft node, with the tasks that keep it part of its cluster.

use std::{
    any::Any,
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_core::{Membership, NodeId};
use quorate_runtime_tokio::{self as runtime, AnyMachine, StateMismatch, StopReason};
use quorate_transport_quic::{ClusterId, Credentials, QuicTransport};
use tokio::{
    sync::{Mutex, Notify, watch},
    task::JoinSet,
    time::timeout,
};
use tracing::warn;

use super::{
    Survey,
    address::Address,
    admission::Admission,
    local_node::{LocalNode, Phase},
    manual, watchdog,
};
use crate::{
    error::{Error, Result, Stopped},
    members::{
        Controllers, Options, PeerControl, Peers, Record,
        control::{
            Client,
            view::{View, Views},
        },
    },
    problem::{Problems, Supervisor},
    settings::from_secrets,
};

/// How often a node that waits for a quorum says so.
pub(crate) const REMINDER: Duration = Duration::from_secs(10);

/// A [`Member`](crate::cluster::Member) with any state machine.
pub(crate) struct AnyMember {
    pub(crate) client: Client,
    transport: Option<Arc<dyn PeerControl>>,
    local: Arc<LocalNode>,
    /// Whether the member list had this node's record before this start.
    had_published: bool,
    is_manual: bool,
    /// It is manually configured, and its store was once restored or recovered.
    pub(super) is_restored: bool,
    pub(crate) views: Views,
    stopped: watch::Receiver<Option<Stopped>>,
    pub(crate) problems: Arc<Problems>,
    _supervisor: JoinSet<()>,
}

impl AnyMember {
    /// Starts the tasks of a member whose Raft node runs, and lets it admit other nodes.
    pub(super) fn new(
        local: &Arc<LocalNode>,
        client: Client,
        transport: Option<Arc<dyn PeerControl>>,
    ) -> Self {
        let state = local.state();
        let mut known = state.members.clone();
        known.retain(|member| member.id != state.id);
        known.push(local.settings.record(state.id));

        let had_published = state.member(state.id).is_some_and(|own| own.protocol > 0);

        let peers = transport.clone().map_or(Peers::None, Peers::Managed);
        let mut options = Options::new(state.cluster, known.clone(), peers);
        options.max_learners = local.settings.max_learners;
        options.is_admitted = true;
        options.standby_rule = Some(local.settings.standby_rule);
        options.cached = state.members;
        keep_addresses(&mut options, local);
        let member = Self { had_published, ..Self::supervised(local.clone(), client, options, None) };

        if let Some(network) = local.environment.network.clone()
            && let Some(transport) = transport
        {
            let client = member.client.clone();
            let views = member.views.clone();
            let sponsor = Admission { client, network, transport, views, known, turn: Mutex::default() };
            local.set_phase(Phase::Member(Some(Arc::new(sponsor))));
        }
        member
    }

    /// Starts the controllers and the supervisor. `manual` is the directory of a [manual] member.
    pub(super) fn supervised(
        local: Arc<LocalNode>,
        client: Client,
        mut options: Options,
        manual: Option<Arc<Path>>,
    ) -> Self {
        let transport = match &options.peers {
            Peers::Managed(transport) => Some(transport.clone()),
            Peers::None | Peers::External => None,
        };
        let is_manual = manual.is_some();
        options.clock = Some(local.environment.clock.clone());
        let controllers = Controllers::start_with(&client, options);
        let views = controllers.views.clone();
        let problems = controllers.problems.clone();

        let (report, stopped) = watch::channel(None);
        let mut supervisor = JoinSet::new();
        supervisor.spawn(supervise(
            local.clone(),
            client.clone(),
            transport.clone(),
            controllers,
            manual,
            report,
        ));

        Self {
            client,
            transport,
            local,
            had_published: false,
            is_manual,
            is_restored: false,
            views,
            problems,
            stopped,
            _supervisor: supervisor,
        }
    }

    pub(crate) const fn raft(&self) -> &runtime::Node<AnyMachine> {
        &self.client.node
    }

    pub(crate) fn transport(&self) -> Option<Arc<QuicTransport>> {
        let transport: Arc<dyn Any + Send + Sync> = self.transport.clone()?;
        transport.downcast().ok()
    }

    /// Returns the transport without keeping its port open.
    pub(crate) fn peers(&self) -> Option<Weak<dyn PeerControl>> {
        self.transport.as_ref().map(Arc::downgrade)
    }

    pub(crate) fn set_secret(&self, secrets: &str) -> Result<()> {
        self.set_credentials(&from_secrets(secrets).map_err(Error::Config)?)
    }

    pub(crate) fn set_credentials(&self, credentials: &Credentials) -> Result<()> {
        self.survey().set_credentials(credentials).map_err(Error::Config)
    }

    pub(crate) async fn stopped(&self) -> Stopped {
        // Wait for the Raft node first, which wakes its waiters in order, beginning with the supervisor. The channel
        // would wake them in a random order, which a simulation could not reproduce.
        let stopped = self.raft().stopped().await;
        let reason =
            self.stopped.clone().wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());

        // The channel has no reason if the supervisor was cancelled with its runtime.
        reason.unwrap_or(Stopped::Runtime(stopped))
    }

    pub(crate) async fn shutdown(&self) {
        self.raft().shutdown().await;
        self.stopped().await;
        self.local.close().await;
    }

    /// Removes the [hash](crate::legacy::RecordedHash) from the node file. After a failure, the next start does.
    pub(crate) async fn forget_recorded_hash(&self) {
        let _still_valid = self.local.update(|state| state.recorded_hash = None).await;
    }

    pub(crate) fn disk(&self) -> Arc<dyn crate::env::Disk> {
        self.local.environment.disk.clone()
    }

    pub(crate) fn has_run_before(&self) -> bool {
        self.local.has_run_before
    }

    /// Returns the node's directory, unless it is simulated.
    pub(crate) fn dir(&self) -> Option<PathBuf> {
        self.local.environment.disk.path()
    }

    pub(crate) fn survey(&self) -> Survey {
        Survey(self.local.clone())
    }

    /// Returns a channel that holds the reason once the node has stopped.
    pub(crate) fn stop_reason(&self) -> watch::Receiver<Option<Stopped>> {
        self.stopped.clone()
    }

    pub(crate) async fn until_ready(&self) -> Result<(), Stopped> {
        let mut views = self.views.clone();
        let id = self.raft().id();
        let own = self.local.settings.record(id.0);

        loop {
            let ready = views
                .wait_for(|view| view.as_ref().is_some_and(|view| is_ready(view, self.client.cluster, &own)));
            let outcome = timeout(REMINDER, ready).await.map(|ready| ready.is_ok());
            match outcome {
                Ok(true) => return Ok(()),
                // The channel of views closes when the node stops.
                Ok(false) => return Err(self.stopped().await),
                Err(_elapsed) => {
                    let why =
                        self.local.explain(&"this node is waiting to catch up with a quorum of its cluster");
                    warn!(node = %id, "{why}");
                }
            }
        }
    }

    pub(crate) async fn until_joined(&self) -> Result<(), Stopped> {
        // No client may see a restored state before its timeline has begun.
        if self.is_restored {
            let mut views = self.views.clone();
            let has_begun = |view: &Option<Arc<View>>| {
                view.as_ref().is_some_and(|it| it.list.cluster == self.client.cluster)
            };
            while timeout(REMINDER, views.wait_for(has_begun)).await.is_err() {
                warn!(node = %self.raft().id(), "this node was restored, and is waiting for a quorum of its cluster");
            }
        }

        let status = self.raft().status().await;
        let was_ready_before = self.had_published
            && status.is_ok_and(|status| has_joined(&status.raft.membership, self.raft().id()));

        // A manually configured member is what its operator has made it, whether or not there is a quorum.
        if was_ready_before || self.is_manual {
            return Ok(());
        }
        self.until_ready().await
    }
}

/// Returns whether `view` shows that the node that is configured as `own` may serve.
fn is_ready(view: &View, cluster: u64, own: &Record) -> bool {
    let is_published = |listed: &Record| {
        let lacks_name = listed.name.is_empty() && !own.name.is_empty();
        listed.protocol > 0 && !lacks_name
    };

    // Either Raft's membership or the member list may say that the node still waits for its promotion.
    let has_joined_raft = view.is_committed && has_joined(&view.raft, NodeId(own.id));
    let is_marked_joining = view.list.joining.contains(&own.id);

    view.current
        && has_joined_raft
        && !is_marked_joining
        && view.member(cluster, own.id).is_some_and(is_published)
}

/// Returns whether `id` is a member that is not waiting for its promotion.
fn has_joined(membership: &Membership, id: NodeId) -> bool {
    // In a joint configuration (§6), a node that is not among the outgoing voters may be on its way in.
    let is_being_promoted = !membership.outgoing().is_empty() && !membership.outgoing().contains(&id);
    membership.contains(id) && !membership.joining().contains(&id) && !is_being_promoted
}

/// Makes the controllers store the members in the node file, and dial only those that this node may contact.
fn keep_addresses(options: &mut Options, local: &Arc<LocalNode>) {
    let saved = Arc::new(Notify::new());
    if local.lock().has_moved {
        // Publish the new address only after the first save. Until the list shows the move, a save records the members
        // that this node must avoid: see `moved::remember`.
        let saved = saved.clone();
        options.publish_after = Some(Box::pin(async move { saved.notified().await }));
    }

    let saver = local.clone();
    options.save = Some(Arc::new(move |members| {
        let local = saver.clone();
        let saved = saved.clone();
        Box::pin(async move {
            local.remember(members).await?;
            saved.notify_one();
            Ok(())
        })
    }));

    let filter = local.clone();
    options.may_dial = Some(Arc::new(move |id, url| {
        Address::parse(url).is_ok_and(|address| filter.may_contact(id, &address))
    }));
}

impl fmt::Debug for AnyMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member")
            .field("cluster", &ClusterId(self.client.cluster))
            .field("raft", self.raft())
            .finish_non_exhaustive()
    }
}

/// Runs until the node stops or must be stopped, and reports why.
async fn supervise(
    local: Arc<LocalNode>,
    client: Client,
    transport: Option<Arc<dyn PeerControl>>,
    controllers: Controllers,
    manual: Option<Arc<Path>>,
    report: watch::Sender<Option<Stopped>>,
) {
    let raft = &client.node;
    let watchdog = async {
        let mut supervisor = Supervisor::new(&controllers.problems, "looks for copies and other clusters");
        loop {
            let watchdog = watchdog::run(&local, &client, transport.as_deref(), &controllers);
            if let Some(reason) = supervisor.run(watchdog).await {
                return reason;
            }
        }
    };

    let reason = tokio::select! {
        biased;
        stopped = raft.stopped() => explain_raft_stop(&local, raft, stopped, manual.is_some()),
        expelled = controllers.expelled() => match &manual {
            Some(dir) => manual::stop_reason(dir, raft.id(), expelled),
            None => Stopped::Removed(raft.id()),
        },
        reason = watchdog => reason,
    };

    if manual.is_none() && !matches!(reason, Stopped::Runtime(_)) {
        warn!("{reason}");
    }
    local.set_phase(Phase::Busy(0));
    report.send_replace(Some(reason));
    drop(controllers);
    raft.shutdown().await;
}

/// Returns the reason to report when the Raft node has stopped by itself or was shut down.
fn explain_raft_stop(
    local: &LocalNode,
    raft: &runtime::Node<AnyMachine>,
    stopped: runtime::Stopped,
    is_manual: bool,
) -> Stopped {
    if let Some(mismatch) = raft.state_mismatch() {
        // `LostState` makes a node rejoin under a new id, which a manual member never does.
        let can_rejoin = matches!(mismatch, StateMismatch::Lost { .. }) && !is_manual;
        return if can_rejoin { Stopped::LostState(raft.id()) } else { Stopped::Runtime(stopped) };
    }

    if let StopReason::Storage(why) = &stopped.why {
        let why = StopReason::Storage(local.explain(why).into());
        return Stopped::Runtime(runtime::Stopped { why });
    }
    Stopped::Runtime(stopped)
}

#[cfg(test)]
mod tests {
    use quorate_core::MembershipParts;

    use super::*;
    use crate::members::MemberList;

    /// A promotion usually precedes the publication, so tests on a cluster do not reach these states.
    #[test]
    fn a_published_node_is_ready_only_once_its_promotion_is_complete() {
        let own = Record { id: 2, name: "b".into(), protocol: 2, ..Record::default() };
        let view = |[voters, outgoing, learners, joining]: [&[u64]; 4]| {
            let [voters, outgoing, learners, joining] =
                [voters, outgoing, learners, joining].map(|ids| ids.iter().copied().map(NodeId).collect());
            let raft = MembershipParts { voters, outgoing, learners, joining, ..MembershipParts::default() };
            let list = MemberList { cluster: 7, members: vec![own.clone()], ..MemberList::default() };
            View {
                current: true,
                list,
                raft: raft.try_into().unwrap(),
                is_committed: true,
                unproven: Vec::new(),
            }
        };
        let voter = view([&[1, 2], &[], &[], &[]]);
        let mut unnamed = voter.clone();
        unnamed.list.members[0].name.clear();
        let mut marked = view([&[1], &[], &[2], &[]]);
        marked.list.joining = vec![2];
        for (state, view, expected) in [
            ("marked", marked, false),
            ("joining", view([&[1], &[], &[2], &[2]]), false),
            ("joint", view([&[1, 2], &[1], &[], &[]]), false),
            ("uncommitted", View { is_committed: false, ..voter.clone() }, false),
            ("unnamed", unnamed, false),
            ("voter", voter, true),
            ("learner", view([&[1], &[], &[2], &[]]), true),
        ] {
            assert_eq!(is_ready(&view, 7, &own), expected, "{state}");
        }
    }
}
