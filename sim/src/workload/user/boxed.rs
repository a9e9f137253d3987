//! Erases the type of a state machine.

use std::any::Any;

use bytes::Bytes;
use quorate_core::{Entry, Frozen, LogId, Membership, Source, StateError, StateMachine, sessions::Sessions};

/// Any state machine, with encoded commands and replies.
pub(crate) struct Boxed(Box<dyn Erased>);

impl Boxed {
    pub(crate) fn new<M: StateMachine>(machine: M) -> Self {
        Self(Box::new(Encoded(machine)))
    }

    /// Returns the user's state machine, without the session wrapper if there is one.
    pub(crate) fn inner(&self) -> &dyn Any {
        let inner = self.0.inner();
        inner.downcast_ref::<Sessions<Self>>().map_or(inner, |sessions| sessions.machine().inner())
    }

    pub(super) fn into_inner(self) -> Box<dyn Any> {
        self.0.into_inner()
    }
}

trait Erased: StateMachine<Command = Bytes, Reply = Bytes> {
    fn inner(&self) -> &dyn Any;
    fn into_inner(self: Box<Self>) -> Box<dyn Any>;
}

struct Encoded<M>(M);

impl<M: StateMachine> Erased for Encoded<M> {
    fn inner(&self) -> &dyn Any {
        &self.0
    }

    fn into_inner(self: Box<Self>) -> Box<dyn Any> {
        Box::new(self.0)
    }
}

/// Forwards every method except `apply` to the field `0`.
macro_rules! forward {
    () => {
        type Command = Bytes;
        type Reply = Bytes;

        fn apply_unheard(&mut self, entry: &Entry) {
            self.0.apply_unheard(entry);
        }

        fn apply_error(&self) -> Option<StateError> {
            self.0.apply_error()
        }

        fn is_brief(&self, command: &Entry) -> bool {
            self.0.is_brief(command)
        }

        fn membership(&mut self, id: LogId, membership: &Membership) {
            self.0.membership(id, membership);
        }

        fn applied(&self) -> LogId {
            self.0.applied()
        }

        fn flush(&mut self) -> Result<(), StateError> {
            self.0.flush()
        }

        fn is_tidy(&self) -> bool {
            self.0.is_tidy()
        }

        fn tidy(&mut self) {
            self.0.tidy();
        }

        fn state_hash(&self) -> Option<u64> {
            self.0.state_hash()
        }

        fn freeze(&self) -> Option<Box<dyn Frozen>> {
            self.0.freeze()
        }

        fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
            self.0.restore(state)
        }
    };
}

impl<M: StateMachine> StateMachine for Encoded<M> {
    forward!();

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.0.apply(entry).into()
    }
}

impl StateMachine for Boxed {
    forward!();

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.0.apply(entry)
    }
}
