//! What a [`Driver`](super::Driver) reports to its operator.

use alloc::{
    boxed::Box,
    format,
    string::{String, ToString as _},
};
use core::fmt;

use super::StateMismatch;
use crate::{StartError, StateError};

/// Why a [`Driver`](super::Driver) did not start, or has stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The [`Options`](super::Options) are invalid. The store is unchanged.
    #[error("invalid options: {0}")]
    Options(String),
    /// This node or its leader has lost durable state. Every later start on this store fails in the same way.
    #[error(transparent)]
    Mismatch(#[from] StateMismatch),
    /// The store has failed, or its contents are unusable.
    #[error("the store failed: {}", chain(&**.0))]
    Store(StateError),
    /// The state machine has failed, or does not fit the store.
    #[error("the state machine failed: {}", chain(&**.0))]
    StateMachine(StateError),
}

impl Error {
    pub(super) fn store(error: impl core::error::Error + Send + Sync + 'static) -> Self {
        Self::Store(Box::new(error))
    }

    pub(super) fn at_start(error: StartError) -> Self {
        match error {
            StartError::Config(error) => Self::Options(error.to_string()),
            StartError::Recovered(_) => Self::store(error),
        }
    }
}

/// A problem that does not stop the node, such as a refused peer or a snapshot that could not be written. Log it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Warning(pub(super) String);

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Formats an error with its chain of sources.
#[must_use]
pub fn chain(error: &dyn core::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        // Many errors already include their source in their message.
        let cause = error.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
        source = error.source();
    }
    text
}
