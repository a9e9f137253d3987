//! What all clients share: connecting, pacing, and which errors faults may cause.

use std::{
    fmt::Debug,
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, future::join_all};
use quorate_coord::machine::Machine;
use quorate_coord_client::{Call, Client, Error, Options, Result};
use quorate_runtime_tokio::{BoxFuture, Node};
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, metadata::MetadataMap, transport::Channel};

use super::{
    link,
    node::{Server, Settings},
};
use crate::{
    Count,
    real::{
        env::{Flag, Run, sleep},
        nodes::{plan::RECOVERY_LIMIT, world::World},
    },
    rng::{Purpose, Rng},
};

pub(super) const ROOT: &str = "root";

pub(super) enum Servers {
    Simulated(Arc<World>),
    /// The endpoints of real processes.
    Real(Vec<String>),
}

pub(super) struct Users {
    pub(super) run: Arc<Run>,
    pub(super) settings: Settings,
    /// Set when clients begin no further round.
    pub(super) done: Flag,
    servers: Servers,
    /// When the cluster had recovered from all faults.
    settled: OnceLock<u64>,
    /// The highest revision that a client has asked to compact.
    compacted: AtomicI64,
}

impl Users {
    pub(super) fn new(run: &Arc<Run>, servers: Servers, settings: Settings) -> Arc<Self> {
        Arc::new(Self {
            run: run.clone(),
            settings,
            done: Flag::default(),
            servers,
            settled: OnceLock::new(),
            compacted: AtomicI64::new(0),
        })
    }

    pub(super) fn settle(&self) {
        self.settled.get_or_init(|| self.run.now());
    }

    pub(super) fn settled(&self) -> Option<u64> {
        self.settled.get().copied()
    }

    pub(super) fn rng(&self) -> Rng {
        self.run.rng(Purpose::Clients)
    }

    /// Returns a new client that may do anything.
    pub(super) fn client(&self) -> Client {
        self.client_of(self.settings.has_auth.then_some(ROOT))
    }

    /// Returns a new client of all servers. A user's password is the user's name.
    pub(super) fn client_of(&self, user: Option<&str>) -> Client {
        self.connect(user, None)
    }

    /// Returns a new client that uses one server, and still reaches it when that is cut off.
    pub(super) fn client_beside(&self, slot: usize) -> Client {
        self.connect(self.settings.has_auth.then_some(ROOT), Some(slot))
    }

    pub(super) fn slots(&self) -> Range<usize> {
        match &self.servers {
            Servers::Simulated(world) => 0..world.hosts.len(),
            Servers::Real(endpoints) => 0..endpoints.len(),
        }
    }

    /// Returns whether a simulated server has ended, and its successor does not serve yet.
    pub(super) fn is_down(&self, slot: usize) -> bool {
        matches!(&self.servers, Servers::Simulated(world) if world.running().iter().all(|it| it.slot != slot))
    }

    fn connect(&self, user: Option<&str>, only: Option<usize>) -> Client {
        let slots = only.map_or_else(|| self.slots(), |slot| slot..slot + 1);
        let (mut rng, trouble) = (self.rng(), self.settings.trouble);
        let options = Options::new().timeout(Duration::from_secs(rng.pick(&[2, 10])));
        let options = user.into_iter().fold(options, |options, user| options.user(user, user));
        let client = match &self.servers {
            Servers::Simulated(world) => {
                let (world, home) = (world.clone(), slots.start + rng.index(slots.len()));
                let dial = move |port| link::dial(world.clone(), trouble, home, usize::from(port) - 1);
                options.connect_in_process(slots.map(|slot| slot as u16 + 1), dial)
            }
            Servers::Real(endpoints) => options.connect_lazy(&endpoints[slots]),
        };
        client.expect("the endpoints are valid")
    }

    /// Returns a new connection to one server, on which nothing is retried.
    pub(super) async fn connection(&self) -> Option<Connection> {
        self.connection_of(&self.client()).await
    }

    /// Returns a connection of this client, with its current token.
    pub(super) async fn connection_of(&self, client: &Client) -> Option<Connection> {
        self.allow("connect", client.run(Connect).await)
    }

    /// Returns the simulated nodes that are running.
    pub(super) fn nodes(&self) -> Vec<Node<Machine>> {
        let Servers::Simulated(world) = &self.servers else { return Vec::new() };
        world.running().iter().map(|it| it.node.downcast::<Server>().node.member.raft().clone()).collect()
    }

    /// Returns whether a server may have compacted its history up to `revision`.
    pub(super) fn may_have_compacted(&self, revision: i64) -> bool {
        self.settings.compacts_by_itself() || revision <= self.compacted.load(Relaxed)
    }

    pub(super) fn will_compact(&self, revision: i64) {
        self.compacted.fetch_max(revision, Relaxed);
    }

    /// Returns whether a call may take long even once the cluster has recovered.
    pub(super) fn may_stall(&self) -> bool {
        matches!(self.servers, Servers::Real(_))
    }

    /// Waits before a client's next round, and returns whether there is one.
    pub(super) async fn pause(&self, rng: &mut Rng) -> bool {
        self.done.unless(sleep(rng.exponential(self.settings.think))).await.is_some()
    }

    /// Runs clients as tasks, and waits until they have finished their last rounds.
    pub(super) async fn together(&self, what: &str, clients: impl IntoIterator<Item = BoxFuture<()>>) {
        let tasks: Vec<_> = clients.into_iter().map(|client| self.run.spawn(client)).collect();
        self.done.wait().await;
        self.finish(what, join_all(tasks).map(drop)).await;
    }

    /// Fails the run unless `work` ends in time.
    pub(super) async fn finish(&self, what: &str, work: impl Future<Output = ()>) {
        let has_ended = timeout(RECOVERY_LIMIT, work).await.is_ok();
        self.require("liveness", has_ended, || format!("{what} still wait after {RECOVERY_LIMIT:?}"));
    }

    /// Repeats a call until it succeeds.
    pub(super) async fn insist<T: Debug, F: Future<Output = Result<T>>>(
        &self,
        what: &str,
        call: impl Fn() -> F,
    ) -> T {
        loop {
            if let Some(answer) = self.allow(what, call().await) {
                return answer;
            }
            sleep(200_000).await;
        }
    }

    /// Records the outcome of a call, and fails the run if no fault explains its error.
    pub(super) fn allow<T: Debug>(&self, what: &str, result: Result<T>) -> Option<T> {
        self.run.note(|| format!("{what}: {:.300}", format!("{result:?}")));
        self.run.digest(&(self.run.now(), what, result.is_ok()));
        self.run.count(match &result {
            Ok(_) => Count::Acknowledged,
            Err(error) if error.nothing_done() => Count::Refused,
            Err(_) => Count::Unknown,
        });
        let error = match result {
            Ok(answer) => return Some(answer),
            Err(error) => error,
        };
        let is_explained = match &error {
            Error::Refused { code: Code::ResourceExhausted, .. } => self.settings.is_cramped(),
            // A stalled request can outlive its token.
            Error::Refused { message, .. } if message.ends_with("invalid auth token") => {
                self.settings.token_lifetime < Duration::from_secs(60)
            }
            Error::Refused { .. } => error.is_lease_not_found(),
            Error::Configuration(_) | Error::ClusterChanged { .. } => false,
            _ => true,
        };
        self.require("refused", is_explained, || format!("{what} fails: {error}"));
        None
    }

    pub(super) fn require(&self, invariant: &'static str, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.run.fail(invariant, what());
        }
    }
}

/// A channel and its login, for the calls that the Rust client does not make.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub(super) channel: Channel,
    metadata: MetadataMap,
}

impl Connection {
    /// Returns a request that fails if the server has no leader, as etcd's clients send it.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = self.patient_request(message);
        request.metadata_mut().insert("hasleader", "true".parse().expect("it is ASCII"));
        request
    }

    /// Returns a request that outlasts the loss of the leader.
    pub(super) fn patient_request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), Default::default(), message)
    }
}

#[derive(Clone)]
struct Connect;

impl Call for Connect {
    type Answer = Connection;

    fn only_reads(&self) -> bool {
        true
    }

    async fn send(channel: Channel, request: Request<Self>) -> Result<Response<Connection>, Status> {
        Ok(Response::new(Connection { channel, metadata: request.into_parts().0 }))
    }
}
