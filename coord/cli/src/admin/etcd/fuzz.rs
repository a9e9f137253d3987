//! The fuzzing entry point for etcd's files.

use std::io::Cursor;

use quorate_coord_machine::Machine;
use quorate_core::Frozen as _;

use super::{TokenKey, state, wal::Tail};

/// Reads the input as a database and as a log segment. Returns whether it is valid as either.
///
/// # Panics
/// If an accepted database yields a state that a node could not load.
pub fn read(bytes: &[u8]) -> bool {
    let mut tail = Tail::after(0);
    // A database starts with a page id of zero, which also reads as an empty log.
    let is_log = tail.read(bytes).is_ok() && !bytes.starts_with(&[0; 8]);
    let _behind = tail.check(&Machine::new(), true);
    let Ok(state) = state::read(Cursor::new(bytes), bytes.len() as u64, TokenKey::Derived) else {
        return is_log;
    };
    let mut snapshot = Vec::new();
    assert!(state.machine.write(&mut snapshot).is_ok());
    let loaded = Machine::read_snapshot(&mut &snapshot[..]).map_err(|error| error.to_string());
    assert_eq!(loaded, Ok(state.machine));
    true
}
