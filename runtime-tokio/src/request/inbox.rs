//! The driver's inbox: one queue per kind of work, drained all at once.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, PoisonError},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use quorate_core::{
    Body, ENTRY_HEADER, Index, Input, Message, NodeId, Run, Status, driver::internal::Report,
};
use tokio::sync::oneshot;

use super::{
    hold::{Backlog, Hold},
    pending::{AdminRequest, PendingRead, Responder, SnapshotResponder},
};
use crate::{
    exec::sync::{Mutex, MutexGuard},
    snapshot::{AnyReader, SnapshotEvent},
    types::{
        consistency::Consistency,
        error::{Refusal, StopReason, Stopped},
    },
};

/// Bounds on queued and pending work.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The maximum number of pending proposals, and of each other kind of request. Reads are counted by
    /// `Shared::read`.
    pub(crate) pending: usize,
    /// The maximum bytes of queued proposals.
    pub(crate) proposal_bytes: usize,
    /// The maximum bytes of queued messages that carry entries.
    pub(crate) message_bytes: usize,
}

impl Limits {
    pub(super) const fn fits(&self, command_bytes: usize) -> bool {
        ENTRY_HEADER + command_bytes <= self.proposal_bytes
    }

    /// Returns a command's size in the log. Rejects one that would not fit even into an empty queue, as the
    /// core would.
    pub(crate) fn size_of(&self, command: &Bytes) -> Result<usize, Refusal> {
        let size = ENTRY_HEADER + command.len();
        let bound = self.proposal_bytes;
        if size > bound {
            return Err(Refusal::TooBig { bytes: size as u64, bound: bound as u64 });
        }
        Ok(size)
    }
}

/// The maximum number of queued messages.
const MAX_MESSAGES: usize = 16_384;

/// The bytes charged for a message in addition to its entries.
const MESSAGE_OVERHEAD: usize = 128;

/// A queued command and the channel for its reply.
pub(crate) struct PendingProposal {
    pub(crate) command: Bytes,
    pub(crate) answer: Responder,
}

impl AsRef<[u8]> for PendingProposal {
    fn as_ref(&self) -> &[u8] {
        &self.command
    }
}

/// The driver's reply to a status request.
pub(crate) struct DriverStatus {
    pub(crate) has_damaged_snapshot: bool,
    pub(crate) raft: Status,
    /// On a leader, the peers that have responded recently.
    pub(crate) live_peers: Vec<NodeId>,
    /// The length of the apply queue.
    pub(crate) apply: usize,
}

/// Queue depths, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Depth {
    /// Proposals without an outcome, whether queued or not.
    pub(crate) proposals: usize,
    /// The bytes of queued proposals.
    pub(crate) proposal_bytes: usize,
    pub(crate) messages: usize,
    pub(crate) message_bytes: usize,
}

/// How a peer's reachability changed since the last drain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reachability {
    Unreachable,
    /// The peer is unreachable because its process has ended.
    Ended,
    /// The peer has stopped answering on a connection that is still open.
    Silent,
    Reachable,
    /// The connection was lost and restored. The peer may have restarted and lost its leadership.
    Reconnected,
}

impl Reachability {
    /// Combines this change with a later one.
    const fn then(self, later: Self) -> Self {
        match (self, later) {
            // The driver must hear of both the lost connection and the suspicion, and `Ended` conveys both.
            (Self::Ended | Self::Silent, Self::Unreachable)
            | (Self::Unreachable | Self::Ended, Self::Silent) => Self::Ended,
            // The driver must still hear that the connection was lost.
            (Self::Unreachable | Self::Ended | Self::Reconnected, Self::Reachable) => Self::Reconnected,
            _ => later,
        }
    }
}

/// The contents of the inbox.
pub(crate) struct Work {
    /// Results from the store's workers. The core bounds how many it requests.
    pub(crate) inputs: Vec<Input>,
    /// The state machine's latest applied index.
    pub(crate) applied: Option<Index>,
    /// The state machine has deferred cleanup to do.
    pub(crate) cleanup_requested: bool,
    pub(crate) messages: Vec<(NodeId, Message)>,
    pub(crate) proposals: Vec<PendingProposal>,
    pub(crate) reads: Vec<Box<dyn PendingRead>>,
    pub(crate) lease_reads: Vec<Box<dyn PendingRead>>,
    /// Reads by the index that must be applied first.
    pub(crate) reads_at: BTreeMap<Index, Vec<Box<dyn PendingRead>>>,
    pub(crate) stale_reads: Vec<Box<dyn PendingRead>>,
    /// A caller has abandoned a read.
    pub(crate) read_cancelled: bool,
    pub(crate) status_requests: Vec<oneshot::Sender<DriverStatus>>,
    pub(crate) admin_requests: Vec<AdminRequest>,
    /// Requests to take a snapshot.
    pub(crate) snapshots: Vec<SnapshotResponder>,
    /// Results of snapshot tasks, bounded by the number of tasks.
    pub(crate) snapshot_events: Vec<SnapshotEvent>,
    /// A snapshot from the leader that the store has just installed.
    pub(crate) installed: Option<Box<dyn AnyReader>>,
    /// Peers whose reachability has changed.
    pub(crate) reachability: BTreeMap<NodeId, Reachability>,
    /// What peers have said about how well they could lead.
    pub(crate) reports: Vec<(NodeId, Report)>,
    /// A request to stop the node.
    pub(crate) stop: Option<StopReason>,
    proposal_bytes: usize,
    message_bytes: usize,
}

/// The driver's inbox. Adding work wakes the driver, which drains everything by swapping buffers, so the lock
/// is held only briefly.
pub(crate) struct Inbox {
    limits: Limits,
    /// Each pending proposal holds a clone, so the reference count is the number in flight. It is cloned only
    /// under the lock, so two proposals cannot both take the last slot.
    in_flight: Arc<()>,
    state: Mutex<State>,
}

struct State {
    work: Work,
    hold: Hold,
    waker: Option<Waker>,
    /// Set once new requests are rejected.
    closed: Option<Stopped>,
    /// Set once the driver has ended and nothing is accepted.
    finished: bool,
}

impl Inbox {
    pub(crate) fn new(limits: Limits) -> Self {
        let state =
            State { work: Work::new(), hold: Hold::default(), waker: None, closed: None, finished: false };
        Self { limits, in_flight: Arc::new(()), state: Mutex::new(state) }
    }

    pub(crate) const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Queues a command, unless a bound is reached or the node is stopping.
    pub(crate) fn propose(&self, command: Bytes, mut answer: Responder) -> Result<(), Refusal> {
        let mut state = self.open()?;

        let Limits { pending, proposal_bytes, .. } = self.limits;
        let size = self.limits.size_of(&command)?;
        if self.in_flight() >= pending {
            return Err(Refusal::Overloaded(format!(
                "overloaded: pending proposals would exceed the limit of {pending}"
            )));
        }
        let bytes = state.work.proposal_bytes.saturating_add(size);
        if bytes > proposal_bytes {
            return Err(Refusal::Overloaded(format!(
                "overloaded: bytes waiting to be proposed would exceed the limit of {proposal_bytes}"
            )));
        }

        state.work.proposal_bytes = bytes;
        answer.track(self.in_flight.clone());
        state.work.proposals.push(PendingProposal { command, answer });

        if !state.work.holds_proposals(state.hold) {
            wake(state);
        }
        Ok(())
    }

    /// Queues a read, or refuses it if the node is stopping.
    pub(crate) fn read(&self, read: Box<dyn PendingRead>, consistency: Consistency) {
        let mut state = match self.open() {
            Ok(state) => state,
            Err(refusal) => {
                read.refuse(refusal);
                return;
            }
        };

        let work = &mut state.work;
        let queue = match consistency {
            Consistency::Linearizable => &mut work.reads,
            Consistency::Lease => &mut work.lease_reads,
            Consistency::AtLeast(index) => work.reads_at.entry(index).or_default(),
            Consistency::Stale => &mut work.stale_reads,
        };
        queue.push(read);

        let is_held = consistency == Consistency::Linearizable && state.hold.reads;
        if !is_held {
            wake(state);
        }
    }

    /// Tells the driver that a caller has abandoned a read.
    pub(crate) fn cancel_read(&self) {
        let mut state = self.lock();
        if !state.finished {
            state.work.read_cancelled = true;
            wake(state);
        }
    }

    /// Drops held reads whose callers have gone. Only the driver may call this, so that no drain runs
    /// concurrently.
    pub(crate) fn drop_cancelled_reads(&self) {
        let mut reads = mem::take(&mut self.lock().work.reads);

        // Drop outside the lock: a read may own the node's last handle, whose destructor takes it.
        reads.retain(|read| !read.is_closed());

        // Reads that have arrived meanwhile stay behind the older ones.
        let mut state = self.lock();
        reads.append(&mut state.work.reads);
        state.work.reads = reads;
    }

    /// Queues a status request.
    pub(crate) fn request_status(&self, request: oneshot::Sender<DriverStatus>) -> Result<(), Refusal> {
        let mut state = self.open()?;
        if state.work.status_requests.len() >= self.limits.pending {
            return Err(Refusal::Overloaded("overloaded: too many pending status requests".into()));
        }

        state.work.status_requests.push(request);
        wake(state);
        Ok(())
    }

    /// Queues an admin request.
    pub(crate) fn admin(&self, request: AdminRequest) -> Result<(), Refusal> {
        let mut state = self.open()?;
        if state.work.admin_requests.len() >= self.limits.pending {
            return Err(Refusal::Overloaded("overloaded: too many pending admin requests".into()));
        }

        state.work.admin_requests.push(request);
        wake(state);
        Ok(())
    }

    /// Queues a request to take a snapshot.
    pub(crate) fn snapshot(&self, answer: SnapshotResponder) -> Result<(), Refusal> {
        let mut state = self.open()?;
        if state.work.snapshots.len() >= self.limits.pending {
            return Err(Refusal::Overloaded("overloaded: too many pending snapshot requests".into()));
        }

        state.work.snapshots.push(answer);
        wake(state);
        Ok(())
    }

    /// Queues the result of a snapshot task.
    pub(crate) fn snapshot_event(&self, event: SnapshotEvent) {
        let mut state = self.lock();
        if !state.finished {
            state.work.snapshot_events.push(event);
            wake(state);
        }
    }

    /// Passes on a snapshot that the store has installed. The receipt that follows wakes the driver.
    pub(crate) fn installed(&self, snapshot: Box<dyn AnyReader>) {
        let mut state = self.lock();
        if !state.finished {
            state.work.installed = Some(snapshot);
        }
    }

    /// Records that the transport has lost or regained a peer.
    pub(crate) fn set_reachability(&self, peer: NodeId, change: Reachability) {
        let mut state = self.lock();
        if !state.finished {
            let pending = state.work.reachability.entry(peer).or_insert(change);
            *pending = pending.then(change);
            wake(state);
        }
    }

    /// Queues a peer's report on how well it could lead. Drops it if too many are queued.
    pub(crate) fn report(&self, from: NodeId, report: Report) {
        let mut state = self.lock();
        if !state.finished && state.work.reports.len() < MAX_MESSAGES {
            state.work.reports.push((from, report));
            wake(state);
        }
    }

    /// Queues a message. Returns `false` if it was dropped, which Raft tolerates.
    pub(crate) fn receive(&self, from: NodeId, message: Message) -> bool {
        let weight = weight(&message);
        let mut state = self.lock();
        let bytes = state.work.message_bytes.saturating_add(weight);

        // Votes, heartbeats and replies are small, and appends must not crowd them out. One append of any size fits.
        let bytes_fit = weight == 0 || state.work.message_bytes == 0 || bytes <= self.limits.message_bytes;
        let has_room = bytes_fit && state.work.messages.len() < MAX_MESSAGES;
        if state.finished || !has_room {
            return false;
        }

        state.work.message_bytes = bytes;
        state.work.messages.push((from, message));
        wake(state);
        true
    }

    /// Queues a result from a store worker.
    pub(crate) fn input(&self, input: Input) {
        let mut state = self.lock();
        if !state.finished {
            state.work.inputs.push(input);
            wake(state);
        }
    }

    /// Records that the state machine has applied everything up to `index`.
    pub(crate) fn applied(&self, index: Index) {
        let mut state = self.lock();
        if !state.finished {
            state.work.applied = Some(index);
            wake(state);
        }
    }

    /// Asks the driver to schedule a step of deferred cleanup.
    pub(crate) fn request_cleanup(&self) {
        let mut state = self.lock();
        state.work.cleanup_requested = true;
        wake(state);
    }

    /// Rejects new requests and asks the driver to stop. Rejections carry the first reason given.
    pub(crate) fn stop(&self, why: StopReason) {
        let mut state = self.lock();
        if state.finished {
            return;
        }

        if state.closed.is_none() {
            state.closed = Some(Stopped { why: why.clone() });
        }

        let keeps_queued_reason = match &state.work.stop {
            None => false,
            // Dropping the last handle does not cut a graceful shutdown short, but a failure ends it at once.
            Some(StopReason::Shutdown) => why == StopReason::Dropped,
            // The first failure is final.
            Some(queued) => is_failure(queued),
        };
        if !keeps_queued_reason {
            state.work.stop = Some(why);
        }
        wake(state);
    }

    /// Stops accepting anything, and rejects the requests that are still queued.
    pub(crate) fn close(&self, stopped: &Stopped) {
        let mut state = self.lock();
        state.finished = true;
        state.closed = Some(stopped.clone());
        let work = mem::replace(&mut state.work, Work::new());
        drop(state);

        for proposal in work.proposals {
            proposal.answer.send(Err(Refusal::Stopped(stopped.clone())));
        }
        let reads_at = work.reads_at.into_values().flatten();
        for read in work.reads.into_iter().chain(work.lease_reads).chain(reads_at).chain(work.stale_reads) {
            read.refuse(Refusal::Stopped(stopped.clone()));
        }
        for request in work.admin_requests {
            let _gone = request.answer.send(Err(stopped.clone().into()));
        }
        for answer in work.snapshots {
            let _gone = answer.send(Err(stopped.clone().into()));
        }
    }

    pub(crate) fn depth(&self) -> Depth {
        let state = self.lock();
        Depth {
            proposals: self.in_flight(),
            proposal_bytes: state.work.proposal_bytes,
            messages: state.work.messages.len(),
            message_bytes: state.work.message_bytes,
        }
    }

    /// Returns why requests are rejected, if they are.
    pub(crate) fn closed(&self) -> Option<Stopped> {
        self.lock().closed.clone()
    }

    /// Returns `Ready` if there is work that `hold` does not cover.
    pub(crate) fn poll(&self, context: &Context<'_>, hold: Hold) -> Poll<()> {
        let mut state = self.lock();
        state.hold = hold;
        if !state.work.is_empty_but_for(hold) {
            return Poll::Ready(());
        }

        let is_registered = state.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker()));
        if !is_registered {
            state.waker = Some(context.waker().clone());
        }
        Poll::Pending
    }

    /// Moves the queued work into `work`, which must be empty. Held requests stay, except on shutdown, when
    /// no more can arrive to join them.
    pub(crate) fn take(&self, work: &mut Work) {
        let mut state = self.lock();
        if state.work.stop == Some(StopReason::Shutdown) {
            state.hold = Hold::default();
        }

        // Take everything, and then put back what is held.
        mem::swap(&mut state.work, work);
        if work.holds_proposals(state.hold) {
            mem::swap(&mut state.work.proposals, &mut work.proposals);
            state.work.proposal_bytes = work.proposal_bytes;
        }
        if state.hold.reads {
            mem::swap(&mut state.work.reads, &mut work.reads);
        }
        drop(state);

        // The next drain makes `work` the inbox's buffer again.
        work.proposal_bytes = 0;
        work.message_bytes = 0;
    }

    /// Counts the proposals and reads that a drain would return now.
    pub(crate) fn backlog(&self) -> Backlog {
        let State { work, hold, .. } = &*self.lock();
        Backlog {
            proposals: if work.holds_proposals(*hold) { 0 } else { work.proposals.len() },
            reads: if hold.reads { 0 } else { work.reads.len() },
        }
    }

    /// Returns the number of proposals without an outcome.
    fn in_flight(&self) -> usize {
        Arc::strong_count(&self.in_flight) - 1
    }

    /// Locks the state for a new request, unless the node is stopping.
    fn open(&self) -> Result<MutexGuard<'_, State>, Refusal> {
        let state = self.lock();
        match &state.closed {
            Some(stopped) => Err(Refusal::Stopped(stopped.clone())),
            None => Ok(state),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic under the lock cannot leave the state inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Work {
    pub(crate) const fn new() -> Self {
        Self {
            inputs: Vec::new(),
            applied: None,
            cleanup_requested: false,
            messages: Vec::new(),
            proposals: Vec::new(),
            reads: Vec::new(),
            lease_reads: Vec::new(),
            reads_at: BTreeMap::new(),
            stale_reads: Vec::new(),
            read_cancelled: false,
            status_requests: Vec::new(),
            admin_requests: Vec::new(),
            snapshots: Vec::new(),
            snapshot_events: Vec::new(),
            installed: None,
            reachability: BTreeMap::new(),
            reports: Vec::new(),
            stop: None,
            proposal_bytes: 0,
            message_bytes: 0,
        }
    }

    fn is_empty_but_for(&self, hold: Hold) -> bool {
        self.changes_nothing_but_for(hold) && self.status_requests.is_empty()
    }

    /// Returns whether the work is empty apart from status requests.
    pub(crate) fn changes_nothing(&self) -> bool {
        self.changes_nothing_but_for(Hold::default())
    }

    fn holds_proposals(&self, hold: Hold) -> bool {
        hold.proposals.holds(self.proposals.len(), self.proposal_bytes)
    }

    fn has_proposals_to_drain(&self, hold: Hold) -> bool {
        !self.proposals.is_empty() && !self.holds_proposals(hold)
    }

    /// Considers linearizable reads only, since no others are held.
    fn has_reads_to_drain(&self, hold: Hold) -> bool {
        !hold.reads && !self.reads.is_empty()
    }

    fn changes_nothing_but_for(&self, hold: Hold) -> bool {
        self.inputs.is_empty()
            && self.applied.is_none()
            && !self.cleanup_requested
            && self.messages.is_empty()
            && !self.has_proposals_to_drain(hold)
            && !self.has_reads_to_drain(hold)
            && self.lease_reads.is_empty()
            && self.reads_at.is_empty()
            && self.stale_reads.is_empty()
            && !self.read_cancelled
            && self.admin_requests.is_empty()
            && self.snapshots.is_empty()
            && self.snapshot_events.is_empty()
            && self.reachability.is_empty()
            && self.reports.is_empty()
            && self.stop.is_none()
    }
}

/// Releases the lock and wakes the driver.
fn wake(mut state: MutexGuard<'_, State>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

const fn is_failure(why: &StopReason) -> bool {
    matches!(
        why,
        StopReason::Storage(_)
            | StopReason::Restore { .. }
            | StopReason::StateMachine { .. }
            | StopReason::Panicked { .. }
    )
}

/// Returns the bytes charged for a queued message. One without entries is free: only [`MAX_MESSAGES`] limits those.
fn weight(message: &Message) -> usize {
    let Body::Append { entries, .. } = &message.body else { return 0 };
    match entries.iter().map(Run::bytes).sum() {
        0 => 0,
        bytes => MESSAGE_OVERHEAD + bytes,
    }
}

#[cfg(all(test, feature = "shuttle"))]
mod races;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{request::hold::HoldProposals, telemetry::trace::Stages};
    use quorate_core::{LogId, Term};

    fn inbox() -> Inbox {
        Inbox::new(Limits { pending: 3, proposal_bytes: 100, message_bytes: 1000 })
    }

    fn append(bytes: usize) -> Message {
        let entries =
            Run::commands(Term(1), Index(1), &[vec![0; bytes - ENTRY_HEADER]]).into_iter().collect();
        Message { term: Term(1), body: Body::Append { prev: LogId::ZERO, commit: Index(0), entries } }
    }

    fn propose(inbox: &Inbox, bytes: usize) -> Result<(), Refusal> {
        inbox.propose(
            Bytes::from(vec![0; bytes - ENTRY_HEADER]),
            Responder::new(oneshot::channel().0, Stages::none()),
        )
    }

    #[test]
    fn drops_messages_beyond_its_bounds_until_drained() {
        let (inbox, from) = (inbox(), NodeId(2));
        assert!(inbox.receive(from, append(5000)), "a single one always has room, or it would never come");
        assert!(!inbox.receive(from, append(5)));
        let mut work = Work::new();
        inbox.take(&mut work);
        assert_eq!(work.messages.len(), 1);
        work.messages.clear();
        let taken = (0..10).filter(|_| inbox.receive(from, append(300))).count();
        assert_eq!(taken, 2, "each weighs 300 and some");
        inbox.take(&mut work);
        work.messages.clear();
        let small = Inbox::new(Limits { message_bytes: usize::MAX, ..inbox.limits });
        let taken = (0..2 * MAX_MESSAGES).filter(|_| small.receive(from, append(5))).count();
        assert_eq!(taken, MAX_MESSAGES);
    }

    #[test]
    fn appends_and_other_messages_do_not_crowd_each_other_out() {
        let inbox = Inbox::new(Limits { message_bytes: 1, ..inbox().limits });
        let vote = || Message { term: Term(1), body: Body::VoteReply { granted: true, commit: LogId::ZERO } };

        for message in [vote(), append(5000), vote(), vote()] {
            assert!(inbox.receive(NodeId(2), message));
        }
    }

    #[test]
    fn drained_proposals_count_against_the_bound() {
        let inbox = inbox();
        assert_eq!(propose(&inbox, 101), Err(Refusal::TooBig { bytes: 101, bound: 100 }));
        assert_eq!(propose(&inbox, 60), Ok(()));
        assert!(matches!(propose(&inbox, 41), Err(Refusal::Overloaded(_))));
        assert_eq!(propose(&inbox, 40), Ok(()));
        let mut work = Work::new();
        inbox.take(&mut work);
        assert_eq!(work.proposals.len(), 2);
        assert_eq!(propose(&inbox, 40), Ok(()));
        assert!(matches!(propose(&inbox, 40), Err(Refusal::Overloaded(_))), "two are held, one waits");
        assert_eq!(inbox.depth().proposals, 3);
        // A slot is free as soon as its proposal is answered or dropped, without another drain.
        let [first, second] = <[_; 2]>::try_from(work.proposals).ok().unwrap();
        first.answer.send(Ok((Index(1), Bytes::new().into())));
        assert_eq!((inbox.depth().proposals, propose(&inbox, 30)), (2, Ok(())));
        drop(second);
        assert_eq!((inbox.depth().proposals, propose(&inbox, 30)), (2, Ok(())));
        assert!(matches!(propose(&inbox, 10), Err(Refusal::Overloaded(_))));
    }

    #[test]
    fn held_requests_do_not_wake_the_driver() {
        let inbox = inbox();
        let context = Context::from_waker(Waker::noop());
        let hold = Hold { proposals: HoldProposals::UntilReleased, reads: true };
        assert!(inbox.poll(&context, hold).is_pending());
        assert_eq!(propose(&inbox, 60), Ok(()));
        assert!(inbox.poll(&context, hold).is_pending());
        inbox.applied(Index(1));
        assert!(inbox.poll(&context, hold).is_ready());
        let mut work = Work::new();
        inbox.take(&mut work);
        assert!(work.proposals.is_empty() && inbox.backlog() == Backlog::default());
        assert!(matches!(propose(&inbox, 41), Err(Refusal::Overloaded(_))), "its bytes still wait");
        assert!(inbox.poll(&context, Hold::default()).is_ready());
        assert_eq!(inbox.backlog(), Backlog { proposals: 1, reads: 0 });
        inbox.take(&mut work);
        assert_eq!((work.proposals.len(), propose(&inbox, 41)), (1, Ok(())));
    }

    #[test]
    fn a_full_batch_wakes_the_driver() {
        let inbox = Inbox::new(Limits { proposal_bytes: 1 << 20, ..inbox().limits });
        let hold = Hold { proposals: HoldProposals::UntilFull, reads: false };
        assert!(inbox.poll(&Context::from_waker(Waker::noop()), hold).is_pending());
        let wakes = |size| propose(&inbox, size).is_ok() && inbox.lock().waker.is_none();
        assert_eq!([wakes(100), wakes(70_000)], [false, true]);
    }

    #[test]
    fn rejects_requests_after_stop_and_messages_after_close() {
        let inbox = inbox();
        let (answer, mut outcome) = oneshot::channel();
        assert_eq!(inbox.propose(Bytes::new(), Responder::new(answer, Stages::none())), Ok(()));
        inbox.stop(StopReason::Shutdown);
        let stopped = Stopped { why: StopReason::Shutdown };
        assert_eq!(propose(&inbox, 10), Err(Refusal::Stopped(stopped.clone())));
        assert!(inbox.receive(NodeId(2), append(10)), "the node goes on until it is done");
        inbox.close(&stopped);
        assert!(!inbox.receive(NodeId(2), append(10)));
        assert_eq!(
            outcome.try_recv().map(Result::err),
            Ok(Some(Refusal::Stopped(stopped))),
            "it was never taken up"
        );
        let mut work = Work::new();
        inbox.take(&mut work);
        assert!(work.changes_nothing());
    }

    #[test]
    fn a_disconnect_is_reported_after_a_reconnect() {
        use Reachability::{Ended, Reachable, Reconnected, Unreachable};
        let reachability = |events: &[Reachability]| {
            let inbox = inbox();
            events.iter().for_each(|change| inbox.set_reachability(NodeId(2), *change));
            inbox.lock().work.reachability[&NodeId(2)]
        };
        assert_eq!(reachability(&[Unreachable]), Unreachable);
        assert_eq!(reachability(&[Reachable]), Reachable);
        assert_eq!(reachability(&[Reachable, Reachable]), Reachable);
        assert_eq!(reachability(&[Reachable, Unreachable]), Unreachable);
        assert_eq!(reachability(&[Unreachable, Reachable]), Reconnected);
        assert_eq!(reachability(&[Unreachable, Reachable, Reachable]), Reconnected);
        assert_eq!(reachability(&[Unreachable, Reachable, Unreachable]), Unreachable);
        assert_eq!(reachability(&[Unreachable, Ended, Unreachable]), Ended);
        assert_eq!(reachability(&[Unreachable, Ended, Reachable]), Reconnected);
    }

    #[test]
    fn failure_overrides_a_shutdown_and_is_final() {
        let inbox = inbox();
        let taken = |why: StopReason| {
            inbox.stop(why);
            inbox.lock().work.stop.clone().unwrap()
        };
        let failed = StopReason::Storage("full".into());
        assert_eq!(taken(StopReason::Shutdown), StopReason::Shutdown);
        assert_eq!(taken(failed.clone()), failed);
        assert_eq!(taken(StopReason::Dropped), failed);
    }
}
