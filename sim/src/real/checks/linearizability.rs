//! Checks the replicas and clients of one group against a single sequence of commands.
//!
//! The first replica to apply something at a position defines the sequence, and a reference state machine that is
//! never snapshotted applies it too. Clients tag each command with the number of its call, so the ledger knows where
//! each call took effect. The history is linearizable if every call takes effect no earlier than those that
//! returned before it began, with the reply that the reference gives there.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quorate_core::{Entry, EntryKind, GroupId, Index, Membership, NodeId, StateMachine as _};

use crate::{
    Count,
    check::violation::{Broken, Verdict, ensure},
    real::env::{Run, lock},
    workload::{
        Checker, Completed, History, Replica,
        user::{Boxed, UserMachine, text},
    },
};

pub(crate) struct Ledger {
    run: Arc<Run>,
    group: GroupId,
    machine: UserMachine,
    book: Mutex<Book>,
}

struct Book {
    reference: Boxed,
    /// Position `n` is at `n - 1`.
    effects: Vec<Effect>,
    /// The entries that feeds have delivered.
    fed: BTreeMap<Index, Entry>,
    history: History,
    /// By the number of the call.
    calls: Vec<Call>,
    /// The highest position that a returned call has seen.
    seen: u64,
    checker: Option<Box<dyn Checker>>,
}

/// A command or membership, with the reference's reply and its hash afterwards.
struct Effect {
    entry: Entry,
    reply: Bytes,
    hash: Option<u64>,
}

struct Call {
    /// `Book::seen` when the call began.
    floor: u64,
    /// Where a command took effect, or a query was answered.
    position: Option<u64>,
    /// The error that told the client that the command had no effect.
    refused: Option<String>,
}

/// Prefixes a command with the number of its call.
pub(crate) fn tag(call: usize, command: &[u8]) -> Bytes {
    [&(call as u64).to_le_bytes()[..], command].concat().into()
}

/// Splits a command into the number of its call, which is out of range if it has none, and the rest.
pub(crate) fn untag(entry: &Entry) -> (usize, Entry) {
    match entry.payload.first_chunk() {
        Some(tag) => {
            (u64::from_le_bytes(*tag) as usize, Entry { payload: entry.payload.slice(8..), ..*entry })
        }
        None => (usize::MAX, entry.clone()),
    }
}

/// Passes the entry of an effect to a [`Replica`] or a state machine, and returns the reply.
macro_rules! apply {
    ($machine:expr, $entry:expr) => {
        if $entry.kind == EntryKind::Command {
            $machine.apply(&untag($entry).1)
        } else {
            $machine.membership($entry.id, &Membership::decode(&$entry.payload).expect("a probe encoded it"));
            Bytes::new()
        }
    };
}

impl Ledger {
    pub(crate) fn new(
        run: &Arc<Run>,
        group: GroupId,
        machine: &UserMachine,
        checker: Option<Box<dyn Checker>>,
    ) -> Arc<Self> {
        let book = Book {
            reference: machine.create(),
            effects: Vec::new(),
            fed: BTreeMap::new(),
            history: History::default(),
            calls: Vec::new(),
            seen: 0,
            checker,
        };
        Arc::new(Self { run: run.clone(), group, machine: machine.clone(), book: Mutex::new(book) })
    }

    /// Returns the last position.
    pub(crate) fn len(&self) -> u64 {
        lock(&self.book).effects.len() as u64
    }

    /// Returns the position of the state that has applied the log up to `index`.
    pub(crate) fn position(&self, index: Index) -> u64 {
        lock(&self.book).effects.partition_point(|effect| effect.entry.id.index <= index) as u64
    }

    fn check(&self, check: impl FnOnce(&mut Book) -> Verdict) {
        let verdict = check(&mut lock(&self.book));
        self.run
            .check(verdict.map_err(|Broken(id, what)| Broken(id, format!("group {}: {what}", self.group.0))));
    }

    /// A replica has applied `entry` as its `position`th.
    pub(crate) fn applied(
        &self,
        node: NodeId,
        position: u64,
        entry: &Entry,
        reply: Option<&Bytes>,
        hash: Option<u64>,
    ) {
        self.check(|book| {
            if position > book.effects.len() as u64 {
                book.extend(entry)?;
            }
            let (effect, id) = (book.effect(position)?, entry.id);
            ensure!(
                effect.entry == *entry,
                "S6",
                "node {node} applies {entry:?} where another replica applied {:?}",
                effect.entry
            );
            ensure!(
                reply.is_none_or(|reply| *reply == effect.reply),
                "S6",
                "node {node} replies {reply:?} to {:?} at {id}, but a replica that applied every command replies {:?}",
                untag(entry).1.payload,
                effect.reply
            );
            ensure!(
                agree(hash, effect.hash),
                "S6",
                "after {id}, the state of node {node} differs from that of a replica that applied every command"
            );
            Ok(())
        });
    }

    /// A node's feed has delivered `entry` where the one at `expected` was due.
    pub(crate) fn fed(&self, node: NodeId, expected: Index, entry: &Entry) {
        self.check(|book| {
            let first = book.fed.entry(expected).or_insert_with(|| entry.clone());
            ensure!(
                entry.id.index == expected && first == entry,
                "feed",
                "a feed of node {node} delivers {entry:?} at {expected}, where the first had {first:?}"
            );
            Ok(())
        });
    }

    /// A replica at `position` is flushed and tidy.
    pub(crate) fn settled(&self, node: NodeId, position: u64, machine: &Boxed) {
        self.check(|book| {
            let is_level = position == book.effects.len() as u64 && book.reference.is_tidy();
            let Some(diff) = is_level.then(|| self.machine.diff(&book.reference, machine)).flatten() else {
                return Ok(());
            };
            let what = format!(
                "the state of node {node} differs from that of a replica that applied every command{diff}"
            );
            Err(Broken("S6", what))
        });
    }

    pub(crate) fn frozen(&self, node: NodeId, position: u64) {
        self.run.note(|| format!("g{} n{node} takes a snapshot at position {position}", self.group.0));
        // At startup, the driver tries out a snapshot of the initial state.
        self.run.add(Count::SnapshotsTaken, (position > 0).into());
    }

    /// A replica has restored a snapshot taken at `position`.
    pub(crate) fn restored(&self, node: NodeId, position: u64, hash: Option<u64>) {
        self.run.note(|| format!("g{} n{node} restores a snapshot at position {position}", self.group.0));
        self.run.add(Count::Restores, (position > 0).into());
        self.check(|book| {
            ensure!(
                position == 0 || agree(hash, book.effect(position)?.hash),
                "P1",
                "node {node} restores a snapshot, and its state differs from that of a replica that applied every command"
            );
            Ok(())
        });
    }

    pub(crate) fn restored_garbage(&self, node: NodeId) {
        self.check(|_| Err(Broken("P1", format!("node {node} restores bytes that no replica wrote"))));
    }

    /// Records the beginning of a call. Returns its number, and the index of the last entry that it must see.
    pub(crate) fn invoke(&self, client: usize, op: &Bytes, write: bool) -> (usize, Index) {
        let mut book = lock(&self.book);
        let floor = book.seen;
        book.calls.push(Call { floor, position: None, refused: None });
        let index = book.effect(floor).map_or(Index(0), |effect| effect.entry.id.index);
        (book.history.invoke(client, op.clone(), write, self.run.now()), index)
    }

    /// A command has returned `reply`.
    pub(crate) fn acknowledged(&self, call: usize, reply: Bytes) {
        self.run.count(Count::Acknowledged);
        self.check(|book| {
            let lost = || Broken("T1", format!("call {call} is acknowledged, but no replica has applied it"));
            let position = book.calls[call].position.ok_or_else(lost)?;
            let expected = &book.effect(position)?.reply;
            ensure!(
                reply == *expected,
                "T1",
                "call {call} returns {reply:?}, but its reply was {expected:?}"
            );
            book.returned(call, position, reply, self.run.now())
        });
    }

    /// A command has failed with an error that means that it had no effect.
    pub(crate) fn refused(&self, call: usize, error: String) {
        self.run.count(Count::Refused);
        self.check(|book| {
            ensure!(
                book.calls[call].position.is_none(),
                "refused",
                "call {call} was applied, but fails with: {error}"
            );
            book.calls[call].refused = Some(error);
            Ok(())
        });
    }

    /// A query has returned `answer` from the state at `position`.
    pub(crate) fn read(&self, call: usize, invariant: &'static str, position: u64, answer: Bytes) {
        self.run.count(Count::Reads);
        self.check(|book| {
            let floor = book.calls[call].floor;
            if position < floor {
                let missed = book.effect(floor)?.entry.id;
                let what = format!(
                    "call {call} reads a state without entry {missed}, which an earlier call had seen"
                );
                return Err(Broken(invariant, what));
            }
            book.calls[call].position = Some(position);
            let index = book.effect(position).map_or(0, |effect| effect.entry.id.index.0);
            book.history.effect(call, index);
            book.returned(call, position, answer, self.run.now())
        });
    }

    /// Checks the answers of all queries, and runs the user's final check. `machine` is a new instance.
    pub(crate) fn finish(&self, mut machine: Box<dyn Replica>) -> Verdict {
        let Book { effects, history, calls, checker, .. } = &mut *lock(&self.book);
        let reads = calls.iter().zip(history.completed()).filter(|(_, completed)| !completed.write);
        let mut reads: Vec<(u64, &Completed)> =
            reads.filter_map(|(call, read)| Some((call.position?, read))).collect();
        reads.sort_by_key(|(position, _)| *position);
        let mut applied = 0;
        let mut advance = |machine: &mut dyn Replica, position: usize| {
            for Effect { entry, .. } in &effects[std::mem::replace(&mut applied, position)..position] {
                apply!(machine, entry);
            }
        };
        for (position, Completed { op, reply, .. }) in reads {
            advance(&mut *machine, position as usize);
            let expected = Some(machine.read(op));
            ensure!(
                *reply == expected,
                "R1",
                "query {op:?} returns {reply:?}, but a replica that applied every command answers {expected:?}"
            );
        }
        let Some(checker) = checker else { return Ok(()) };
        advance(&mut *machine, effects.len());
        checker.after(history.completed(), &*machine).map_err(|what| Broken("user", what))
    }
}

impl Book {
    fn effect(&self, position: u64) -> Result<&Effect, Broken> {
        let effect = position.checked_sub(1).and_then(|at| self.effects.get(at as usize));
        effect.ok_or_else(|| Broken("S6", format!("no replica has reached position {position}")))
    }

    /// Appends an entry that no replica has applied before.
    fn extend(&mut self, entry: &Entry) -> Verdict {
        let (id, position) = (entry.id, self.effects.len() as u64 + 1);
        let last = self.effects.last().map_or(Index(0), |effect| effect.entry.id.index);
        ensure!(id.index > last, "S6", "entry {id} is applied after entry {last}");
        if entry.kind == EntryKind::Command {
            let (number, command) = untag(entry);
            let proposed =
                self.history.completed().get(number).is_some_and(|call| call.op == command.payload);
            ensure!(proposed, "S6", "no client proposed {entry:?}");
            let call = &mut self.calls[number];
            ensure!(call.position.is_none(), "X1", "call {number} is applied a second time at {id}");
            if let Some(error) = &call.refused {
                return Err(Broken(
                    "refused",
                    format!("call {number} is applied at {id}, but failed with: {error}"),
                ));
            }
            call.position = Some(position);
            self.history.effect(number, id.index.0);
        }
        let reply = apply!(self.reference, entry);
        self.reference
            .flush()
            .map_err(|error| Broken("stop", format!("flush fails: {}", text::error(&*error))))?;
        // A state machine may have no hash until its cleanup is done.
        for _ in 0..100 {
            if !self.reference.is_tidy() {
                self.reference.tidy();
            }
        }
        self.effects.push(Effect { entry: entry.clone(), reply, hash: self.reference.state_hash() });
        Ok(())
    }

    fn returned(&mut self, call: usize, position: u64, reply: Bytes, now: u64) -> Verdict {
        self.seen = self.seen.max(position);
        self.history.returned(call, reply, now);
        let Some(checker) = &mut self.checker else { return Ok(()) };
        checker.answered(&self.history.completed()[call]).map_err(|what| Broken("user", what))
    }
}

fn agree(one: Option<u64>, other: Option<u64>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one == other)
}
