//! Runs the `event_loop` example, one process per node.

use std::{
    env,
    fs::{self, File},
    net::{Ipv4Addr, TcpListener},
    path::PathBuf,
    process::{self, Child, Command},
    thread,
    time::{Duration, Instant},
};

use quorate_core::NodeId;
use tempfile::TempDir;

/// Few enough that a node which misses some requests needs a snapshot.
const SNAPSHOT_ENTRIES: &str = "20";

/// Addresses and directories for nodes 1 to 4.
struct Cluster {
    dir: TempDir,
    addresses: [String; 4],
}

/// A running node. Dropping it sends SIGKILL.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _exited = self.0.kill();
        let _status = self.0.wait();
    }
}

impl Cluster {
    /// Creates the stores of nodes 1 to 3.
    fn new() -> Self {
        let cluster = Self { dir: tempfile::tempdir().unwrap(), addresses: free_addresses() };
        (1..=3).for_each(|id| cluster.init(id));
        cluster
    }

    fn init(&self, id: usize) {
        self.ask(&["init", &id.to_string(), self.store(id).to_str().unwrap(), "1,2,3"]);
    }

    fn store(&self, id: usize) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    fn start(&self, id: usize) -> Process {
        let log = File::create(self.store(id).with_extension("log")).unwrap();
        let mut command = example(&self.addresses.join(","));
        command.args(["run", &id.to_string()]).arg(self.store(id)).arg(SNAPSHOT_ENTRIES);
        Process(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    /// Returns what a node has printed since its latest start.
    fn log(&self, id: usize) -> String {
        fs::read_to_string(self.store(id).with_extension("log")).unwrap()
    }

    fn ask(&self, args: &[&str]) -> String {
        output(&self.addresses.join(","), args)
    }

    fn add(&self, session: &str, seq: u64, amount: u64) -> u64 {
        self.ask(&["add", session, &seq.to_string(), &amount.to_string()]).parse().unwrap()
    }

    /// Reads through one node only.
    fn total_at(&self, id: usize) -> u64 {
        output(&self.addresses[id - 1], &["read"]).parse().unwrap()
    }

    /// Returns the founder that led the highest term.
    fn leader(&self) -> usize {
        let text: String = (1..=3).map(|id| self.log(id)).collect();
        let elections = text.lines().filter_map(|line| {
            let (node, term) = line.strip_prefix("node ")?.split_once(" leads term ")?;
            Some((term.parse::<u64>().ok()?, node.parse::<usize>().ok()?))
        });
        elections.max().expect("a node has led").1
    }

    /// Starts a node that must stop by itself, and returns what it has printed.
    fn failure(&self, id: usize) -> String {
        let mut process = self.start(id);
        wait_until("the node to stop", || process.0.try_wait().unwrap().is_some());
        assert_eq!(process.0.wait().unwrap().code(), Some(1));
        self.log(id)
    }
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(60), "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

fn example(nodes: &str) -> Command {
    let name = format!("examples/event_loop{}", env::consts::EXE_SUFFIX);
    let path = env::current_exe().unwrap().ancestors().nth(2).unwrap().join(name);
    assert!(path.exists(), "{} is missing; run `cargo build --example event_loop`", path.display());

    let mut command = Command::new(path);
    command.arg(nodes);
    command
}

/// Runs a command to its end and returns its output.
fn output(nodes: &str, args: &[&str]) -> String {
    let output = example(nodes).args(args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn free_addresses() -> [String; 4] {
    // On Linux, a loopback address of its own keeps other tests from taking a stopped node's port.
    let [_, a, b, c] = process::id().to_be_bytes();
    let ip = if cfg!(target_os = "linux") { Ipv4Addr::new(127, a | 0x40, b, c) } else { Ipv4Addr::LOCALHOST };
    let listeners = [(); 4].map(|()| TcpListener::bind((ip, 0)).unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().to_string())
}

#[test]
fn three_processes_survive_kills_and_apply_each_command_once() {
    let cluster = Cluster::new();
    let mut processes = [1, 2, 3].map(|id| Some(cluster.start(id)));
    let early = cluster.ask(&["register"]);
    let busy = cluster.ask(&["register"]);
    assert_eq!(cluster.add(&early, 1, 1000), 1000);

    let killed = cluster.leader();
    processes[killed - 1] = None;
    assert_eq!(cluster.add(&early, 1, 1000), 1000, "the new leader recognizes a retry");
    for seq in 1..=50 {
        assert_eq!(cluster.add(&busy, seq, 1), 1000 + seq);
    }

    processes[killed - 1] = Some(cluster.start(killed));
    assert_eq!([1, 2, 3].map(|id| cluster.total_at(id)), [1050; 3]);
    assert!(cluster.log(killed).contains("installed the leader's snapshot"), "{}", cluster.log(killed));

    // No log has the first addition any more.
    drop(processes);
    let _processes = [1, 2, 3].map(|id| cluster.start(id));
    assert_eq!(cluster.add(&early, 1, 1000), 1000, "snapshots include the sessions");
    assert_eq!(cluster.add(&busy, 51, 1), 1051);
    assert_eq!([1, 2, 3].map(|id| cluster.total_at(id)), [1051; 3]);
}

#[test]
fn new_member_replaces_a_founder() {
    let cluster = Cluster::new();
    let [one, two, _three] = [1, 2, 3].map(|id| cluster.start(id));
    let session = cluster.ask(&["register"]);
    for seq in 1..=50 {
        cluster.add(&session, seq, 1);
    }

    cluster.init(4);
    let _four = cluster.start(4);
    cluster.ask(&["add-member", "4"]);
    assert_eq!(cluster.total_at(4), 50);
    cluster.ask(&["remove-member", "1"]);

    // The leader promotes node 4 by itself. Nodes 3 and 4 are a quorum only after both changes.
    let voters = format!("voters {:?}", [2, 3, 4].map(NodeId));
    wait_until(&voters, || [3, 4].iter().all(|id| cluster.log(*id).contains(&voters)));
    drop([one, two]);
    assert_eq!(cluster.add(&session, 51, 1), 51);
}

#[test]
fn wiped_node_stays_fenced_after_a_restart() {
    let cluster = Cluster::new();

    // Each of the others forms a quorum with node 3, so both have met it.
    let three = cluster.start(3);
    let [_, session] = [1, 2].map(|id| {
        let _other = cluster.start(id);
        cluster.ask(&["register"])
    });
    drop(three);
    fs::remove_dir_all(cluster.store(3)).unwrap();
    cluster.init(3);

    // A new leader does not know what node 3 had acknowledged, so only the history shows the loss.
    let others = [1, 2].map(|id| cluster.start(id));
    let first = cluster.failure(3);
    assert!(first.contains("node 3 has lost state"), "{first}");
    assert_eq!(cluster.add(&session, 1, 7), 7);

    // At the second start it has no peers to tell it.
    drop(others);
    let second = cluster.failure(3);
    assert!(second.contains("node 3 has lost state"), "{second}");
}
