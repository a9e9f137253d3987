//! What the unit tests of several modules share.

use bytes::Bytes;
use quorate_core::{Entry, StateMachine};

/// A state machine without state.
pub(crate) struct Nothing;

impl StateMachine for Nothing {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, _: &Entry) -> Bytes {
        Bytes::new()
    }
}
