//! The digest of a run: a platform-independent hash of every input and action. Recordings of real nodes use
//! the same hash.

pub(crate) use quorate_core::recording::Digest;
