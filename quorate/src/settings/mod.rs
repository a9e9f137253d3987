//! Reads settings as people write them, and keeps messages about them safe. [`Builder::from_env`](crate::Builder::from_env),
//! the `cluster` command and the server share this. Not a stable interface.
//!
//! | Module | Job |
//! | --- | --- |
//! | `scalar`, `time`, `size`, `path` | Parse one value each |
//! | `text_file`, `trust` | Read a text file; load the secret or the certificates |
//! | `replace` | Writes a file that the program keeps for itself |
//! | `escape`, `redact` | Keep control characters and secrets out of messages |
#![allow(clippy::missing_errors_doc, reason = "each error says what was expected")]

pub mod escape;
mod path;
pub mod redact;
mod replace;
mod scalar;
mod size;
pub mod text_file;
mod time;
mod trust;

pub use path::{existing_file, has_shell_syntax, is_in_use, is_pem, path, path_in};
pub use replace::replace_file;
pub use scalar::{boolean, cluster_id, listen_address, number, positive, refuse_comment, unquote, voters};
pub use size::size;
pub use time::{backup_interval, duration, milliseconds, seconds, silence, whole_seconds, with_units};
pub use trust::{SECRET_VARIABLE, Trust};

pub(crate) use scalar::{is_blank, trim};
pub(crate) use trust::from_secrets;
