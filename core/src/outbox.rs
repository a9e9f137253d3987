//! The action queue, and the persist-before-send rule.
//!
//! A message is never sent before the state that it claims is durable (dissertation 3.8, 10.2.1). The driver
//! does not have to order sends after writes, because the outbox parks such a message until the write
//! completes.
//!
//! A parked message waits for a write's sequence number, never for a log index, because truncation reuses
//! indexes. When term 2's write of entries 5..8 completes, it must not release term 3's acknowledgement of
//! different entries 5'..8'.

use alloc::{boxed::Box, collections::VecDeque};
use core::mem::{discriminant, take};

use crate::{
    Action, Apply, Body, Claims, Done, Event, Few, GroupId, HardState, Incarnation, Index, Message, NodeId,
    Outcome, Rebase, Receipt, Rejected, Run, Term, Tokens, Write, WriteSeq,
    backlog::Backlog,
    collections::{queue::Queue, ring::Ring},
    log::Log,
};

/// The maximum number of parked messages. Further ones are dropped, as the network might drop them.
const MAX_PARKED: usize = 256;

#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Outbox {
    group: GroupId,
    incarnation: Incarnation,
    actions: Ring<Action>,
    /// The write being assembled. Each step emits at most one.
    draft: Option<Draft>,
    /// The newest write emitted.
    issued: WriteSeq,
    /// The newest write known to be durable.
    persisted: WriteSeq,
    /// The newest write that contains the term and vote.
    hard_state_seq: WriteSeq,
    /// Writes in flight, with the size of their entries.
    writes: Backlog<WriteSeq>,
    parked: Queue<Parked>,
    owed: Option<Owed>,
}

/// The changes that the current step has made to durable state.
#[derive(Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
struct Draft {
    hard_state: Option<HardState>,
    rebase: Option<Box<Rebase>>,
    truncate: Option<Index>,
    entries: Few<Run>,
}

/// A message that waits for a write.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
struct Parked {
    seq: WriteSeq,
    to: NodeId,
    message: Message,
}

/// An append acknowledgement that is sent incrementally as the log becomes durable.
///
/// It is not parked as a message. Under load, each append arrives before the previous one is durable, so the
/// newest acknowledgement would always be waiting and none would be sent. Instead, each completed write
/// acknowledges the prefix that is durable so far, which the log tracks by write.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
struct Owed {
    to: NodeId,
    up_to: Index,
    /// The index acknowledged so far.
    said: Index,
}

impl Outbox {
    pub(crate) fn new(group: GroupId, incarnation: Incarnation) -> Self {
        Self {
            group,
            incarnation,
            actions: Ring::new(),
            draft: None,
            issued: WriteSeq(0),
            persisted: WriteSeq(0),
            hard_state_seq: WriteSeq(0),
            writes: Backlog::new(),
            parked: Queue::new(),
            owed: None,
        }
    }

    #[inline]
    pub(crate) fn poll(&mut self) -> Option<Action> {
        self.actions.pop()
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.actions.len()
    }

    pub(crate) const fn unpersisted_bytes(&self) -> usize {
        self.writes.bytes()
    }

    #[cfg(feature = "replay")]
    pub(crate) const fn writes(&self) -> (WriteSeq, WriteSeq) {
        (self.issued, self.persisted)
    }

    pub(crate) fn parked(&self) -> usize {
        self.parked.len().saturating_add(usize::from(self.owed.is_some()))
    }

    /// Emits an action that does not depend on durable state.
    pub(crate) fn emit(&mut self, action: Action) {
        debug_assert!(!matches!(action, Action::Send { .. }), "messages leave by `send`");
        self.actions.reserve();
        self.actions.put(action);
    }

    /// Hands entries to the state machine.
    #[inline(always)]
    pub(crate) fn apply(&mut self, entries: Few<Run>, done: Few<Done>) {
        self.actions.reserve();
        self.actions.put(Action::Apply(Apply { entries, done }));
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.emit(Action::Event(event));
    }

    pub(crate) fn resolve(&mut self, tokens: Tokens, outcome: Outcome) {
        self.emit(Action::Resolve { tokens, outcome });
    }

    /// Sends a message now, or parks it until its claims are durable. Every `Action::Send` originates here.
    // Inlined, so that a message's claims are computed at compile time where it is constructed.
    #[inline(always)]
    pub(crate) fn send(&mut self, to: NodeId, message: Message, log: &Log) {
        match self.required_write(message.claims(), log) {
            None => {
                self.actions.reserve();
                self.actions.put(Action::Send { to, message });
            }
            Some(seq) => self.park(Parked { seq, to, message }),
        }
    }

    /// Acknowledges entries up to `up_to` as they become durable.
    #[inline(always)]
    pub(crate) fn acknowledge(&mut self, to: NodeId, term: Term, up_to: Index, log: &Log) {
        if up_to <= log.durable() {
            let message = Message { term, body: Body::Appended { up_to } };
            self.send(to, message, log);
            return;
        }

        let owed = match self.owed {
            // Entries that matched the leader are never truncated within its term, so the highest index
            // covers the rest.
            Some(earlier) if earlier.to == to => Owed { up_to: earlier.up_to.max(up_to), ..earlier },
            Some(_) | None => Owed { to, up_to, said: log.durable() },
        };
        self.owed = Some(owed);
    }

    /// Returns the write that `claims` depends on; `None` if everything claimed is durable.
    #[inline(always)]
    pub(crate) fn required_write(&self, claims: Claims, log: &Log) -> Option<WriteSeq> {
        let awaits_hard_state = claims.hard_state && self.hard_state_seq > self.persisted;
        let hard_state_write = awaits_hard_state.then_some(self.hard_state_seq);
        let log_write = claims.log.and_then(|index| log.required_write(index));

        // Writes complete in order, so the later one covers both. `None` is less than any write.
        hard_state_write.max(log_write)
    }

    /// Returns whether the term and vote are durable.
    pub(crate) fn is_hard_state_durable(&self) -> bool {
        self.hard_state_seq <= self.persisted
    }

    /// Returns whether write `seq` is durable.
    pub(crate) fn is_durable(&self, seq: WriteSeq) -> bool {
        seq <= self.persisted
    }

    /// Holds a message back until its write completes. Keeps one message per peer and kind.
    #[cold]
    fn park(&mut self, parked: Parked) {
        let kind = discriminant(&parked.message.body);
        let same_peer_and_kind =
            |other: &&mut Parked| other.to == parked.to && discriminant(&other.message.body) == kind;
        let Some(older) = self.parked.iter_mut().find(same_peer_and_kind) else {
            if self.parked.len() < MAX_PARKED {
                self.parked.push_back(parked);
            }
            return;
        };

        // The reply to a delayed duplicate must not replace a reply that acknowledges more.
        let older_is_ahead = match (&older.message.body, &parked.message.body) {
            (Body::HeartbeatReply { round: older, .. }, Body::HeartbeatReply { round, .. }) => older > round,
            (Body::Appended { up_to: older }, Body::Appended { up_to }) => older > up_to,
            _ => false,
        };
        if !older_is_ahead {
            // Replace the write too: the new message may claim what only a later write makes durable.
            *older = parked;
        }
    }

    /// Drops all parked messages. They are obsolete once the term changes.
    pub(crate) fn forget_parked(&mut self) {
        self.parked.clear();
        self.owed = None;
    }

    /// Drops parked vote requests when a candidacy ends. They should win no more votes, and the log that they
    /// advertise may be truncated.
    pub(crate) fn forget_candidacy(&mut self) {
        // `retain` would allocate an empty `Queue`.
        if !self.parked.is_empty() {
            self.parked.retain(|parked| !matches!(parked.message.body, Body::Vote { .. }));
        }
    }

    /// Returns the sequence number that this step's write will have.
    pub(crate) const fn draft_seq(&self) -> WriteSeq {
        self.issued.next()
    }

    /// Adds the term and vote to this step's write. Messages that claim them wait for it from now on.
    pub(crate) fn write_hard_state(&mut self, hard_state: HardState) {
        self.draft.get_or_insert_default().hard_state = Some(hard_state);
        self.hard_state_seq = self.draft_seq();
    }

    /// A rebase must be the only change to the log in its step.
    pub(crate) fn write_rebase(&mut self, rebase: Rebase) {
        self.draft.get_or_insert_default().rebase = Some(Box::new(rebase));
    }

    /// A truncation must precede any append in the same step.
    pub(crate) fn write_truncate(&mut self, from: Index) {
        let draft = self.draft.get_or_insert_default();
        debug_assert!(draft.entries.is_empty(), "a step truncates before it appends");
        draft.truncate = Some(from);
    }

    #[inline]
    pub(crate) fn write_entries(&mut self, run: Run) {
        self.draft.get_or_insert_default().entries.push(run);
    }

    /// Ends a step by emitting its term, vote, truncation and entries as one atomic write.
    #[inline]
    pub(crate) fn flush(&mut self) {
        if self.draft.is_some() {
            self.emit_write();
        }
    }

    #[inline(never)]
    fn emit_write(&mut self) {
        let Some(draft) = &self.draft else { return };
        let seq = self.draft_seq();
        self.writes.push(seq, draft.entries.bytes());
        self.actions.reserve();

        // Take the draft only now, with no calls left that could unwind, so that it is moved just once.
        let Some(Draft { hard_state, rebase, truncate, entries }) = self.draft.take() else {
            return;
        };
        self.issued = seq;
        self.set_idle(false);

        let receipt = Receipt { group: self.group, incarnation: self.incarnation, first: seq, last: seq };
        self.actions.put(Action::Write(Write { hard_state, rebase, truncate, entries, receipt }));
    }

    /// Checks that `receipt` belongs to this incarnation and is the next one expected.
    #[inline]
    pub(crate) fn check(&self, receipt: &Receipt) -> Result<(), Rejected> {
        // Sequence numbers start again in each incarnation of each group (contract rule 7).
        let is_ours = receipt.group == self.group && receipt.incarnation == self.incarnation;
        // Skipping a write would release the messages that wait for it (contract rule 6).
        let is_next = receipt.first == self.persisted.next();
        // A merged receipt covers a range of writes, all of which must have been emitted.
        let was_issued = receipt.last <= self.issued && receipt.first <= receipt.last;

        if is_ours && is_next && was_issued { Ok(()) } else { Err(Rejected::StaleReceipt) }
    }

    /// Marks all writes up to `seq` as durable, and releases the messages that waited for them.
    #[inline]
    pub(crate) fn persisted(&mut self, seq: WriteSeq, term: Term, log: &Log) {
        self.persisted = seq;
        self.writes.done(seq);

        if !self.parked.is_empty() {
            self.unpark(seq);
        }

        // Acknowledge the prefix that is durable so far. The rest stays owed.
        if let Some(owed) = self.owed {
            let up_to = owed.up_to.min(log.durable());
            let owes_more = up_to < owed.up_to;
            self.owed = owes_more.then_some(Owed { said: up_to, ..owed });

            // A write without entries, for example, leaves nothing new to acknowledge.
            let has_advanced = up_to > owed.said;
            if has_advanced {
                self.send(owed.to, Message { term, body: Body::Appended { up_to } }, log);
            }
        }
    }

    /// Sends the parked messages that wait for write `seq` or an earlier one.
    #[cold]
    #[inline(never)]
    fn unpark(&mut self, seq: WriteSeq) {
        let all = take(&mut *self.parked);
        let (ready, waiting): (VecDeque<_>, _) = all.into_iter().partition(|parked| parked.seq <= seq);
        *self.parked = waiting;

        for Parked { to, message, .. } in ready {
            self.actions.reserve();
            self.actions.put(Action::Send { to, message });
        }
    }

    /// Releases spare capacity. Returns whether no write is in flight.
    pub(crate) fn shrink(&mut self) -> bool {
        self.writes.shrink();
        self.parked.shrink();
        self.writes.is_empty()
    }

    /// Sets whether the node is idle. While it is, the action queue frees its buffer whenever it is drained.
    /// This concerns memory only, and is not quiescence.
    pub(crate) const fn set_idle(&mut self, idle: bool) {
        self.actions.set_idle(idle);
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.actions.is_idle()
    }

    /// Discards the draft and all parked messages after a storage failure.
    pub(crate) fn stop(&mut self) {
        self.draft = None;
        self.forget_parked();
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::{LogId, Membership, Recovered};

    /// A node whose log is durable up to index 9 and whose term is still being written.
    fn writing() -> (Outbox, Log) {
        let fresh = Recovered::fresh(Incarnation(1), Membership::of_voters([NodeId(1)]));
        let log = Log::new(&Recovered { last: Index(9), ..fresh }, 0);
        let mut outbox = Outbox::new(GroupId(0), Incarnation(1));
        outbox.write_hard_state(HardState { term: Term(2), vote: None });
        outbox.flush();
        (outbox, log)
    }

    /// Sends `bodies` to one peer while the term is being written, and returns what is released afterwards.
    fn sent(bodies: impl IntoIterator<Item = Body>) -> Vec<Body> {
        let (mut outbox, log) = writing();
        assert!(!outbox.is_hard_state_durable() && matches!(outbox.poll(), Some(Action::Write(_))));
        for body in bodies {
            outbox.send(NodeId(2), Message { term: Term(2), body }, &log);
        }
        assert_eq!((outbox.len(), outbox.parked()), (0, 1));
        outbox.persisted(WriteSeq(1), Term(2), &log);
        let mut bodies = Vec::new();
        while let Some(Action::Send { message, .. }) = outbox.poll() {
            bodies.push(message.body);
        }
        bodies
    }

    #[test]
    fn parked_replies_coalesce_to_the_most_advanced() {
        let reply = |round, asleep| Body::HeartbeatReply { round, asleep };
        assert_eq!(sent([reply(5, false), reply(4, true)]), [reply(5, false)], "a late duplicate's");
        assert_eq!(sent([reply(5, false), reply(6, false)]), [reply(6, false)]);
        assert_eq!(sent([reply(5, false), reply(5, true)]), [reply(5, true)], "it fell asleep meanwhile");
        let appended = |up_to| Body::Appended { up_to: Index(up_to) };
        assert_eq!(sent([appended(5), appended(4)]), [appended(5)]);
        assert_eq!(sent([appended(5), appended(6)]), [appended(6)]);
    }

    #[test]
    fn messages_wait_until_the_entries_they_cover_are_durable() {
        let (mut outbox, mut log) = writing();
        outbox.persisted(WriteSeq(1), Term(2), &log);
        log.append(Run::noop(Term(2), Index(10)), WriteSeq(2));
        for (body, waits) in [
            (Body::Appended { up_to: Index(9) }, 0),
            (Body::Appended { up_to: Index(10) }, 1),
            (Body::TimeoutNow, 1),
            (Body::Vote { last: log.last(), commit: LogId::ZERO, transfer: false }, 2),
        ] {
            outbox.send(NodeId(2), Message { term: Term(2), body }, &log);
            assert_eq!(outbox.parked(), waits);
        }
    }

    #[test]
    fn acknowledges_each_durable_prefix_once() {
        let (mut outbox, mut log) = writing();
        assert!(matches!(outbox.poll(), Some(Action::Write(_))));
        outbox.persisted(WriteSeq(1), Term(2), &log);
        // Write 3, between these two, has no entries.
        for (index, seq) in [(10, 2), (11, 4)] {
            log.append(Run::noop(Term(2), Index(index)), WriteSeq(seq));
        }
        outbox.acknowledge(NodeId(2), Term(2), Index(11), &log);
        for (seq, said) in [(2, Some(10)), (3, None), (4, Some(11)), (5, None)] {
            log.persisted(WriteSeq(seq));
            outbox.persisted(WriteSeq(seq), Term(2), &log);
            let sent = outbox.poll().and_then(|action| {
                let Action::Send { message: Message { body: Body::Appended { up_to }, .. }, .. } = action
                else {
                    return None;
                };
                Some(up_to.0)
            });
            assert_eq!(sent, said, "after write {seq}");
        }
    }

    #[test]
    fn parked_messages_are_bounded() {
        let (mut outbox, log) = writing();
        for to in 2..1000 {
            outbox.send(NodeId(to), Message { term: Term(2), body: Body::TimeoutNow }, &log);
        }
        assert_eq!(outbox.parked(), MAX_PARKED);
    }

    #[test]
    fn rejects_duplicate_out_of_order_and_foreign_receipts() {
        let (mut outbox, log) = writing();
        for _ in 0..2 {
            outbox.write_hard_state(HardState { term: Term(3), vote: None });
            outbox.flush();
        }
        let receipt = |group, life, first, last| Receipt {
            group: GroupId(group),
            incarnation: Incarnation(life),
            first: WriteSeq(first),
            last: WriteSeq(last),
        };
        outbox.persisted(WriteSeq(1), Term(3), &log);
        for stale in [
            receipt(1, 1, 2, 2),
            receipt(0, 2, 2, 2),
            receipt(0, 1, 1, 2),
            receipt(0, 1, 3, 3),
            receipt(0, 1, 2, 4),
            receipt(0, 1, 2, 1),
        ] {
            assert_eq!(outbox.check(&stale), Err(Rejected::StaleReceipt), "{stale:?}");
        }
        assert_eq!(outbox.check(&receipt(0, 1, 2, 3)), Ok(()));
    }

    #[test]
    fn emits_no_writes_or_messages_after_a_storage_failure() {
        let (mut outbox, log) = writing();
        assert!(!outbox.shrink(), "a write is under way");
        outbox.send(NodeId(2), Message { term: Term(2), body: Body::TimeoutNow }, &log);
        outbox.write_hard_state(HardState { term: Term(3), vote: None });
        outbox.stop();
        outbox.flush();
        outbox.persisted(WriteSeq(1), Term(2), &log);
        let actions: Vec<_> = core::iter::from_fn(|| outbox.poll()).collect();
        assert!(matches!(actions[..], [Action::Write(_)]), "the one of before alone: {actions:?}");
        assert!(outbox.shrink());
    }
}
