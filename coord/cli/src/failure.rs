//! Command failures: a one-line message and an exit code.

use std::{fmt, io::Write as _, process::ExitCode};

use quorate_coord_client::Error;

use super::{escape::escape, redact::redact};

/// The result of a command.
pub(crate) type Result<T = (), E = Failure> = std::result::Result<T, E>;

/// Why a command failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    what: String,
    code: u8,
}

/// The command failed and changed nothing.
const FAILED: u8 = 1;

/// The command line is invalid.
const USAGE: u8 = 2;

/// A write was sent, but its outcome is unknown.
const UNKNOWN: u8 = 3;

/// A lock or leadership was not acquired in time, or was lost, or a message is no longer held.
const NOT_HELD: u8 = 4;

impl Failure {
    /// The command failed and changed nothing.
    pub(crate) fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), code: FAILED }
    }

    /// A write was sent, but its outcome is unknown.
    pub(crate) fn unknown(what: impl Into<String>) -> Self {
        Self { what: what.into(), code: UNKNOWN }
    }

    /// A lock or leadership was not acquired in time, or was lost.
    pub(crate) fn not_held(what: impl Into<String>) -> Self {
        Self { what: what.into(), code: NOT_HELD }
    }

    /// The command line is invalid.
    pub(crate) fn usage(what: impl Into<String>) -> Self {
        Self { what: what.into(), code: USAGE }
    }

    /// Exits with `code` and no message, for example to pass on a child's exit code.
    pub(crate) fn silent(code: u8) -> Self {
        Self { what: String::new(), code }
    }

    /// Appends a sentence to the message.
    pub(crate) fn with_advice(self, advice: &str) -> Self {
        Self { what: format!("{}. {advice}", self.what.trim_end_matches('.')), ..self }
    }

    /// Hides any secrets in a message that may quote settings.
    pub(crate) fn redacted(self) -> Self {
        Self { what: redact(&self.what), ..self }
    }

    /// Replaces the exit code.
    pub(crate) fn with_code(self, code: u8) -> Self {
        Self { code, ..self }
    }

    /// Prints the message on stderr as one escaped line, and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        if !self.what.is_empty() {
            // If stderr is closed, still exit with the same code.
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

impl From<quorate::Error> for Failure {
    fn from(error: quorate::Error) -> Self {
        Self::new(error.to_string())
    }
}

impl From<quorate_coord_server::node::Error> for Failure {
    fn from(error: quorate_coord_server::node::Error) -> Self {
        Self { what: error.message, code: error.exit_code }.redacted()
    }
}

/// Appends advice for errors that have a known remedy.
impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let what = match advice(&error) {
            Some(advice) => format!("{error} ({advice})"),
            None => error.to_string(),
        };
        let code = match error {
            Error::OutcomeUnknown(_) => UNKNOWN,
            Error::Lost | Error::StaleReceipt(_) => NOT_HELD,
            _ => FAILED,
        };
        Self { what, code }
    }
}

fn advice(error: &Error) -> Option<&'static str> {
    let words = match error {
        Error::Refused { message, .. } => message.as_str(),
        Error::OutcomeUnknown(_) => return Some("check whether the write took effect before retrying"),
        Error::ClusterChanged { .. } => {
            return Some("recent writes may be gone: read the current state, then run the command again");
        }
        Error::Unavailable(why) if why.contains("refused") => {
            return Some("is the cluster running? Set its address with --endpoints or QUORATE_ENDPOINTS");
        }
        _ => return None,
    };
    Some(match words.strip_prefix("etcdserver: ")? {
        "user name is empty" => "authentication is enabled: use --user",
        "permission denied" => "check permissions with `quorate user get` and `quorate role get`",
        "mvcc: database space exceeded" => {
            "`quorate doctor` says what is full. For the quota, delete keys, run `quorate compact` (on etcd, also \
             `quorate defrag`), then `quorate alarm disarm`"
        }
        "given member URLs are invalid" => {
            "a peer URL is quic://HOST:PORT, http://HOST:PORT or https://HOST:PORT"
        }
        "requested lease not found" => "it has expired, was revoked or never existed",
        _ => return None,
    })
}

/// Adds context to an error.
pub(crate) trait Context<T> {
    /// Converts the error to a failure prefixed with `what`.
    fn context(self, what: impl fmt::Display) -> Result<T>;
}

impl<T, E: fmt::Display> Context<T> for std::result::Result<T, E> {
    fn context(self, what: impl fmt::Display) -> Result<T> {
        self.map_err(|error| Failure::new(format!("{what}: {error}")))
    }
}
