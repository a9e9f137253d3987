//! The example state machine of `fuzz/README.md`.

use bytes::Bytes;
use quorate_core::{Entry, Frozen, Sink, Source, StateError, StateMachine};

/// Four accounts. A command is two bytes, an account and an amount to deposit, and returns the new balance.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Ledger([u64; 4]);

impl StateMachine for Ledger {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        let [account @ 0..4, amount] = entry.payload[..] else { return "invalid command".into() };
        let balance = &mut self.0[usize::from(account)];
        *balance += u64::from(amount);
        balance.to_string().into()
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(self.clone()))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        for balance in &mut self.0 {
            let mut bytes = [0; 8];
            if state.read(&mut bytes)? < bytes.len() {
                return Err("the snapshot is truncated".into());
            }
            *balance = u64::from_le_bytes(bytes);
        }
        Ok(())
    }
}

impl Frozen for Ledger {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        self.0.iter().try_for_each(|balance| out.put(&balance.to_le_bytes()))
    }
}
