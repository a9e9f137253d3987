//! How a command fails: one line for a person, one exit code for a script.

use std::{fmt, io::Write as _, process::ExitCode};

use quorate_coord::client::Error;

use super::escape::escape;

/// What a command comes to.
pub(crate) type Result<T = (), E = Failure> = std::result::Result<T, E>;

/// Why a command did not do what it was asked to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    what: String,
    code: u8,
}

/// It failed, and nothing was changed.
const FAILED: u8 = 1;

/// The command line is invalid.
const USAGE: u8 = 2;

/// A write was sent, and what became of it is not known.
const UNKNOWN: u8 = 3;

/// A lock or an election was not won in time, or was lost.
const NOT_HELD: u8 = 4;

impl Failure {
    /// It failed, and nothing was changed.
    pub(crate) fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), code: FAILED }
    }

    /// A write was sent, and what became of it is not known.
    pub(crate) fn unknown(what: impl Into<String>) -> Self {
        Self { what: what.into(), code: UNKNOWN }
    }

    /// A lock or an election was not won in time, or was lost.
    pub(crate) fn not_held(what: impl Into<String>) -> Self {
        Self { what: what.into(), code: NOT_HELD }
    }

    /// The command line is invalid.
    pub(crate) fn usage(what: impl Into<String>) -> Self {
        Self { what: what.into(), code: USAGE }
    }

    /// All is said already; a command that was run ended so.
    pub(crate) fn silent(code: u8) -> Self {
        Self { what: String::new(), code }
    }

    /// The same, with this exit code.
    pub(crate) fn with_code(self, code: u8) -> Self {
        Self { code, ..self }
    }

    /// Prints the message on stderr as one escaped line, and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        if !self.what.is_empty() {
            // Nobody may be reading; there is nothing better to do about that than to end with the same code.
            let _ = writeln!(std::io::stderr(), "error: {}", escape(&self.what));
        }
        ExitCode::from(self.code)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

impl std::error::Error for Failure {}

/// With what to do about it, where that is known.
impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let what = match advice(&error) {
            Some(advice) => format!("{error} ({advice})"),
            None => error.to_string(),
        };
        let code = match error {
            Error::OutcomeUnknown(_) => UNKNOWN,
            Error::Lost => NOT_HELD,
            _ => FAILED,
        };
        Self { what, code }
    }
}

fn advice(error: &Error) -> Option<&'static str> {
    let words = match error {
        Error::Refused { message, .. } => message.as_str(),
        Error::OutcomeUnknown(_) => return Some("look before you try again"),
        Error::ClusterChanged { .. } => {
            return Some("recent writes may be gone: read the current state, then run the command again");
        }
        Error::Unavailable(why) if why.contains("refused") => {
            return Some("is the cluster running? --endpoints, or QUORATE_ENDPOINTS, says where");
        }
        _ => return None,
    };
    Some(match words.strip_prefix("etcdserver: ")? {
        "user name is empty" => "the cluster wants to know who asks: use --user",
        "permission denied" => "`quorate user get` and `quorate role get` show who may do what",
        "mvcc: database space exceeded" => {
            "make room with `quorate compact` and `quorate defrag`, then `quorate alarm disarm`"
        }
        "given member URLs are invalid" => {
            "a peer URL is quic://HOST:PORT, http://HOST:PORT or https://HOST:PORT"
        }
        "requested lease not found" => "it has ended, or never was",
        _ => return None,
    })
}

/// Says what was being done when something failed.
pub(crate) trait Context<T> {
    /// As a failure that begins with `what`.
    fn context(self, what: impl fmt::Display) -> Result<T>;
}

impl<T, E: fmt::Display> Context<T> for std::result::Result<T, E> {
    fn context(self, what: impl fmt::Display) -> Result<T> {
        self.map_err(|error| Failure::new(format!("{what}: {error}")))
    }
}
