//! The driver: the one task that owns a group's `Raft`. It drains the inbox, steps the core and dispatches the
//! core's actions to the transport, the store and the apply worker. It never blocks.
//!
//! Every step of the core is in this file. The other modules own their state, and the driver acts on what they
//! return.
//!
//! | module | job |
//! | --- | --- |
//! | `batching` | decides when proposals and reads wait for a larger batch |
//! | `waiters`, `reads`, `admin` | track proposals, reads and admin requests until they have an outcome |
//! | `apply` | the worker that owns the state machine |
//! | `snapshot_manager`, `repair` | trigger snapshots, log compaction and sends; replace damaged snapshots |
//! | `disk_health` | detects a leader whose store has stalled |
//! | `first_vote` | starts the first election early |
//! | `timer`, `shutdown` | wake the driver; publish its end |
//! | `events`, `recorded` | feed logs, metrics and the flight recorder |

mod admin;
pub(crate) mod apply;
mod batching;
mod disk_health;
mod events;
mod first_vote;
mod reads;
pub(crate) mod recorded;
mod repair;
mod restore_check;
pub(crate) mod shutdown;
pub(crate) mod snapshot_manager;
mod timer;
mod waiters;

use std::{
    collections::BTreeSet,
    fmt::Display,
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
    vec::Drain,
};

use quorate_core::{
    Action, Apply, Batch, Body, Event, Index, Input, Instant, Loss, Message, NodeId, Outcome, PeerStatus,
    Proposal, ReadKind, Reason, Rejected, RoleKind, Run, StateMachine, Token, Tokens,
};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::watch,
};
use tracing::{debug, error, info, warn};

use self::{
    admin::AdminRequests,
    apply::Job,
    batching::{Batching, Pipeline, batch_len},
    disk_health::DiskHealth,
    first_vote::{FirstVote, NodeView},
    reads::{ReadBatch, Reads},
    recorded::RecordedRaft,
    shutdown::ShutdownGuard,
    snapshot_manager::SnapshotManager,
    timer::Timer,
    waiters::Waiters,
};
use crate::{
    exec::{serial, thread::Ended},
    host,
    integrity::{CommitHint, Regressions, StateMismatch, VoteGate},
    request::{
        Shared,
        hold::Hold,
        inbox::{DriverStatus, Inbox, PendingProposal, Reachability, Work},
        pending::{PendingRead, Responder},
    },
    snapshot::{AnyReader, SnapshotEvent, Taken},
    types::{
        error::{Refusal, STORE_BUG, StopReason, Stopped},
        status::{Leadership, Progress, count},
    },
};

/// Reads and admin requests use tokens from here on, and proposals those below. No node reaches 2⁶³ proposals.
const FIRST_REQUEST_TOKEN: u64 = 1 << 63;

/// Actions are run after this many messages, long before the core's action queue fills.
const MESSAGES_PER_FLUSH: usize = 64;

/// The commands and reads that may run inline in one iteration, and the largest inline batch. More work than
/// this is worth waking the apply thread.
const INLINE_OPS: usize = 16;
const INLINE_BYTES: usize = 64 << 10;
/// The budget on a current-thread runtime, where waking a task from the apply thread costs a system call.
const INLINE_OPS_CURRENT_THREAD: usize = 64;

/// How often a stopping node checks whether its forwarded proposals have been answered, in µs.
const FORWARD_POLL_INTERVAL: u64 = 5_000;

/// The points of the heartbeat grid per heartbeat interval.
const GRID_POINTS: u64 = 4;

/// A wakeup later than this means that the process was paused or starved, and messages may still be in the
/// sockets. They get [`GRACE`] to arrive before the core sees the time. Otherwise every pause would depose a
/// leader whose heartbeats had already been delivered.
const LATE: Duration = Duration::from_millis(20);
const GRACE: Duration = Duration::from_millis(5);

/// Runs one group on one node.
pub(crate) struct Driver<S: StateMachine> {
    /// Dropped first, so that a caller whose reply channel closes finds the stop reason.
    guard: ShutdownGuard<S>,
    raft: RecordedRaft,
    shared: Arc<Shared<S>>,
    queues: Queues<S>,
    snapshots: SnapshotManager,
    /// A snapshot that the store has installed, until the core asks to restore it.
    installed: Option<Box<dyn AnyReader>>,
    /// The maximum size of a batch of more than one proposal.
    batch_bytes: usize,
    /// How long a shutdown waits for pending requests.
    drain_timeout: Duration,
    proposals: Waiters<Responder<S::Reply>>,
    reads: Reads<S>,
    admin: AdminRequests,
    /// The last token given to a read or an admin request.
    last_token: Token,
    /// Peers that the transport has lost and that have sent nothing since.
    unreachable: BTreeSet<NodeId>,
    disk: DiskHealth,
    /// On a host with several groups, heartbeats are due at multiples of this, in µs.
    heartbeat_grid: u64,
    first_vote: FirstVote,
    commit_hint: CommitHint,
    /// Present until a leader has made this node a member.
    vote_gate: Option<VoteGate>,
    regressions: Regressions,
    /// The time of the last drain of the inbox.
    now: Instant,
    /// The last index submitted to the apply worker.
    submitted: Index,
    applied: Index,
    batching: Batching,
    /// The operations that may run inline per iteration, and those left in this one.
    inline_limit: usize,
    inline_budget: usize,
    stopping: Option<Stopping>,
}

/// What a [`Driver`] is built from.
pub(crate) struct Parts<S: StateMachine> {
    pub(crate) guard: ShutdownGuard<S>,
    pub(crate) raft: RecordedRaft,
    pub(crate) shared: Arc<Shared<S>>,
    pub(crate) queues: Queues<S>,
    pub(crate) snapshots: SnapshotManager,
    pub(crate) vote_gate: Option<VoteGate>,
    /// The commit index that the store remembered.
    pub(crate) commit_hint: Index,
    pub(crate) applied: Index,
    /// The time at which the core was created.
    pub(crate) now: Instant,
    pub(crate) shutdown_timeout: Duration,
    pub(crate) disk_stall_timeout: Duration,
}

/// The queues of the workers that carry out the core's actions.
pub(crate) struct Queues<S: StateMachine> {
    pub(crate) store: host::StoreQueues,
    /// The apply worker ends when this is dropped.
    pub(crate) jobs: serial::Sender<Job<S>>,
    /// Tells the apply worker to abandon its queued jobs.
    pub(crate) quit: Arc<AtomicBool>,
}

/// A stop in progress.
struct Stopping {
    why: StopReason,
    /// The deadline for pending requests and the handover.
    until: Instant,
    handover: Handover,
}

/// The leadership transfer that precedes a graceful shutdown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Handover {
    /// Starts once the pending requests have ended.
    Due,
    /// The target, or `None` if a caller had already started a transfer.
    Running(Option<NodeId>),
    /// Completed, unnecessary or impossible.
    Done,
}

impl<S: StateMachine> Driver<S> {
    /// Must be called within the runtime that will run the driver.
    pub(crate) fn new(parts: Parts<S>) -> Self {
        let config = parts.raft.config();
        let heartbeat_grid = config.heartbeat_interval.as_micros() / u128::from(GRID_POINTS);
        let heartbeat_grid = u64::try_from(heartbeat_grid).unwrap_or(1).max(1);
        Self {
            batch_bytes: config.max_append_bytes.min(config.max_uncommitted_bytes),
            // One heartbeat interval is enough for an election.
            first_vote: FirstVote::new(parts.raft.term(), heartbeat_grid.saturating_mul(GRID_POINTS)),
            commit_hint: CommitHint::new(parts.commit_hint.max(parts.raft.commit())),
            guard: parts.guard,
            raft: parts.raft,
            shared: parts.shared,
            queues: parts.queues,
            snapshots: parts.snapshots,
            installed: None,
            drain_timeout: parts.shutdown_timeout,
            proposals: Waiters::new(),
            reads: Reads::new(),
            admin: AdminRequests::default(),
            last_token: Token(FIRST_REQUEST_TOKEN),
            unreachable: BTreeSet::new(),
            disk: DiskHealth::new(parts.disk_stall_timeout),
            heartbeat_grid,
            vote_gate: parts.vote_gate,
            regressions: Regressions::default(),
            now: parts.now,
            submitted: parts.applied,
            applied: parts.applied,
            batching: Batching::default(),
            inline_limit: match Handle::current().runtime_flavor() {
                RuntimeFlavor::CurrentThread => INLINE_OPS_CURRENT_THREAD,
                _ => INLINE_OPS,
            },
            inline_budget: 0,
            stopping: None,
        }
    }

    /// Runs until the node stops and its threads have ended.
    // Boxed because the future would otherwise store the driver twice, which costs a few KiB per group.
    pub(crate) async fn run(mut self: Box<Self>, mut ended: Ended) {
        let mut timer = Timer::new(self.shared.host.clock);
        let mut work = Work::new();
        self.sync_unreachable();
        self.run_actions();
        let why = loop {
            self.advance_handover();
            self.poll_first_vote();
            self.publish();
            if let Some(why) = self.finished() {
                break why;
            }
            timer.set(self.wake_at());
            wait(&self.shared.inbox, self.hold(), &mut timer).await;
            let (inbox, clock) = (&self.shared.inbox, self.shared.host.clock);
            self.batching.yield_to_callers(clock, || inbox.backlog()).await;
            self.process(&mut work);
            if let Some(late) = self.due() {
                if late > LATE {
                    tokio::time::sleep(GRACE).await;
                    self.process(&mut work);
                }
                if self.due().is_some() {
                    self.shared.bump_version();
                    self.step(Input::Tick);
                    self.run_actions();
                }
            }
            self.poll_disk_health();
            self.update_commit_hint();
            self.report_regressions();
            // Let other tasks on this worker run.
            tokio::task::coop::consume_budget().await;
        };
        let hint = self.commit_hint.take();
        self.store_hint(hint);
        self.resolve_all(&why);
        self.resign();
        #[cfg(feature = "record")]
        self.raft.stopped(&why);
        self.guard.why = why;
        self.guard.announce();
        let guard = self.into_guard();
        ended.wait().await;
        guard.release().await;
    }

    /// Drops the workers' queues, which ends the workers.
    fn into_guard(self) -> ShutdownGuard<S> {
        self.guard
    }

    fn wake_at(&self) -> Option<Instant> {
        // Nothing wakes the driver when a forwarded proposal is answered, so it polls.
        let until = self.stopping.as_ref().map(|stopping| match self.shared.is_forwarding() {
            true => stopping.until.min(self.now.plus(FORWARD_POLL_INTERVAL)),
            false => stopping.until,
        });
        let snapshot = self.snapshots.wake_at(self.now);
        let others = [
            until,
            self.disk.deadline(self.raft.role()),
            snapshot,
            self.first_vote.deadline(),
            self.commit_hint.due(),
            self.regressions.due(),
        ];
        self.deadline().into_iter().chain(others.into_iter().flatten()).min()
    }

    /// Returns when the core needs its next tick. On a host with several groups, heartbeats are aligned so
    /// that those to one peer are sent together.
    fn deadline(&self) -> Option<Instant> {
        let (at, reason) = self.raft.deadline()?;
        if reason != Reason::Heartbeat || !self.shared.host.groups.many() {
            return Some(at);
        }
        Some(Instant(at.0.div_ceil(self.heartbeat_grid).saturating_mul(self.heartbeat_grid)))
    }

    /// Returns how late the tick is, if it is due.
    fn due(&self) -> Option<Duration> {
        let deadline = self.deadline()?;
        (deadline <= self.now).then(|| Duration::from_micros(self.now.since(deadline)))
    }

    /// Drains the inbox and handles its contents.
    fn process(&mut self, work: &mut Work<S>) {
        self.shared.inbox.take(work);
        self.inline_budget = self.inline_limit;
        if !work.changes_nothing() {
            self.shared.bump_version();
        }
        // Read the clock after draining, so that no message appears to arrive earlier than it did.
        self.now = self.shared.host.clock.now();
        if work.installed.is_some() {
            self.installed = work.installed.take();
        }
        for input in work.inputs.drain(..) {
            let durable = if let Input::Persisted(receipt) = &input { Some(receipt.seq()) } else { None };
            if let Some(seq) = durable
                && let Some(took) = self.disk.persisted(seq, self.now)
            {
                self.batching.wrote(took);
            }
            self.step(input);
            if let Some(seq) = durable {
                self.snapshots.durable(seq);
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
            if change != Reachability::Reachable {
                self.peer_unreachable(peer);
            }
            if change != Reachability::Unreachable {
                self.peer_reachable(peer);
            }
        }
        // Skip proposals whose callers have gone.
        work.proposals.retain(|proposed| !proposed.answer.is_closed());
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
        self.run_reads(work.stale_reads.drain(..));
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
            let (raft, live_peers, apply) = (self.raft.status(), self.live_peers(), self.queues.jobs.len());
            let _gone = request.send(DriverStatus { raft, live_peers, apply });
        }
    }

    /// On a leader, returns the peers that have responded within an election timeout.
    fn live_peers(&self) -> Vec<NodeId> {
        let timeout = u64::try_from(self.raft.config().election_timeout.as_micros()).unwrap_or(u64::MAX);
        let answers = |peer: &PeerStatus| {
            // A new leader initializes `heard` at its election, but `match_index` only on a response.
            peer.match_index > Index(0) && self.now.since(peer.heard) < timeout
        };
        self.raft.progress().filter(answers).map(|peer| peer.id).collect()
    }

    fn receive(&mut self, from: NodeId, message: Message) {
        // Fast path: the set is almost always empty.
        if !self.unreachable.is_empty() && self.unreachable.contains(&from) {
            self.peer_reachable(from);
        }
        self.shared.meter.received(message.class());
        if let Some((from, message)) = self.screen(from, message)
            && let Err(rejected) = self.raft.step(self.now, Input::Receive { from, message })
        {
            self.refused(from, &rejected);
        }
    }

    /// Applies the [`integrity`](crate::integrity) checks to a message. Returns what the core may see.
    fn screen(&mut self, from: NodeId, message: Message) -> Option<(NodeId, Message)> {
        let (shared, node) = (&self.shared, self.shared.id());
        if shared.host.verifier.fenced().is_some() {
            return None;
        }
        match self.raft.detect_loss(&message, self.commit_hint.index()) {
            None => {}
            Some(Loss::Local { acknowledged }) => {
                // The rejection lets the leader report this node.
                let body = Body::Conflict { prev: acknowledged, hint: self.raft.last() };
                shared.send(from, Message { term: message.term, body });
                shared.host.verifier.fence(StateMismatch::Lost { node, witness: from });
                return None;
            }
            Some(_) => {
                // A fence outlasts a restart, after which the leader's snapshot could replace the log.
                shared.host.verifier.fence(StateMismatch::IncompleteLeader { node, leader: from });
                return None;
            }
        }
        self.regressions.observe(&self.raft, from, &message, self.now);
        self.vote_gate.take_if(|_| self.raft.membership().contains(node));
        let Some(gate) = &mut self.vote_gate else { return Some((from, message)) };
        gate.filter(self.raft.membership(), from, message, |to, poll| shared.send(to, poll))
    }

    /// Called when no actions are pending, so that a hint never reaches the store ahead of the term in which
    /// it was learned. Otherwise, after a crash, a deposed leader could pass for one that lost entries.
    fn update_commit_hint(&mut self) {
        let committed = self.raft.commit().min(self.raft.durable());
        if !self.raft.is_stopped() && self.commit_hint.advance(committed, self.now) {
            self.shared.host.verifier.committed(self.shared.group);
        }
        let hint = self.commit_hint.take_due(self.now);
        self.store_hint(hint);
    }

    fn store_hint(&self, hint: Option<Index>) {
        if let Some(hint) = hint {
            drop(self.queues.store.writes.send(host::Job::Hint(self.shared.group, hint)));
        }
    }

    fn report_regressions(&mut self) {
        while let Some((peer, missing)) = self.regressions.take_due(self.now) {
            let (node, group) = (self.shared.id(), self.shared.group);
            let why = StateMismatch::Lost { node: peer, witness: node };
            warn!(%node, %group, %peer, %missing, "a follower's log is shorter than it acknowledged: {why}");
            self.shared.host.meters.state_mismatch();
        }
    }

    fn refused(&self, from: NodeId, rejected: &Rejected) {
        count(&self.shared.counters.messages_refused, 1);
        self.shared.meter.message_refused();
        let (node, group) = (self.shared.id(), self.shared.group);
        match rejected {
            // No correct node sends such a thing.
            Rejected::Malformed(why) => warn!(%node, %group, %from, %why, "malformed message refused"),
            _ => debug!(%node, %group, %from, %rejected, "message refused"),
        }
    }

    /// Steps the core with an input that the driver generated. The expected rejections are a stopped core, a
    /// stale load or send, and a campaign during a leader's lease. A load that contradicts the log stops the
    /// node.
    fn step(&mut self, input: Input) {
        let Err(rejected) = self.raft.step(self.now, input) else { return };
        if rejected == Rejected::BadLoad {
            self.stop(StopReason::Storage(format!("{rejected}. {STORE_BUG}").into()));
        } else if !matches!(
            rejected,
            Rejected::StaleLoad | Rejected::StaleSend | Rejected::Leased | Rejected::Stopped
        ) {
            warn!(node = %self.shared.id(), group = %self.shared.group, %rejected, "the core refused an input");
        }
    }

    /// Proposes the drained commands in batches. Each batch has consecutive tokens, one block and one write.
    fn propose(&mut self, mut proposals: Drain<'_, PendingProposal<S::Reply>>) {
        if !proposals.as_slice().is_empty() {
            self.batching.proposed(proposals.as_slice().len());
        }
        while !proposals.as_slice().is_empty() {
            let n = batch_len(proposals.as_slice(), self.batch_bytes);
            let commands = proposals.as_slice().get(..n).unwrap_or_default();
            let proposal = Proposal::new(self.proposals.next(), Batch::from(commands));
            let answers = proposals.by_ref().take(n).map(|proposed| proposed.answer);
            let before = self.raft.last().index;
            match self.raft.step(self.now, Input::Propose(proposal)) {
                Ok(()) => {
                    let (term, proposed_at) = (self.raft.term(), self.now);
                    self.proposals.extend(answers.zip(1..).map(|(mut answer, offset)| {
                        answer.proposed_at = proposed_at;
                        answer.stages.appended(term, before.plus(offset));
                        answer
                    }));
                    self.shared.meter.proposed(n);
                    count(&self.shared.counters.proposals, n);
                    count(&self.shared.counters.batches, 1);
                    // Dispatch the write now, so that it counts against the limits for the next batch.
                    self.run_actions();
                }
                Err(rejected) => {
                    for answer in answers {
                        answer.send(Err(rejected.into()));
                    }
                }
            }
        }
    }

    /// Submits all drained reads of one kind under a single token.
    fn read(&mut self, kind: ReadKind, reads: &mut ReadBatch<S>) {
        // Skip reads whose callers have gone.
        reads.retain(|read| !read.is_closed());
        if reads.is_empty() {
            return;
        }
        let token = self.next_token();
        match self.raft.step(self.now, Input::Read { token, kind }) {
            Ok(()) => {
                self.shared.meter.reads_requested(reads.len());
                count(&self.shared.counters.reads, reads.len());
                count(&self.shared.counters.read_batches, 1);
                if kind == ReadKind::Linearizable {
                    self.batching.read(reads.len());
                }
                self.reads.insert(token, kind, std::mem::take(reads));
            }
            Err(rejected) => reads.drain(..).for_each(|read| read.refuse(rejected.into())),
        }
    }

    /// Drops the reads whose callers have gone. Reads that wait for an unreachable index would otherwise fill
    /// the limits of the core and the inbox.
    fn cancel_reads(&mut self) {
        self.shared.inbox.drop_cancelled_reads();
        for token in self.reads.drop_cancelled() {
            // The token's outcome removes its entry, whether or not the cancellation caused that outcome.
            self.step(Input::CancelRead { token });
        }
    }

    /// Dispatches the core's pending actions without waiting for any of them.
    fn run_actions(&mut self) {
        while let Some(action) = self.raft.poll() {
            match action {
                Action::Send { to, message } => self.shared.send(to, message),
                // If a worker has ended, it has already asked the node to stop.
                Action::Write(write) => {
                    self.snapshots.writing(&write);
                    self.disk.sent(write.seq(), self.now);
                    drop(self.queues.store.writes.send(host::Job::Write(write, self.commit_hint.take())));
                }
                Action::Load(load) => {
                    let (group, handle) = (self.shared.group, self.shared.clone());
                    let request = host::LoadRequest { group, load, handle, requester: host::Requester::Core };
                    drop(self.queues.store.loads.send(request));
                }
                Action::Apply(apply) => self.apply(apply),
                Action::Restore(snapshot) => {
                    self.submitted = snapshot.last.index;
                    let opened = self.installed.take_if(|it| it.info().snapshot.last == snapshot.last);
                    let store = self.queues.store.snapshots.clone();
                    self.submit_job(Job::Restore { snapshot, opened, store }, false);
                }
                Action::SendSnapshot(send) => {
                    let id = send.id;
                    if !self.snapshots.send(&self.shared, &self.raft, send) {
                        self.step(Input::SnapshotSent { id, arrived: false });
                    }
                }
                Action::Resolve { tokens, outcome } => self.resolve(tokens, outcome),
                Action::Event(event) => {
                    events::report(self.shared.id(), self.shared.group, &self.shared.meter, &event);
                    self.snapshots.event(&event);
                    if matches!(event, Event::Membership { .. }) {
                        self.sync_unreachable();
                    }
                    if matches!(event, Event::Transfer { to: None }) {
                        self.transfer_ended();
                    }
                }
            }
        }
    }

    fn apply(&mut self, apply: Apply) {
        self.submitted = apply.last();
        let bytes = apply.entries.iter().map(Run::bytes).sum();
        self.snapshots.submitted(apply.last(), bytes);
        let mut waiting = Vec::new();
        for done in &apply.done {
            self.proposals.take(done.tokens, |offset, mut answer| {
                answer.stages.committed();
                waiting.push((done.first.plus(offset), answer));
            });
        }
        // Proposals of one batch have the same latency.
        for batch in waiting.chunk_by(|(_, a), (_, b)| a.proposed_at == b.proposed_at) {
            let proposed_at = batch.first().map_or(self.now, |(_, answer)| answer.proposed_at);
            let after = self.now.since(proposed_at);
            self.batching.committed(after);
            self.shared.host.scheduler.pacer.observe(Duration::from_micros(after));
            self.shared.meter.committed(Duration::from_micros(after), batch.len());
        }
        let count = apply.entries.iter().map(Run::count).sum::<u64>();
        let inline =
            bytes <= INLINE_BYTES && self.take_inline_budget(usize::try_from(count).unwrap_or(usize::MAX));
        self.submit_job(Job::Apply { entries: apply.entries, waiting, submitted: self.now }, inline);
    }

    /// Takes `count` operations from this iteration's inline budget. Returns `false`, leaving the budget
    /// unchanged, if too few remain.
    fn take_inline_budget(&mut self, count: usize) -> bool {
        self.inline_budget.checked_sub(count).inspect(|left| self.inline_budget = *left).is_some()
    }

    /// Queues a job for the apply worker. With `inline`, the job may run on this task instead.
    fn submit_job(&self, job: Job<S>, inline: bool) {
        // If the worker has ended, the job is dropped and its callers look up the stop reason.
        drop(if inline { self.queues.jobs.send_or_run(job) } else { self.queues.jobs.send(job) });
    }

    /// Runs reads whose consistency requirement is met.
    fn run_reads(&mut self, reads: impl ExactSizeIterator<Item = Box<dyn PendingRead<S>>>) {
        let within_budget = self.take_inline_budget(reads.len());
        for read in reads {
            let inline = within_budget && read.is_inline();
            self.submit_job(Job::Read(read), inline);
        }
    }

    fn resolve(&mut self, tokens: Tokens, outcome: Outcome) {
        if tokens.first.0 >= FIRST_REQUEST_TOKEN {
            for token in tokens.iter() {
                let Some(reads) = self.reads.remove(token) else {
                    self.resolve_admin(token, outcome);
                    continue;
                };
                let leader = match outcome {
                    Outcome::Read { .. } => {
                        self.run_reads(reads.into_iter());
                        continue;
                    }
                    Outcome::Refused { leader } => leader,
                    Outcome::Unknown | Outcome::Changed { .. } | Outcome::Transferred { .. } => None,
                };
                reads.into_iter().for_each(|read| read.refuse(Refusal::NotLeader(leader)));
            }
            return;
        }
        let storage = matches!(&self.stopping, Some(Stopping { why: StopReason::Storage(_), .. }));
        self.proposals.take(tokens, |_, answer| {
            let refusal = match outcome {
                Outcome::Refused { leader } => Refusal::NotLeader(leader),
                Outcome::Unknown if storage => Refusal::Unknown("the leader's store failed".into()),
                Outcome::Unknown => {
                    Refusal::Unknown("leadership was lost after the entry was appended".into())
                }
                // A proposal never ends this way, but "unknown" would be safe if it did.
                Outcome::Read { .. } | Outcome::Changed { .. } | Outcome::Transferred { .. } => {
                    Refusal::Unknown("unexpected outcome from the core".into())
                }
            };
            answer.send(Err(refusal));
        });
    }

    fn resolve_admin(&mut self, token: Token, outcome: Outcome) {
        let (node, group) = (self.shared.id(), self.shared.group);
        if let Outcome::Transferred { to } = outcome {
            info!(%node, %group, %to, "leadership transferred");
        }
        self.admin.resolve(token, outcome, node);
    }

    const fn next_token(&mut self) -> Token {
        self.last_token.0 += 1;
        self.last_token
    }

    /// Decides which requests stay in the inbox for a larger batch. A stopping node holds none.
    fn hold(&self) -> Hold {
        if self.stopping.is_some() {
            return Hold::default();
        }
        self.batching.hold(Pipeline {
            is_leader: self.raft.role() == RoleKind::Leader,
            appending: self.raft.durable() < self.raft.last().index,
            committing: !self.proposals.is_empty(),
            reading: self.reads.has_read_index_request(),
        })
    }

    /// Compacts the log and starts a snapshot or a scrub, if any is due.
    fn poll_snapshots(&mut self) {
        if self.stopping.is_some() {
            return;
        }
        if self.snapshots.take_compaction_check(&self.raft) {
            self.compact();
        }
        self.snapshots.poll(&self.shared, self.now, self.applied);
    }

    fn snapshot_event(&mut self, event: SnapshotEvent) {
        match event {
            SnapshotEvent::Taken(taken) => {
                let waiting = self.snapshots.taken(&self.shared, self.now, &taken);
                if matches!(taken, Ok(Taken { bytes: Some(_), .. })) {
                    self.compact();
                }
                for answer in waiting {
                    let _gone = answer.send(taken.as_ref().map(|taken| taken.last).map_err(Clone::clone));
                }
            }
            SnapshotEvent::Sent { id, arrived } => {
                self.snapshots.sent(id, arrived);
                self.step(Input::SnapshotSent { id, arrived: arrived.is_some() });
            }
            SnapshotEvent::Restored { at, bytes } => self.snapshots.restored(at, bytes),
            SnapshotEvent::Damaged => self.snapshots.damaged(self.now, &self.shared.meter),
            SnapshotEvent::FellBack => self.snapshots.fell_back(),
            SnapshotEvent::Scrubbed => self.snapshots.scrubbed(),
        }
    }

    /// Runs the next step of log compaction, if one is possible.
    fn compact(&mut self) {
        let Some(input) = self.snapshots.next_compaction(&self.raft, self.applied) else { return };
        if let Err(rejected) = self.raft.step(self.now, input) {
            // A newer snapshot was installed.
            debug!(
                node = %self.shared.id(), group = %self.shared.group, %rejected,
                "log compaction deferred"
            );
        }
        self.run_actions();
    }

    fn poll_first_vote(&mut self) {
        let node = NodeView {
            config: self.raft.config(),
            membership: self.raft.membership(),
            unreachable: &self.unreachable,
            term: self.raft.term(),
            has_leader: self.raft.leader().is_some(),
            stopping: self.stopping.is_some(),
        };
        if self.first_vote.poll(self.now, node) {
            self.step(Input::Campaign);
            self.run_actions();
        }
    }

    /// Gives up leadership if the store has stalled.
    fn poll_disk_health(&mut self) {
        let Some(stalled) = self.disk.poll(self.now, self.raft.role(), self.raft.membership()) else {
            return;
        };
        count(&self.shared.counters.disk_stalls, 1);
        let (to, token) = (self.successor(), self.next_token());
        match self.raft.step(self.now, Input::TransferLeadership { token, to }) {
            Ok(()) => {
                let (node, group) = (self.shared.id(), self.shared.group);
                warn!(%node, %group, ?stalled, ?to, "the store is stalled: transferring leadership");
            }
            Err(why) => self.step_down_if_stalled(&why),
        }
        self.run_actions();
    }

    /// Steps down if the transfer that ended was caused by a stalled store and this node still leads.
    fn step_down_if_stalled(&mut self, why: &dyn Display) {
        if self.disk.transfer_ended(self.raft.role()) {
            let (node, group) = (self.shared.id(), self.shared.group);
            error!(
                %node, %group, %why,
                "the store is stalled and leadership can't be transferred: stepping down"
            );
            self.step(Input::StepDown);
        }
    }

    /// Returns the reachable voter with the longest matching log.
    fn successor(&self) -> Option<NodeId> {
        let membership = self.raft.membership();
        let peers = self.raft.progress().filter(|peer| membership.is_voter(peer.id));
        let reachable = peers.filter(|peer| !self.unreachable.contains(&peer.id));
        reachable.max_by_key(|peer| peer.match_index).map(|peer| peer.id)
    }

    fn transfer_ended(&mut self) {
        // If this node still leads afterwards, the handover tries the next candidate.
        if let Some(stopping) = &mut self.stopping
            && let Handover::Running(to) = stopping.handover
        {
            self.unreachable.extend(to);
            stopping.handover = Handover::Due;
        }
        self.step_down_if_stalled(&"the others have not caught up");
    }

    /// Reports the members that are already unreachable, at startup and after a membership change. The transport
    /// does not repeat such reports, and a leader would wait for those peers before it quiesces. Later reports
    /// are queued in the inbox, so the newest one wins.
    fn sync_unreachable(&mut self) {
        let me = self.shared.id();
        let others = self.raft.membership().members().into_iter().filter(|peer| *peer != me);
        for peer in self.shared.host.groups.unreachable_among(others) {
            self.peer_unreachable(peer);
        }
    }

    fn peer_unreachable(&mut self, peer: NodeId) {
        self.unreachable.insert(peer);
        self.step(Input::Unreachable { peer });
        let handover = self.stopping.as_ref().map(|stopping| stopping.handover);
        if handover == Some(Handover::Running(Some(peer))) {
            self.step(Input::AbortTransfer);
        }
    }

    fn peer_reachable(&mut self, peer: NodeId) {
        self.unreachable.remove(&peer);
        self.step(Input::Reachable { peer });
    }

    /// Publishes changes of leadership and progress to their watchers.
    fn publish(&self) {
        let leadership = Leadership::of(&self.raft);
        if update(&self.shared.leadership, leadership) {
            self.shared.leader_changed.notify_waiters();
        }
        update(&self.shared.progress, Progress::of(&self.raft, self.applied));
    }

    /// Begins to stop. A graceful shutdown waits for pending requests; any other reason stops the node at
    /// once.
    fn stop(&mut self, why: StopReason) {
        let drain = if why == StopReason::Shutdown { self.drain_timeout } else { Duration::ZERO };
        let until = self.now.plus(u64::try_from(drain.as_micros()).unwrap_or(u64::MAX));
        let failed = matches!(why, StopReason::Storage(_) | StopReason::Restore { .. });
        let handover = if why == StopReason::Shutdown { Handover::Due } else { Handover::Done };
        match &mut self.stopping {
            // Dropping the last handle cuts a shutdown short only if no caller awaits it. The reason stays
            // the same.
            Some(_) if why == StopReason::Dropped && self.shared.ended.receiver_count() > 0 => {}
            Some(stopping) if why == StopReason::Dropped => stopping.until = until,
            // A repeated shutdown changes nothing: not the deadline, the handover or an earlier failure.
            Some(_) if why == StopReason::Shutdown => {}
            stopping => *stopping = Some(Stopping { why, until, handover }),
        }
        if failed {
            // Finish earlier steps and resign first, because a failed core must send nothing.
            self.run_actions();
            self.resign();
            self.step(Input::StorageFailed);
        }
    }

    /// Starts the handover of a stopping leader once its requests have drained.
    fn advance_handover(&mut self) {
        let due = self.stopping.as_ref().is_some_and(|stopping| stopping.handover == Handover::Due);
        if !due || !self.is_drained() {
            return;
        }
        self.set_handover(Handover::Done);
        if self.raft.role() != RoleKind::Leader {
            return;
        }
        let Some(to) = self.successor() else {
            return debug!(
                node = %self.shared.id(), group = %self.shared.group,
                "no voter to transfer leadership to"
            );
        };
        let token = self.next_token();
        match self.raft.step(self.now, Input::TransferLeadership { token, to: Some(to) }) {
            Ok(()) => self.set_handover(Handover::Running(Some(to))),
            Err(Rejected::Transferring { .. }) => self.set_handover(Handover::Running(None)),
            Err(_) => {}
        }
        self.run_actions();
    }

    const fn set_handover(&mut self, handover: Handover) {
        if let Some(stopping) = &mut self.stopping {
            stopping.handover = handover;
        }
    }

    /// Wakes quiescent followers before a leader stops, so that they time out and elect another. The process may
    /// live on, in which case no transport would report the loss. Active followers are not affected.
    ///
    /// This needs no durable write, so it also works after the store has failed.
    fn resign(&mut self) {
        if self.raft.role() == RoleKind::Leader && !self.raft.config().quiesce_after.is_zero() {
            self.step(Input::StepDown);
            self.run_actions();
        }
    }

    /// Returns whether no request waits for the core. Reads that wait for a given index do not count, because
    /// that index may be reached only under the next leader.
    fn is_drained(&self) -> bool {
        self.proposals.is_empty() && self.reads.is_drained() && self.admin.is_empty()
    }

    /// Returns the stop reason once a stopping node is idle or out of time.
    fn finished(&self) -> Option<StopReason> {
        let stopping = self.stopping.as_ref()?;
        let local = self.is_drained() && self.reads.is_empty() && self.submitted <= self.applied;
        let answered = local && !self.shared.is_forwarding();
        let idle = answered && stopping.handover == Handover::Done;
        (idle || stopping.until <= self.now).then(|| stopping.why.clone())
    }

    /// Fails every pending request.
    fn resolve_all(&mut self, why: &StopReason) {
        let stopped = Stopped { why: why.clone() };
        for answer in self.proposals.take_all() {
            answer.send(Err(Refusal::Unknown(stopped.to_string())));
        }
        self.admin.abandon(&stopped.to_string());
        for read in self.reads.take_all() {
            read.refuse(Refusal::Stopped(stopped.clone()));
        }
        self.snapshots.stop(&stopped);
        self.queues.quit.store(true, Relaxed);
    }
}

/// Waits until the inbox has work or the timer fires.
async fn wait<S: StateMachine>(inbox: &Inbox<S>, hold: Hold, timer: &mut Timer) {
    poll_fn(|context| match inbox.poll(context, hold) {
        Poll::Ready(()) => Poll::Ready(()),
        Poll::Pending => timer.poll(context),
    })
    .await;
}

/// Sends `now` if it differs from the current value. Returns whether it did.
fn update<T: PartialEq>(watched: &watch::Sender<T>, now: T) -> bool {
    watched.send_if_modified(|before| {
        let changed = *before != now;
        *before = now;
        changed
    })
}
