//! The bytes that tell one kind of data from another. They are stored, so none of them may change.
//!
//! Session commands, their replies and encoded values start with a small number, such as a format version. Markers
//! count down from 0xff, so they cannot be mistaken for those. A new marker takes the next lower value.

/// Starts an update of the member list, or its reply.
pub(crate) const MEMBERS: u8 = 0xff;

/// Starts a [batch](super::batch) of commands or replies.
pub(crate) const BATCH: u8 = 0xfe;

/// Starts a control entry, such as the switch to a new version, and a reply that asks for a retry.
pub(crate) const CONTROL: u8 = 0xfd;

/// Starts the text that takes the place of a reply that could not be encoded.
pub(crate) const FAILURE: u8 = 0xfc;

/// In a [`legacy`](crate::legacy) snapshot, precedes the hash of the state.
pub(crate) const STATE_HASH: u8 = 0xfb;

/// Starts an [envelope](super::envelope). Alone, it is the reply to a command whose fence does not match its entry.
pub(crate) const ENVELOPE: u8 = 0xfa;

/// In a snapshot, precedes the clock, the timers and the idempotency keys.
pub(crate) const TIMING: u8 = 0xf9;

/// Starts the text that takes the place of the reply to a command that had no effect.
pub(crate) const REFUSAL: u8 = 0xf8;

/// In a snapshot, precedes the export of a state on disk.
pub(crate) const ON_DISK: u8 = 0xf7;

/// In a snapshot, precedes the [hash](super::hash::StateHash) of the state in its two parts.
pub(crate) const SPLIT_HASH: u8 = 0xf6;

/// Starts the reply to a command that has failed. Its index and position follow, as 8 and 4 little-endian bytes.
pub(crate) const FAILED_STEP: u8 = 0xf5;

/// Starts the text that takes the place of the reply to a command that violates a unique index.
pub(crate) const CONFLICT: u8 = 0xf4;

/// The reply to a command that would have grown the tables on a full disk.
pub(crate) const NO_SPACE: u8 = 0xf3;

/// Starts a command with an [idempotency key](crate::once::Header), and the replies that concern the key.
pub(crate) const KEYED: u8 = 0xf2;

/// Starts an [envelope](super::envelope) that has a key for random numbers.
pub(crate) const KEYED_ENVELOPE: u8 = 0xf1;

/// The first bytes of the snapshots and backups of a [`Node`](crate::Node).
pub(crate) const SNAPSHOT_MAGIC: &[u8; 4] = b"QREP";
