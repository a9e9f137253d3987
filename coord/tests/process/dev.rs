//! `quorate dev`, as its user sees it.

use std::{
    fs,
    net::TcpListener,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use tempfile::TempDir;

use crate::{
    common::{CLUSTER, Cluster, Process, free_ports, quorate, signal, status, until},
    program::output_of,
};

const START: Duration = Duration::from_secs(30);

/// A running `quorate dev`; killed, and its nodes with it, when it is dropped.
struct Dev {
    process: Process,
    seen: Vec<String>,
    port: u16,
    _logs: TempDir,
}

impl Dev {
    fn start(dir: &Path, port: u16, more: &[&str]) -> Self {
        let (mut command, logs) = (command(dir, more), tempfile::tempdir().unwrap());
        command.args(["--base-port", &port.to_string()]);
        Self { process: Process::spawn(command, logs.path(), "dev"), seen: Vec::new(), port, _logs: logs }
    }

    /// Waits for a further line that contains the text, and returns it.
    fn line(&mut self, text: &str) -> String {
        let deadline = Instant::now() + START;
        loop {
            let output = self.process.output();
            for line in
                output.split_inclusive('\n').skip(self.seen.len()).filter_map(|line| line.strip_suffix('\n'))
            {
                self.seen.push(line.to_owned());
                if line.contains(text) {
                    return line.to_owned();
                }
            }
            assert!(Instant::now() < deadline, "no line contains {text:?}:\n{output}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// The rows of the table: id, pid, role, URL, URL of the metrics, directory.
    fn table(&mut self, nodes: usize) -> Vec<Vec<String>> {
        let _head = self.line("ROLE");
        let row = |line: String| line.split_whitespace().map(str::to_owned).collect();
        (0..nodes).map(|_| row(self.line("http://127.0.0.1:"))).collect()
    }

    fn put(&self, key: &str, value: &str) {
        let output = self.client(&["put", key, value]);
        assert_eq!(output, "OK\n");
    }

    fn get(&self, key: &str) -> String {
        self.client(&["get", key, "--value-only"])
    }

    /// A client command, with every node as an endpoint.
    fn client(&self, args: &[&str]) -> String {
        let endpoints: Vec<String> =
            (0..3).map(|node| format!("127.0.0.1:{}", self.port + 10 * node)).collect();
        output_of(quorate().args(args).args(["--endpoints", &endpoints.join(",")]))
    }

    /// A signal to `dev` itself, and its end.
    fn stop(mut self, name: &str) {
        self.process.signal(name);
        self.line("stopped");
        assert_eq!(self.process.wait(), Some(0));
    }
}

fn command(dir: &Path, more: &[&str]) -> Command {
    let mut command = quorate();
    command.args(["dev", "--data"]).arg(dir).args(more);
    command
}

/// Runs `dev` where it can't run; returns the one line in which it says why.
fn refused(dir: &Path, more: &[&str]) -> String {
    let output = command(dir, more).output().unwrap();
    assert_eq!((output.status.code(), output.stdout), (Some(1), vec![]));
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(message.starts_with("error: ") && message.trim_end().lines().count() == 1, "{message}");
    message
}

async fn gone(pid: u32) {
    let process = format!("{pid}");
    until(&format!("process {pid} is gone"), Duration::from_secs(10), async || {
        !Command::new("kill").args(["-0", &process]).stderr(Stdio::null()).status().unwrap().success()
    })
    .await;
}

#[tokio::test]
async fn dev_survives_a_leader_kill_and_resumes_with_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let (data, port) = (dir.path().join("data"), free_ports(3));
    let mut dev = Dev::start(&data, port, &[]);
    let table = dev.table(3);
    assert_eq!(table.iter().filter(|row| row[2] == "leader").count(), 1, "{table:?}");
    for (n, row) in table.iter().enumerate() {
        assert_eq!(row[0], (n + 1).to_string());
        assert_eq!(row[3], format!("http://127.0.0.1:{}", usize::from(port) + 10 * n));
        assert_eq!(row[4], format!("http://127.0.0.1:{}/metrics", usize::from(port) + 10 * n + 2));
        assert_eq!(Path::new(&row[5]), data.join(format!("node-{}", n + 1)));
    }
    dev.put("greeting", "hello");

    let leader = table.iter().find(|row| row[2] == "leader").unwrap();
    signal(leader[1].parse().unwrap(), "KILL");
    let line = dev.line("was killed by SIGKILL");
    assert!(line.contains(&format!("node {} (pid {})", leader[0], leader[1])), "{line}");
    assert!(line.contains("restarting in 1 s"), "{line}");
    // Either may come first. It may lead again: when it is back after a second it asks for votes at once.
    dev.line(" leads (term ");
    assert_eq!(dev.get("greeting"), "hello\n");
    dev.put("greeting", "hello again");
    let back = format!("node {} is back", leader[0]);
    if !dev.seen.iter().any(|line| line.contains(&back)) {
        dev.line(&back);
    }
    // A second one here is refused; the first is not disturbed.
    let message = refused(&data, &[]);
    assert!(message.contains(&format!("another `quorate dev` (pid {})", dev.process.pid())), "{message}");
    dev.stop("INT");

    let message = refused(&data, &["--nodes", "5"]);
    assert!(message.contains("holds a cluster of 3 nodes, not 5"), "{message}");

    let mut dev = Dev::start(&data, port, &["--nodes", "3"]);
    let pids: Vec<u32> = dev.table(3).iter().map(|row| row[1].parse().unwrap()).collect();
    assert_eq!(dev.get("greeting"), "hello again\n");
    let log = fs::read_to_string(data.join("node-1/log")).unwrap();
    assert!(log.contains("serving clients"), "{log}");
    dev.stop("TERM");
    for pid in pids {
        gone(pid).await;
    }
}

#[tokio::test]
async fn no_node_outlives_a_supervisor_that_was_killed() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(dir.path(), free_ports(3), &[]);
    let pids: Vec<u32> = dev.table(3).iter().map(|row| row[1].parse().unwrap()).collect();
    dev.process.signal("KILL");
    for pid in pids {
        gone(pid).await;
    }
}

#[tokio::test]
async fn without_restarts_a_killed_node_stays_dead() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(dir.path(), free_ports(3), &["--no-restart"]);
    let table = dev.table(3);
    let follower = table.iter().find(|row| row[2] == "follower").unwrap();
    signal(follower[1].parse().unwrap(), "KILL");
    let line = dev.line("was killed by SIGKILL");
    assert!(line.ends_with("it stays down"), "{line}");
    dev.put("still", "here");
    let port = dev.port + 10 * (follower[0].parse::<u16>().unwrap() - 1);
    assert!(status(port).await.is_none());
    dev.stop("INT");
}

#[test]
fn a_node_that_does_not_stop_is_killed_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(dir.path(), free_ports(1), &["--nodes", "1"]);
    let pid = dev.table(1)[0][1].clone();
    signal(pid.parse().unwrap(), "STOP");
    dev.process.signal("INT");
    dev.line("stopping the nodes");
    // Once more, so as not to wait for it.
    dev.process.signal("INT");
    dev.line(&format!("node 1 (pid {pid}) was killed by SIGKILL"));
    dev.line("stopped; ");
    assert_eq!(dev.process.wait(), Some(0));
}

#[test]
fn dev_runs_a_single_node() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_ports(1);
    let mut dev = Dev::start(dir.path(), port, &["--nodes", "1", "--verbose"]);
    let table = dev.table(1);
    assert_eq!(table[0][2], "leader");
    assert!(dev.seen.iter().any(|line| line.contains("node 1 | ")), "{:?}", dev.seen);
    let endpoint = format!("127.0.0.1:{port}");
    output_of(quorate().args(["put", "a", "b", "--endpoints", &endpoint]));
    dev.stop("INT");
}

#[test]
fn dev_rejects_a_used_port_a_file_and_an_unrelated_directory() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let message = refused(&dir.path().join("new"), &["--nodes", "1", "--base-port", &port]);
    assert!(message.contains(&format!("TCP port {port} (node 1, clients)")), "{message}");

    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    assert!(refused(&file, &[]).contains("choose another directory with --data"));
    assert!(refused(dir.path(), &[]).contains("holds other files"));
}

/// Runs `dev` to write a key, and then damages the store of node 2.
fn write_and_damage(dir: &Path, port: u16) {
    let mut dev = Dev::start(dir, port, &[]);
    dev.table(3);
    dev.put("a", "b");
    dev.stop("INT");
    // The front of the file, where it says whose it is, is whole; the database behind it is not.
    let store = dir.join("node-2/store/quorate.store");
    let mut bytes = fs::read(&store).unwrap();
    let database = 16_384 + (1 << 20);
    let middle = usize::midpoint(database, bytes.len());
    bytes[database..middle].fill(0xA5);
    fs::write(&store, bytes).unwrap();
}

#[test]
fn a_node_with_a_damaged_store_replaces_itself() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_ports(3));
    write_and_damage(dir.path(), port);
    let mut dev = Dev::start(dir.path(), port, &[]);
    let ids: Vec<String> = dev.table(3).into_iter().map(|row| row[0].clone()).collect();
    assert_eq!(ids, ["1", "4", "3"]);
    assert_eq!(dev.get("a"), "b\n");
    dev.stop("INT");
}

#[tokio::test]
async fn a_directory_of_format_1_resumes_and_refuses_a_damaged_store() {
    let mut cluster = Cluster::manual(3).run(&[]).await;
    cluster.nodes.iter_mut().for_each(|node| node.stop("TERM"));
    let (dir, port) = (&cluster.dir, cluster.nodes[0].port);
    let file = format!("format = 1\ncluster = \"{CLUSTER:016x}\"\nnodes = 3\nbase-port = {port}\n");
    fs::write(dir.path().join("cluster.toml"), file).unwrap();
    write_and_damage(dir.path(), port);
    let message = refused(dir.path(), &["--base-port", &port.to_string()]);
    assert!(
        message.contains("node 2 did not start") && message.contains("quorate.store is damaged"),
        "{message}"
    );
    // The others were stopped too: their ports are free.
    let _free = TcpListener::bind(("127.0.0.1", port)).unwrap();
}

#[test]
fn queues_and_streams_are_served_unless_their_port_is_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_ports(2);
    let _taken = TcpListener::bind(("127.0.0.1", port + 3)).unwrap();
    let mut dev = Dev::start(dir.path(), port, &["--nodes", "2"]);
    dev.line(&format!("node 1 | SQS is off because port {} is not free", port + 3));
    dev.line("CONSOLE");
    let url = |scheme: &str, offset: u16| format!("{scheme}://127.0.0.1:{}", port + offset);
    for (node, base, sqs) in [("node-1", 0, "off".to_owned()), ("node-2", 10, url("http", 13))] {
        let expected = [node, &(url("http", base) + "/ui"), &sqs, &url("redis", base + 4), "off"].join(" ");
        assert_eq!(dev.line(node).split_whitespace().collect::<Vec<_>>().join(" "), expected);
    }
    for (node, protocol, is_served) in [(1, "SQS", false), (1, "Redis", true), (2, "SQS", true)] {
        let (log, deadline) = (dir.path().join(format!("node-{node}/log")), Instant::now() + START);
        while fs::read_to_string(&log).unwrap().contains(&format!("serving {protocol} clients")) != is_served
        {
            assert!(Instant::now() < deadline, "{protocol} on node {node}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    dev.stop("INT");
}
