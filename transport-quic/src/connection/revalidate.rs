//! Revalidates established connections, because certificates expire and the trusted authorities or the
//! allow-list can change.

use std::sync::Arc;

use quinn::Connection;
use quorate_core::NodeId;
use tokio::time::{MissedTickBehavior, interval};
use tracing::info;

use crate::{
    listener::Listener,
    peer::{Link, Peer},
    protocol::code::Code,
    state::Shared,
};

/// Runs until the transport stops.
pub(crate) async fn run(shared: Arc<Shared>) {
    let mut ticks = interval(shared.limits.recheck);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shared.stop.cancelled() => return,
            _ = ticks.tick() => check_all(&shared),
        }
    }
}

/// Closes every connection whose peer is no longer authorized.
pub(crate) fn check_all(shared: &Shared) {
    for peer in shared.all_peers() {
        if let Some(link) = peer.link() {
            check(shared, &peer, &link);
        }
    }
}

/// Closes the connection if its peer is no longer authorized, and returns whether it may stay open.
///
/// Call this after installing the connection, so that a concurrent change is caught either here or by the
/// code that makes the change.
pub(crate) fn check(shared: &Shared, peer: &Peer, link: &Link) -> bool {
    let (code, why, counter) = if !shared.allows(peer.id) {
        (Code::NotAllowed, not_allowed(peer.id), &shared.disallowed)
    } else if let Err(err) = shared.listener.tls().reverify(&link.connection, link.dialled_by == shared.id) {
        (Code::Certificate, no_longer_accepted(&err), &shared.outdated)
    } else {
        return true;
    };
    if link.connection.close_reason().is_none() {
        counter.add(1);
        info!(peer = %peer.id, from = %link.connection.remote_address(), "closing a connection: {why}");
        link.connection.close(code.number(), why.as_bytes());
    }
    false
}

/// Waits until the credentials no longer accept the peer of a call, and returns the reason.
pub(crate) async fn distrusted(listener: &Listener, connection: &Connection, dialled: bool) -> String {
    let mut changes = listener.watch_tls();
    loop {
        let tls = changes.borrow_and_update().clone();
        if let Err(err) = tls.reverify(connection, dialled) {
            return no_longer_accepted(&err);
        }
        // This cannot fail, because the listener owns the sender.
        let _changed = changes.changed().await;
    }
}

fn no_longer_accepted(err: &rustls::Error) -> String {
    format!("the certificate presented on this connection is no longer accepted: {err}")
}

/// The reason given for refusing a node that is not on the allow-list.
pub(crate) fn not_allowed(node: NodeId) -> String {
    format!("node {node} is not on the allow-list")
}
