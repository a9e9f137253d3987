//! Small applications, and in-process clusters of them.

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

use quorate::{App, Builder, Node, ProblemKind, Replicate, Secret, service::Service};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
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

/// A state of any type. A command replaces it, and the reply is the previous state.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Cell<T>(pub(crate) T);

impl<T: Clone + Serialize + DeserializeOwned + Send + 'static> App for Cell<T> {
    type Command = T;
    type Reply = T;

    fn apply(&mut self, command: T) -> T {
        std::mem::replace(&mut self.0, command)
    }
}

/// Starts a node without peers.
pub(crate) async fn open<A: Service>(dir: impl AsRef<Path>, app: A) -> quorate::Result<Node<A>> {
    within(quorate::open(dir.as_ref(), app)).await
}

pub(crate) async fn stop_all<A: Service>(nodes: &[Node<A>]) {
    for node in nodes {
        node.shutdown().await;
    }
}

/// Returns the position of the leader, once the first node knows one.
pub(crate) async fn leader<A: Service>(nodes: &[Node<A>]) -> usize {
    let id = within(nodes[0].raft().until_led()).await.unwrap();
    nodes.iter().position(|node| node.id() == id).unwrap()
}

/// Collects the log of this thread, and so of a current-thread runtime's tasks.
pub(crate) struct Log {
    file: tempfile::NamedTempFile,
    _default: tracing::subscriber::DefaultGuard,
}

impl Log {
    pub(crate) fn capture() -> Self {
        // Without a subscriber, the first thread to reach a log statement would turn it off for all threads.
        let _already_set = tracing_subscriber::fmt().with_writer(std::io::sink).try_init();
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).finish();
        Self { file, _default: tracing::subscriber::set_default(subscriber) }
    }

    pub(crate) fn contains(&self, text: &str) -> bool {
        fs::read_to_string(&self.file).unwrap().contains(text)
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(&self.file).unwrap_or_default());
        }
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

pub(crate) async fn has_problem<S: Replicate>(node: &Node<S>, kind: ProblemKind) -> bool {
    node.status().await.problems.iter().any(|problem| problem.kind == kind)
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
        self.start_each(|builder| builder, |_| Counter::default()).await
    }

    /// Starts all nodes concurrently. `app` gets the position of each.
    pub(crate) async fn start_each<A: Service>(
        &self,
        configure: impl Fn(Builder) -> Builder,
        app: impl Fn(usize) -> A,
    ) -> Vec<Node<A>> {
        let mut starts = JoinSet::new();
        for node in 0..self.addresses.len() {
            let (builder, app) = (configure(self.builder(node)), app(node));
            starts.spawn(async move { (node, builder.start(app).await.unwrap()) });
        }
        let mut nodes = within(starts.join_all()).await;
        nodes.sort_by_key(|(position, _)| *position);
        nodes.into_iter().map(|(_, node)| node).collect()
    }
}
