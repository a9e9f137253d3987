//! Loads a node's credentials again when their files change, from the beginning of its start.

use std::sync::{Arc, Weak};

use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    env::{Health, Network, Reloader},
    settings::Trust,
};

/// Runs until the port is closed.
pub(super) async fn follow(trust: Trust, network: Weak<dyn Network>, health: Health) {
    let paths = trust.paths();
    let port = network.clone();
    let load = move || {
        let credentials = trust.load()?;
        port.upgrade().map_or(Ok(()), |port: Arc<dyn Network>| port.set_credentials(&credentials))
    };

    let mut reloader = Reloader::new("peers", paths, Box::new(load), health);
    while network.strong_count() > 0 {
        let polled = spawn_blocking(move || {
            reloader.poll(false);
            reloader
        });
        let Ok(polled) = polled.await else { return };

        reloader = polled;
        sleep(Reloader::INTERVAL).await;
    }
}
