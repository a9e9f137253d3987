//! A host's side of the peer handshake. Keeps the [`History`] durable and fences the host when it is at fault.

use std::{
    collections::BTreeMap,
    error::Error,
    hash::{BuildHasher as _, RandomState},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use quorate_core::{
    GroupId, NodeId, Store,
    driver::{History, Position, StateMismatch, internal::CHECKPOINT_DELAY},
};
use tokio::{sync::oneshot, time::sleep};
use tracing::{debug, warn};

use super::{Job, lock};
use crate::{
    host,
    transport::{BoxFuture, Handshake, forward::Kind},
    types::error::StopReason,
};

/// How long a fenced host, which ignores all peers, waits before it stops. Its last message tells the peer why.
const LINGER: Duration = Duration::from_millis(100);

type BoxError = Box<dyn Error + Send + Sync>;

/// Changes of the history, which one write covers. They are applied on the store thread.
pub(crate) struct Update {
    verifier: Verifier,
    changes: Vec<Change>,
}

/// When an [`Update`] must be written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    Now,
    /// Or once the store is idle. A sync of its own would delay the next commit.
    WithNextCommit,
}

impl Update {
    pub(crate) fn append(&mut self, later: Self) {
        self.changes.extend(later.changes);
    }

    /// Calls `save` if the history changes. It stores new metadata, and returns whether that succeeded.
    pub(crate) fn run(self, save: &mut dyn FnMut(&[u8]) -> bool) {
        let Self { verifier, changes } = self;
        let apply =
            |history: &mut History| changes.into_iter().map(|change| change(history)).collect::<Vec<_>>();
        let Some(((answers, changed), durable)) = verifier.preview(apply).zip(verifier.0.history.as_ref())
        else {
            return;
        };
        if let Some(changed) = changed {
            if !save(&changed.to_bytes()) {
                return;
            }
            *lock(durable) = changed;
        }

        // Done here, because the callers may have been cancelled.
        let fenced = lock(durable).fenced(verifier.0.id);
        if let Some(why) = fenced {
            verifier.fence(why);
        }
        answers.into_iter().for_each(|answer| answer());
    }
}

/// Changes a history, and returns what to call once that is durable.
type Change = Box<dyn FnOnce(&mut History) -> Box<dyn FnOnce()> + Send>;

/// Verifies this host and its peers against each other's run history. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Verifier(Arc<Inner>);

struct Inner {
    id: NodeId,
    run: u64,
    host: OnceLock<Weak<host::Shared>>,
    /// What is durable. `None` if the store keeps no metadata.
    history: Option<Mutex<History>>,
    fenced: OnceLock<StateMismatch>,
    /// The group that the store's own origin belongs to. Only its commits confirm the origin.
    origin_group: Option<GroupId>,
    /// Whether an entry of that group, or without one of any group, was committed during this run.
    confirmed: AtomicBool,
    checkpoint_scheduled: AtomicBool,
    /// The last refusal logged for each peer, because a refused peer keeps reconnecting.
    reported: Mutex<BTreeMap<NodeId, StateMismatch>>,
}

impl Verifier {
    /// Reads the history from `store`. Fails if an earlier run fenced the store. The id of this run is
    /// random unless `run` gives it.
    pub(crate) fn load(id: NodeId, run: Option<u64>, store: &impl Store) -> Result<Self, BoxError> {
        let history = History::load(id, store)?;
        Ok(Self(Arc::new(Inner {
            id,
            // The standard library seeds `RandomState` from the operating system.
            run: run.unwrap_or_else(|| RandomState::new().hash_one(SystemTime::now())),
            host: OnceLock::new(),
            history: history.map(Mutex::new),
            fenced: OnceLock::new(),
            origin_group: store.origin().map(|(group, _)| group),
            confirmed: AtomicBool::new(false),
            checkpoint_scheduled: AtomicBool::new(false),
            reported: Mutex::default(),
        })))
    }

    pub(crate) fn run(&self) -> u64 {
        self.0.run
    }

    pub(crate) fn attach(&self, host: &Arc<host::Shared>) {
        self.0.host.get_or_init(|| Arc::downgrade(host));
    }

    pub(crate) fn handshake(&self) -> Option<Arc<dyn Handshake>> {
        self.0.history.as_ref().map(|_| Arc::new(self.clone()) as Arc<dyn Handshake>)
    }

    pub(crate) fn fenced(&self) -> Option<StateMismatch> {
        self.0.fenced.get().copied()
    }

    /// Takes this host out of the protocol at once, records why, and stops its groups.
    pub(crate) fn fence(&self, why: StateMismatch) {
        let (Ok(()), Some(host)) = (self.0.fenced.set(why), self.host()) else { return };
        host.meters.state_mismatch();
        let this = self.clone();
        host.runtime.spawn(async move {
            // The groups stop even if the store cannot record it.
            let _recorded = this.update(move |history| history.fence(why)).await;
            sleep(LINGER).await;
            for (_, handle) in this.host().iter().flat_map(|host| host.groups.all()) {
                handle.fail(StopReason::Storage(why.to_string().into()));
            }
        });
    }

    /// Notes that a group's commit index advanced, and schedules a checkpoint.
    pub(crate) fn committed(&self, group: GroupId) {
        if !self.0.confirmed.load(Relaxed) && self.0.origin_group.is_none_or(|origin| origin == group) {
            self.0.confirmed.store(true, Relaxed);
        }
        if self.0.checkpoint_scheduled.load(Relaxed) || self.0.checkpoint_scheduled.swap(true, Relaxed) {
            return;
        }
        let Some(host) = self.host().filter(|host| host.transport.is_some()) else { return };
        let this = self.clone();
        host.runtime.spawn(async move {
            sleep(CHECKPOINT_DELAY).await;
            this.0.checkpoint_scheduled.store(false, Relaxed);
            this.checkpoint().await;
        });
    }

    async fn checkpoint(&self) -> Option<()> {
        // Only peers that completed a handshake understand the request.
        let peers = lock(self.0.history.as_ref()?).peers();
        if peers.is_empty() {
            return None;
        }
        let position = self.update_with(Urgency::WithNextCommit, |history| {
            history.checkpoint();
            history.position()
        });
        let position = position.await.ok()??;
        let request = Bytes::from([&Kind::Checkpoint.head()[..], &position.to_bytes()].concat());
        let host = self.host()?;
        let absent = host.groups.unreachable_among(peers.iter().copied());
        for peer in peers.into_iter().filter(|peer| !absent.contains(peer)) {
            host.runtime.spawn(host.transport.as_ref()?.forward(GroupId(0), peer, request.clone()));
        }
        Some(())
    }

    /// Returns a future that records the checkpoint in `request`, or `None` if the request is something else.
    pub(crate) fn receive_checkpoint(&self, peer: NodeId, request: &[u8]) -> Option<BoxFuture<()>> {
        let position = Position::from_bytes(request.strip_prefix(&Kind::Checkpoint.head())?)?;
        let this = self.clone();
        Some(Box::pin(async move {
            let _recorded = this
                .update_with(Urgency::WithNextCommit, move |history| history.advance(peer, position))
                .await;
        }))
    }

    /// Applies `change` to the history, and returns its result once the history and this run are durable.
    ///
    /// A change without effect, such as a known run reconnecting, does not wait for the store thread.
    async fn update<T: Send + 'static>(
        &self,
        change: impl Fn(&mut History) -> T + Send + 'static,
    ) -> Result<T, BoxError> {
        self.update_with(Urgency::Now, change).await
    }

    async fn update_with<T: Send + 'static>(
        &self,
        urgency: Urgency,
        change: impl Fn(&mut History) -> T + Send + 'static,
    ) -> Result<T, BoxError> {
        const CLOSED: &str = "the store is closed or has failed";
        if let (result, None) = self.preview(&change).ok_or(CLOSED)? {
            return Ok(result);
        }

        let (answer, answered) = oneshot::channel();
        let change: Change = Box::new(move |history| {
            let result = change(history);
            Box::new(move || drop(answer.send(result)))
        });

        let job = Job::Metadata(Update { verifier: self.clone(), changes: vec![change] }, urgency);
        self.host().and_then(|host| host.queues()?.writes.send(job).ok()).ok_or(CLOSED)?;
        Ok(answered.await.map_err(|_| CLOSED)?)
    }

    /// Applies `change` to a copy of the history. Returns the copy too if it has to be stored.
    fn preview<T>(&self, change: impl FnOnce(&mut History) -> T) -> Option<(T, Option<History>)> {
        let mut durable = lock(self.0.history.as_ref()?);
        // This flag needs no write of its own.
        if self.0.confirmed.load(Relaxed) {
            durable.confirm();
        }
        let mut copy = durable.clone();
        copy.begin(self.0.run);
        let result = change(&mut copy);
        Some((result, (copy != *durable).then_some(copy)))
    }

    fn report(&self, peer: NodeId, verdict: Result<(), StateMismatch>) {
        let mut reported = lock(&self.0.reported);
        match verdict {
            Ok(()) => {
                reported.remove(&peer);
                debug!(node = %self.0.id, "admitted node {peer}");
            }
            // A fenced host logs the reason when it stops.
            Err(why) if self.fenced().is_none() && reported.insert(peer, why) != Some(why) => {
                warn!(node = %self.0.id, %peer, "refusing a peer: {why}");
                if let Some(host) = self.host() {
                    host.meters.state_mismatch();
                }
            }
            Err(_) => {}
        }
    }

    fn host(&self) -> Option<Arc<host::Shared>> {
        self.0.host.get()?.upgrade()
    }
}

impl Handshake for Verifier {
    fn greeting(&self, peer: NodeId) -> BoxFuture<Result<Bytes, BoxError>> {
        let this = self.clone();
        Box::pin(async move { this.update(move |history| history.greeting(peer).to_bytes().into()).await })
    }

    fn admit(&self, peer: NodeId, greeting: Bytes) -> BoxFuture<Result<(), BoxError>> {
        let (this, me) = (self.clone(), self.0.id);
        Box::pin(async move {
            let theirs = History::from_bytes(&greeting)?;
            let verdict = this.update(move |history| history.admit(me, peer, &theirs)).await?;
            this.report(peer, verdict);
            Ok(verdict?)
        })
    }
}
