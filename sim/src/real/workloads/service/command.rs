//! The commands of the built-in service. Each is a list of operations, so that any two can share a step.

use std::{collections::BTreeMap, fmt, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::rows::{Answer, Change, Query};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Command {
    pub(super) origin: Origin,
    pub(super) ops: Vec<Op>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Origin {
    /// The request with this number.
    Request(u64),
    /// The timer that was scheduled as this one in order.
    Timer(u64),
    // The digest of a run covers this name.
    #[serde(rename = "Courier")]
    Delivery,
    Migration,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Op {
    Query(Query),
    Change(Change),
    /// Emits the next number.
    Emit,
    Random,
    Schedule(Due, Vec<Self>),
    /// Cancels the timer that was scheduled this many before the last.
    Cancel(u8),
    /// Pushes the number of the step to the outbox.
    Push,
    Delivered(Vec<u64>),
    /// Returns the number of a new leader task.
    Lead,
    /// Comes from the leader task with this number.
    Act(u64),
    /// Stores a value, and returns whether it and the previous one still print as they did when they were sent.
    Note(Note, String),
    Clocks(Clocks),
    /// Makes the command too large to share an entry, or to be proposed.
    Pad(Padding),
    /// These two come last, and must undo all others.
    Refuse,
    Panic,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) enum Due {
    After(Duration),
    /// Since the Unix epoch.
    At(Duration),
}

/// The stages of a jump of most wall clocks, and of the reset after it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) enum Clocks {
    #[default]
    Right,
    /// The time may run ahead, and go back.
    Jumping,
    Reset,
}

/// Values of many shapes. Some need the second encoding.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Note {
    Empty,
    Maybe(Option<Option<()>>),
    Scalars(i128, f32, f64, bool, char),
    Nested {
        list: Vec<Self>,
        map: BTreeMap<String, (Self, i8)>,
    },
    /// Would lose its value on the way, so it must be refused.
    Lossy(Lossy),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Lossy {
    #[serde(skip_deserializing)]
    pub(super) value: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Padding(pub(super) Bytes);

impl fmt::Debug for Padding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The reply to a command that has had an effect.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Applied {
    pub(super) counters: Counters,
    /// What the context has said.
    pub(super) index: u64,
    pub(super) version: u32,
    pub(super) now: Duration,
    pub(super) answers: Vec<Answer>,
}

/// How many steps have had an effect, and how many events they have emitted.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Counters {
    pub(super) steps: u64,
    pub(super) events: u64,
}

/// The error is that of [`Op::Refuse`].
pub(super) type Reply = Result<Applied, ()>;

impl Command {
    pub(super) fn required_version(&self) -> u32 {
        let of_op = |op: &Op| if let Op::Query(query) = op { query.required_version() } else { 1 };
        self.ops.iter().map(of_op).max().unwrap_or(1)
    }

    pub(super) fn only_removes(&self) -> bool {
        self.ops.iter().all(|op| match op {
            Op::Change(change) => !matches!(change, Change::Insert { .. }),
            op => matches!(op, Op::Delivered(_)),
        })
    }

    pub(super) fn is_refused(&self) -> bool {
        matches!(self.ops.last(), Some(Op::Refuse))
    }

    pub(super) fn panics(&self) -> bool {
        matches!(self.ops.last(), Some(Op::Panic))
    }

    /// What the switch to version 2 does.
    pub(super) fn migration() -> Self {
        let insert = Change::Insert { key: (1, "migrated".to_owned()), tag: (0, 0), label: None, size: 9 };
        let timer = Op::Schedule(Due::After(Duration::from_millis(300)), vec![Op::Emit]);
        let ops = vec![Op::Change(Change::RemoveGroup(0)), Op::Change(insert), Op::Emit, Op::Push, timer];
        Self { origin: Origin::Migration, ops }
    }
}
