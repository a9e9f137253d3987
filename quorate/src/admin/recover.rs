//! The commands for a stopped node. `recover` makes it the only member of a new cluster.

use std::{
    io::{self, IsTerminal as _, Write as _},
    path::Path,
};

use quorate_storage_redb::Forced;
use serde_json::json;

use super::{Failure, Output};
use crate::{
    error::Error,
    node::backup::{self, Recovery},
    settings::escape::escape_path,
};

/// What a recovery needs to know about the server's data. Not a stable interface.
#[derive(Clone, Copy, Debug)]
pub struct ServerData {
    /// Returns the log entry that records the recovery.
    pub record: fn(&Forced) -> Vec<u8>,
}

pub(super) fn run(dir: &Path, is_confirmed: bool, server: Option<ServerData>) -> Result<Output, Failure> {
    recover(dir, is_confirmed, server).map_err(failure)?;

    let text = "the node is the only member of a new cluster. Start it as usual, and the others with empty directories. Then follow `quorate cluster status`";
    Ok(Output::done(text, json!({ "recovered": dir.display().to_string() })))
}

pub(super) fn keep_state(dir: &Path) -> Result<Output, Failure> {
    backup::keep_state(dir).map_err(failure)?;
    let text = "the node keeps whatever state its next start computes, in place of every other member's. It refuses while a majority runs with another";
    Ok(Output::done(text, json!({ "kept": dir.display().to_string() })))
}

pub(super) fn undo(dir: &Path) -> Result<Output, Failure> {
    Recovery::undo(dir).map_err(failure)?;
    Ok(Output::done(
        "the directory is as it was before the recovery",
        json!({ "undone": dir.display().to_string() }),
    ))
}

/// Warns, asks unless `is_confirmed`, and recovers the node. Also returns whether it is an application's. Not a stable
/// interface.
///
/// # Errors
/// As [`Recovery::force_single`].
pub fn recover(dir: &Path, is_confirmed: bool, server: Option<ServerData>) -> Result<(Forced, bool), Error> {
    Recovery::undo_if_interrupted(dir)?;
    let recovery = Recovery::inspect(dir)?;
    let server = server.filter(|_| !recovery.is_application());
    if server.is_none() {
        recovery.check_application()?;
    }

    // An operator who cannot see the warning has not consented.
    writeln!(io::stderr(), "{}: {recovery}", escape_path(dir))
        .map_err(|error| Error::Backup(format!("nothing was changed: can't print the warning: {error}")))?;
    if !is_confirmed {
        confirm().map_err(|why| Error::Backup(why.into()))?;
    }

    Ok((recovery.force_single_with(server.map(|server| server.record))?, server.is_none()))
}

fn failure(error: Error) -> Failure {
    match error {
        Error::Unknown(why) => Failure::unknown(why),
        error => Failure::new(error.to_string()),
    }
}

/// Asks the operator to type "yes". The error says why nothing must be changed.
fn confirm() -> Result<(), &'static str> {
    if !io::stdin().is_terminal() {
        return Err("nothing was changed: stdin is not a terminal; confirm with --yes");
    }

    let mut answer = String::new();
    let _counts_as_no =
        write!(io::stderr(), "Type \"yes\" to continue: ").and_then(|()| io::stdin().read_line(&mut answer));
    if answer.trim() == "yes" { Ok(()) } else { Err("nothing was changed: the answer was not yes") }
}
