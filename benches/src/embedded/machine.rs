//! A trivial state machine, so that it does not affect the measurement.

use bytes::Bytes;
use quorate_core::{Entry, Frozen, Sink, Source, StateError, StateMachine};
use serde::{Deserialize, Serialize};

/// Counts the commands, and takes snapshots, as a service would: its log does not grow for ever.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Count(pub(super) u64);

impl StateMachine for Count {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, _: &Entry) -> Bytes {
        self.0 += 1;
        Bytes::new()
    }

    fn is_brief(&self, _: &Entry) -> bool {
        true
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(*self))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        let mut bytes = [0; 8];
        if state.read(&mut bytes)? < bytes.len() {
            return Err("it is cut short".into());
        }
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

impl quorate::App for Count {
    type Command = Bytes;
    type Reply = ();

    fn apply(&mut self, _: Bytes) {
        self.0 += 1;
    }

    fn is_brief(&self) -> bool {
        true
    }
}

impl Frozen for Count {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        out.put(&self.0.to_le_bytes())
    }
}
