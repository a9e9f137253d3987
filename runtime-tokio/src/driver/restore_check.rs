//! Runs the core's check of `restore` on a state machine that may panic.

use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_core::{
    Source, StateError, StateMachine,
    driver::internal::{RestoreCheck, check_restore, serialize},
};
use tracing::warn;

use super::apply::panicked;
use crate::types::{error::chain, machine::AnyMachine};

/// Returns why `machine` cannot restore snapshots, if its `restore` is the default or fails without reading.
///
/// # Errors
/// If the restore failed and changed the state.
pub(super) fn run(machine: &mut AnyMachine) -> Result<Option<String>, StateError> {
    let serialize =
        |machine: &AnyMachine| catch_unwind(AssertUnwindSafe(|| serialize(machine))).ok().flatten();
    let restore = |machine: &mut AnyMachine, source: &mut dyn Source| {
        catch_unwind(AssertUnwindSafe(|| machine.restore(source)))
            .unwrap_or_else(|panic| Err(panicked(&*panic)))
    };

    match check_restore(machine, serialize, restore)? {
        RestoreCheck::Passed => Ok(None),
        RestoreCheck::Unread => {
            warn!(
                "the state machine did not read a snapshot of its initial state; check that `restore` works"
            );
            Ok(None)
        }
        RestoreCheck::Rejected(error) => {
            let why = chain(&*error);
            warn!(
                why,
                "the state machine rejected a snapshot of its initial state; check that `restore` works"
            );
            Ok(None)
        }
        RestoreCheck::Unsupported(error) => Ok(Some(chain(&*error))),
    }
}
