//! Hands committed entries to the state machine, in order and with backpressure.

use alloc::boxed::Box;
use core::mem::take;

use crate::{
    Action, Config, Done, Few, Index, Load, LoadId, Outcome, Rejected, Run, Snapshot, Token, Tokens,
    backlog::Backlog,
    collections::{fifo::Fifo, queue::Queue},
    log::{Log, Read},
    outbox::Outbox,
    raft::RequestIds,
};

/// Tracks the entries handed to the state machine, and the proposals and reads that wait for them.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Applying {
    /// The last index handed to the state machine.
    handed: Index,
    /// lastApplied: the last index that the state machine has reported as applied.
    applied: Index,
    /// Batches handed out but not yet applied.
    inflight: Backlog<Index>,
    /// The pending read of entries that are no longer cached.
    load: Option<LoadId>,
    /// An installed snapshot, to be restored once its write is durable.
    restore: Option<Box<Snapshot>>,
    /// Local proposals that have not been handed out, in index order.
    proposed: Fifo<Done>,
    /// Confirmed reads that wait for their read index to be handed out, in index order.
    reads: Queue<(Index, Tokens)>,
    /// `ReadKind::AtLeast` reads, whose index may never be reached.
    at_least: Queue<(Index, Tokens)>,
}

impl Applying {
    pub(crate) const fn new(applied: Index) -> Self {
        Self {
            handed: applied,
            applied,
            inflight: Backlog::new(),
            load: None,
            restore: None,
            proposed: Fifo::new(),
            reads: Queue::new(),
            at_least: Queue::new(),
        }
    }

    pub(crate) const fn applied(&self) -> Index {
        self.applied
    }

    pub(crate) const fn handed(&self) -> Index {
        self.handed
    }

    pub(crate) fn reads(&self) -> usize {
        self.reads.len()
    }

    pub(crate) fn reads_at_least(&self) -> usize {
        self.at_least.len()
    }

    /// Returns the number of unresolved tokens.
    pub(crate) fn pending(&self) -> u64 {
        let proposals = self.proposed.iter().fold(0_u64, |sum, done| sum.saturating_add(done.tokens.count));
        proposals.saturating_add(self.reads.len() as u64).saturating_add(self.at_least.len() as u64)
    }

    /// Records proposals that were appended from index `first` on.
    #[inline]
    pub(crate) fn propose(&mut self, first: Index, tokens: Tokens) {
        self.proposed.push(Done { first, tokens });
    }

    /// On loss of leadership, resolves uncommitted proposals as unknown: a later leader may or may not commit
    /// them. Committed proposals are still handed out.
    pub(crate) fn abandon_uncommitted(&mut self, commit: Index, outbox: &mut Outbox) {
        while let Some(newest) = self.proposed.pop_last() {
            let (committed, uncommitted) = split(newest, commit);
            if let Some(uncommitted) = uncommitted {
                outbox.resolve(uncommitted.tokens, Outcome::Unknown);
            }

            // Proposals are in index order, so all earlier ones are committed too.
            if let Some(committed) = committed {
                self.proposed.push(committed);
                break;
            }
        }
    }

    /// Resolves everything as unknown, because nothing more will be handed out.
    pub(crate) fn abandon(&mut self, outbox: &mut Outbox) {
        self.abandon_proposals(outbox);

        let reads = take(&mut self.reads);
        let at_least = take(&mut self.at_least);
        for (_, tokens) in reads.iter().chain(at_least.iter()) {
            outbox.resolve(*tokens, Outcome::Unknown);
        }

        self.load = None;
        self.restore = None;
    }

    /// Resolves all proposals that have not been handed out as unknown.
    fn abandon_proposals(&mut self, outbox: &mut Outbox) {
        for done in self.proposed.iter() {
            outbox.resolve(done.tokens, Outcome::Unknown);
        }
        self.proposed.clear();
    }

    /// Returns whether entries are being applied or proposals are pending.
    pub(crate) const fn is_busy(&self) -> bool {
        !self.inflight.is_empty() || !self.proposed.is_empty()
    }

    /// Releases spare capacity.
    pub(crate) fn shrink(&mut self) {
        self.inflight.shrink();
        self.proposed.shrink();
        self.reads.shrink();
        self.at_least.shrink();
    }

    /// Resolves a confirmed read once `index` has been handed out.
    pub(crate) fn confirm(&mut self, token: Token, index: Index, outbox: &mut Outbox) {
        insert_read(&mut self.reads, index, token);
        self.release_reads(outbox);
    }

    /// Resolves a `ReadKind::AtLeast` read once `index` has been handed out.
    pub(crate) fn read_at_least(&mut self, token: Token, index: Index, outbox: &mut Outbox) {
        insert_read(&mut self.at_least, index, token);
        self.release_reads(outbox);
    }

    /// Ends the reads whose index is beyond `commit`. The leader that confirmed them is gone, and the entries
    /// that they need may never arrive.
    pub(crate) fn end_reads_beyond(&mut self, commit: Index, outcome: Outcome, outbox: &mut Outbox) {
        while let Some((index, tokens)) = self.reads.back().copied()
            && index > commit
        {
            self.reads.pop_back();
            outbox.resolve(tokens, outcome);
        }
    }

    /// Cancels a pending `ReadKind::AtLeast` read.
    pub(crate) fn cancel_read(&mut self, token: Token, outbox: &mut Outbox) {
        if let Some(at) = self.at_least.iter().position(|(_, tokens)| tokens.first == token) {
            self.at_least.remove(at);
            outbox.resolve(Tokens::one(token), Outcome::Refused { leader: None });
        }
    }

    /// Replaces all entries not yet handed out with a snapshot. Pending local proposals resolve as unknown:
    /// the snapshot contains their effects, but not their replies.
    pub(crate) fn install(&mut self, snapshot: Box<Snapshot>, outbox: &mut Outbox) {
        self.load = None;
        self.restore = Some(snapshot);
        self.abandon_proposals(outbox);
    }

    /// Hands out an installed snapshot if it is durable. Like an entry, it must not reach the state machine
    /// sooner (contract rule 12).
    fn restore_if_durable(&mut self, log: &Log, outbox: &mut Outbox) {
        let durable_snapshot = self.restore.take_if(|snapshot| snapshot.last.index <= log.durable());
        let Some(snapshot) = durable_snapshot else { return };

        // The restore is in flight like a batch, but has no bytes to count against the apply limit.
        self.handed = snapshot.last.index;
        self.inflight.push(self.handed, 0);
        outbox.emit(Action::Restore(snapshot));

        self.release_reads(outbox);
    }

    /// Hands out entries that are committed and locally durable (contract rule 12), up to the apply limit.
    #[inline]
    pub(crate) fn advance(
        &mut self,
        commit: Index,
        log: &Log,
        outbox: &mut Outbox,
        request_ids: &mut RequestIds,
        config: &Config,
    ) {
        if self.restore.is_some() {
            self.restore_if_durable(log, outbox);
        }
        // The entries after a snapshot apply to its state, so they wait until it has been handed out.
        if self.restore.is_some() {
            return;
        }

        // Entries are handed out in order, so a pending load holds back all that follow it.
        let end = commit.min(log.durable());
        while self.handed < end && self.load.is_none() {
            let room = config.max_applying_bytes.saturating_sub(self.inflight.bytes());
            if room == 0 {
                break;
            }

            let first = self.handed.next();
            match log.read(first, end, room) {
                Read::Cached(entries) => self.hand_out(entries, outbox),
                Read::NotCached => {
                    let id = LoadId(request_ids.next());
                    self.load = Some(id);
                    outbox.emit(Action::Load(Load { id, first, last: end, max_bytes: room }));
                }
            }
        }
    }

    /// Returns whether `id` is the pending load.
    pub(crate) fn awaits(&self, id: LoadId) -> bool {
        self.load == Some(id)
    }

    /// Returns the index at which the entries of the pending load must start.
    pub(crate) const fn load_first(&self) -> Index {
        self.handed.next()
    }

    /// Hands out loaded entries. The caller has checked that they match the log and are committed.
    pub(crate) fn on_loaded(&mut self, entries: Few<Run>, outbox: &mut Outbox) {
        self.load = None;
        self.hand_out(entries, outbox);
    }

    /// Records that the state machine has applied up to `up_to`.
    ///
    /// # Errors
    /// If that index was not handed out, or is below the applied index.
    #[inline]
    pub(crate) fn on_applied(&mut self, up_to: Index) -> Result<(), Rejected> {
        // The applied index bounds compaction, so a wrong one could remove entries that were never applied.
        let is_beyond_handed = up_to > self.handed;
        let goes_backwards = up_to < self.applied;
        if is_beyond_handed || goes_backwards {
            return Err(Rejected::BadApplied { up_to, handed: self.handed });
        }

        self.applied = up_to;
        self.inflight.done(up_to);
        Ok(())
    }

    /// Hands a batch to the state machine, with the tokens of the local proposals in it.
    #[inline]
    fn hand_out(&mut self, entries: Few<Run>, outbox: &mut Outbox) {
        let Some(last) = entries.last().map(Run::last) else {
            return;
        };
        self.handed = last;
        self.inflight.push(last, entries.bytes());

        let mut done = Few::new();
        while let Some(oldest) = self.proposed.first()
            && oldest.first <= last
        {
            // The batch may end inside a range of proposals. The rest of the range waits for a later batch.
            let (included, rest) = split(oldest, last);
            match rest {
                Some(rest) => self.proposed.replace_first(rest),
                None => self.proposed.pop_first(),
            }
            if let Some(included) = included {
                done.push(included);
            }
        }
        outbox.apply(entries, done);

        if !self.reads.is_empty() || !self.at_least.is_empty() {
            self.release_reads(outbox);
        }
    }

    /// Resolves the reads whose index has been handed out. A read must see the state at that index or a later
    /// one (dissertation 6.4).
    fn release_reads(&mut self, outbox: &mut Outbox) {
        for waiting in [&mut self.reads, &mut self.at_least] {
            while let Some((index, tokens)) = waiting.front().copied()
                && index <= self.handed
            {
                waiting.pop_front();
                outbox.resolve(tokens, Outcome::Read { index });
            }
        }
    }
}

/// Inserts a read in index order. A later read may need a lower index.
fn insert_read(reads: &mut Queue<(Index, Tokens)>, index: Index, token: Token) {
    let at = reads.partition_point(|(other, _)| *other <= index);
    reads.insert(at, (index, Tokens::one(token)));
}

/// Splits a range of proposals into those up to `last` and those after it. An empty part is `None`.
fn split(done: Done, last: Index) -> (Option<Done>, Option<Done>) {
    let count = last.next().since(done.first).min(done.tokens.count);
    let before = Done { tokens: Tokens { count, ..done.tokens }, ..done };

    // Consecutive entries have consecutive tokens, so both advance by `count`.
    let first = Token(done.tokens.first.0.wrapping_add(count));
    let after = Done {
        first: done.first.plus(count),
        tokens: Tokens { first, count: done.tokens.count.saturating_sub(count) },
    };

    let before = (before.tokens.count > 0).then_some(before);
    let after = (after.tokens.count > 0).then_some(after);
    (before, after)
}
