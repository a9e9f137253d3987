//! A node's credentials and the authorities that it trusts.

use std::{fmt, path::Path, sync::Arc};

use quorate_core::NodeId;

use super::{PkiError, keys::Keys};
use crate::pki::names::{self, ClusterId};

/// A node's certificate chain, its private key, and the authorities that sign for its cluster.
#[derive(Clone)]
pub struct Identity {
    pub(crate) keys: Arc<Keys>,
    cluster: ClusterId,
    node: NodeId,
}

impl Identity {
    /// Loads three PEM files: the chain (the node's own certificate first), its private key (PKCS#8, SEC1 or
    /// PKCS#1), and the authorities.
    ///
    /// # Errors
    /// If a file can't be read or lacks the expected item, or the certificate names no node.
    pub fn load(chain: &Path, key: &Path, authorities: &Path) -> Result<Self, PkiError> {
        Self::new(Keys::load(chain, key, authorities)?)
    }

    /// Like [`Identity::load`], but parses PEM strings.
    ///
    /// # Errors
    /// If a string lacks the expected item, or the certificate names no node.
    pub fn from_pem(chain: &str, key: &str, authorities: &str) -> Result<Self, PkiError> {
        Self::new(Keys::from_pem(chain, key, authorities)?)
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

    fn new(keys: Keys) -> Result<Self, PkiError> {
        let name = keys
            .chain
            .first()
            .map_or(Err(names::NameError::NotOneNode { found: Vec::new() }), names::node_of);
        let (cluster, node) =
            name.map_err(|error| PkiError::Name { place: keys.sources.chain.clone(), error })?;
        Ok(Self { keys: Arc::new(keys), cluster, node })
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
