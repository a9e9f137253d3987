//! This node's durable state and current phase, and the answers that peers get from them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use prost::Message as _;
use quorate_runtime_tokio::BoxFuture;
use tracing::warn;

use super::{
    Settings,
    address::Address,
    environment::Environment,
    protocol::{Join, Refusal, Request, RequestFrame, Response, ResponseFrame, Status, Welcome},
    state::{State, Unreadable},
};
use crate::{Error, Result};

/// The part of a running member that admits other nodes.
pub(super) trait Sponsor: Send + Sync {
    fn has_leader(&self) -> bool;
    fn admit(self: Arc<Self>, join: Join) -> BoxFuture<Result<Welcome, Refusal>>;
}

#[derive(Clone)]
pub(super) enum Phase {
    /// The node has no usable store and is probing its peers.
    Searching,
    /// The node is acting on a decision. It holds the id of its join request, or 0.
    Busy(u64),
    /// The node has a store, and once Raft runs, a sponsor.
    Member(Option<Arc<dyn Sponsor>>),
}

pub(super) struct Presence {
    pub(super) settings: Settings,
    pub(super) environment: Environment,
    inner: Mutex<Inner>,
    /// Held from reading the state until its replacement is durable.
    writing: tokio::sync::Mutex<()>,
}

struct Inner {
    /// What the node file holds.
    state: State,
    phase: Phase,
    /// How often this node has confirmed that it is empty.
    confirmations: u64,
}

/// Marks the start of a round of probes. See [`Presence::act`].
#[derive(Clone, Copy)]
pub(super) struct Round(u64);

impl Presence {
    /// Reads the node file and starts answering peers.
    pub(super) async fn load(settings: Settings, environment: Environment) -> Result<Arc<Self>> {
        let disk = &environment.disk;
        let failed = |why| Error::Start(format!("{}: {why}", disk.describe()));
        let file =
            disk.read().await.map_err(|error| failed(format!("cannot read the node file: {error}")))?;
        let state = match file.as_deref().map(State::from_file).transpose() {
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
        let inner = Mutex::new(Inner { state, phase: Phase::Busy(0), confirmations: 0 });
        let presence =
            Arc::new(Self { settings, environment, inner, writing: tokio::sync::Mutex::default() });
        if let Some(network) = &presence.environment.network {
            let presence = Arc::downgrade(&presence);
            network.serve(Arc::new(move |request| {
                let presence = presence.upgrade();
                Box::pin(async move {
                    let response = match presence {
                        Some(presence) => presence.answer(request).await,
                        None => Err("it is shutting down".into()),
                    };
                    ResponseFrame::from(response).encode_to_vec().into()
                })
            }));
        }
        Ok(presence)
    }

    pub(super) fn state(&self) -> State {
        self.lock().state.clone()
    }

    /// Changes the state. Peers see the change only once it is durable.
    pub(super) async fn update(&self, change: impl FnOnce(&mut State)) -> std::io::Result<()> {
        let _writing = self.writing.lock().await;
        let mut state = self.state();
        change(&mut state);
        if state != self.lock().state {
            self.environment.disk.write(state.to_file()).await?;
            self.lock().state = state;
        }
        Ok(())
    }

    /// Like [`Presence::update`], for a change without which the node cannot start.
    pub(super) async fn commit(&self, change: impl FnOnce(&mut State)) -> Result<()> {
        let dir = self.environment.disk.describe();
        self.update(change)
            .await
            .map_err(|error| Error::Start(format!("{dir}: cannot write the node file: {error}")))
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        self.lock().phase = phase;
    }

    pub(super) fn begin_round(&self) -> Round {
        let mut inner = self.lock();
        inner.phase = Phase::Searching;
        Round(inner.confirmations)
    }

    /// Stops claiming to be empty, in order to act on the answers of `round`. Returns `false` if this node has
    /// confirmed that it is empty since the round began: the answers may then describe a cluster whose last
    /// member is gone, and a new one is being formed.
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

    /// Returns the addresses of the listed peers and the last known members, other than this node's.
    pub(super) fn contacts(&self) -> Vec<Address> {
        let state = self.state();
        let members = state.members.iter().filter(|member| member.id != state.id).flat_map(Address::all_of);
        let mut all: Vec<Address> = self.settings.peers.iter().cloned().chain(members).collect();
        all.retain(|address| Some(address) != self.settings.advertise.as_ref());
        all.sort();
        all.dedup();
        all
    }

    /// Releases the port and the directory.
    pub(super) async fn close(&self) {
        self.set_phase(Phase::Busy(0));
        if let Some(network) = &self.environment.network {
            network.close().await;
        }
        self.environment.disk.close().await;
    }

    async fn answer(&self, request: Bytes) -> Result<Response, Refusal> {
        match RequestFrame::decode(request).ok().and_then(|frame| frame.request) {
            Some(Request::Probe(())) => Ok(Response::Status(self.status(&self.lock()))),
            Some(Request::Confirm(token)) => {
                let mut inner = self.lock();
                let status = self.status(&inner);
                if token == 0 || status.token != token {
                    return Err("it is no longer the empty node that answered".into());
                }
                inner.confirmations += 1;
                Ok(Response::Status(status))
            }
            Some(Request::Join(join)) => {
                let Phase::Member(Some(sponsor)) = self.lock().phase.clone() else {
                    return Err("it is not running as a member yet".into());
                };
                sponsor.admit(join).await.map(Response::Welcome)
            }
            None => Err("it runs a release that does not know this request".into()),
        }
    }

    fn status(&self, Inner { state, phase, .. }: &Inner) -> Status {
        let settings = &self.settings;
        let address = settings.advertise.as_ref().map(ToString::to_string).unwrap_or_default();
        let status = Status { address, cluster: state.cluster, ..Status::default() };
        match phase {
            Phase::Searching if state.is_empty() => {
                let peers = settings.peers.iter().filter(|_| !settings.join_only).map(ToString::to_string);
                Status { token: state.token, peers: peers.collect(), ..status }
            }
            Phase::Searching => status,
            Phase::Busy(attempt) => Status { attempt: *attempt, ..status },
            Phase::Member(sponsor) => Status {
                id: state.id,
                founders: state.founders.clone(),
                members: state.members.clone(),
                has_leader: sponsor.as_ref().is_some_and(|sponsor| sponsor.has_leader()),
                ..status
            },
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
