//! A development cluster's `cluster.toml`, and the `node.toml` of its nodes.

use std::{
    fmt::Write as _,
    net::{Ipv4Addr, SocketAddr},
    num::NonZero,
    path::Path,
    thread::available_parallelism,
};

use quorate_coord_server::node::{cluster_id, settings::MAX_THREADS};
use serde::{Deserialize, Deserializer, de::Error as _};

use crate::{Failure, Result, admin::write_file};

/// `cluster.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct ClusterFile {
    #[serde(rename = "format", deserialize_with = "format")]
    _format: (),
    /// Only in format 1, whose nodes have fixed ids and certificates. Those of format 2 share a secret.
    #[serde(default, deserialize_with = "cluster")]
    pub(super) cluster: Option<u64>,
    pub(super) nodes: u32,
    pub(super) base_port: u16,
}

/// The addresses of one node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Addresses {
    pub(crate) client: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) metrics: SocketAddr,
}

impl ClusterFile {
    pub(super) const fn new(nodes: u32, base_port: u16) -> Self {
        Self { _format: (), cluster: None, nodes, base_port }
    }

    pub(super) fn write(&self, dir: &Path) -> Result {
        let Self { cluster, nodes, base_port, .. } = self;
        let format =
            cluster.map_or("2".to_owned(), |id| format!("1\ncluster = \"{}\"", cluster_id::show(id)));
        let text = format!(
            "# A `quorate dev` cluster. The directory is unusable without this file.\n\
             format = {format}\nnodes = {nodes}\nbase-port = {base_port}\n"
        );
        write_file(&dir.join("cluster.toml"), &text)
    }

    pub(super) fn addresses(&self) -> Result<Vec<Addresses>> {
        let of = |number: u32| {
            let port = u16::try_from(u32::from(self.base_port) + 10 * (number - 1)).ok();
            let port = port.filter(|port| *port < u16::MAX - 1).ok_or_else(|| {
                let base = self.base_port;
                Failure::new(format!(
                    "there is no port for node {number}: choose a lower --base-port than {base}"
                ))
            })?;
            let [client, peer, metrics] = [0, 1, 2].map(|offset| (Ipv4Addr::LOCALHOST, port + offset).into());
            Ok(Addresses { client, peer, metrics })
        };
        (1..=self.nodes).map(of).collect()
    }

    /// Returns the configuration of node `number`, from 1.
    pub(super) fn node_config(&self, number: usize, all: &[Addresses]) -> String {
        let Addresses { client, peer, metrics } = all[number - 1];
        let threads = share(available_parallelism().map_or(1, NonZero::get), self.nodes);
        let mut text = format!(
            "# `quorate dev` overwrites this file at each start. To change settings, edit a copy.\n\
             format = 1\ndata = \"store\"\nlisten-client = \"{client}\"\nmetrics = \"{metrics}\"\nthreads = {threads}\n"
        );
        let Some(cluster) = self.cluster.map(cluster_id::show) else {
            let peers: Vec<String> = all.iter().map(|node| node.peer.to_string()).collect();
            let identity = format!("name = \"node-{number}\"\nadvertise = \"{peer}\"\npeers = {peers:?}\n");
            return text + &identity + "secret-file = \"../secret\"\n";
        };
        let _infallible = write!(
            text,
            "id = {number}\ncluster = \"{cluster}\"\nlisten-peer = \"{peer}\"\n\n\
             [tls]\nca = \"ca.pem\"\ncert = \"node.pem\"\nkey = \"node.key\"\n"
        );
        for (id, Addresses { client, peer, .. }) in (1..).zip(all) {
            let _infallible =
                write!(text, "\n[[members]]\nid = {id}\npeer = \"{peer}\"\nclient = \"http://{client}\"\n");
        }
        text
    }
}

/// Divides the cores among the nodes. If each node had a thread per core, they would spend most of their time
/// waking threads that wait for each other.
fn share(cores: usize, nodes: u32) -> u16 {
    (cores / nodes.max(1) as usize).clamp(1, MAX_THREADS.into()) as u16
}

fn format<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
    match u32::deserialize(deserializer)? {
        1 | 2 => Ok(()),
        other => Err(D::Error::custom(format_args!(
            "unknown format {other}; this version of quorate supports 1 and 2"
        ))),
    }
}

fn cluster<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    cluster_id::parse(&String::deserialize(deserializer)?).map(Some).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_share_the_cores_with_at_least_one_each() {
        let shared = [(1, 3), (2, 3), (8, 3), (8, 1)].map(|(cores, nodes)| share(cores, nodes));
        assert_eq!(shared, [1, 1, 2, 8]);
    }
}
