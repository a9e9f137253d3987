//! A linearizability checker that searches for any order of operations that explains the clients' replies.
//!
//! It does not use the log, so it is independent of the witness. Objects are checked separately, because a
//! history is linearizable if each object's history is (Herlihy and Wing, "Linearizability", 1990: locality).
//!
//! The search walks an object's history in time order and keeps every possible *configuration*: the object's
//! state, and which pending operations have taken effect. When an operation returns, it keeps the
//! configurations in which that operation has taken effect, or can after some other pending ones (Lowe,
//! "Testing for linearizability", 2017: just-in-time linearization). If none remains, the history is not
//! linearizable. Whenever no operation is pending, a configuration is only a state, so the history splits
//! there naturally.
//!
//! An operation without a reply stays pending forever, and may take effect late or never. Of two
//! configurations with equal states, the one that has consumed a superset of such operations is dropped,
//! because the other can do everything that it can.
//!
//! `porcupine-rs` 0.3 is not used: only a timeout can stop it, it starts threads, it has no operations of
//! unknown outcome, and it depends on criterion. The bounds here mean the same on every machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bytes::Bytes;

use super::{
    history::Completed,
    keyed::{self, Object},
};

/// Limits on the linearizability search for each object. An object that exceeds one is undecided.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Maximum number of operations.
    pub operations: usize,
    /// Maximum number of commands with an unknown outcome, each of which may double the configurations.
    /// Regardless of this, at most 128 operations may be pending at once.
    pub unknown: usize,
    /// Maximum number of configurations at any time, which bounds memory.
    pub configurations: usize,
    /// Maximum number of attempts to apply an operation to a configuration, which bounds time.
    pub steps: u64,
    /// Whether every command that took effect has an index, as when the whole log is known. If so, commands
    /// with neither an index nor a reply are ignored. Otherwise they may have taken effect.
    pub effects_are_known: bool,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            operations: 10_000,
            unknown: 64,
            configurations: 20_000,
            steps: 2_000_000,
            effects_are_known: true,
        }
    }
}

/// The result of a linearizability search.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Opinion {
    /// No object's history was found to violate linearizability.
    Linearizable {
        /// The number of objects found linearizable.
        objects: usize,
        /// The number of objects whose search exceeded a bound.
        undecided: usize,
    },
    /// The history is not linearizable.
    Impossible {
        /// The object's key.
        key: u8,
        /// The index in the history of the operation whose reply no order explains.
        op: usize,
        /// A description of the conflict.
        what: String,
    },
}

/// Checks whether a history of operations on objects of type `O` is linearizable.
#[doc(alias = "linearizability")]
#[must_use]
pub fn search<O: Object>(history: &[Completed], bounds: &Bounds) -> Opinion {
    let mut by_key: BTreeMap<u8, Vec<Operation<'_>>> = BTreeMap::new();
    for (place, completed) in history.iter().enumerate() {
        if let Some((key, operation)) = Operation::of(place, completed, bounds.effects_are_known) {
            by_key.entry(key).or_default().push(operation);
        }
    }
    let (mut objects, mut undecided) = (0, 0);
    for (key, operations) in &by_key {
        match Search::<O>::new(operations, bounds).run() {
            Ok(()) => objects += 1,
            Err(Stopped::Bound) => undecided += 1,
            Err(Stopped::Impossible { op, what }) => return Opinion::Impossible { key: *key, op, what },
        }
    }
    Opinion::Linearizable { objects, undecided }
}

#[derive(Clone, Copy, Debug)]
struct Operation<'a> {
    place: usize,
    /// The object's own command; `None` for a read.
    command: Option<&'a [u8]>,
    invoked: u64,
    /// The time and contents of the reply.
    returned: Option<(u64, &'a Bytes)>,
}

impl<'a> Operation<'a> {
    /// Returns `None` for an operation that does not constrain the order.
    fn of(place: usize, completed: &'a Completed, effects_are_known: bool) -> Option<(u8, Self)> {
        let (key, own) = keyed::split(&completed.op)?;
        let command = completed.write.then_some(own);
        let returned = completed.returned.zip(completed.reply.as_ref());
        let had_effect = completed.write && (completed.index.is_some() || !effects_are_known);
        let tells = returned.is_some() || had_effect;
        tells.then_some((key, Self { place, command, invoked: completed.invoked, returned }))
    }
}

/// A bit set of the pending operations that have taken effect, by slot, and the object's state.
type Configuration<S> = (u128, S);

enum Stopped {
    Bound,
    Impossible { op: usize, what: String },
}

struct Search<'a, O: Object> {
    operations: &'a [Operation<'a>],
    bounds: &'a Bounds,
    steps: u64,
    possible: BTreeSet<Configuration<O::State>>,
    /// The pending operations, by slot.
    open: Vec<Option<&'a Operation<'a>>>,
}

impl<'a, O: Object> Search<'a, O> {
    fn new(operations: &'a [Operation<'a>], bounds: &'a Bounds) -> Self {
        let possible = BTreeSet::from([(0, O::State::default())]);
        Self { operations, bounds, steps: 0, possible, open: Vec::new() }
    }

    fn run(mut self) -> Result<(), Stopped> {
        let unknown = self.operations.iter().filter(|operation| operation.returned.is_none()).count();
        if self.operations.len() > self.bounds.operations || unknown > self.bounds.unknown {
            return Err(Stopped::Bound);
        }
        // An operation that returns at the instant when another begins counts as overlapping it.
        let began = self.operations.iter().enumerate().map(|(i, operation)| (operation.invoked, false, i));
        let ended = self.operations.iter().enumerate();
        let ended = ended.filter_map(|(i, operation)| Some((operation.returned?.0, true, i)));
        let mut events: Vec<(u64, bool, usize)> = began.chain(ended).collect();
        events.sort_unstable();
        let mut slots = vec![0; self.operations.len()];
        for (_, returns, i) in events {
            if returns {
                self.returns(slots[i])?;
            } else {
                slots[i] = self.begins(&self.operations[i])?;
            }
        }
        Ok(())
    }

    fn begins(&mut self, operation: &'a Operation<'a>) -> Result<usize, Stopped> {
        let free = self.open.iter().position(Option::is_none);
        let slot = free.unwrap_or_else(|| {
            self.open.push(None);
            self.open.len() - 1
        });
        if slot >= u128::BITS as usize {
            return Err(Stopped::Bound);
        }
        self.open[slot] = Some(operation);
        Ok(slot)
    }

    /// Keeps the configurations in which the operation in `slot` can have taken effect by now.
    fn returns(&mut self, slot: usize) -> Result<(), Stopped> {
        let bit = 1_u128 << slot;
        let mut remain = BTreeSet::new();
        let before: Vec<Configuration<O::State>> = self.possible.iter().cloned().collect();
        let mut look: Vec<_> = before.into_iter().map(|one| self.with_reads(one)).collect();
        let mut seen: BTreeSet<Configuration<O::State>> = look.iter().cloned().collect();
        while let Some((done, state)) = look.pop() {
            self.steps += self.open.len() as u64;
            if self.steps > self.bounds.steps || seen.len() > self.bounds.configurations {
                return Err(Stopped::Bound);
            }
            if done & bit != 0 {
                remain.insert((done & !bit, state));
                continue;
            }
            for (other, operation) in self.open.iter().enumerate() {
                let Some(operation) = operation.filter(|_| done & (1 << other) == 0) else { continue };
                if operation.command.is_none() {
                    continue;
                }
                let Some(next) = step::<O>(&state, operation) else { continue };
                let wasted = operation.returned.is_none() && next == state;
                if wasted {
                    continue;
                }
                let next = self.with_reads((done | (1 << other), next));
                if seen.insert(next.clone()) {
                    look.push(next);
                }
            }
        }
        if remain.is_empty() {
            return Err(self.impossible(slot));
        }
        self.open[slot] = None;
        self.possible = self.without_dominated(remain);
        Ok(())
    }

    /// Linearizes every pending read that matches the current state. Reads change nothing, so this loses no
    /// order, and it stops each read from doubling the configurations.
    fn with_reads(&self, (mut done, state): Configuration<O::State>) -> Configuration<O::State> {
        for (slot, operation) in self.open.iter().enumerate() {
            let reads = operation.filter(|operation| operation.command.is_none() && done & (1 << slot) == 0);
            if let Some(operation) = reads {
                done |= u128::from(step::<O>(&state, operation).is_some()) << slot;
            }
        }
        (done, state)
    }

    /// Drops each configuration that differs from another only by consuming more unknown operations.
    fn without_dominated(&self, all: BTreeSet<Configuration<O::State>>) -> BTreeSet<Configuration<O::State>> {
        let unknown = self.open.iter().enumerate().fold(0_u128, |mask, (slot, operation)| {
            mask | u128::from(operation.is_some_and(|operation| operation.returned.is_none())) << slot
        });
        if unknown == 0 {
            return all;
        }
        let mut groups: BTreeMap<(u128, O::State), Vec<u128>> = BTreeMap::new();
        for (done, state) in all {
            groups.entry((done & !unknown, state)).or_default().push(done & unknown);
        }
        let mut kept = BTreeSet::new();
        for ((known, state), mut used) in groups {
            used.sort_unstable_by_key(|used| used.count_ones());
            let mut least: Vec<u128> = Vec::new();
            for used in used {
                if !least.iter().any(|less| less & !used == 0) {
                    least.push(used);
                    kept.insert((known | used, state.clone()));
                }
            }
        }
        kept
    }

    fn impossible(&self, slot: usize) -> Stopped {
        const SHOWN: usize = 4;
        let op = self.open[slot].map_or(0, |operation| operation.place);
        let states: BTreeSet<&O::State> = self.possible.iter().map(|(_, state)| state).collect();
        let shown: Vec<_> = states.iter().take(SHOWN).collect();
        let open: Vec<Shown<'_>> = self.open.iter().flatten().map(|operation| Shown(operation)).collect();
        let what = format!(
            "operation {op} cannot be linearized: {} states are possible before it, such as {shown:?}; \
             pending: {open:?}",
            states.len()
        );
        Stopped::Impossible { op, what }
    }
}

/// Returns the state after an operation, if its reply is consistent with `state`.
fn step<O: Object>(state: &O::State, operation: &Operation<'_>) -> Option<O::State> {
    let mut next = state.clone();
    let reply = match operation.command {
        Some(command) => O::apply(&mut next, command).unwrap_or_else(|| Bytes::from_static(keyed::MALFORMED)),
        None => O::read(state),
    };
    operation.returned.is_none_or(|(_, found)| reply == *found).then_some(next)
}

struct Shown<'a>(&'a Operation<'a>);

impl fmt::Debug for Shown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { place, command, invoked, returned } = self.0;
        let command = command.map(Bytes::copy_from_slice);
        write!(f, "{place} (from {invoked} on: {command:?} → {:?})", returned.map(|(_, reply)| reply))
    }
}
