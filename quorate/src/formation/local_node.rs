//! This node's durable state and current phase, and whom it knows.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use prost::Message as _;
use quorate_runtime_tokio::BoxFuture;
use tokio::{sync::Semaphore, time::Instant};
use tracing::warn;

use super::{
    Settings,
    address::Address,
    admin, credentials, moved,
    protocol::{self, Answer, Caller, Join, Refusal, Request, ResponseFrame, Welcome},
    reading::{Estimate, Reading},
    respond::respond,
    state::{State, Unreadable},
};
use crate::{
    env::Environment,
    error::{Error, Result},
    members::{MemberList, Record},
};
use tokio::task::JoinSet;

/// How long a [caller](LocalNode::callers) is remembered. It calls again every second.
pub(super) const CALLER_LIFETIME: Duration = Duration::from_secs(5);

/// The part of a running member that admits other nodes, and answers questions about Raft's state.
pub(super) trait Sponsor: Send + Sync {
    fn has_leader(&self) -> bool;
    fn is_sole_voter(&self) -> bool;
    /// Returns the commit index.
    fn commit(&self) -> u64;
    /// Returns `None` if Raft has stopped.
    fn raft_status(&self) -> BoxFuture<Option<quorate_core::Status>>;
    fn is_connected(&self, id: u64) -> bool;
    /// Returns whether member `id` was removed and no member has `address`, by a view that may be slightly stale.
    fn was_removed(&self, id: u64, address: &Address) -> bool;
    /// Like [`Sponsor::was_removed`], with a linearizable read. Returns `None` if that fails.
    fn confirm_removal(&self, id: u64, address: Address) -> BoxFuture<Option<bool>>;
    fn admit(self: Arc<Self>, join: Join) -> BoxFuture<Result<Welcome, Refusal>>;
}

/// What a node is doing, which determines what it tells its peers.
#[derive(Clone)]
pub(super) enum Phase {
    /// The node has yet to open its store, or to find that it has none.
    Opening,
    /// The node has no usable store and is probing its peers.
    Searching,
    /// The node is acting on a decision, or stopping. The number is the [`Join::attempt`] that it waits for, or 0.
    Busy(u64),
    /// The node has a store, and once Raft runs, a sponsor.
    Member(Option<Arc<dyn Sponsor>>),
}

/// What a member knows about its timeline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// It has yet to find out whether it is pending.
    Starting,
    Pending,
    /// It is pending, and has decided to serve.
    Beginning,
    Begun,
}

/// What a node's start, its background tasks and its answers to peers share. It exists before Raft starts.
pub(super) struct LocalNode {
    pub(super) settings: Settings,
    pub(super) environment: Environment,
    /// Whether the directory had a node file before this start.
    pub(super) has_run_before: bool,
    pub(super) admin_requests: Semaphore,
    /// Follows the files of the credentials.
    _tasks: JoinSet<()>,
    inner: Mutex<Inner>,
    /// Held from reading the state until its replacement is durable.
    writing: tokio::sync::Mutex<()>,
}

pub(super) struct Inner {
    /// What the node file holds.
    pub(super) state: State,
    pub(super) phase: Phase,
    /// See [`Status::restores`](protocol::Status::restores).
    pub(super) restores: u64,
    /// How often this node has confirmed that it is empty.
    pub(super) confirmations: u64,
    /// See [`moved::has_moved`]. It stays set until the node file has the new address.
    pub(super) has_moved: bool,
    pub(super) stage: Stage,
    /// Why this empty node takes no part in a new cluster, although its settings allow that.
    pub(super) obstacle: Option<String>,
    /// When each [caller](LocalNode::callers) last called.
    pub(super) callers: BTreeMap<Address, Instant>,
    /// The last time that was confirmed.
    pub(super) reading: Option<Reading>,
}

impl Inner {
    fn recent_callers(&self) -> impl Iterator<Item = &Address> {
        self.callers.iter().filter(|(_, at)| at.elapsed() < CALLER_LIFETIME).map(|(address, _)| address)
    }
}

/// The value of [`Inner::confirmations`] at the start of a round of probes. See [`LocalNode::act`].
#[derive(Clone, Copy)]
pub(super) struct Round(u64);

impl LocalNode {
    /// Reads the node file and starts answering peers.
    pub(super) async fn load(settings: Settings, environment: Environment) -> Result<Arc<Self>> {
        let disk = &environment.disk;
        let failed = |why| Error::Start(format!("{}: {why}", disk.describe()));
        let file =
            disk.read().await.map_err(|error| failed(format!("cannot read the node file: {error}")))?;

        let mut state = match file.as_deref().map(State::from_file).transpose() {
            Ok(state) => state.unwrap_or_default(),
            // A store, if there is one, restores the identity. Without one, the node must not claim to be empty.
            Err(Unreadable::Damaged) => {
                warn!(dir = disk.describe(), "the node file is damaged, and will be rewritten");
                State { lost: true, ..State::default() }
            }
            Err(Unreadable::Version(found)) => {
                return Err(failed(format!(
                    "the node file has version {found}, and this release knows 1. Run the release that wrote it"
                )));
            }
        };

        if state.awaited_with != settings.peer_list() {
            state.awaited.clear();
        }

        let inner = Mutex::new(Inner {
            has_moved: moved::has_moved(&settings, &state),
            state,
            phase: Phase::Opening,
            restores: 0,
            confirmations: 0,
            stage: Stage::Starting,
            obstacle: settings
                .backups
                .as_ref()
                .map(|_| "it looks for the backups of an earlier cluster".into()),
            callers: BTreeMap::new(),
            reading: None,
        });
        let mut tasks = JoinSet::new();
        if let Some((trust, network)) = settings.trust.clone().zip(environment.network.as_ref()) {
            tasks.spawn(credentials::follow(trust, Arc::downgrade(network), settings.health.clone()));
        }

        let local = Arc::new(Self {
            _tasks: tasks,
            settings,
            environment,
            has_run_before: file.is_some(),
            admin_requests: Semaphore::new(admin::MAX_REQUESTS),
            inner,
            writing: tokio::sync::Mutex::default(),
        });

        local.serve_peers();
        Ok(local)
    }

    fn serve_peers(self: &Arc<Self>) {
        let Some(network) = &self.environment.network else { return };

        // `self` owns the network, so a strong reference in the network's handler would be a cycle.
        let local = Arc::downgrade(self);
        network.serve(Arc::new(move |request| {
            let local = local.upgrade();
            Box::pin(async move {
                let response = match local {
                    Some(local) => respond(&local, request).await,
                    None => Err("it is shutting down".into()),
                };
                ResponseFrame::from(response).encode_to_vec().into()
            })
        }));
    }

    pub(super) fn state(&self) -> State {
        self.lock().state.clone()
    }

    /// Changes the state. Peers see the change only once it is durable.
    pub(super) async fn update(&self, change: impl FnOnce(&mut State)) -> io::Result<()> {
        let _writing = self.writing.lock().await;
        let mut state = self.state();
        change(&mut state);

        if state != self.lock().state {
            self.environment.disk.write(state.to_file()).await?;
            self.lock().state = state;
        }
        Ok(())
    }

    /// Like [`LocalNode::update`], for a change without which the node cannot start.
    pub(super) async fn commit(&self, change: impl FnOnce(&mut State)) -> Result<()> {
        let dir = self.environment.disk.describe();
        self.update(change)
            .await
            .map_err(|error| Error::Start(format!("{dir}: cannot write the node file: {error}")))
    }

    /// Stores the current member list.
    pub(super) async fn remember(&self, members: Vec<Record>) -> io::Result<()> {
        let had_moved = self.lock().has_moved;
        self.update(|state| moved::remember(&self.settings, state, had_moved, members)).await?;

        let mut inner = self.lock();
        inner.has_moved = had_moved && moved::has_moved(&self.settings, &inner.state);
        Ok(())
    }

    /// Forgets what was known about an earlier identity. Call it once the node file agrees with the store.
    pub(super) fn reset(&self) {
        let mut inner = self.lock();
        inner.has_moved = moved::has_moved(&self.settings, &inner.state);
        inner.stage = Stage::Starting;
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        self.lock().phase = phase;
    }

    /// Begins a round of probes. From now on, a node that is empty says so to its peers.
    pub(super) fn begin_round(&self) -> Round {
        let mut inner = self.lock();
        inner.phase = Phase::Searching;
        Round(inner.confirmations)
    }

    /// Stops claiming to be empty, in order to act on the answers of `round`.
    ///
    /// Returns `false`, and changes nothing, if this node has confirmed that it is empty since the round began. A peer
    /// is then forming a new cluster with it, and the answers may describe an older one whose last member is gone.
    pub(super) fn act(&self, round: Round) -> bool {
        let mut inner = self.lock();
        let is_current = inner.confirmations == round.0;
        if is_current {
            inner.phase = Phase::Busy(0);
        }
        is_current
    }

    /// Returns a random number other than 0.
    pub(super) fn random(&self) -> u64 {
        self.environment.random.next().max(1)
    }

    /// Implements [`WallClock::now`](super::WallClock::now).
    pub(super) fn confirmed_time(&self, since: Option<Instant>) -> Option<Estimate> {
        let reading = self.lock().reading?;
        let now = Instant::now();

        let is_recent = since.is_none_or(|since| reading.began >= since);
        let is_valid = is_recent && reading.is_steady(now, self.environment.clock.wall());
        is_valid.then(|| reading.at(now))
    }

    /// Like [`LocalNode::confirmed_time`], unless the time rests on this node's clock alone.
    pub(super) fn witnessed_time(&self, since: Option<Instant>) -> Option<Estimate> {
        let has_witness = self.lock().reading?.has_witness;
        self.confirmed_time(since).filter(|_| has_witness)
    }

    /// Returns whether this node may look for member `id` at `address`.
    pub(super) fn may_contact(&self, id: u64, address: &Address) -> bool {
        let inner = self.lock();
        moved::may_contact(&self.settings, &inner.state, inner.has_moved, id, address)
    }

    /// Returns the listed peers, and the last known members that this node may contact.
    pub(super) fn contacts(&self) -> BTreeSet<Address> {
        let mut all: BTreeSet<Address> = self.settings.peers.iter().cloned().collect();
        for member in self.state().others() {
            all.extend(Address::all_of(member).filter(|address| self.may_contact(member.id, address)));
        }

        all.retain(|address| Some(address) != self.settings.advertise.as_ref());
        all
    }

    /// Returns the members of other clusters that have recently expected one of their own at this address.
    pub(super) fn callers(&self) -> Vec<Address> {
        self.lock().recent_callers().cloned().collect()
    }

    /// Decides to begin a timeline. `known` holds the callers from before the last round of probes.
    ///
    /// Returns `false`, and stays pending, if another caller has appeared since.
    pub(super) fn begin_unless_called(&self, known: &[Address]) -> bool {
        let mut inner = self.lock();
        let knows_all = inner.recent_callers().all(|caller| known.contains(caller));
        if knows_all {
            inner.stage = Stage::Beginning;
        }
        knows_all
    }

    /// Returns the peers that have [kept this node from serving](State::awaited).
    pub(super) fn awaited(&self) -> Vec<Address> {
        self.state().awaited.iter().filter_map(|peer| Address::parse(peer).ok()).collect()
    }

    /// Adds to those peers.
    pub(super) async fn await_peers(&self, peers: impl IntoIterator<Item = &Address>) -> Result<()> {
        let mut awaited: BTreeSet<String> = peers.into_iter().map(ToString::to_string).collect();
        self.commit(|state| {
            awaited.extend(state.awaited.drain(..));
            state.awaited_with = if awaited.is_empty() { Vec::new() } else { self.settings.peer_list() };
            state.awaited = Vec::from_iter(awaited);
        })
        .await
    }

    /// Copies the timeline to the node file, for the times when the node has no quorum.
    pub(super) async fn follow(&self, list: &MemberList) -> Result<()> {
        let timeline = Some(list.timeline()).filter(|it| it.number > 0);
        self.commit(|state| {
            if list.cluster == state.cluster {
                state.timeline = timeline;
            }
        })
        .await
    }

    /// Asks each address for its status, concurrently.
    pub(super) async fn probe(&self, addresses: impl IntoIterator<Item = Address>) -> Vec<Answer> {
        self.probe_within(addresses, protocol::QUICK).await
    }

    pub(super) async fn probe_within(
        &self,
        addresses: impl IntoIterator<Item = Address>,
        limit: Duration,
    ) -> Vec<Answer> {
        let Some(network) = &self.environment.network else { return Vec::new() };
        let State { cluster, id, .. } = self.state();
        let contacts = self.contacts();
        let is_member = matches!(self.lock().phase, Phase::Member(_));
        let is_pending = self.lock().stage == Stage::Pending;

        let addresses: BTreeSet<Address> = addresses.into_iter().collect();
        let mut requests = Vec::new();
        for address in addresses {
            let expects_member = is_member && contacts.contains(&address);
            let caller = Caller { address: self.settings.address(), cluster, id, expects_member, is_pending };
            requests.push((address, Request::Probe(caller)));
        }
        protocol::ask_all(network, requests, limit).await
    }

    /// Appends advice to an error that a full disk may have caused.
    pub(super) fn explain(&self, error: &dyn std::fmt::Display) -> String {
        let Some(paths) = self.environment.disk.former_data() else { return error.to_string() };
        format!(
            "{}. If the disk is full, delete this node's former data, which it no longer uses: {paths}",
            error.to_string().trim_end_matches('.')
        )
    }

    /// Releases the port and the directory.
    pub(super) async fn close(&self) {
        self.set_phase(Phase::Busy(0));
        if let Some(network) = &self.environment.network {
            network.close().await;
        }
        self.environment.disk.close().await;
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
