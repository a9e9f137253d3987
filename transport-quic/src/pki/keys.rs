//! The key material of one TLS endpoint.

use std::path::Path;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{PkiError, files};

/// A certificate chain, its private key, and the trusted authorities.
pub(crate) struct Keys {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
    pub(crate) roots: Vec<CertificateDer<'static>>,
    pub(crate) sources: Sources,
}

/// Where the keys came from, for error messages.
pub(crate) struct Sources {
    pub(crate) chain: String,
    pub(crate) key: String,
    pub(crate) roots: String,
}

/// What the certificates of a deployment identify.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Subject {
    /// One node of one cluster.
    Node,
    /// A host, by its names and IP addresses.
    Host,
    /// Any holder of the secret.
    SecretHolder,
}

impl Keys {
    pub(super) fn load(chain: &Path, key: &Path, authorities: &Path) -> Result<Self, PkiError> {
        let (c, k, a) = (files::read(chain)?, files::read(key)?, files::read(authorities)?);
        let place = |path: &Path| path.display().to_string();
        Self::parse((&place(chain), &c), (&place(key), &k), (&place(authorities), &a))
    }

    pub(super) fn from_pem(chain: &str, key: &str, authorities: &str) -> Result<Self, PkiError> {
        Self::parse(("the chain", chain), ("the key", key), ("the authorities", authorities))
    }

    /// Each argument is a source and its PEM text.
    fn parse(chain: (&str, &str), key: (&str, &str), authorities: (&str, &str)) -> Result<Self, PkiError> {
        Ok(Self {
            chain: files::certificates(chain.0, chain.1)?,
            key: files::private_key(key.0, key.1)?,
            roots: files::certificates(authorities.0, authorities.1)?,
            sources: Sources { chain: chain.0.into(), key: key.0.into(), roots: authorities.0.into() },
        })
    }
}
