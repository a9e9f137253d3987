//! Runs the `event_loop` example as three processes.

use std::{
    env,
    fs::{self, File},
    io,
    net::{Ipv4Addr, TcpListener},
    path::Path,
    process::{self, Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

fn example(nodes: &str, args: &[&str]) -> Command {
    let name = format!("examples/event_loop{}", env::consts::EXE_SUFFIX);
    let path = env::current_exe().unwrap().ancestors().nth(2).unwrap().join(name);
    assert!(path.exists(), "{} is missing; run `cargo build --example event_loop`", path.display());
    let mut command = Command::new(path);
    command.arg(nodes).args(args);
    command
}

/// Runs a command to its end and returns its output.
fn output(nodes: &str, args: &[&str]) -> String {
    let output = example(nodes, args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// A running node. Dropping it sends SIGKILL.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _exited = (self.0.kill(), self.0.wait());
    }
}

fn free_addresses() -> [String; 3] {
    // On Linux, a loopback address of its own keeps other tests from taking a stopped node's port.
    let [_, a, b, c] = process::id().to_be_bytes();
    let ip = if cfg!(target_os = "linux") { Ipv4Addr::new(127, a | 0x40, b, c) } else { Ipv4Addr::LOCALHOST };
    let listeners = [(); 3].map(|()| TcpListener::bind((ip, 0)).unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().to_string())
}

/// Returns the position of the node that led the highest term.
fn leader(logs: impl Iterator<Item = String>) -> usize {
    let text: String = logs.collect();
    let elections = text.lines().filter_map(|line| {
        let (node, term) = line.strip_prefix("node ")?.split_once(" leads term ")?;
        Some((term.parse::<u64>().ok()?, node.parse::<usize>().ok()?))
    });
    elections.max().expect("a node has led").1 - 1
}

#[test]
fn three_processes_survive_kills_and_apply_each_command_once() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses());
    let (nodes, ids) = (addresses.join(","), ["1", "2", "3"]);
    let stores = ids.map(|id| dir.path().join(id).to_str().unwrap().to_owned());
    let log_path = |node: usize| Path::new(&stores[node]).with_extension("log");
    let log = |node| fs::read_to_string(log_path(node)).unwrap();
    let start = |node: usize| {
        let mut command = example(&nodes, &["run", ids[node], &stores[node]]);
        Some(Process(command.stdout(File::create(log_path(node)).unwrap()).spawn().unwrap()))
    };
    let assert_totals = |total: &str| {
        assert_eq!(addresses.each_ref().map(|address| output(address, &["read"])), [total; 3]);
    };
    for (id, store) in ids.iter().zip(&stores) {
        output(&nodes, &["init", id, store]);
    }
    let mut processes = [0, 1, 2].map(start);

    let register = || output(&nodes, &["register"]);
    let add = |session: &str, seq: u64, amount| output(&nodes, &["add", session, &seq.to_string(), amount]);
    let (early, busy) = (register(), register());
    assert_eq!(add(&early, 1, "1000"), "1000");

    let killed = leader((0..3).map(log));
    processes[killed] = None;
    assert_eq!(add(&early, 1, "1000"), "1000", "the new leader recognizes a retry");
    for seq in 1..=50 {
        assert_eq!(add(&busy, seq, "1"), (1000 + seq).to_string());
    }
    processes[killed] = start(killed);
    assert_totals("1050");
    assert!(log(killed).contains("installed the leader's snapshot"), "{}", log(killed));

    drop(processes);
    let _processes = [0, 1, 2].map(start);
    assert_eq!(add(&early, 1, "1000"), "1000", "snapshots include the sessions");
    assert_eq!(add(&busy, 51, "1"), "1051");
    assert_totals("1051");
    for log in (0..3).map(log) {
        assert!(log.contains("restored the local snapshot"), "{log}");
    }
}

#[test]
fn wiped_node_stays_fenced_after_a_restart() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses());
    let nodes = addresses.join(",");
    let store = |id| dir.path().join(id).to_str().unwrap().to_owned();
    let start =
        |id| Process(example(&nodes, &["run", id, &store(id)]).stdout(Stdio::null()).spawn().unwrap());
    for id in ["1", "2", "3"] {
        output(&nodes, &["init", id, &store(id)]);
    }
    // Each of the others forms a quorum with node 3, so both have met it.
    let three = start("3");
    let [_, session] = ["1", "2"].map(|id| {
        let _other = start(id);
        output(&nodes, &["register"])
    });
    drop(three);
    fs::remove_dir_all(store("3")).unwrap();
    output(&nodes, &["init", "3", &store("3")]);

    // A new leader does not know what node 3 had acknowledged, so only the history shows the loss.
    let _others = ["1", "2"].map(start);
    // At the second start it has no peers to tell it.
    for nodes in [&nodes, &free_addresses().join(",")] {
        let mut run =
            Process(example(nodes, &["run", "3", &store("3")]).stderr(Stdio::piped()).spawn().unwrap());
        let started = Instant::now();
        while run.0.try_wait().unwrap().is_none() {
            assert!(started.elapsed() < Duration::from_secs(60), "the wiped node keeps running");
            thread::sleep(Duration::from_millis(10));
        }
        let errors = io::read_to_string(run.0.stderr.take().unwrap()).unwrap();
        assert!(errors.contains("node 3 has lost state"), "{errors}");
    }
    assert_eq!(output(&nodes, &["add", &session, "1", "7"]), "7");
}
