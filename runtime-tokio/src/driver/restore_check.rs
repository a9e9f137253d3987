//! Checks that a state machine can restore its own snapshots, before one of them replaces the log.
//!
//! Only a call reveals whether `restore` is implemented, including by a wrapped state machine. Restoring a
//! new state machine from a snapshot of itself is cheap and leaves its state the same.

use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_core::{RestoreUnsupported, StateError, StateMachine};

use super::apply::panicked;
use crate::types::error::chain;

/// Returns why `machine` cannot restore a snapshot of its state. Returns `None` if it can, or if it provides
/// no snapshot to try.
///
/// # Errors
/// If the restore failed and changed the state.
pub(super) fn run<S: StateMachine>(machine: &mut S) -> Result<Option<String>, StateError> {
    let Some(snapshot) = serialize(machine) else { return Ok(None) };
    let restored = catch_unwind(AssertUnwindSafe(|| machine.restore(&mut &snapshot[..])));
    let Err(error) = restored.unwrap_or_else(|panic| Err(panicked(&*panic))) else { return Ok(None) };
    let why = chain(&*error);
    if error.is::<RestoreUnsupported>() || serialize(machine) == Some(snapshot) {
        Ok(Some(why))
    } else {
        Err(format!("`restore` failed on a snapshot of the initial state and changed that state: {why}")
            .into())
    }
}

/// Returns a snapshot of `machine`. Failures are ignored here, because taking a real snapshot reports them.
fn serialize<S: StateMachine>(machine: &S) -> Option<Vec<u8>> {
    let write = || {
        let mut bytes = Vec::new();
        machine.freeze()?.write(&mut bytes).ok()?;
        Some(bytes)
    };
    catch_unwind(AssertUnwindSafe(write)).ok().flatten()
}
