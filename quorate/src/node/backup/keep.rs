//! Lets a stopped node keep whatever state its next start computes (decision 67).

use std::{fs::File, path::Path};

use quorate_storage_redb::Inspector;

use super::holds_application;
use crate::{
    env::notes::{self, KEEP_STATE},
    error::{Error, Result},
    formation::system::NODE_FILE,
    settings::escape::escape_path,
};

/// Makes the next start on `dir` keep whatever state its release computes from the stored data, in place of failing with
/// [`Stopped::StateChanged`](crate::Stopped::StateChanged). That start then calls
/// [`Node::keep_state`](crate::Node::keep_state) for itself, so **acknowledged results may change, on every member**. It
/// fails instead if a majority runs with another state.
///
/// Use it to accept the loss of a field, or if no release reproduces the state. Copy the directory first. Blocks meanwhile.
///
/// # Errors
/// [`Error::Backup`] if a node runs on the directory, or if it holds no data of an application.
pub fn keep_state(dir: impl AsRef<Path>) -> Result<()> {
    let dir = dir.as_ref();
    let failed = |why: &dyn std::fmt::Display| Error::Backup(format!("{}: {why}", escape_path(dir)));

    if !dir.join(NODE_FILE).is_file() {
        return Err(failed(&"it is not the data directory of a node"));
    }

    // The inspector holds the directory's lock.
    let inspector = Inspector::open(dir).map_err(|error| failed(&error))?;
    let group =
        inspector.inspection().groups.first().ok_or_else(|| failed(&"the store has no Raft group"))?;
    if !holds_application(&inspector, group).map_err(|error| failed(&error))? {
        return Err(failed(&"it holds no data of an application"));
    }

    let text = b"The next start keeps whatever state it computes. Delete this file to call that off.\n";
    notes::write(dir, KEEP_STATE, text).map_err(|error| failed(&error))?;
    let synced = [&dir.join(KEEP_STATE), dir].into_iter().try_for_each(|path| File::open(path)?.sync_all());
    synced.map_err(|error| failed(&error))
}
