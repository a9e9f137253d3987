//! What a node gives to a new state machine.

use std::sync::Arc;

use quorate_storage_redb::Identity;

use super::Disk;
use crate::legacy::RecordedHash;

/// Where a new state machine will run.
pub(crate) struct MachineContext {
    pub(crate) disk: Arc<dyn Disk>,
    /// The store's identity, and those that it had before a recovery. Empty if the machine only tries a backup.
    pub(crate) identities: Vec<Identity>,
    /// What the node file has for the replay to reproduce.
    pub(crate) recorded_hash: Option<RecordedHash>,
}
