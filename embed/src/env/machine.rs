//! What a node gives to a new state machine.

use std::sync::Arc;

use quorate_storage_redb::Identity;

use super::Disk;

/// Where a new state machine will run.
pub(crate) struct MachineContext {
    pub(crate) disk: Arc<dyn Disk>,
    /// The store's identity, and those that it had before a recovery. Empty if the machine only tries a backup.
    pub(crate) identities: Vec<Identity>,
    /// What the node's previous run has recorded.
    pub(crate) recorded_hash: Option<RecordedHash>,
}

/// The hash of the application's state after a committed entry. A replay of the log must reproduce it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct RecordedHash {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(fixed64, tag = "3")]
    pub(crate) hash: u64,
}
