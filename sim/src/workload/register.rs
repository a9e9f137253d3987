//! Integer registers with write and compare-and-set.

use bytes::Bytes;

use super::{
    Op, Random, Workload,
    codec::Reader,
    keyed::{self, Object, number},
};

/// A state machine of 256 registers, all initially 0.
#[cfg(test)]
pub(crate) type Registers = super::Keyed<Register>;

/// One register. A read answers with its value.
#[derive(Clone, Copy, Debug)]
pub struct Register;

/// A command for a register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// Sets the register, and replies with its previous value.
    Write {
        /// The new value.
        value: u64,
    },
    /// Sets the register if it holds `expected`. Replies with its previous value and whether it was set.
    CompareAndSet {
        /// The value that the register must hold.
        expected: u64,
        /// The new value.
        value: u64,
    },
}

/// The reply to a [`Change`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Changed {
    /// The reply to a write.
    Written {
        /// The previous value.
        before: u64,
    },
    /// The reply to a compare-and-set.
    Compared {
        /// Whether the register held the expected value and was set.
        equal: bool,
        /// The previous value.
        before: u64,
    },
}

impl Change {
    /// Encodes the change as a command for the register at `key`.
    #[must_use]
    pub fn encode(self, key: u8) -> Bytes {
        let (kind, numbers) = match self {
            Self::Write { value } => (1, [value, 0]),
            Self::CompareAndSet { expected, value } => (2, [value, expected]),
        };
        let mut own = vec![kind];
        let count = usize::from(kind);
        own.extend(numbers.iter().take(count).flat_map(|number| number.to_le_bytes()));
        keyed::command(key, &own)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let change = match reader.u8()? {
            1 => Self::Write { value: reader.u64()? },
            2 => {
                let value = reader.u64()?;
                Self::CompareAndSet { expected: reader.u64()?, value }
            }
            _ => return None,
        };
        reader.end()?;
        Some(change)
    }
}

impl Changed {
    /// Decodes a reply, or returns `None` if it is malformed.
    #[must_use]
    pub fn decode(reply: &[u8]) -> Option<Self> {
        let mut reader = Reader(reply);
        let before = reader.u64()?;
        match reader.0 {
            [] => Some(Self::Written { before }),
            [equal @ (0 | 1)] => Some(Self::Compared { equal: *equal == 1, before }),
            _ => None,
        }
    }
}

impl Object for Register {
    type State = u64;

    fn apply(state: &mut u64, command: &[u8]) -> Option<Bytes> {
        match Change::decode(command)? {
            Change::Write { value } => Some(number(std::mem::replace(state, value))),
            Change::CompareAndSet { expected, value } => {
                let mut reply = [0; 9];
                reply[..8].copy_from_slice(&state.to_le_bytes());
                if *state == expected {
                    *state = value;
                    reply[8] = 1;
                }
                Some(Bytes::copy_from_slice(&reply))
            }
        }
    }

    fn read(state: &u64) -> Bytes {
        number(*state)
    }

    fn encode(state: &u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&state.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Option<u64> {
        bytes.try_into().map(u64::from_le_bytes).ok()
    }
}

/// A workload of reads, writes and compare-and-sets on a few registers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RegisterLoad {
    /// The number of registers.
    pub keys: u8,
    /// The fraction of operations that are reads.
    pub reads: f64,
}

impl Workload for RegisterLoad {
    fn next(&self, _client: usize, rng: &mut Random) -> Op {
        let key = rng.below(u64::from(self.keys.max(1))) as u8;
        if rng.chance(self.reads) {
            return Op::Read(keyed::query(key));
        }
        // A few values recur, so that comparisons sometimes succeed. The others are unique and identify their
        // write.
        let value = if rng.chance(0.5) { rng.below(FEW) } else { rng.bits() };
        let compares = rng.chance(0.4);
        Op::Write(if compares {
            Change::CompareAndSet { expected: rng.below(FEW), value }.encode(key)
        } else {
            Change::Write { value }.encode(key)
        })
    }
}

/// The number of recurring values.
const FEW: u64 = 4;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::testing::{entry, holds_as_a_machine};
    use quorate_core::StateMachine as _;

    #[test]
    fn replies_with_the_previous_value() {
        let mut registers = Registers::default();
        let mut ask =
            |change: Change| Changed::decode(&registers.apply(&entry(1, &change.encode(3)))).unwrap();
        assert_eq!(ask(Change::Write { value: 5 }), Changed::Written { before: 0 });
        assert_eq!(ask(Change::Write { value: 6 }), Changed::Written { before: 5 });
        let compare = Change::CompareAndSet { expected: 6, value: 7 };
        assert_eq!(ask(compare), Changed::Compared { equal: true, before: 6 });
        assert_eq!(ask(compare), Changed::Compared { equal: false, before: 7 });
        assert_eq!((*registers.object(3), *registers.object(4)), (7, 0));
    }

    #[test]
    fn registers_satisfy_the_machine_contract() {
        holds_as_a_machine(Registers::default, &RegisterLoad { keys: 5, reads: 0.3 });
    }
}
