//! Why a node cannot start, or has stopped.

use std::fmt::Display;

pub(super) type Result<T = (), E = Error> = std::result::Result<T, E>;

/// A message for the operator, and the process's exit code.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// One line.
    pub message: String,
    /// 2 for an invalid flag or variable.
    pub exit_code: u8,
}

impl Error {
    pub(super) fn new(message: impl Display) -> Self {
        Self { message: message.to_string(), exit_code: 1 }
    }

    pub(super) fn usage(message: impl Display) -> Self {
        Self { exit_code: 2, ..Self::new(message) }
    }
}

/// Adds context to an error.
pub(super) trait Context<T> {
    /// Prefixes the error with `what`.
    fn context(self, what: impl Display) -> Result<T>;
}

impl<T, E: Display> Context<T> for Result<T, E> {
    fn context(self, what: impl Display) -> Result<T> {
        self.map_err(|error| Error::new(format_args!("{what}: {error}")))
    }
}
