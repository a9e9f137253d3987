//! `recover`: makes a stopped node the only member of a new cluster.

use std::{
    io::{self, IsTerminal as _, Write as _},
    path::Path,
};

use serde_json::json;

use super::{Failure, Output};
use crate::{error::Error, node::backup::Recovery, settings::escape::escape_path};

pub(super) fn run(dir: &Path, is_confirmed: bool) -> Result<Output, Failure> {
    let recovery = Recovery::inspect(dir).map_err(failure)?;

    // An operator who cannot see the warning has not consented.
    writeln!(io::stderr(), "{}: {recovery}", escape_path(dir))
        .map_err(|error| Failure::new(format!("nothing was changed: can't print the warning: {error}")))?;
    if !is_confirmed {
        confirm().map_err(Failure::new)?;
    }

    recovery.force_single().map_err(failure)?;
    let text = "the node is the only member of a new cluster. Start it as usual, and then the others with empty directories";
    Ok(Output::done(text, json!({ "recovered": dir.display().to_string() })))
}

fn failure(error: Error) -> Failure {
    match error {
        Error::Unknown(why) => Failure::unknown(why),
        error => Failure::new(error.to_string()),
    }
}

/// Asks the operator to type "yes". Not a stable interface.
///
/// # Errors
/// Why nothing must be changed.
pub fn confirm() -> Result<(), &'static str> {
    if !io::stdin().is_terminal() {
        return Err("nothing was changed: stdin is not a terminal; confirm with --yes");
    }

    let mut answer = String::new();
    let _counts_as_no =
        write!(io::stderr(), "Type \"yes\" to continue: ").and_then(|()| io::stdin().read_line(&mut answer));
    if answer.trim() == "yes" { Ok(()) } else { Err("nothing was changed: the answer was not yes") }
}
