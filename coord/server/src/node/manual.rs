//! The peer transport and the member list of a node whose id, cluster id and members are configured by hand.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use quorate::{
    Builder,
    cluster::{self, Reload},
};
use quorate_coord_api::support::endpoint::Parts;
use quorate_core::NodeId;
use quorate_transport_quic::{self as quic, ClusterId, PeerAddress, QuicTransport, pki::Identity};
use tracing::warn;

use super::{
    Context as _, Error, Result, Settings,
    settings::{Certificates, DEFAULT_PEER, Member},
};
use crate::{
    Config, Limits, Server,
    upkeep::{self, Book},
};

/// Room for the largest request and its envelope. A leader needs it even if its own request limit is lower.
const FORWARD_BYTES: usize = Limits::MOST_REQUEST_BYTES + (1 << 20);

/// A node whose peer port is bound.
pub(super) struct Manual<'a> {
    settings: &'a Settings,
    id: NodeId,
    cluster: u64,
    /// The members as configured, before the node learns the replicated membership.
    pub(super) members: Vec<crate::Member>,
    book: Book,
    transport: Option<Arc<QuicTransport>>,
}

impl<'a> Manual<'a> {
    pub(super) fn new(settings: &'a Settings, id: u64, cluster: u64) -> Result<Self> {
        let members = &settings.launch.members;
        // The URLs are only advertised, so the node runs regardless.
        for Member { id, client, .. } in members {
            if let Some(Err(error)) = client.as_deref().map(str::parse::<Parts>) {
                warn!(member = id, %error, "clients can't use the `client` URL in [[members]]");
            }
        }
        let book = Book::open(&settings.data.join("members.toml"), cluster);
        let bind = |files| bind(settings, NodeId(id), ClusterId(cluster), &files, &book).map(Arc::new);
        let transport = settings.certificates().map(bind).transpose()?;
        let members = members.iter().map(|member| record(settings, member)).collect();
        Ok(Self { settings, id: NodeId(id), cluster, members, book, transport })
    }

    /// Returns the function that reloads the peer certificates.
    pub(super) fn reload(&self) -> Option<Reload> {
        let (Certificates { ca, cert, key }, transport) =
            self.settings.certificates().zip(self.transport.clone())?;
        Some(Box::new(move || {
            let reloaded =
                Identity::load(&cert, &key, &ca).and_then(|identity| transport.set_identity(&identity));
            reloaded.map_err(|error| error.to_string())
        }))
    }

    pub(super) async fn start(&self, common: &Builder, config: Config) -> quorate::Result<Arc<Server>> {
        let manual = cluster::Manual {
            id: self.id,
            cluster: self.cluster,
            members: self.members.iter().map(upkeep::record).collect(),
            transport: self.transport.clone(),
            cache: self.transport.is_some().then(|| upkeep::cache(self.book.clone())),
            first_start: self.settings.launch.first_start,
        };
        crate::start(common.clone().manual(manual), config, |runtime| self.settings.configure(runtime))
            .await
            .map(Arc::new)
    }
}

fn record(settings: &Settings, member: &Member) -> crate::Member {
    let is_own = Some(member.id) == settings.id;
    let client_urls = match &member.client {
        Some(url) if !is_own || settings.advertise_client_urls.is_empty() => vec![url.clone()],
        _ if is_own => settings.client_urls(),
        _ => vec![],
    };
    // An unspecified address is not one that peers can dial.
    let is_dialable =
        |address| !matches!(address, PeerAddress::Socket(address) if address.ip().is_unspecified());
    let peer_url = member.peer.parse().is_ok_and(is_dialable).then(|| format!("quic://{}", member.peer));
    let name = settings.name.clone().filter(|_| is_own).unwrap_or_else(|| format!("node-{}", member.id));
    crate::Member { id: member.id, name, peer_urls: peer_url.into_iter().collect(), client_urls }
}

/// Binds the peer transport. Peers are dialled at their configured and last known addresses.
fn bind(
    settings: &Settings,
    id: NodeId,
    cluster: ClusterId,
    files: &Certificates,
    book: &Book,
) -> Result<QuicTransport> {
    let identity = Identity::load(&files.cert, &files.key, &files.ca).map_err(Error::new)?;
    let listen = settings.listen_peer.unwrap_or(DEFAULT_PEER);
    let mut peers: BTreeMap<u64, Vec<PeerAddress>> = BTreeMap::new();
    for member in settings.launch.members.iter().filter(|member| member.id != id.0) {
        peers.entry(member.id).or_default().push(address_of(member, listen)?);
    }
    for (peer, address) in book.addresses().filter(|(peer, _)| *peer != id.0) {
        peers.entry(peer).or_default().push(address);
    }
    let peers = peers.into_iter().map(|(id, all)| (NodeId(id), PeerAddress::Any(all))).collect();

    let limits = quic::Limits { forward_bytes: FORWARD_BYTES, ..quic::Limits::default() };
    QuicTransport::bind(quic::Options { id, cluster, peers, limits, ..quic::Options::new(listen, identity) })
        .map_err(Error::new)
}

/// Parses a peer's address. A host name is resolved on each dial, so it need not exist yet. An IP address of
/// the wrong family is refused, because it can never be reached.
fn address_of(member: &Member, own: SocketAddr) -> Result<PeerAddress> {
    let address: PeerAddress = member.peer.parse().context(format_args!("node {}", member.id))?;
    let both = own.is_ipv6() && own.ip().is_unspecified();
    match address {
        PeerAddress::Socket(peer) if !both && peer.ip().to_canonical().is_ipv4() != own.is_ipv4() => {
            Err(Error::new(format!(
                "peer {peer} can't be reached from {own}: one is IPv4, the other IPv6; set listen-peer to [::] to use both"
            )))
        }
        address => Ok(address),
    }
}
