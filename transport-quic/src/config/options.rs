//! Options for creating a transport.

use std::{collections::BTreeSet, net::SocketAddr};

use quorate_core::NodeId;

use crate::{
    config::{
        address::{PeerAddress, Resolver},
        limits::Limits,
    },
    pki::{Identity, names::ClusterId},
};

/// Options for [`QuicTransport::bind`](crate::QuicTransport::bind).
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's id. Must match the identity.
    pub id: NodeId,
    /// This node's cluster. Must match the identity.
    pub cluster: ClusterId,
    /// The IPv4 or IPv6 UDP address to listen on and dial from. Port 0 selects any free port. `[::]` covers
    /// both families where the system supports that.
    pub listen: SocketAddr,
    /// The address book: the listen addresses of the other nodes. An entry for this node is ignored. See
    /// [`QuicTransport::set_peer`](crate::QuicTransport::set_peer).
    pub peers: Vec<(NodeId, PeerAddress)>,
    /// Resolves the host names in the address book. Defaults to the operating system's resolver.
    pub resolver: Resolver,
    /// The allow-list: the nodes of the cluster that may connect, or `None` for all. See
    /// [`QuicTransport::set_allowed`](crate::QuicTransport::set_allowed).
    pub allow: Option<BTreeSet<NodeId>>,
    /// The certificate, key and trusted authorities. See
    /// [`QuicTransport::set_identity`](crate::QuicTransport::set_identity).
    pub identity: Identity,
    /// Resource limits and timeouts.
    pub limits: Limits,
}

impl Options {
    /// Creates options for the identity's node, with an empty address book, no allow-list and
    /// the default limits.
    #[must_use]
    pub fn new(listen: SocketAddr, identity: Identity) -> Self {
        Self {
            id: identity.node(),
            cluster: identity.cluster(),
            listen,
            peers: Vec::new(),
            resolver: Resolver::default(),
            allow: None,
            identity,
            limits: Limits::default(),
        }
    }
}
