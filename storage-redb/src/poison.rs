//! The poison flag that stops all writes after a fatal error.

use std::sync::{Arc, OnceLock};

use crate::{Error, error::RESTART};

/// The first error that left the disk's contents unknown. Once set, it is never cleared.
#[derive(Clone, Debug, Default)]
pub(crate) struct Poison(Arc<OnceLock<String>>);

impl Poison {
    /// Fails if the store is poisoned.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.0.get().map_or(Ok(()), |first| Err(Error::Stopped { first: first.clone() }))
    }

    /// Poisons the store, unless it is already poisoned.
    pub(crate) fn set(&self, error: &Error) {
        self.0.get_or_init(|| match error {
            // Most errors of this kind are not fatal, so it names no next step of its own.
            Error::SnapshotIo { .. } => format!("{error}. {RESTART}"),
            _ => error.to_string(),
        });
    }
}
