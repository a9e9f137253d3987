//! Counters. A command that is applied twice shows in every later total.

use bytes::Bytes;

use super::{
    Op, Random, Workload,
    keyed::{self, Keyed, Object, number},
};

/// A state machine of 256 counters, all initially 0.
pub type Counters = Keyed<Counter>;

/// One counter. Additions and reads both reply with the total.
#[derive(Clone, Copy, Debug)]
pub struct Counter;

/// Encodes a command that adds `n` to a counter, wrapping on overflow.
#[must_use]
pub(crate) fn add(key: u8, n: u64) -> Bytes {
    keyed::command(key, &n.to_le_bytes())
}

/// Decodes the total in a reply, or returns `None` if the reply is malformed.
#[must_use]
pub(crate) fn total(reply: &[u8]) -> Option<u64> {
    reply.try_into().map(u64::from_le_bytes).ok()
}

impl Object for Counter {
    type State = u64;

    fn apply(state: &mut u64, command: &[u8]) -> Option<Bytes> {
        *state = state.wrapping_add(total(command)?);
        Some(number(*state))
    }

    fn read(state: &u64) -> Bytes {
        number(*state)
    }

    fn encode(state: &u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&state.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Option<u64> {
        total(bytes)
    }
}

/// A workload of additions and reads on a few counters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CounterLoad {
    /// The number of counters.
    pub keys: u8,
    /// The fraction of operations that are reads.
    pub reads: f64,
}

impl Workload for CounterLoad {
    fn next(&self, _client: usize, rng: &mut Random) -> Op {
        let key = rng.below(u64::from(self.keys.max(1))) as u8;
        if rng.chance(self.reads) {
            Op::Read(keyed::query(key))
        } else {
            Op::Write(add(key, rng.between(1, 1000)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::testing::{entry, holds_as_a_machine};
    use quorate_core::StateMachine as _;

    #[test]
    fn adds_per_key_and_wraps_on_overflow() {
        let mut counters = Counters::default();
        let mut ask = |key, n| total(&counters.apply(&entry(1, &add(key, n)))).unwrap();
        assert_eq!((ask(0, 2), ask(1, 3), ask(0, 4), ask(0, u64::MAX)), (2, 3, 6, 5));
    }

    #[test]
    fn counters_satisfy_the_machine_contract() {
        holds_as_a_machine(Counters::default, &CounterLoad { keys: 5, reads: 0.3 });
    }
}
