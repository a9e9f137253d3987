//! [`Trust`]: where the credentials of the peer port come from.

use std::{env, path::PathBuf};

use quorate_transport_quic::{Credentials, Secret};

use super::{is_blank, text_file, unquote};

/// Holds the cluster's secret. It has no flag, which other users of the machine could see.
pub const SECRET_VARIABLE: &str = "QUORATE_SECRET";

/// A source of credentials.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Trust {
    /// PEM files.
    Certificates {
        /// The authorities.
        ca: PathBuf,
        /// This host's chain.
        cert: PathBuf,
        /// Its private key.
        key: PathBuf,
    },
    /// A file with the secrets.
    SecretFile(PathBuf),
    /// [`SECRET_VARIABLE`].
    SecretVariable,
}

impl Trust {
    /// Reads the credentials. The error names their source.
    pub fn load(&self) -> Result<Credentials, String> {
        let parse =
            |source: &str, text: &str| from_secrets(unquote(text)).map_err(|why| format!("{source}: {why}"));

        match self {
            Self::Certificates { ca, cert, key } => {
                Credentials::load(cert, key, ca).map_err(|error| format!("peer certificates: {error}"))
            }
            Self::SecretFile(path) => {
                let source = path.display().to_string();
                let text = text_file::read(path).map_err(|error| format!("can't read {source}: {error}"))?;
                parse(&source, &text)
            }
            Self::SecretVariable => {
                let text = env::var_os(SECRET_VARIABLE).unwrap_or_default();
                parse(SECRET_VARIABLE, &text.to_string_lossy())
            }
        }
    }

    /// Returns its files: the certificates, and then the key or the secret.
    #[must_use]
    pub fn paths(&self) -> Vec<PathBuf> {
        match self {
            Self::Certificates { ca, cert, key } => vec![cert.clone(), ca.clone(), key.clone()],
            Self::SecretFile(path) => vec![path.clone()],
            Self::SecretVariable => Vec::new(),
        }
    }
}

/// Derives credentials from secrets that are separated by commas or whitespace.
pub(crate) fn from_secrets(secrets: &str) -> Result<Credentials, String> {
    let mut items: Vec<_> =
        secrets.split(|c| c == ',' || is_blank(c)).filter(|item| !item.is_empty()).collect();
    if items.is_empty() {
        // Let the parser explain what a secret looks like.
        items.push("");
    }

    let parsed = items.into_iter().map(str::parse).collect::<Result<Vec<Secret>, _>>();
    let secrets = parsed.map_err(|error| error.to_string())?;
    Credentials::from_secrets(&secrets).map_err(|error| error.to_string())
}
