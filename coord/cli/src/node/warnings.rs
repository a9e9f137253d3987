//! Warnings about settings that leave a node less protected than its operator may think.

use std::{env, time::Duration};

use quorate_coord_machine::Machine;
use quorate_runtime_tokio::Node;
use tokio::time::sleep;
use tracing::warn;

use super::{
    listen::ListenUrl,
    plan::{Clients, SECRET_VARIABLE},
};

/// The delay between attempts to read whether authentication is enabled.
const RETRY: Duration = Duration::from_millis(500);

/// Returns notices about environment variables that `quorate serve` does not read. Values may be secrets, so
/// they are left out.
pub(super) fn unread_variables(is_manual: bool) -> Vec<String> {
    let names = env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let mut etcd: Vec<String> = names.filter(|name| name.starts_with("ETCD_")).collect();
    etcd.sort();
    let mut notices = Vec::new();
    if !etcd.is_empty() {
        notices.push(format!(
            "`quorate serve` ignores etcd's variables, including their security settings: {}; \
             run `quorate etcd` to apply them",
            etcd.join(", ")
        ));
    }
    if is_manual && env::var_os(SECRET_VARIABLE).is_some() {
        notices.push(format!("{SECRET_VARIABLE} is ignored: with --id or --config, peers use certificates"));
    }
    notices
}

/// Warns about each listener that admits anyone from the network.
pub(super) async fn open_ports(clients: &Clients, others: &[Option<ListenUrl>], node: &Node<Machine>) {
    for url in unauthenticated(clients, others, node).await {
        warn!(
            %url,
            "clients are not authenticated, so anyone who reaches this port can read and change all data: \
             require client certificates, or run `quorate auth enable`"
        );
    }
}

/// May wait for a leader, because only current state shows whether authentication is enabled.
async fn unauthenticated<'a>(
    clients: &'a Clients,
    others: &'a [Option<ListenUrl>],
    node: &Node<Machine>,
) -> Vec<&'a ListenUrl> {
    let verifies = clients.tls.as_ref().is_some_and(|tls| tls.ca.is_some());
    let mut open: Vec<_> = clients
        .listen
        .iter()
        .chain(others.iter().flatten())
        .filter(|url| url.is_exposed() && !(url.tls && verifies))
        .collect();
    while !open.is_empty() {
        match node.read(Machine::auth_enabled).await {
            Ok(true) => open.clear(),
            Ok(false) => break,
            Err(_) => sleep(RETRY).await,
        }
    }
    open
}

#[cfg(test)]
mod tests {
    use quorate_core::{Membership, NodeId};
    use quorate_runtime_tokio::MemoryStore;

    use super::*;
    use crate::node::{
        config::ClientTls,
        plan::{Mode, Plan},
    };

    #[tokio::test]
    async fn a_listener_is_open_unless_it_is_local_or_requires_certificates() {
        let store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
        let node = Node::builder(NodeId(1)).store(store).start(Machine::new()).await.unwrap();
        let mut clients = Plan::new("d".into(), Mode::Automatic(None)).clients;
        clients.listen =
            ListenUrl::parse_list("http://0.0.0.0:1,https://[::]:2,http://[::1]:3,unix://s").unwrap();
        for (ca, open) in [(None, 2), (Some("ca".into()), 1)] {
            clients.tls = Some(ClientTls { cert: "c".into(), key: "k".into(), ca });
            assert_eq!(unauthenticated(&clients, &[], &node).await, Vec::from_iter(&clients.listen[..open]));
        }
        node.shutdown().await;
    }
}
