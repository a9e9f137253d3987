//! A host's side of the peer handshake. Keeps the [`History`] durable and fences the host when it is at fault.

use std::{
    collections::BTreeMap,
    error::Error,
    hash::{BuildHasher as _, RandomState},
    sync::{
        Arc, Mutex, Once, OnceLock, Weak,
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
use tracing::{debug, error, warn};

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
        let durable = &verifier.0.history;
        let apply_all = |history: &mut History| {
            let mut answers = Vec::new();
            for change in changes {
                answers.push(change(history));
            }
            answers
        };
        let Preview { result: answers, changed } = verifier.preview(apply_all);

        // Nobody sees a change before it is durable, so that a crash never looks like lost state (decision 34).
        if let Some(changed) = changed {
            let is_saved = save(&changed.to_bytes());
            if !is_saved {
                return;
            }
            *lock(durable) = changed;
        }

        // Done here, because the callers may have been cancelled.
        let fenced = lock(durable).fenced(verifier.0.id);
        if let Some(why) = fenced {
            verifier.fence(why);
        }

        for answer in answers {
            answer();
        }
    }
}

/// Changes a history, and returns what to call once that is durable.
type Change = Box<dyn FnOnce(&mut History) -> Box<dyn FnOnce()> + Send>;

/// The outcome of a change that was applied to a copy of the history.
struct Preview<T> {
    result: T,
    /// The copy, if it differs from the durable history and so has to be stored.
    changed: Option<History>,
}

/// Verifies this host and its peers against each other's run history. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Verifier(Arc<Inner>);

struct Inner {
    id: NodeId,
    run: u64,
    host: OnceLock<Weak<host::Shared>>,
    /// What is durable.
    history: Mutex<History>,
    /// Whether the transport has run a handshake that admitted a peer.
    has_admitted: AtomicBool,
    /// Logs once that it has not.
    no_handshake: Once,
    fenced: OnceLock<StateMismatch>,
    /// The group that the store's own origin belongs to. Only its commits confirm the origin.
    origin_group: Option<GroupId>,
    /// Whether an entry of that group was committed during this run. Without an origin, any group counts.
    confirmed: AtomicBool,
    /// Whether a task is waiting to advance the run position.
    advance_scheduled: AtomicBool,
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
            history: Mutex::new(history),
            has_admitted: AtomicBool::new(false),
            no_handshake: Once::new(),
            fenced: OnceLock::new(),
            origin_group: store.origin().map(|(group, _)| group),
            confirmed: AtomicBool::new(false),
            advance_scheduled: AtomicBool::new(false),
            reported: Mutex::default(),
        })))
    }

    pub(crate) fn run(&self) -> u64 {
        self.0.run
    }

    pub(crate) fn attach(&self, host: &Arc<host::Shared>) {
        self.0.host.get_or_init(|| Arc::downgrade(host));
    }

    /// Returns whether what the transport delivers may be used. One that skips the handshake would let a node vote that
    /// has lost its state.
    pub(crate) fn has_admitted_a_peer(&self) -> bool {
        let has_admitted = self.0.has_admitted.load(Relaxed);
        if !has_admitted {
            self.0.no_handshake.call_once(|| {
                error!(node = %self.0.id, "ignoring all peers: the transport must run `Inbound::handshake` on each connection");
            });
        }
        has_admitted
    }

    pub(crate) fn fenced(&self) -> Option<StateMismatch> {
        self.0.fenced.get().copied()
    }

    /// Takes this host out of the protocol at once, records why, and stops its groups.
    pub(crate) fn fence(&self, why: StateMismatch) {
        let is_first_reason = self.0.fenced.set(why).is_ok();
        if !is_first_reason {
            return;
        }
        let Some(host) = self.host() else { return };
        host.meters.state_mismatch();

        let this = self.clone();
        host.runtime.spawn(async move {
            // The groups stop even if the store cannot record it.
            let _recorded = this.update(move |history| history.fence(why)).await;
            sleep(LINGER).await;

            let Some(host) = this.host() else { return };
            for (_, handle) in host.groups.all() {
                handle.fail(StopReason::Storage(why.to_string().into()));
            }
        });
    }

    /// Notes that a group's commit index advanced, and schedules an advance of the run position.
    pub(crate) fn committed(&self, group: GroupId) {
        let confirms_origin = self.0.origin_group.is_none_or(|origin| origin == group);
        if confirms_origin && !self.0.confirmed.load(Relaxed) {
            self.0.confirmed.store(true, Relaxed);
        }

        // Most commits find it scheduled, and need not write to the flag.
        if self.0.advance_scheduled.load(Relaxed) {
            return;
        }
        let was_scheduled = self.0.advance_scheduled.swap(true, Relaxed);
        if was_scheduled {
            return;
        }

        let Some(host) = self.host().filter(|host| host.transport.is_some()) else { return };
        let this = self.clone();
        host.runtime.spawn(async move {
            sleep(CHECKPOINT_DELAY).await;
            this.0.advance_scheduled.store(false, Relaxed);
            this.advance_position().await;
        });
    }

    /// Advances the position within this run and, once that is durable, sends it to the peers. They can then detect a
    /// copy of the store that was made earlier in the same run (decision 34).
    async fn advance_position(&self) {
        let peers = lock(&self.0.history).peers();
        if peers.is_empty() {
            return;
        }

        let advance = |history: &mut History| {
            history.checkpoint();
            history.position()
        };
        let advanced = self.update_with(Urgency::WithNextCommit, advance).await;
        let Ok(Some(position)) = advanced else { return };

        let Some(host) = self.host() else { return };
        let Some(transport) = &host.transport else { return };
        let request = Bytes::from([&Kind::Checkpoint.head()[..], &position.to_bytes()].concat());
        let unreachable = host.groups.unreachable_among(peers.iter().copied());
        for peer in peers {
            if !unreachable.contains(&peer) {
                host.runtime.spawn(transport.forward(GroupId(0), peer, request.clone()));
            }
        }
    }

    /// Returns a future that records the run position in `request`, or `None` if the request is something else.
    pub(crate) fn receive_position(&self, peer: NodeId, request: &[u8]) -> Option<BoxFuture<()>> {
        let body = request.strip_prefix(&Kind::Checkpoint.head())?;
        let position = Position::from_bytes(body)?;

        let this = self.clone();
        Some(Box::pin(async move {
            let advance = move |history: &mut History| history.advance(peer, position);
            let _recorded = this.update_with(Urgency::WithNextCommit, advance).await;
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

        if let Preview { result, changed: None } = self.preview(&change) {
            return Ok(result);
        }

        let (answer, answered) = oneshot::channel();
        let change: Change = Box::new(move |history| {
            let result = change(history);
            Box::new(move || {
                let _gone = answer.send(result);
            })
        });

        let update = Update { verifier: self.clone(), changes: vec![change] };
        self.enqueue(update, urgency).ok_or(CLOSED)?;
        Ok(answered.await.map_err(|_| CLOSED)?)
    }

    /// Queues `update` for the store writer. Returns `None` if the store is closed or has failed.
    fn enqueue(&self, update: Update, urgency: Urgency) -> Option<()> {
        let host = self.host()?;
        let queues = host.queues()?;
        queues.writes.send(Job::Metadata(update, urgency)).ok()
    }

    /// Applies `change` to a copy of the history.
    fn preview<T>(&self, change: impl FnOnce(&mut History) -> T) -> Preview<T> {
        let mut durable = lock(&self.0.history);
        // This flag needs no write of its own.
        if self.0.confirmed.load(Relaxed) {
            durable.confirm();
        }

        let mut copy = durable.clone();
        copy.begin(self.0.run);
        let result = change(&mut copy);

        let changed = (copy != *durable).then_some(copy);
        Preview { result, changed }
    }

    /// Logs the verdict on a peer, and counts a refusal unless it repeats the last one.
    fn report(&self, peer: NodeId, verdict: Result<(), StateMismatch>) {
        let mut reported = lock(&self.0.reported);
        let Err(why) = verdict else {
            reported.remove(&peer);
            debug!(node = %self.0.id, "admitted node {peer}");
            return;
        };

        // A fenced host logs the reason when it stops.
        if self.fenced().is_some() {
            return;
        }
        let last_reported = reported.insert(peer, why);
        if last_reported == Some(why) {
            return;
        }

        warn!(node = %self.0.id, %peer, "refusing a peer: {why}");
        if let Some(host) = self.host() {
            host.meters.state_mismatch();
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
        let this = self.clone();
        let own_id = self.0.id;
        Box::pin(async move {
            let theirs = History::from_bytes(&greeting)?;
            let verdict = this.update(move |history| history.admit(own_id, peer, &theirs)).await?;
            this.report(peer, verdict);
            verdict?;

            this.0.has_admitted.store(true, Relaxed);
            Ok(())
        })
    }
}
