//! The state machine. Commands, replies and snapshots are each one little-endian `u64`.

use bytes::Bytes;
use quorate_core::{Entry, Frozen, Sink, Source, StateError, StateMachine};

#[derive(Clone, Default)]
pub(crate) struct Counter {
    pub(crate) total: u64,
    undecodable: bool,
}

impl StateMachine for Counter {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        match entry.payload[..].try_into() {
            Ok(amount) => self.total = self.total.saturating_add(u64::from_le_bytes(amount)),
            Err(_) => self.undecodable = true,
        }
        Bytes::copy_from_slice(&self.total.to_le_bytes())
    }

    fn apply_error(&self) -> Option<StateError> {
        self.undecodable.then(|| "cannot decode the command; upgrade this node".into())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(self.clone()))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        let mut total = [0; 8];
        if state.read(&mut total)? < total.len() {
            return Err("the snapshot is truncated".into());
        }
        self.total = u64::from_le_bytes(total);
        Ok(())
    }
}

impl Frozen for Counter {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        out.put(&self.total.to_le_bytes())
    }
}
