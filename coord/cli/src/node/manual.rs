//! Starts a node whose id, cluster id and members are configured by hand.

use std::{collections::BTreeMap, fs, net::SocketAddr, sync::Arc};

use quorate_coord_machine::Machine;
use quorate_coord_server::{
    self as server,
    upkeep::{Book, Expelled, Fresh, Network, Options, Upkeep},
};
use quorate_core::NodeId;
use quorate_runtime_tokio::Node;
use quorate_transport_quic::{self as quic, ClusterId, PeerAddress, QuicTransport, pki::Identity};
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::{
    certificates::Reload,
    config::{Member, NodeConfig, Tls},
    plan::Plan,
    run::{End, Running},
    stop::Stop,
    store::{self, NEW, REFUSED},
    upkeep_args::FirstStart,
};
use crate::{Failure, Result, failure::Context as _};

/// A node whose peer port is bound.
pub(super) struct Manual<'a> {
    config: &'a NodeConfig,
    first_start: FirstStart,
    book: Book,
    transport: Option<Arc<QuicTransport>>,
}

impl<'a> Manual<'a> {
    pub(super) fn new(config: &'a NodeConfig, first_start: FirstStart) -> Result<Self> {
        config.warn_of_invalid_urls();
        let book = Book::open(&config.data.join("members.toml"), config.cluster);
        let transport = transport(config, &book)?.map(Arc::new);
        Ok(Self { config, first_start, book, transport })
    }

    /// Returns the function that reloads the peer certificates.
    pub(super) fn reload(&self) -> Option<Reload> {
        let (Tls { ca, cert, key }, transport) = self.config.tls.clone().zip(self.transport.clone())?;
        Some(Box::new(move || {
            let reloaded =
                Identity::load(&cert, &key, &ca).and_then(|identity| transport.set_identity(&identity));
            reloaded.map_err(|error| error.to_string())
        }))
    }

    /// Returns `None` if the process is asked to stop first.
    pub(super) async fn start(&self, plan: &Plan, stop: &mut Stop) -> Result<Option<Running>> {
        let (config, first_start, id) = (self.config, self.first_start, NodeId(self.config.id));
        let opened = spawn_blocking({
            let config = config.clone();
            move || {
                // Invalid flags must leave no directory behind.
                if first_start.makes_store() {
                    first_start.voters(&config)?;
                }
                let lock = store::lock(&config, first_start.makes_store())?;
                if first_start.makes_store() {
                    store::make(&config, first_start)?;
                }
                store::open(&config).map(|store| (store, lock))
            }
        });
        // Opening can take seconds, during which the transport must keep answering peers.
        let (store, lock) = opened.await.context("can't open the store")??;
        let mut builder = plan.configure(Node::builder(id).store(store));
        if let Some(transport) = &self.transport {
            builder = builder.transport(transport.clone());
        }
        // Starting may wait for a peer's snapshot.
        let node = tokio::select! {
            node = builder.start(Machine::new()) => node.map_err(|error| Failure::new(error.to_string()))?,
            why = stop.wait() => {
                info!(node = %id, %why, "stopped while starting");
                return Ok(None);
            }
        };
        let (cluster, transport) = (cluster(config, plan), self.transport.clone());
        let network =
            transport.clone().map_or(Network::None, |quic| Network::Quic(quic, Some(self.book.clone())));
        let mark = config.data.join(NEW);
        let noted = fs::metadata(&mark).ok().map(|mark| mark.len() > 0);
        let options = Options {
            fresh: noted.map(|again| Fresh { again, mark: Some(mark) }),
            max_learners: plan.max_learners,
            auto_compaction: plan.auto_compaction()?,
            ..Options::new(cluster.clone(), network)
        };
        let upkeep = Upkeep::start(&node, options);
        Ok(Some(Running { node, cluster, transport, upkeep, member: None, _lock: lock }))
    }
}

/// Waits until the node stops by itself or turns out not to be a member.
pub(super) async fn ended(plan: &Plan, running: &Running) -> End {
    tokio::select! {
        biased;
        stopped = running.node.stopped() => End::Failed(Failure::new(stopped.to_string())),
        why = running.upkeep.expelled() => {
            if matches!(why, Expelled::Reborn { .. })
                && let Err(error) = fs::write(plan.data.join(REFUSED), format!("{why}\n"))
            {
                warn!(%error, "this store must not be used again, but the marker file can't be written");
            }
            End::Failed(match why {
                Expelled::Removed { .. } => plan.removed(&why),
                _ => Failure::new(why.to_string()),
            })
        }
    }
}

/// Returns the cluster as configured, before the node learns the replicated membership.
fn cluster(config: &NodeConfig, plan: &Plan) -> server::Cluster {
    let member = |member: &Member| {
        let is_own = member.id == config.id;
        let client_urls = match &member.client {
            Some(url) if !is_own || plan.clients.advertise.is_empty() => vec![url.clone()],
            _ if is_own => plan.clients.urls(None),
            _ => vec![],
        };
        server::Member {
            id: member.id,
            name: plan.name.clone().filter(|_| is_own).unwrap_or_else(|| format!("node-{}", member.id)),
            // An unspecified address is not one that peers can dial.
            peer_urls: if is_dialable(&member.peer) {
                vec![format!("quic://{}", member.peer)]
            } else {
                vec![]
            },
            client_urls,
        }
    };
    let members = config.members.iter().map(member).collect();
    server::Cluster { id: config.cluster, members, quota_bytes: plan.quota() }
}

fn is_dialable(peer: &str) -> bool {
    peer.parse().is_ok_and(
        |address| !matches!(address, PeerAddress::Socket(address) if address.ip().is_unspecified()),
    )
}

/// Binds the peer transport, if `[tls]` is configured. Peers are dialled at their configured and last known
/// addresses.
fn transport(config: &NodeConfig, book: &Book) -> Result<Option<QuicTransport>> {
    let Some(tls) = &config.tls else { return Ok(None) };
    let identity =
        Identity::load(&tls.cert, &tls.key, &tls.ca).map_err(|error| Failure::new(error.to_string()))?;
    let others = config.members.iter().filter(|member| member.id != config.id);
    let mut peers: BTreeMap<u64, Vec<PeerAddress>> = BTreeMap::new();
    for member in others {
        peers.entry(member.id).or_default().push(address_of(member, config.listen_peer)?);
    }
    for (id, address) in book.addresses().filter(|(id, _)| *id != config.id) {
        peers.entry(id).or_default().push(address);
    }
    let options = quic::Options {
        id: NodeId(config.id),
        cluster: ClusterId(config.cluster),
        peers: peers.into_iter().map(|(id, all)| (NodeId(id), PeerAddress::Any(all))).collect(),
        ..quic::Options::new(config.listen_peer, identity)
    };
    QuicTransport::bind(options).map(Some).map_err(|error| Failure::new(error.to_string()))
}

/// Parses a peer's address. A host name is resolved on each dial, so it need not exist yet. An IP address of
/// the wrong family is refused, because it can never be reached.
fn address_of(member: &Member, own: SocketAddr) -> Result<PeerAddress> {
    let address: PeerAddress = member.peer.parse().context(format_args!("node {}", member.id))?;
    let both = own.is_ipv6() && own.ip().is_unspecified();
    match address {
        PeerAddress::Socket(peer) if !both && peer.ip().to_canonical().is_ipv4() != own.is_ipv4() => {
            Err(Failure::new(format!(
                "peer {peer} can't be reached from {own}: one is IPv4, the other IPv6; set listen-peer to [::] to use both"
            )))
        }
        address => Ok(address),
    }
}
