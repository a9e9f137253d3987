//! [`AnyMachine`]: a state machine whose type is erased.
//!
//! The driver runs only this type, so it is compiled once, in this crate. A [`Node`](crate::Node) remembers the real
//! type, and restores it for reads and replies.

use std::{any::Any, fmt};

use bytes::Bytes;
use quorate_core::{
    Entry, Frozen, LogId, Membership, PendingCheckpoint, Run, Source, StateError, StateMachine,
};

use super::reply::{AnyReply, DecodeReply, cast};

/// A state machine of any type. Not a stable interface.
pub struct AnyMachine {
    inner: Box<dyn DynMachine>,
    pub(crate) decode_reply: DecodeReply,
}

impl AnyMachine {
    /// Erases the type of `machine`. An `AnyMachine` is returned as it is.
    pub fn new<S: StateMachine>(machine: S) -> Self {
        cast(machine).unwrap_or_else(|machine| Self {
            inner: Box::new(ErasingReplies(machine)),
            decode_reply: AnyReply::decode::<S::Reply>,
        })
    }

    /// Returns the state machine as an `S`, which is the type that it was created from, or `AnyMachine`.
    ///
    /// # Panics
    /// If `S` is another type.
    #[must_use]
    pub fn downcast_ref<S: StateMachine>(&self) -> &S {
        let inner: &dyn Any = &*self.inner;
        match inner.downcast_ref::<ErasingReplies<S>>() {
            Some(machine) => &machine.0,
            None => (self as &dyn Any).downcast_ref().expect("a handle has the type of its state machine"),
        }
    }
}

impl fmt::Debug for AnyMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyMachine").finish_non_exhaustive()
    }
}

/// What an [`AnyMachine`] needs from its contents.
trait DynMachine: StateMachine<Command = Bytes, Reply = AnyReply> + Any {}

impl<S: StateMachine> DynMachine for ErasingReplies<S> {}

/// Erases the replies of `S`.
struct ErasingReplies<S>(S);

/// Forwards every method but `apply` to a field.
macro_rules! forward_to {
    ($field:tt) => {
        fn apply_unheard(&mut self, entry: &Entry) {
            self.$field.apply_unheard(entry);
        }

        fn apply_error(&self) -> Option<StateError> {
            self.$field.apply_error()
        }

        fn is_brief(&self, command: &Entry) -> bool {
            self.$field.is_brief(command)
        }

        fn look_ahead(&mut self, entries: &[Run]) {
            self.$field.look_ahead(entries);
        }

        fn membership(&mut self, id: LogId, membership: &Membership) {
            self.$field.membership(id, membership);
        }

        fn applied(&self) -> LogId {
            self.$field.applied()
        }

        fn checkpoint_data(&self) -> Option<Bytes> {
            self.$field.checkpoint_data()
        }

        fn begin_checkpoint(
            &mut self,
            at: LogId,
            data: Vec<u8>,
        ) -> Result<Option<PendingCheckpoint>, StateError> {
            self.$field.begin_checkpoint(at, data)
        }

        fn flush(&mut self) -> Result<(), StateError> {
            self.$field.flush()
        }

        fn is_tidy(&self) -> bool {
            self.$field.is_tidy()
        }

        fn tidy(&mut self) {
            self.$field.tidy();
        }

        fn state_hash(&self) -> Option<u64> {
            self.$field.state_hash()
        }

        fn is_hash_due(&self, entry: &Entry, scheduled: bool) -> bool {
            self.$field.is_hash_due(entry, scheduled)
        }

        fn freeze(&self) -> Option<Box<dyn Frozen>> {
            self.$field.freeze()
        }

        fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
            self.$field.restore(state)
        }
    };
}

#[deny(clippy::missing_trait_methods, reason = "a default method would hide the application's")]
impl<S: StateMachine> StateMachine for ErasingReplies<S> {
    type Command = Bytes;
    type Reply = AnyReply;

    fn apply(&mut self, entry: &Entry) -> AnyReply {
        AnyReply::new(self.0.apply(entry))
    }

    forward_to!(0);
}

impl StateMachine for AnyMachine {
    type Command = Bytes;
    type Reply = AnyReply;

    fn apply(&mut self, entry: &Entry) -> AnyReply {
        self.inner.apply(entry)
    }

    forward_to!(inner);
}
