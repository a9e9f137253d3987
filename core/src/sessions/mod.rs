//! Client sessions: exactly-once commands (dissertation 6.3). Requires the feature `sessions`.
//!
//! A client that retries a proposal with an unknown outcome may put the command into the log twice.
//! [`Sessions`] wraps a [`StateMachine`](crate::StateMachine) and filters out such duplicates. Each command
//! carries a session and a sequence number, and its reply is cached until the client acknowledges it.
//!
//! Propose [`Command`]s, converted to bytes, and apply the committed entries to the wrapper:
//!
//! ```
//! use bytes::Bytes;
//! use quorate_core::sessions::{Command, Limits, Reply, Sessions};
//! use quorate_core::{Entry, EntryKind, Index, LogId, StateMachine, Term};
//!
//! struct Counter(u8);
//!
//! impl StateMachine for Counter {
//!     type Command = Bytes;
//!     type Reply = Bytes;
//!     fn apply(&mut self, _: &Entry) -> Bytes {
//!         self.0 += 1;
//!         Bytes::copy_from_slice(&[self.0])
//!     }
//! }
//!
//! // In an event loop, these entries arrive in `Action::Apply`.
//! let committed = |index, command: Command| Entry {
//!     id: LogId::new(Term(1), Index(index)),
//!     kind: EntryKind::Command,
//!     payload: command.into(),
//! };
//!
//! let mut machine = Sessions::new(Counter(0), Limits::default())?;
//! let Reply::Registered { session, .. } = machine.apply(&committed(1, Command::Register { time: 0 })) else {
//!     panic!("registration always succeeds");
//! };
//! let increment = Command::Apply { session, seq: 1, acknowledged: 0, time: 0, command: Bytes::new() };
//! let reply = machine.apply(&committed(2, increment.clone()));
//!
//! // The reply was lost and the client retried. It gets the cached reply, and the counter stays at 1.
//! assert_eq!(machine.apply(&committed(3, increment)), reply);
//! assert_eq!(machine.machine().0, 1);
//! # Ok::<(), quorate_core::sessions::SessionsError>(())
//! ```
//!
//! `quorate_runtime_tokio::sessions::Client` registers, numbers and retries commands for users of tokio.
//!
//! # Determinism
//!
//! The session table depends only on the log. A session's id is the index of the entry that registered it.
//! Beyond [`Limits::sessions`], the least recently used session is evicted. [`Limits::idle`] is measured with
//! the timestamps in the commands, so no replica reads a clock.
//!
//! # Limitations
//!
//! * **A state machine with its own storage must take [checkpoints](crate::StateMachine::begin_checkpoint)**, which
//!   hold the table. Otherwise it could be ahead of the table after a restart, and would apply a retry again.
//!   [`Sessions::new`] rejects any other machine that reports [applied](crate::StateMachine::applied) entries, and
//!   [`flush`](crate::StateMachine::flush) fails as soon as one starts to report any.
//! * **Reads** change nothing and need no session.
//! * **Concurrent commands** of one session may be applied in any order.

mod machine;
mod table;
mod wire;

pub use machine::{Sessions, SessionsError};
pub use table::{Limits, LimitsError, SnapshotError};
pub use wire::{Command, Reply, SessionId, WireError};
