//! Tells the operator who can use the ports that other machines reach.

use std::time::Duration;

use quorate_coord_machine::Machine;
use quorate_runtime_tokio::Node;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{ListenUrl, Settings, protocols};

/// The delay between attempts to read whether authentication is enabled.
const RETRY: Duration = Duration::from_millis(500);

/// Logs each exposed listener that has neither authentication nor client certificates.
pub(super) async fn open_ports(settings: &Settings, node: &Node<Machine>) {
    for url in unauthenticated(settings, node).await {
        if settings.allow_anonymous {
            warn!(
                %url,
                "clients are not authenticated, so anyone who reaches this port can read and change all data: \
                 require client certificates, or run `quorate auth enable`"
            );
        } else {
            info!(
                %url,
                "protected mode: clients on other machines are refused until authentication is enabled, as by \
                 QUORATE_ROOT_PASSWORD"
            );
        }
    }
}

/// May wait for a leader, because only current state shows whether authentication is enabled.
async fn unauthenticated(settings: &Settings, node: &Node<Machine>) -> Vec<ListenUrl> {
    let mut open = settings.client_listeners();
    open.extend(protocols::urls(settings).into_iter().flatten());
    open.retain(|url| url.is_exposed() && !(url.tls && settings.client_tls_ca.is_some()));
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
    use super::*;

    #[tokio::test]
    async fn a_listener_is_open_unless_it_is_local_or_requires_certificates() {
        let node = crate::context::lone_node(Machine::new()).await;
        let urls = ListenUrl::parse_list("http://0.0.0.0:1,https://[::]:2,http://[::1]:3,unix://s").unwrap();
        for (client_tls_ca, open) in [(None, 2), (Some("ca".into()), 1)] {
            let settings =
                Settings { listen_client_urls: urls.clone(), client_tls_ca, ..Settings::default() };
            assert_eq!(unauthenticated(&settings, &node).await, urls[..open]);
        }
        node.shutdown().await;
    }
}
