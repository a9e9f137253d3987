//! What a node gives to a new state machine, and the kinds of those.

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

/// The kinds of replicated state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(unreachable_pub, reason = "`Replicate` needs it, but does not export it")]
pub enum Kind {
    /// A hand-written state machine.
    Plain,
    Memory {
        uses_context: bool,
    },
    Disk {
        uses_context: bool,
    },
}

impl Kind {
    /// Returns whether this crate encodes the commands, so that it can batch them and put them in envelopes. Those of
    /// a hand-written state machine may start with any byte, and may rely on having a log index each.
    pub(crate) const fn is_typed(self) -> bool {
        match self {
            Self::Plain => false,
            Self::Memory { .. } | Self::Disk { .. } => true,
        }
    }

    /// Returns whether every command carries the time and a seed.
    pub(crate) const fn uses_context(self) -> bool {
        match self {
            Self::Plain => false,
            Self::Memory { uses_context } | Self::Disk { uses_context } => uses_context,
        }
    }

    pub(crate) const fn is_on_disk(self) -> bool {
        match self {
            Self::Plain | Self::Memory { .. } => false,
            Self::Disk { .. } => true,
        }
    }
}
