//! Accepts connections from allowed nodes of this cluster, and calls.

use std::{fmt::Display, net::SocketAddr, sync::Arc};

use quinn::{Connection, Endpoint, Incoming};
use quorate_core::NodeId;
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::{
    connection::{call, claim, link, revalidate},
    listener::Listener,
    peer::{Link, Peer},
    protocol::{
        code::{Cause, Code},
        version::{self, CALL_PROTOCOL, negotiated},
    },
    state::Shared,
    stats::Counter,
    throttle::admission::{Admitted, Verdict},
    tls,
};

/// Runs until the endpoint is closed.
pub(crate) async fn accept(listener: Arc<Listener>, endpoint: Endpoint) {
    while let Some(incoming) = endpoint.accept().await {
        // A peer dials again as soon as its connection ends, which can be before the endpoint is closed.
        if listener.stop.is_cancelled() {
            incoming.refuse();
            continue;
        }

        let from = incoming.remote_address();
        let known = listener.node_at(from).is_some();
        match listener.admission.admit(from, known, incoming.remote_address_validated()) {
            Verdict::Admitted(admitted) => {
                listener.tasks.spawn(handshake(listener.clone(), incoming, admitted));
            }
            Verdict::Retry => {
                // The retry packet goes to the claimed address, which stops a flood with spoofed addresses.
                if let Err(err) = incoming.retry() {
                    err.into_incoming().refuse();
                }
            }
            Verdict::Full => {
                let why = "too many concurrent handshakes";
                refused(&listener, from, &listener.refusals.crowded, &why);
                incoming.refuse();
            }
        }
    }
}

async fn handshake(listener: Arc<Listener>, incoming: Incoming, admitted: Admitted) {
    let from = incoming.remote_address();
    let refusals = &listener.refusals;
    let connecting = match incoming.accept() {
        Ok(connecting) => connecting,
        Err(err) => return refused(&listener, from, &refusals.tls, &listener.explain(&err)),
    };
    let connection = match timeout(listener.limits.dial_timeout, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(err)) => {
            let why = listener.explain(&err);
            return match Cause::of(&err) {
                Cause::Us => refused(&listener, from, &refusals.tls, &why),
                Cause::Peer => {
                    refused(
                        &listener,
                        from,
                        &refusals.by_peer,
                        &format_args!("the peer rejected this node: {why}"),
                    );
                }
                // The peer gave up or this node is shutting down, which is not a refusal.
                Cause::Nobody => debug!(%from, "handshake abandoned: {err}"),
            };
        }
        Err(_) => return debug!(%from, "handshake timed out"),
    };
    if negotiated(&connection).is_some_and(|protocol| protocol == CALL_PROTOCOL) {
        drop(admitted);
        return call::serve(&listener, &connection).await;
    }
    match listener.node().filter(|node| node.inbound().is_some()) {
        Some(node) => accept_peer(&node, connection).await,
        // This is normal while a cluster forms, so it is not a refusal.
        None => connection.close(Code::Shutdown.number(), b"the node is not running"),
    }
}

async fn accept_peer(shared: &Arc<Shared>, connection: Connection) {
    let (listener, from) = (&*shared.listener, connection.remote_address());
    let refuse = |refusal: Refusal<'_>| {
        refused(listener, from, refusal.counter, &refusal.why);
        connection.close(refusal.code.number(), refusal.why.as_bytes());
    };
    let node = match identify(shared, &connection) {
        Ok(node) => node,
        Err(refusal) => return refuse(refusal),
    };
    let Some(version) = version::agreed(&connection) else {
        let max_wait = shared.limits.dial_timeout;
        let why = version::refuse(&connection, (shared.id, node), max_wait).await;
        return refused(listener, from, &listener.refusals.version, &why);
    };
    match admit(shared, node) {
        Ok(peer) => {
            if listener.uses_claims() && !claim::confirm(&connection) {
                return;
            }
            let link = Link::new(connection, peer.id, version, &shared.limits);
            link::adopt(shared, &peer, link);
        }
        Err(refusal) => refuse(refusal),
    }
}

/// The reason for refusing a connection after its TLS handshake.
struct Refusal<'a> {
    counter: &'a Counter,
    code: Code,
    why: String,
}

/// Identifies the peer by its certificate or its claim. The handshake has already verified the chain.
fn identify<'a>(shared: &'a Shared, connection: &Connection) -> Result<NodeId, Refusal<'a>> {
    let refusal = |why| Refusal { counter: &shared.listener.refusals.identity, code: Code::Identity, why };
    let (cluster, node) = if shared.listener.uses_claims() {
        claim::dialler(shared, connection).map_err(refusal)?
    } else {
        tls::peer_of(connection).map_err(|err| refusal(err.to_string()))?
    };
    if cluster != shared.cluster {
        return Err(refusal(format!(
            "node {node} belongs to cluster {cluster}, but this node belongs to cluster {}",
            shared.cluster
        )));
    }
    if node == shared.id {
        return Err(refusal(format!("the peer claims to be node {node}, which is this node")));
    }
    if !shared.allows(node) {
        let (counter, why) = (&shared.listener.refusals.not_allowed, revalidate::not_allowed(node));
        return Err(Refusal { counter, code: Code::NotAllowed, why });
    }
    Ok(node)
}

/// Returns the peer's table entry, unless the table is full or the peer connects too often.
fn admit(shared: &Shared, node: NodeId) -> Result<Arc<Peer>, Refusal<'_>> {
    // Accept nodes that are not in the address book: this node's view of the membership may be stale.
    let peer = shared.peer_or_new(node, None).ok_or_else(|| Refusal {
        counter: &shared.listener.refusals.no_room,
        code: Code::Busy,
        why: format!("node {node} is not in the address book, and the peer table is full"),
    })?;
    if peer.may_connect() {
        Ok(peer)
    } else {
        let counter = &shared.listener.refusals.too_often;
        Err(Refusal { counter, code: Code::Busy, why: format!("node {node} connects too often") })
    }
}

fn refused(listener: &Listener, from: SocketAddr, counter: &Counter, why: &dyn Display) {
    counter.add(1);
    if let Some(suppressed) = listener.warnings.try_acquire() {
        // An invalid certificate identifies no node, but the source address may match a known one.
        let address_of = listener.node_at(from).map(tracing::field::display);
        warn!(%from, address_of, suppressed, "refusing a connection: {why}");
    }
}
