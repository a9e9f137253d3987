//! The servers under test: in-process quorate, or real etcd processes.

use std::{collections::BTreeMap, process::Command, time::Duration};

use quorate_coord::client::{Client, Options};
use tempfile::TempDir;

use crate::{
    common::{Process, free_ports, is_installed, until},
    server::{self, Served},
};

/// Which of the two.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Etcd,
    Quorate,
}

/// A cluster that serves clients; gone when it is dropped.
pub(crate) enum Cluster {
    Etcd { nodes: Vec<Etcd>, _dir: TempDir },
    Quorate(BTreeMap<u64, Served>),
}

/// An etcd process.
pub(crate) struct Etcd {
    process: Process,
    pub(crate) url: String,
}

impl Cluster {
    /// One that serves clients; `None`, loudly, if there is none here.
    pub(crate) async fn start(kind: Kind, count: u16) -> Option<Self> {
        let cluster = match kind {
            Kind::Quorate => Self::Quorate(server::start(count.into()).await.1),
            Kind::Etcd => Self::etcd(count, "http", &[])?,
        };
        let client = cluster.client();
        until("the cluster serves clients", Duration::from_secs(30), async || client.get("a").await.is_ok())
            .await;
        Some(cluster)
    }

    /// etcd, told more; it may not serve yet. `None`, loudly, if there is none here.
    pub(crate) fn etcd(count: u16, scheme: &str, more: &[&str]) -> Option<Self> {
        if !is_installed("etcd") {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let base = free_ports(count);
        let peer = |n: u16| format!("http://127.0.0.1:{}", base + 10 * n + 1);
        let all: Vec<String> = (0..count).map(|n| format!("n{n}={}", peer(n))).collect();
        let nodes = (0..count).map(|n| {
            let url = format!("{scheme}://127.0.0.1:{}", base + 10 * n);
            let args = [
                ("--name", format!("n{n}")),
                ("--data-dir", dir.path().join(format!("n{n}")).display().to_string()),
                ("--listen-client-urls", url.clone()),
                ("--advertise-client-urls", url.clone()),
                ("--listen-peer-urls", peer(n)),
                ("--initial-advertise-peer-urls", peer(n)),
                ("--initial-cluster", all.join(",")),
                ("--heartbeat-interval", "100".into()),
                ("--election-timeout", "1000".into()),
                // Passwords are hashed as fast as can be.
                ("--bcrypt-cost", "4".into()),
            ];
            let args = args.into_iter().flat_map(|(name, value)| [name.into(), value]);
            let mut command = Command::new("etcd");
            command.args(args).args(more);
            Etcd { process: Process::spawn(command, dir.path(), &format!("n{n}")), url }
        });
        Some(Self::Etcd { nodes: nodes.collect(), _dir: dir })
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        match self {
            Self::Etcd { nodes, .. } => nodes.iter().map(|node| node.url.clone()).collect(),
            Self::Quorate(nodes) => nodes.values().map(|node| node.url.clone()).collect(),
        }
    }

    /// Ends one of the nodes.
    pub(crate) async fn stop(&self, n: usize) {
        match self {
            Self::Etcd { nodes, .. } => nodes[n].process.signal("TERM"),
            Self::Quorate(nodes) => nodes.values().nth(n).unwrap().node.shutdown().await,
        }
    }

    pub(crate) fn client(&self) -> Client {
        client(self.urls())
    }
}

pub(crate) fn client(urls: impl IntoIterator<Item = String>) -> Client {
    Options::new().in_order().connect_lazy(urls).unwrap()
}
