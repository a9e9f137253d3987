//! Checks that a state machine can restore its own snapshots, before one of them replaces the log.
//!
//! Only a call reveals whether `restore` is implemented, including by a wrapped state machine. Restoring a
//! new state machine from a snapshot of itself is cheap and leaves its state the same.

use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_core::{RestoreUnsupported, Source, StateError, StateMachine};
use tracing::warn;

use super::apply::panicked;
use crate::types::{error::chain, machine::AnyMachine};

/// Returns why `machine` cannot restore snapshots, if its `restore` is the default or fails without reading.
/// One that reads the snapshot and then rejects it may merely be refusing an empty state.
///
/// # Errors
/// If the restore failed and changed the state.
pub(super) fn run(machine: &mut AnyMachine) -> Result<Option<String>, StateError> {
    let Some(snapshot) = serialize(machine) else { return Ok(None) };
    let mut source = Probe { rest: &snapshot, was_read: false };
    let restored = catch_unwind(AssertUnwindSafe(|| machine.restore(&mut source)));
    let Err(error) = restored.unwrap_or_else(|panic| Err(panicked(&*panic))) else { return Ok(None) };
    let why = chain(&*error);
    if error.is::<RestoreUnsupported>() {
        return Ok(Some(why));
    }
    if serialize(machine).as_ref() != Some(&snapshot) {
        let text =
            format!("`restore` failed on a snapshot of the initial state and changed that state: {why}");
        return Err(text.into());
    }
    if source.was_read {
        warn!(why, "the state machine rejected a snapshot of its initial state; check that `restore` works");
    }
    Ok((!source.was_read).then_some(why))
}

struct Probe<'a> {
    rest: &'a [u8],
    was_read: bool,
}

impl Source for Probe<'_> {
    fn read(&mut self, out: &mut [u8]) -> Result<usize, StateError> {
        self.was_read = true;
        self.rest.read(out)
    }
}

/// Returns a snapshot of `machine`. Failures are ignored here, because taking a real snapshot reports them.
fn serialize(machine: &AnyMachine) -> Option<Vec<u8>> {
    let write = || {
        let mut bytes = Vec::new();
        machine.freeze()?.write(&mut bytes).ok()?;
        Some(bytes)
    };
    catch_unwind(AssertUnwindSafe(write)).ok().flatten()
}
