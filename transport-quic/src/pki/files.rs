//! Reads and writes PEM files. Private keys are readable only by their owner.

use std::{
    fs, io,
    io::Write as _,
    path::{Path, PathBuf},
};

use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem, pem::PemObject as _};

use crate::pki::names::NameError;

/// An error in a certificate or key, with the file that it concerns.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file can't be read.
    #[error("can't read {path}: {error}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A file can't be written.
    #[error("can't write {path}: {error}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The PEM text lacks the expected item.
    #[error("{place} holds no {what} in PEM form{detail}")]
    Pem {
        /// The file, or the role of the text.
        place: String,
        /// The expected item.
        what: &'static str,
        /// Further detail; may be empty.
        detail: String,
    },
    /// The certificate names no node, or the wrong one.
    #[error("{place}: {error}")]
    Name {
        /// The file, or the role of the text.
        place: String,
        /// The cause.
        error: NameError,
    },
    /// The certificate is valid for only one TLS role. A node needs both, because it dials and accepts
    /// connections.
    #[error(
        "this node's certificate, or one in its chain, is not for {missing} (its extended key usage omits \
         it), so peers would refuse it: issue one with both serverAuth and clientAuth, or without an \
         extended key usage"
    )]
    Usage {
        /// The missing usage: `serverAuth` or `clientAuth`.
        missing: &'static str,
    },
    /// A key or certificate can't be used or generated.
    #[error("{what}: {why}")]
    Crypto {
        /// The operation or item that failed.
        what: String,
        /// The cause.
        why: String,
    },
}

impl PkiError {
    pub(super) fn crypto(what: impl Into<String>, why: &impl ToString) -> Self {
        Self::Crypto { what: what.into(), why: why.to_string() }
    }
}

pub(super) fn read(path: &Path) -> Result<String, PkiError> {
    super::read_pem(path).map_err(|error| PkiError::Read { path: path.into(), error })
}

/// Writes a file that anyone may read.
pub(super) fn write_public(path: &Path, text: &str) -> Result<(), PkiError> {
    fs::write(path, text).map_err(|error| PkiError::Write { path: path.into(), error })
}

/// Writes a file that has mode 0600 from the moment it is created.
pub(super) fn write_private(path: &Path, text: &str) -> Result<(), PkiError> {
    let write = || {
        // An old file would keep its old mode.
        match fs::remove_file(path) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
            _ => {}
        }
        let mut options = fs::OpenOptions::new();
        options.write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        options.open(path)?.write_all(text.as_bytes())
    };
    write().map_err(|error| PkiError::Write { path: path.into(), error })
}

pub(super) fn make_dir(dir: &Path) -> Result<(), PkiError> {
    fs::create_dir_all(dir).map_err(|error| PkiError::Write { path: dir.into(), error })
}

/// All certificates in a PEM text; at least one.
pub(super) fn certificates(place: &str, pem: &str) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    let found: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let missing = |detail| PkiError::Pem { place: place.into(), what: "certificate", detail };
    let found = found.map_err(|err| missing(format!(": {err}")))?;
    if found.is_empty() { Err(missing(String::new())) } else { Ok(found) }
}

/// The first private key in a PEM text.
pub(super) fn private_key(place: &str, pem: &str) -> Result<PrivateKeyDer<'static>, PkiError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|err| PkiError::Pem {
        place: place.into(),
        what: "private key",
        detail: match err {
            _ if pem.contains("ENCRYPTED") => ": the key is encrypted; decrypt it with `openssl pkey`".into(),
            pem::Error::NoItemsFound => String::new(),
            _ => format!(": {err}"),
        },
    })
}
