//! The driver: the one task that owns a group's `Raft`. It drains the inbox, steps the core and dispatches the
//! core's actions to the transport, the store and the apply worker. It never blocks.
//!
//! The rules around the core are those of `quorate_core::driver`. This file has the loop, and the first four
//! modules have the rest of [`Driver`]. The others own their state, and the driver acts on what they return.
//!
//! | module | job |
//! | --- | --- |
//! | `peers`, `requests` | step the core with messages, and with proposals and reads |
//! | `actions` | dispatches what the core asks for |
//! | `leadership` | stops the node, and hands leadership over first |
//! | `batching` | decides when proposals and reads wait for a larger batch |
//! | `waiters`, `reads`, `admin` | track proposals, reads and admin requests until they have an outcome |
//! | `apply` | the worker that owns the state machine |
//! | `snapshot_manager`, `repair` | trigger snapshots, log compaction and sends; replace damaged snapshots |
//! | `checkpoints`, `markers` | take the place of snapshots, for a state machine with its own storage |
//! | `timer`, `shutdown` | wake the driver; publish its end |
//! | `notices` | does what the rules ask for, and logs what they report |
//! | `events`, `recorded` | feed logs, metrics and the flight recorder |

mod actions;
mod admin;
pub(crate) mod apply;
mod batching;
mod checkpoints;
mod events;
mod leadership;
mod markers;
mod notices;
mod peers;
mod reads;
pub(crate) mod recorded;
mod repair;
mod requests;
mod restore_check;
pub(crate) mod shutdown;
pub(crate) mod snapshot_manager;
mod timer;
mod undecided;
mod waiters;

use std::{
    future::poll_fn,
    num::NonZeroU64,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use quorate_core::{
    Index, Input, Instant, ReadKind, Receipt, Rejected, Term, Token,
    driver::{
        Screen,
        internal::{Core, GroupRules, Stall},
    },
};
use tokio::runtime::{Handle, RuntimeFlavor};
use tracing::warn;

use self::{
    actions::{INLINE_OPS, INLINE_OPS_CURRENT_THREAD},
    admin::AdminRequests,
    apply::Job,
    batching::Batching,
    leadership::Stopping,
    reads::Reads,
    recorded::RecordedRaft,
    shutdown::ShutdownGuard,
    snapshot_manager::SnapshotManager,
    timer::Timer,
    undecided::Undecided,
    waiters::Waiters,
};
use crate::{
    exec::{serial, thread::Ended},
    host,
    request::{
        Shared,
        hold::Hold,
        inbox::{DriverStatus, Inbox, Work},
        pending::Responder,
        tickets::Appended,
    },
    snapshot::AnyReader,
    types::{
        error::{STORE_BUG, StopReason},
        status::{Leadership, Progress, Stalled, count},
    },
};

/// Reads and admin requests use tokens from here on, and proposals those below. No node reaches 2⁶³ proposals.
const FIRST_REQUEST_TOKEN: u64 = 1 << 63;

/// Actions are run after this many messages, long before the core's action queue fills.
const MESSAGES_PER_FLUSH: usize = 64;

/// How often a stopping node checks whether its forwarded proposals have been answered, in µs.
const FORWARD_POLL_INTERVAL: u64 = 5_000;

/// The points of the heartbeat grid per heartbeat interval.
const GRID_POINTS: u64 = 4;

/// After this many election timeouts, a stall is [published](crate::Node::stalled).
const LASTING_STALL: u32 = 5;

/// Runs one group on one node.
pub(crate) struct Driver {
    /// Dropped first, so that a caller whose reply channel closes finds the stop reason.
    guard: ShutdownGuard,
    raft: RecordedRaft,
    shared: Arc<Shared>,
    queues: Queues,
    snapshots: SnapshotManager,
    /// A snapshot that the store has installed, until the core asks to restore it.
    installed: Option<Box<dyn AnyReader>>,
    /// The maximum size of a batch of more than one proposal.
    batch_bytes: usize,
    /// How long a shutdown waits for pending requests.
    drain_timeout: Duration,
    proposals: Waiters<Responder>,
    undecided: Undecided,
    appended: Appended,
    reads: Reads,
    admin: AdminRequests,
    /// The last token given to a read or an admin request.
    last_token: Token,
    rules: GroupRules,
    /// On a host with several groups, heartbeats are due at multiples of this, in µs.
    heartbeat_grid: Option<NonZeroU64>,
    /// The time of the last drain of the inbox.
    now: Instant,
    /// The last term in which this node has led, and when it was elected.
    last_led: Option<(Term, tokio::time::Instant)>,
    /// The last index submitted to the apply worker.
    submitted: Index,
    applied: Index,
    batching: Batching,
    /// The operations that may run inline per iteration.
    inline_limit: usize,
    /// The part of `inline_limit` that is left in this iteration.
    inline_budget: usize,
    stopping: Option<Stopping>,
    /// The stall that was last published.
    stalled: Option<Stalled>,
    abandon: Option<Abandon>,
}

/// How long a node that has stopped waits for its state machine, and the call that ends that wait.
pub(crate) type Abandon = (Duration, Box<dyn FnOnce() + Send + Sync>);

/// What a [`Driver`] is built from.
pub(crate) struct Parts {
    pub(crate) guard: ShutdownGuard,
    pub(crate) raft: RecordedRaft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) queues: Queues,
    pub(crate) snapshots: SnapshotManager,
    pub(crate) screen: Screen,
    pub(crate) applied: Index,
    /// The time at which the core was created.
    pub(crate) now: Instant,
    pub(crate) shutdown_timeout: Duration,
    pub(crate) disk_stall_timeout: Duration,
    pub(crate) leader_preference: u8,
    pub(crate) abandon: Option<Abandon>,
}

/// The queues of the workers that carry out the core's actions.
pub(crate) struct Queues {
    pub(crate) store: host::StoreQueues,
    /// The apply worker ends when this is dropped.
    pub(crate) jobs: serial::Sender<Job>,
    /// Tells the apply worker to abandon its queued jobs.
    pub(crate) quit: Arc<AtomicBool>,
}

impl Driver {
    /// Must be called within the runtime that will run the driver.
    pub(crate) fn new(parts: Parts) -> Self {
        let config = parts.raft.config();
        let heartbeat_grid = config.heartbeat_interval.as_micros() / u128::from(GRID_POINTS);
        let heartbeat_grid = u64::try_from(heartbeat_grid).ok().and_then(NonZeroU64::new);

        let mut rules = GroupRules::new(&parts.raft, parts.screen, parts.disk_stall_timeout);
        rules.prefer(parts.leader_preference);

        Self {
            batch_bytes: config.max_append_bytes.min(config.max_uncommitted_bytes),
            rules,
            guard: parts.guard,
            raft: parts.raft,
            shared: parts.shared,
            queues: parts.queues,
            snapshots: parts.snapshots,
            installed: None,
            drain_timeout: parts.shutdown_timeout,
            proposals: Waiters::new(),
            undecided: Undecided::default(),
            appended: Appended::default(),
            reads: Reads::new(),
            admin: AdminRequests::default(),
            last_token: Token(FIRST_REQUEST_TOKEN),
            heartbeat_grid,
            now: parts.now,
            last_led: None,
            submitted: parts.applied,
            applied: parts.applied,
            batching: Batching::default(),
            inline_limit: match Handle::current().runtime_flavor() {
                RuntimeFlavor::CurrentThread => INLINE_OPS_CURRENT_THREAD,
                _ => INLINE_OPS,
            },
            inline_budget: 0,
            stopping: None,
            stalled: None,
            abandon: parts.abandon,
        }
    }

    /// Runs until the node stops and its threads have ended.
    // Boxed because the future would otherwise store the driver twice, which costs a few KiB per group.
    pub(crate) async fn run(mut self: Box<Self>, mut ended: Ended) {
        let mut timer = Timer::new(self.shared.host.clock);
        let mut work = Work::new();

        self.sync_unreachable();
        self.run_actions();
        self.tick();

        let why = loop {
            self.advance_handover();
            self.publish();
            if let Some(why) = self.finished() {
                break why;
            }

            timer.set(self.wake_at());
            wait(&self.shared.inbox, self.hold(), &mut timer).await;

            let inbox = &self.shared.inbox;
            let clock = self.shared.host.clock;
            self.batching.yield_to_callers(clock, || inbox.backlog()).await;

            // Messages come before the tick, so that a paused process does not depose a live leader
            // (contract rule 1).
            self.process(&mut work);
            self.tick();
            self.update_commit_hint();

            // Let other tasks on this worker run.
            tokio::task::coop::consume_budget().await;
        };
        self.finish(why);

        let abandon = self.abandon.take();
        let guard = self.into_guard();
        if let Some((timeout, abandon)) = abandon {
            let waited = tokio::time::timeout(timeout, ended.wait()).await;
            if waited.is_err() {
                abandon();
            }
        }

        ended.wait().await;
        guard.release().await;
    }

    /// Saves the commit hint, fails the pending requests and publishes why the node has stopped.
    fn finish(&mut self, why: StopReason) {
        let hint = self.rules.screen().take_hint();
        self.store_hint(hint);

        self.resolve_all(&why);
        self.resign();

        #[cfg(feature = "record")]
        self.raft.stopped(&why);
        self.guard.why = why;
        self.guard.announce();
    }

    /// Drops the workers' queues, which ends the workers.
    fn into_guard(self) -> ShutdownGuard {
        self.guard
    }

    /// Returns the next time at which the driver has work even if the inbox stays empty.
    fn wake_at(&self) -> Option<Instant> {
        let stop_due = match &self.stopping {
            // Nothing wakes the driver when a forwarded proposal is answered, so it polls.
            Some(stopping) if self.shared.is_forwarding() => {
                Some(stopping.until.min(self.now.plus(FORWARD_POLL_INTERVAL)))
            }
            Some(stopping) => Some(stopping.until),
            None => None,
        };
        let snapshot_due = self.snapshots.wake_at(self.now, self.applied);
        let rules_due = self.rules.deadline(&self.raft);

        [rules_due, stop_due, snapshot_due].into_iter().flatten().min()
    }

    /// Fires the timers that are due.
    fn tick(&mut self) {
        // Heartbeats of several groups are aligned, so that those to one peer are sent together.
        let grid = self.heartbeat_grid.filter(|_| self.shared.host.groups.many());
        self.rules.align_heartbeats(grid);

        let shared = &self.shared;
        let has_ticked = self.rules.tick(&mut self.raft, self.now, |notice| notices::handle(shared, notice));
        if has_ticked {
            shared.bump_version();
        }

        self.run_actions();
    }

    /// Drains the inbox and handles its contents.
    fn process(&mut self, work: &mut Work) {
        self.shared.inbox.take(work);
        self.inline_budget = self.inline_limit;
        if !work.changes_nothing() {
            self.shared.bump_version();
        }

        // Read the clock after draining, so that no message appears to arrive earlier than it did.
        self.now = self.shared.host.clock.now();

        self.process_completions(work);
        self.process_peers(work);
        self.process_requests(work);

        if let Some(why) = work.stop.take() {
            self.stop(why);
        }

        self.snapshots.request(work.snapshots.drain(..));
        self.run_actions();
        self.poll_snapshots();

        if std::mem::take(&mut work.cleanup_requested) {
            self.submit_job(Job::Cleanup, false);
        }

        for request in work.status_requests.drain(..) {
            let status = DriverStatus {
                raft: self.raft.status(),
                live_peers: self.live_peers(),
                has_damaged_snapshot: self.snapshots.is_damaged(),
                apply: self.queues.jobs.len(),
            };
            let _gone = request.send(status);
        }
    }

    /// Handles what the store, the apply worker and the snapshot tasks have completed.
    #[inline]
    fn process_completions(&mut self, work: &mut Work) {
        if work.installed.is_some() {
            self.installed = work.installed.take();
        }

        for input in work.inputs.drain(..) {
            match input {
                Input::Persisted(receipt) => self.persisted(receipt),
                input => self.step(input),
            }
        }

        if let Some(up_to) = work.applied.take() {
            self.applied = up_to;
            self.step(Input::Applied { up_to });
            self.shared.applied.store(up_to.0, Relaxed);
            self.snapshots.applied(up_to);
        }

        for event in work.snapshot_events.drain(..) {
            self.snapshot_event(event);
        }
    }

    /// Handles the peers' messages, changes of reachability and reports.
    #[inline]
    fn process_peers(&mut self, work: &mut Work) {
        count(&self.shared.counters.messages, work.messages.len());
        for (n, (from, message)) in work.messages.drain(..).enumerate() {
            self.receive(from, message);
            if n % MESSAGES_PER_FLUSH == MESSAGES_PER_FLUSH - 1 {
                self.run_actions();
            }
        }

        // Handle reachability after messages, because a lost connection's messages preceded its loss. In the
        // other order, an old message would mark a dead leader as reachable, and this node could stay
        // quiescent forever.
        //
        // A message from a new connection is treated as older than the loss. That is harmless: the
        // transport's report or the next message marks the peer as reachable again. A late report of a
        // reconnect is harmless too, since any message from the peer has the same effect.
        for (peer, change) in std::mem::take(&mut work.reachability) {
            self.reachability_changed(peer, change);
        }

        for (from, report) in work.reports.drain(..) {
            self.receive_report(from, report);
        }
    }

    /// Handles the callers' proposals, reads and admin requests.
    #[inline]
    fn process_requests(&mut self, work: &mut Work) {
        // Skip proposals whose callers have gone.
        work.proposals.retain(|proposed| !proposed.answer.is_closed());
        self.check_tickets(&mut work.proposals);
        self.propose(work.proposals.drain(..));

        self.read(ReadKind::Linearizable, &mut work.reads);
        self.read(ReadKind::Lease, &mut work.lease_reads);
        for (index, mut reads) in std::mem::take(&mut work.reads_at) {
            self.read(ReadKind::AtLeast(index), &mut reads);
        }
        if std::mem::take(&mut work.read_cancelled) {
            self.cancel_reads();
        }

        for request in work.admin_requests.drain(..) {
            let token = self.next_token();
            self.admin.submit(token, request, |input| self.raft.step(self.now, input));
        }

        // Stale reads need no confirmation from the core.
        self.run_reads(work.stale_reads.drain(..));
    }

    /// Handles the store's receipt for a durable write.
    fn persisted(&mut self, receipt: Receipt) {
        self.snapshots.durable(receipt.seq());

        match self.rules.persisted(&mut self.raft, self.now, receipt) {
            Ok(Some(took)) => self.batching.wrote(took),
            Ok(None) => {}
            Err(rejected) => self.rejected(rejected),
        }
    }

    /// Steps the core with an input that the driver generated.
    fn step(&mut self, input: Input) {
        if let Err(rejected) = self.raft.step(self.now, input) {
            self.rejected(rejected);
        }
    }

    /// Handles the core's rejection of an input that the driver generated.
    fn rejected(&mut self, rejected: Rejected) {
        match rejected {
            // The store has returned entries that contradict the log.
            Rejected::BadLoad => self.stop(StopReason::Storage(format!("{rejected}. {STORE_BUG}").into())),
            // These are expected: a load or a send can end after the core has stopped waiting for it.
            Rejected::StaleLoad | Rejected::StaleSend | Rejected::Stopped => {}
            _ => {
                warn!(node = %self.shared.id(), group = %self.shared.group, %rejected, "the core refused an input");
            }
        }
    }

    /// Publishes changes of leadership, progress and stalls to their watchers.
    fn publish(&mut self) {
        let leadership = Leadership::of(&self.raft);
        let has_changed = self.shared.leadership.update(leadership);
        if has_changed {
            self.shared.leader_changed.notify_waiters();
        }

        self.shared.progress.update(Progress::of(&self.raft, self.applied));

        let lasting = self.raft.config().election_timeout * LASTING_STALL;
        let stalled = match self.rules.stall(&self.raft, self.now) {
            Some(Stall::Store(time)) if time >= lasting => Some(Stalled::Store),
            Some(Stall::StateMachine(time)) if time >= lasting => Some(Stalled::StateMachine),
            Some(_) | None => None,
        };
        if self.stalled != stalled {
            self.stalled = stalled;
            self.shared.stalled.update(stalled);
        }
    }
}

/// Waits until the inbox has work or the timer fires.
async fn wait(inbox: &Inbox, hold: Hold, timer: &mut Timer) {
    poll_fn(|context| match inbox.poll(context, hold) {
        Poll::Ready(()) => Poll::Ready(()),
        Poll::Pending => timer.poll(context),
    })
    .await;
}
