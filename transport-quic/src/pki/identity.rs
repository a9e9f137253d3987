//! A node's credentials and the authorities that it trusts.

use std::{fmt, path::Path};

use quorate_core::NodeId;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{PkiError, files};
use crate::pki::names::{self, ClusterId};

/// A node's certificate chain, its private key, and the authorities that sign for its cluster.
pub struct Identity {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
    pub(crate) roots: Vec<CertificateDer<'static>>,
    pub(crate) sources: Sources,
    cluster: ClusterId,
    node: NodeId,
}

/// The files from which an identity was read, for error messages.
#[derive(Clone)]
pub(crate) struct Sources {
    pub(crate) chain: String,
    pub(crate) key: String,
    pub(crate) roots: String,
}

impl Identity {
    /// Loads three PEM files: the chain (the node's own certificate first), its private key (PKCS#8, SEC1 or
    /// PKCS#1), and the authorities.
    ///
    /// # Errors
    /// If a file can't be read or lacks the expected item, or the certificate names no node.
    pub fn load(chain: &Path, key: &Path, authorities: &Path) -> Result<Self, PkiError> {
        let (c, k, a) = (files::read(chain)?, files::read(key)?, files::read(authorities)?);
        let place = |path: &Path| path.display().to_string();
        Self::parse((&place(chain), &c), (&place(key), &k), (&place(authorities), &a))
    }

    /// Like [`Identity::load`], but parses PEM strings.
    ///
    /// # Errors
    /// If a string lacks the expected item, or the certificate names no node.
    pub fn from_pem(chain: &str, key: &str, authorities: &str) -> Result<Self, PkiError> {
        Self::parse(("the chain", chain), ("the key", key), ("the authorities", authorities))
    }

    /// Returns the cluster that the certificate names.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the node that the certificate names.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    fn parse(chain: (&str, &str), key: (&str, &str), authorities: (&str, &str)) -> Result<Self, PkiError> {
        let sources = Sources { chain: chain.0.into(), key: key.0.into(), roots: authorities.0.into() };
        let place = chain.0;
        let chain = files::certificates(place, chain.1)?;
        let key = files::private_key(key.0, key.1)?;
        let roots = files::certificates(authorities.0, authorities.1)?;
        let name =
            chain.first().map_or(Err(names::NameError::NotOneNode { found: Vec::new() }), names::node_of);
        let (cluster, node) = name.map_err(|error| PkiError::Name { place: place.into(), error })?;
        Ok(Self { chain, key, roots, sources, cluster, node })
    }
}

impl Clone for Identity {
    fn clone(&self) -> Self {
        Self {
            chain: self.chain.clone(),
            key: self.key.clone_key(),
            roots: self.roots.clone(),
            sources: self.sources.clone(),
            cluster: self.cluster,
            node: self.node,
        }
    }
}

/// Omits the private key.
impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}
