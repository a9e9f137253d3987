//! A counter application, and in-process clusters of it.

use std::{
    fs,
    future::Future,
    net::UdpSocket,
    path::{Path, PathBuf},
    sync::{
        LazyLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use quorate::{App, Builder, Node, Secret};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::{task::JoinSet, time::sleep};

#[derive(Default, Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Counter(pub(crate) u64);

impl App for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

pub(crate) static SECRET: LazyLock<String> = LazyLock::new(secret);

pub(crate) fn secret() -> String {
    Secret::generate().unwrap().expose()
}

/// Returns a free loopback address below the ephemeral range, so that it stays free while its node is down.
pub(crate) fn address() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let port =
            10_000 + (std::process::id() % 20_000 * 101 + NEXT.fetch_add(1, Ordering::Relaxed)) % 20_000;
        let address = format!("127.0.0.1:{port}");
        if UdpSocket::bind(&address).is_ok() {
            return address;
        }
    }
}

/// Fails instead of hanging.
pub(crate) async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(90), future).await.expect("timed out")
}

pub(crate) async fn until(mut condition: impl AsyncFnMut() -> bool) {
    within(async {
        while !condition().await {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Waits until the members are exactly these voters.
pub(crate) async fn until_voters(node: &Node<Counter>, addresses: &[String]) {
    let mut expected: Vec<_> = addresses.iter().map(|address| (Some(address.clone()), true)).collect();
    expected.sort();
    until(async || {
        let members = node.members().await.unwrap_or_default();
        let mut found: Vec<_> = members.into_iter().map(|member| (member.address, member.is_voter)).collect();
        found.sort();
        found == expected
    })
    .await;
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    let _absent = fs::remove_dir_all(to);
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_file()) {
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

/// The directories and addresses of a cluster.
pub(crate) struct Site {
    pub(crate) root: TempDir,
    pub(crate) addresses: Vec<String>,
}

impl Site {
    pub(crate) fn new(nodes: usize) -> Self {
        Self { root: tempfile::tempdir().unwrap(), addresses: (0..nodes).map(|_| address()).collect() }
    }

    pub(crate) fn dir(&self, node: usize) -> PathBuf {
        self.root.path().join(node.to_string())
    }

    pub(crate) fn builder(&self, node: usize) -> Builder {
        quorate::builder(self.dir(node))
            .advertise(&self.addresses[node])
            .peers(&self.addresses)
            .secret(&*SECRET)
            .election_timeout(Duration::from_millis(400))
    }

    pub(crate) async fn start(&self, node: usize) -> Node<Counter> {
        within(self.builder(node).start(Counter::default())).await.unwrap()
    }

    pub(crate) async fn start_all(&self) -> Vec<Node<Counter>> {
        let mut starts = JoinSet::new();
        for node in 0..self.addresses.len() {
            let builder = self.builder(node);
            starts.spawn(async move { (node, builder.start(Counter::default()).await.unwrap()) });
        }
        let mut nodes = within(starts.join_all()).await;
        nodes.sort_by_key(|(position, _)| *position);
        nodes.into_iter().map(|(_, node)| node).collect()
    }
}
