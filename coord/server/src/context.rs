//! The state that all services share.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{TryFutureExt as _, future::Either};
use quorate::Health;
use quorate_coord_api::{
    pb::{command::Author, etcdserverpb::ResponseHeader},
    support::system::spawn_blocking,
};
use quorate_coord_machine::{KvError, Machine, Reply};
use quorate_runtime_tokio::{Consistency, Leadership, Node};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::{Status, metadata::MetadataMap};

use super::{
    Cluster, Hosts, Limits, Options,
    auth::caller::{Authenticator, Caller},
    expiry::Expiries,
    messaging::Messaging,
    middleware::{
        require_leader::{self, LeaderCheck},
        response_budget::ResponseBudget,
    },
    services::{keep_alive::Renewals, watch::Watches},
    status,
};

/// How long without a leader indicates a partition. An election finishes sooner.
const LEADERLESS: Duration = Duration::from_secs(3);

/// The delay between attempts at the first linearizable read.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A read that visits more keys than this runs on a view. A shorter one delays apply by about 0.1 ms.
const LONG_READ_KEYS: usize = 1_024;

/// How many long reads run at once.
const VIEWS: usize = 2;

/// How long a [`Recency::Diagnostic`] read waits.
const DIAGNOSTIC_PATIENCE: Duration = Duration::from_millis(500);

/// Which writes a read must see (decision 47).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Recency {
    /// Those that any node has acknowledged.
    Linearizable,
    /// Those that this node has acknowledged.
    OwnWrites,
    /// The same if they arrive soon. For requests about the node itself, which must work while it is cut off.
    Diagnostic,
    /// None. For the checks before a write, which must not wait for earlier writes.
    Applied,
}

impl Recency {
    pub(super) const fn of(is_serializable: bool) -> Self {
        if is_serializable { Self::OwnWrites } else { Self::Linearizable }
    }
}

/// How a read of the state machine is served.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadOptions {
    pub(super) recency: Recency,
    /// The read is short enough to run on the driver task. See [`Node::glance`].
    pub(super) inline: bool,
}

impl From<Recency> for ReadOptions {
    fn from(recency: Recency) -> Self {
        Self { recency, inline: false }
    }
}

impl From<bool> for ReadOptions {
    fn from(is_serializable: bool) -> Self {
        Recency::of(is_serializable).into()
    }
}

/// A node and its server's shared state. Every gRPC service is implemented for this type.
#[derive(Clone, Debug)]
pub(super) struct Context {
    pub(super) node: Node<Machine>,
    pub(super) cluster: Arc<Cluster>,
    /// Permits for in-flight KV requests and lease grants.
    requests: Arc<Semaphore>,
    /// Permits for snapshots being sent to clients.
    pub(super) snapshots: Arc<Semaphore>,
    /// Allows one full scan of the state at a time.
    scans: Arc<Semaphore>,
    /// Permits for long reads, each of which holds a view of the state and a blocking thread.
    views: Arc<Semaphore>,
    pub(super) response_budget: ResponseBudget,
    pub(super) limits: Limits,
    pub(super) watches: Watches,
    pub(super) watch_progress: Duration,
    pub(super) renewals: Renewals,
    pub(super) leader_check: LeaderCheck,
    /// Cancelled when shutdown begins.
    stopping: CancellationToken,
    /// Whether this node has completed a linearizable read since it started.
    current: Arc<AtomicBool>,
    /// Whether a voter's disk was full a moment ago.
    pub(super) is_disk_full: Arc<AtomicBool>,
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) expiries: Expiries,
    pub(super) health: Health,
    pub(super) has_backups: bool,
    pub(super) has_archive: bool,
    pub(super) messaging: Arc<Messaging>,
    /// The prefix of the keys that hold service instances.
    pub(super) service_prefix: Arc<str>,
    pub(super) hosts: super::Hosts,
}

impl Context {
    pub(super) fn new(
        node: Node<Machine>,
        cluster: Cluster,
        Options {
            limits,
            token_lifetime,
            watch_progress,
            expiries,
            has_backups,
            has_archive,
            message_quota,
            service_prefix,
            mut allowed_hosts,
            allow_anonymous,
            survey,
            ..
        }: Options,
        health: Health,
        stopping: CancellationToken,
    ) -> Self {
        let own = cluster.members.iter().filter(|member| member.id == node.id().0);
        allowed_hosts.extend(own.flat_map(|own| own.client_urls.iter().chain(&own.peer_urls)).cloned());
        let hosts = Hosts::new(&allowed_hosts);

        let [requests, snapshots] =
            [limits.requests, limits.snapshots].map(|most| Arc::new(Semaphore::new(most)));
        let (watches, renewals) = (Watches::start(node.clone(), &limits), Renewals::start(node.clone()));
        let authenticator = Arc::new(Authenticator::new(cluster.id, token_lifetime, allow_anonymous));
        Self {
            leader_check: LeaderCheck::start(node.clone()),
            node,
            cluster: Arc::new(cluster),
            requests,
            snapshots,
            scans: Arc::new(Semaphore::new(1)),
            views: Arc::new(Semaphore::new(VIEWS)),
            response_budget: ResponseBudget::new(&limits),
            limits,
            watches,
            watch_progress,
            renewals,
            authenticator,
            expiries,
            health,
            has_backups,
            has_archive,
            messaging: Arc::new(Messaging::new(message_quota, &limits, survey)),
            service_prefix,
            hosts,
            stopping,
            current: Arc::default(),
            is_disk_full: Arc::default(),
        }
    }

    /// Resolves to the status with which the server ends a stream: the server is stopping or has stalled, or
    /// the stream requires a leader and there has been none for [`LEADERLESS`].
    pub(super) fn stream_end(&self, metadata: &MetadataMap) -> impl Future<Output = Status> + Send + use<> {
        self.ended(require_leader::is_set(metadata.as_ref()))
    }

    /// Like [`Context::stream_end`], for a wait that requires a leader.
    pub(super) fn interrupted(&self) -> impl Future<Output = Status> + Send + use<> {
        self.ended(true)
    }

    /// Resolves when shutdown begins.
    #[cfg_attr(not(any(feature = "queue", feature = "stream", feature = "dns")), allow(dead_code))]
    pub(super) fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        self.stopping.clone().cancelled_owned()
    }

    /// Resolves when the node cannot keep up.
    pub(super) fn stalled(&self) -> impl Future<Output = Status> + Send + use<> {
        let mut stalls = self.node.stalled();
        async move {
            let stalled = stalls.wait_for(Option::is_some).await.ok().and_then(|stalled| *stalled);
            match stalled {
                Some(stalled) => Status::unavailable(status::of_stall(stalled)),
                None => std::future::pending().await,
            }
        }
    }

    /// Resolves when shutdown begins, when the node cannot keep up or, if a leader is `required`, when it has long been
    /// without one. The client then moves on to another node.
    pub(super) fn ended(&self, required: bool) -> impl Future<Output = Status> + Send + use<> {
        let (stopping, mut leadership) = (self.stopping.clone(), self.node.leadership());
        let stalled = self.stalled();
        async move {
            tokio::select! {
                biased;
                () = stopping.cancelled() => status::stopped(),
                stalled = stalled => stalled,
                () = leaderless(&mut leadership, LEADERLESS), if required => status::no_leader(),
            }
        }
    }

    /// Admits one request. It counts against [`Limits::requests`] until the permit is dropped.
    pub(super) fn admit(&self) -> Result<SemaphorePermit<'_>, Status> {
        self.requests.try_acquire().map_err(|_full| status::too_many())
    }

    /// Proposes a client's encoded command.
    pub(super) fn submit(&self, payload: Bytes) -> impl Future<Output = Result<Reply, Status>> {
        // Clients repeat what a full disk refuses, and those entries would use up its reserve.
        if self.is_disk_full.load(Relaxed) {
            // Boxed to keep the future of other writes small.
            return Either::Left(Box::pin(self.submit_on_full_disk(payload)));
        }
        Either::Right(self.node.propose(payload).map_err(|error| status::of_proposal(&error)))
    }

    async fn submit_on_full_disk(&self, payload: Bytes) -> Result<Reply, Status> {
        let command = payload.clone();
        match self.read(false, |machine| Ok(machine.refusal_on_full_disk(command))).await? {
            Some(refusal) => Ok(refusal),
            None => self.node.propose(payload).await.map_err(|error| status::of_proposal(&error)),
        }
    }

    /// Reads the state machine. `options` may be a `bool` that says whether a stale read is acceptable.
    ///
    /// A node can start with very old or empty state, in which authentication is off and long-lived keys are
    /// missing. Reads are therefore linearizable until one has succeeded. The server issues that first read
    /// as soon as there is a leader.
    pub(super) async fn read<R: Send + 'static>(
        &self,
        options: impl Into<ReadOptions>,
        read: impl FnOnce(&Machine) -> Result<R, KvError> + Send + 'static,
    ) -> Result<R, Status> {
        let ReadOptions { recency, inline } = options.into();
        let recency = if self.is_current() { recency } else { Recency::Linearizable };
        let stale = recency != Recency::Linearizable;
        let consistency = if stale { Consistency::Stale } else { Consistency::Linearizable };
        if recency == Recency::Diagnostic {
            // Boxed to keep the future of other reads small.
            Box::pin(self.wait_briefly_for_own_writes()).await;
        }

        let answer = if matches!(recency, Recency::Diagnostic | Recency::Applied) {
            self.node.inspect(read).await
        } else if inline {
            self.node.glance(consistency, read).await
        } else {
            self.node.read_with(consistency, read).await
        };
        let answer = answer.map_err(|error| status::of_read(&error))?;
        if !stale && !self.is_current() {
            self.current.store(true, Relaxed);
        }
        answer.map_err(|error| status::of_request(&error))
    }

    /// Reads local state, however old it is. For requests about the node itself, and for its own tasks.
    pub(super) async fn read_local<R: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> R + Send + 'static,
    ) -> Result<R, Status> {
        self.node.inspect(read).await.map_err(|error| status::of_read(&error))
    }

    /// The wait of a [`Recency::Diagnostic`] read.
    pub(super) async fn wait_briefly_for_own_writes(&self) {
        if self.node.leadership().borrow().leader.is_some() {
            let _is_behind = timeout(DIAGNOSTIC_PATIENCE, self.node.glance(Consistency::Stale, |_| ())).await;
        }
    }

    /// Runs a full scan on a clone of the local state. Scans can take seconds, so they run on a blocking
    /// thread, one at a time.
    pub(super) async fn scan<R: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> Result<R, KvError> + Send + 'static,
    ) -> Result<R, Status> {
        let permit = self.scans.clone().acquire_owned().await.map_err(|_never_closed| status::stopped())?;
        let machine = self.read(true, |machine| Ok(machine.clone())).await?;
        on_view(machine, permit, read).await
    }

    /// Like [`Context::read_as`], for a request of any size. If `cost` says that it visits many keys, it runs
    /// on a clone of the state, so that writes do not wait for it.
    pub(super) async fn read_keys<Q: Send + 'static, R: Send + 'static>(
        &self,
        caller: &Caller,
        options: impl Into<ReadOptions>,
        request: Box<Q>,
        cost: fn(&Machine, &Q) -> usize,
        read: impl FnOnce(&Machine, &Author, Box<Q>) -> Result<R, KvError> + Send + 'static,
    ) -> Result<R, Status> {
        let if_short = move |machine: &Machine, author: &Author| {
            if cost(machine, &request) > LONG_READ_KEYS {
                return Ok(Err(Box::new(move |view: &Machine, author: &Author| read(view, author, request))));
            }
            read(machine, author, request).map(Ok)
        };
        match self.read_as(caller, options, if_short).await? {
            Ok(answer) => Ok(answer),
            // Boxed to keep the future of a short read small.
            Err(long) => Box::pin(self.read_view(caller, long)).await,
        }
    }

    /// Runs `read` on a clone of the local state, which is at least as new as what any earlier read saw.
    async fn read_view<R: Send + 'static>(
        &self,
        caller: &Caller,
        read: impl FnOnce(&Machine, &Author) -> Result<R, KvError> + Send + 'static,
    ) -> Result<R, Status> {
        // The permit comes first, so that waiting reads do not keep old states in memory.
        let permit = self.views.clone().acquire_owned().await.map_err(|_never_closed| status::stopped())?;
        self.response_budget.behind_waiters().await;
        let clone = |machine: &Machine, author: &Author| Ok((machine.clone(), author.clone()));
        let (view, author) =
            self.read_as(caller, ReadOptions { recency: Recency::OwnWrites, inline: true }, clone).await?;
        on_view(view, permit, move |view| read(view, &author)).await
    }

    pub(super) fn is_current(&self) -> bool {
        self.current.load(Relaxed)
    }

    /// Waits until a linearizable read has succeeded or the node has stopped.
    pub(super) async fn until_current(&self) {
        while !self.is_current() && self.read(false, |_machine| Ok(())).await.is_err() {
            tokio::select! {
                biased;
                _why = self.node.stopped() => return,
                () = sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    /// Builds a response header. `revision` is 0 for responses that do not involve the store.
    pub(super) fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster.id,
            member_id: self.node.id().0,
            revision,
            raft_term: self.node.leadership().borrow().term.0,
        }
    }

    /// Completes a header from the state machine, which sets only the revision.
    pub(super) fn fill(&self, header: Option<ResponseHeader>) -> Option<ResponseHeader> {
        Some(self.header(header.map_or(0, |header| header.revision)))
    }
}

/// Runs `read` on a blocking thread. The view is dropped there too, since that frees whatever writes have
/// replaced meanwhile.
async fn on_view<R: Send + 'static>(
    view: Machine,
    permit: OwnedSemaphorePermit,
    read: impl FnOnce(&Machine) -> Result<R, KvError> + Send + 'static,
) -> Result<R, Status> {
    let task = spawn_blocking(move || {
        let found = read(&view);
        drop((view, permit));
        found
    });
    task.await.map_err(|_panicked| status::stopped())?.map_err(|error| status::of_request(&error))
}

/// Waits until there has been no leader for `duration`, or the node has stopped.
pub(super) async fn leaderless(leadership: &mut watch::Receiver<Leadership>, duration: Duration) {
    loop {
        let lost = leadership.wait_for(|now| now.leader.is_none()).await.map(drop);
        let found = timeout(duration, leadership.wait_for(|now| now.leader.is_some())).await.map(drop);
        if lost.is_err() || found.is_err() {
            return;
        }
    }
}

/// Starts the only voter of a cluster, in memory.
#[cfg(test)]
pub(super) async fn lone_node(machine: Machine) -> Node<Machine> {
    let id = quorate_core::NodeId(1);
    let store = quorate_runtime_tokio::MemoryStore::new(quorate_core::Membership::of_voters([id]));
    Node::builder(id).store(store).start(machine).await.unwrap()
}

#[cfg(test)]
impl Context {
    /// Returns the context of a single-node cluster that serves any caller.
    pub(super) async fn alone() -> Self {
        let options = Options { allow_anonymous: true, ..Options::new(Vec::new()) };
        let node = lone_node(Machine::new()).await;
        let cluster = Cluster { id: 1, members: vec![], quota_bytes: u64::MAX };
        Self::new(node, cluster, options, quorate::Health::default(), CancellationToken::new())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use quorate_coord_api::pb::etcdserverpb::PutRequest;
    use tokio::sync::oneshot;
    use tonic::Request;

    use super::*;

    #[tokio::test]
    async fn a_write_completes_during_a_long_read_which_does_not_see_it() {
        let ctx = Context::alone().await;
        ctx.until_current().await;
        let caller = ctx.caller(&Request::new(()));
        let ((started, has_started), (finish, may_finish)) = (oneshot::channel(), mpsc::channel::<()>());
        let read = move |machine: &Machine, _: &Author, _: Box<()>| {
            started.send(()).unwrap();
            let _closed = may_finish.recv();
            Ok(machine.revision())
        };
        let write = async {
            has_started.await.unwrap();
            let put = ctx.put_for(&caller, PutRequest { key: "a".into(), ..PutRequest::default() });
            let written = timeout(Duration::from_secs(60), put).await;
            drop(finish);
            written.unwrap().unwrap().into_inner().header.unwrap().revision
        };
        let read = ctx.read_keys(&caller, false, Box::new(()), |_, ()| LONG_READ_KEYS + 1, read);
        let (read, written) = tokio::join!(read, write);
        assert_eq!((read.unwrap(), written), (1, 2));
        ctx.node.shutdown().await;
    }
}
