//! Identifies nodes whose certificates name none.
//!
//! The dialler states its cluster, its id and the id it expects in the TLS server name, which the handshake
//! authenticates. The acceptor confirms with an empty stream or closes the connection. Until then the dialler
//! does not use the connection, because another node may have taken over the address.

use std::sync::Arc;

use futures_util::FutureExt as _;
use quinn::{Connection, crypto::rustls::HandshakeData};
use quorate_core::NodeId;
use tokio::time::timeout;
use tracing::debug;

use crate::{
    connection::link,
    peer::{Link, Peer},
    pki::names::{self, ClusterId, node_name},
    protocol::code::{Cause, Code},
    state::Shared,
};

/// Returns the server name with which `from` dials `to`.
pub(crate) fn server_name(cluster: ClusterId, from: NodeId, to: NodeId) -> String {
    format!("from-{from}.{}", node_name(cluster, to))
}

/// Returns the cluster and id that the dialler claims. Fails if it expects another node of this cluster.
pub(crate) fn dialler(shared: &Shared, connection: &Connection) -> Result<(ClusterId, NodeId), String> {
    let name =
        connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok()?.server_name);
    let (cluster, from, to) = name.as_deref().and_then(parse).ok_or("the peer did not state its node id")?;
    if cluster == shared.cluster && to != shared.id {
        return Err(format!("node {from} dialled node {to}, but node {} listens at this address", shared.id));
    }
    Ok((cluster, from))
}

fn parse(name: &str) -> Option<(ClusterId, NodeId, NodeId)> {
    let (from, to) = name.strip_prefix("from-")?.split_once('.')?;
    let (from, (cluster, to)) = (NodeId(from.parse().ok()?), names::parse(to)?);
    (from.0 > 0).then_some((cluster, from, to))
}

/// Tells the dialler that its claim is accepted. Returns `false` if the connection is unusable.
pub(crate) fn confirm(connection: &Connection) -> bool {
    // The handshake has granted the credit for this stream.
    connection
        .open_uni()
        .now_or_never()
        .and_then(Result::ok)
        .is_some_and(|mut stream| stream.finish().is_ok())
}

/// Waits for the acceptor's confirmation and then adopts the connection. Returns whether it was confirmed.
pub(crate) async fn adopt_if_confirmed(shared: Arc<Shared>, peer: Arc<Peer>, link: Link) -> bool {
    let confirmation = timeout(shared.limits.dial_timeout, link.connection.accept_uni());
    let Some(Ok(answer)) = shared.stop.run_until_cancelled(confirmation).await else { return false };
    if let Err(why) = answer {
        match Cause::of(&why) {
            Cause::Us | Cause::Peer => link::explain(&shared, &peer, &link, &why),
            Cause::Nobody => debug!(peer = %peer.id, "no connection: {why}"),
        }
        // The acceptor consults its allow-list only if it is the expected node.
        if link::is_closed_with(&why, Code::NotAllowed) && peer.link().is_none() {
            peer.mark_disallows(true);
        }
        return false;
    }
    link::adopt(&shared, &peer, link);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_name_carries_the_cluster_and_both_ids() {
        let (cluster, from, to) = (ClusterId(0xc0ffee), NodeId(u64::MAX), NodeId(2));
        let name = server_name(cluster, from, to);
        assert_eq!(name, "from-18446744073709551615.node-2.0000000000c0ffee.quorate.internal");
        assert_eq!(parse(&name), Some((cluster, from, to)));
        for other in [server_name(cluster, NodeId(0), to), node_name(cluster, to), "from-1.example".into()] {
            assert_eq!(parse(&other), None, "{other}");
        }
    }
}
