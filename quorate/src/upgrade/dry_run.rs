//! Tries what a release would do to a state, before it does (decision 67).

use crate::{
    apply::{Adapter as _, Executor, Switch, Target, Typed},
    codec::{self, values::lost_in},
    problem::catch,
    timers::Timing,
};

/// Migrates `copy`, which `executor` does not belong to. Returns why that fails.
pub(crate) fn migrate<S: Typed>(
    executor: &Executor,
    copy: &mut Target<S>,
    switch: Switch,
) -> Result<(), String> {
    // A clone tells no node of its steps.
    let mut executor = executor.clone();
    check_timers::<S>(&executor.timing, true)?;

    catch(|| executor.migrate::<S>(copy, switch, None)).map_err(|panic| format!("the migration {panic}"))?;
    match executor.error {
        Some(why) => Err(why),
        None => Ok(()),
    }
}

/// Migrates a second copy, and checks that the result equals `migrated`. Its hash maps must have other orders.
pub(crate) fn repeat<S: Typed>(
    executor: &Executor,
    mut copy: Target<S>,
    switch: Switch,
    migrated: &Target<S>,
) -> Result<(), String> {
    let hash_of = |state| {
        let mut found = None;
        S::PrivateAdapter::inspect(state, |_, hash| found = hash())?;
        Ok::<_, String>(found)
    };

    migrate::<S>(executor, &mut copy, switch)?;
    if hash_of(&copy)? == hash_of(migrated)? {
        return Ok(());
    }
    Err("`migrate` is not deterministic; it may depend on the order of a hash map or set".into())
}

/// Checks that each pending timer's command decodes, and with `check_values` that it loses no value.
pub(crate) fn check_timers<S: Typed>(timing: &Timing, check_values: bool) -> Result<(), String> {
    for stored in timing.commands() {
        let command: S::Command = codec::decode(stored)
            .map_err(|error| format!("it cannot decode the command of a pending timer ({error})"))?;

        if check_values && let Some(path) = lost_in(&command, stored) {
            return Err(format!(
                "the command of a pending timer would lose {}. Keep its stored name with `#[serde(rename)]`",
                codec::subject(&codec::printable(path))
            ));
        }
    }
    Ok(())
}
