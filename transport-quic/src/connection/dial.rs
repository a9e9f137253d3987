//! Keeps a peer connected by dialling it with exponential backoff.

use std::{future::pending, net::SocketAddr, sync::Arc};

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use quinn::{Connection, ConnectionError, Endpoint};
use quorate_core::NodeId;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::debug;

use crate::{
    config::{
        address::{Lookups, PeerAddress, reachable},
        limits::Limits,
    },
    connection::{claim, link},
    peer::{Link, Peer},
    pki::names::node_name,
    protocol::code::{Cause, Code},
    protocol::version,
    state::Shared,
    tls,
};

/// Starts the task that dials the peer whenever it has an address and no connection, unless one is running.
pub(crate) fn start(shared: &Arc<Shared>, endpoint: &Endpoint, peer: &Arc<Peer>) {
    if peer.needs_dialler() {
        shared.tasks.spawn(Dialler::new(shared, endpoint, peer).keep_connected());
    }
}

/// Dials every peer once. Returns those that answer, and whether each has a transport version in common with this node.
pub(crate) async fn compare_versions(shared: &Arc<Shared>, endpoint: &Endpoint) -> Vec<(NodeId, bool)> {
    let mut attempts = JoinSet::new();
    for peer in shared.all_peers() {
        attempts.spawn(Dialler::new(shared, endpoint, &peer).compare_versions());
    }

    let mut answers: Vec<_> = attempts.join_all().await.into_iter().flatten().collect();
    answers.sort_unstable();
    answers
}

struct Dialler {
    shared: Arc<Shared>,
    endpoint: Endpoint,
    peer: Arc<Peer>,
    lookups: Lookups,
    /// The last address that worked, which is tried first.
    last: Option<SocketAddr>,
    /// The attempts since the last connection in which an address did not answer.
    unanswered: u32,
}

/// While a peer does not answer, one attempt in this many comes from a fresh port. The others use the listen port,
/// which may be the only one that a firewall admits.
const FRESH_PORT_EVERY: u32 = 3;

const CONNECT_FAILED: &str = "can't connect to the peer";

impl Dialler {
    fn new(shared: &Arc<Shared>, endpoint: &Endpoint, peer: &Arc<Peer>) -> Self {
        let (shared, endpoint, peer) = (shared.clone(), endpoint.clone(), peer.clone());
        Self { shared, endpoint, peer, lookups: Lookups::default(), last: None, unanswered: 0 }
    }

    /// Runs until the transport stops or the peer is evicted.
    async fn keep_connected(mut self) {
        let (stop, evicted) = (self.shared.stop.clone(), self.peer.evicted.clone());
        tokio::select! {
            () = stop.cancelled() => {}
            () = evicted.cancelled() => {}
            () = self.dial_forever() => {}
        }
    }

    async fn dial_forever(&mut self) {
        let peer = self.peer.clone();
        let mut delays = backoff(&self.shared.limits);
        let mut address_changes = peer.address();
        loop {
            if peer.link().is_some() {
                self.unanswered = 0;
            }
            peer.disconnected().await;
            if peer.take_healthy() {
                delays = backoff(&self.shared.limits);
            } else {
                tokio::select! {
                    () = peer.connected() => continue,
                    _ = address_changes.changed() => delays = backoff(&self.shared.limits),
                    () = sleep(delays.next().unwrap_or(self.shared.limits.backoff_max)) => {}
                }
            }
            let address = address_changes.borrow_and_update().clone();
            let Some(address) = address else {
                // Until the peer is in the address book, only the peer can dial.
                let _peer_is_here = address_changes.changed().await;
                delays = backoff(&self.shared.limits);
                continue;
            };
            // If the peer connects first, abandon this attempt. Never abandon a successful attempt, though:
            // the peer may already have replaced its own connection with it, and both would be lost.
            tokio::select! {
                biased;
                () = self.attempt(&address) => {}
                () = peer.connected() => {}
                _ = address_changes.changed() => delays = backoff(&self.shared.limits),
            }
        }
    }

    /// Tries each resolved address in turn, and logs failures.
    async fn attempt(&mut self, address: &PeerAddress) {
        if !self.shared.allows(self.peer.id) {
            return;
        }
        let Some(mut addresses) = self.resolve(address).await else { return };
        self.peer.resolved_to(addresses.clone());
        // Try the last working address first, then follow the resolver's order.
        addresses.sort_by_key(|&candidate| Some(candidate) != self.last);
        let local = self.shared.listener.sockets.local;
        let addresses = reachable(addresses, local);
        if addresses.is_empty() {
            let why = format!(
                "none of the peer's addresses can be reached from {local}: one is IPv4, the other IPv6"
            );
            self.peer.warn(address, CONNECT_FAILED, &why);
        }
        let fresh = self.fresh_port();
        let endpoint = fresh.as_ref().unwrap_or(&self.endpoint);
        let mut is_unanswered = false;
        for candidate in addresses {
            let dialled =
                timeout(self.shared.limits.dial_timeout, self.dial(endpoint, address, candidate)).await;
            match dialled {
                Ok(Some(link)) => {
                    if self.adopt(Link { has_own_port: fresh.is_some(), ..link }).await {
                        self.last = Some(candidate);
                        return;
                    }
                }
                Ok(None) => {}
                Err(_) => {
                    is_unanswered = true;
                    debug!(peer = %self.peer.id, address = %candidate, "no answer");
                }
            }
        }
        self.unanswered = self.unanswered.wrapping_add(u32::from(is_unanswered || fresh.is_some()));
    }

    async fn compare_versions(mut self) -> Option<(NodeId, bool)> {
        let address = self.peer.address().borrow().clone()?;
        let max_wait = self.shared.limits.dial_timeout;

        for candidate in reachable(self.resolve(&address).await?, self.shared.listener.sockets.local) {
            let connecting = timeout(max_wait, self.connect(&self.endpoint, &address, candidate));
            let Ok(Some(connection)) = connecting.await else { continue };

            let is_compatible = version::agreed(&connection).is_some();
            if is_compatible {
                connection.close(Code::Shutdown.number(), b"the node is not running");
            } else {
                // The peer logs this.
                version::report_mismatch(&connection, max_wait).await;
            }
            return Some((self.peer.id, is_compatible));
        }
        None
    }

    /// Opens a fresh port if the next attempt should use one.
    fn fresh_port(&self) -> Option<Endpoint> {
        if self.unanswered % FRESH_PORT_EVERY != FRESH_PORT_EVERY - 1 {
            return None;
        }
        let opened = self.shared.listener.sockets.fresh_port();
        opened.inspect_err(|err| debug!(peer = %self.peer.id, "can't open a port to dial from: {err}")).ok()
    }

    /// Uses the connection, and returns `false` if the other side does not confirm that it is the peer.
    async fn adopt(&self, link: Link) -> bool {
        if !self.shared.listener.uses_claims() {
            link::adopt(&self.shared, &self.peer, link);
            return true;
        }
        // A task of its own, because an attempt must not be abandoned once its handshake has succeeded.
        let confirmed = claim::adopt_if_confirmed(self.shared.clone(), self.peer.clone(), link);
        self.shared.tasks.spawn(confirmed).await.unwrap_or(false)
    }

    async fn resolve(&mut self, address: &PeerAddress) -> Option<Vec<SocketAddr>> {
        let (resolver, max_wait) = (&self.shared.resolver, self.shared.limits.dial_timeout);
        match self.lookups.resolve(address, resolver, max_wait).await {
            Ok(addresses) if addresses.is_empty() => {
                self.peer.warn(address, CONNECT_FAILED, &"the host name resolves to no address");
                None
            }
            Ok(addresses) => Some(addresses),
            Err(err) => {
                self.peer.warn(address, CONNECT_FAILED, &err);
                None
            }
        }
    }

    /// Makes one connection attempt to one of the socket addresses of `named`.
    async fn dial(&self, endpoint: &Endpoint, named: &PeerAddress, address: SocketAddr) -> Option<Link> {
        let shared = &self.shared;
        let connection = self.connect(endpoint, named, address).await?;

        let Some(version) = version::agreed(&connection) else {
            let why = version::report_mismatch(&connection, shared.limits.dial_timeout).await;
            self.peer.warn(&address, CONNECT_FAILED, &why);
            return None;
        };
        Some(Link::new(connection, shared.id, version, &shared.limits))
    }

    /// Runs the TLS handshake, and checks the peer's certificate.
    async fn connect(
        &self,
        endpoint: &Endpoint,
        named: &PeerAddress,
        address: SocketAddr,
    ) -> Option<Connection> {
        let (shared, peer) = (&*self.shared, &*self.peer);
        let name = if shared.listener.uses_claims() {
            claim::server_name(shared.cluster, shared.id, peer.id)
        } else {
            node_name(shared.cluster, peer.id)
        };
        let config = shared.listener.tls().client(named, version::protocols());
        let config = config.inspect_err(|err| peer.warn(&address, CONNECT_FAILED, err)).ok()?;
        let connecting = endpoint.connect_with(config, address, &name);
        let connecting = match connecting {
            Ok(connecting) => connecting,
            Err(err) => {
                peer.warn(&address, CONNECT_FAILED, &err);
                return None;
            }
        };
        let connection = match connecting.await {
            Ok(connection) => connection,
            // The idle timeout also ends a handshake. Leave that to the caller's timeout, which counts it.
            Err(ConnectionError::TimedOut) => return pending().await,
            Err(err) => {
                match Cause::of(&err) {
                    Cause::Us | Cause::Peer => {
                        peer.warn(&address, CONNECT_FAILED, &shared.listener.explain(&err));
                    }
                    Cause::Nobody => debug!(peer = %peer.id, %address, "no connection: {err}"),
                }
                return None;
            }
        };
        // TLS has checked the name, but it also accepts a certificate with several names.
        if !shared.listener.uses_claims()
            && let Err(why) = self.check_identity(&connection)
        {
            peer.warn(&address, CONNECT_FAILED, &why);
            connection.close(Code::Identity.number(), why.as_bytes());
            return None;
        }
        Some(connection)
    }

    fn check_identity(&self, connection: &Connection) -> Result<(), String> {
        match tls::peer_of(connection) {
            Ok(found) if found == (self.shared.cluster, self.peer.id) => Ok(()),
            Ok((cluster, node)) => {
                Err(format!("the peer's certificate is for node {node} of cluster {cluster}"))
            }
            Err(err) => Err(err.to_string()),
        }
    }
}

/// Returns endless delays. Each is 50 to 100% of a time that doubles, so that nodes that failed together do not retry together.
fn backoff(limits: &Limits) -> ExponentialBackoff {
    // The jitter adds up to the delay itself.
    ExponentialBuilder::new()
        .with_min_delay(limits.backoff_min / 2)
        .with_max_delay(limits.backoff_max / 2)
        .with_jitter()
        .without_max_times()
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_to_the_limit() {
        let limits = Limits::default();
        let mut delays = backoff(&limits);
        let mut most = limits.backoff_min;
        for _ in 0..20 {
            let pause = delays.next().unwrap();
            assert!(pause >= most / 2 && pause <= most, "{pause:?} of {most:?}");
            most = (most * 2).min(limits.backoff_max);
        }
        assert_eq!(most, limits.backoff_max);
    }
}
