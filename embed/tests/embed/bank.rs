//! Runs `examples/bank.rs` as real processes.

use std::{env, fs, path::PathBuf, process::Stdio};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
};

use crate::support::{SECRET, Site, address, secret, until, within};

struct Process {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
    log: PathBuf,
}

impl Process {
    /// Starts node `node`, which lists the first three addresses as its peers.
    fn start(site: &Site, node: usize, secret: &str) -> Self {
        let program = env::current_exe().unwrap().parent().unwrap().with_file_name("examples").join("bank");
        let log = site.dir(node).with_extension("log");
        let mut child = Command::new(program)
            .env("DATA", site.dir(node))
            .env("ADDRESS", &site.addresses[node])
            .env("PEERS", site.addresses[..3].join(","))
            .env("QUORATE_SECRET", secret)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(fs::File::create(&log).unwrap())
            .kill_on_drop(true)
            .spawn()
            .expect("the example is missing: run `cargo build --example bank`");
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, output, log }
    }

    async fn send(&mut self, line: &str) {
        self.child.stdin.as_mut().unwrap().write_all(format!("{line}\n").as_bytes()).await.unwrap();
    }

    async fn receive(&mut self) -> String {
        within(self.output.next_line()).await.unwrap().unwrap_or_else(|| panic!("exited: {}", self.log()))
    }

    /// Deposits 1, and checks that the balance grows by exactly that.
    async fn deposit(&mut self, total: &mut u64) {
        self.send("ada 1").await;
        *total += 1;
        assert_eq!(self.receive().await, total.to_string());
    }

    /// Waits until the members are these voters.
    async fn until_voters(&mut self, addresses: &[String]) {
        until(async || {
            self.send("").await;
            let members = self.receive().await;
            members.matches("is_voter: true").count() == addresses.len()
                && !members.contains("is_voter: false")
                && addresses.iter().all(|address| members.contains(address))
        })
        .await;
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    async fn until_logged(&self, text: &str) {
        until(async || self.log().contains(text)).await;
    }
}

#[tokio::test]
async fn no_deposit_is_lost_or_doubled() {
    let mut site = Site::new(4);
    let mut nodes: Vec<Process> = (0..3).map(|node| Process::start(&site, node, &SECRET)).collect();
    let mut total = 0;

    // Kill each node in turn, and so the leader at least once, while another has deposits in flight.
    for victim in 0..3 {
        let survivor = (victim + 1) % 3;
        nodes[survivor].deposit(&mut total).await;
        nodes[survivor].send(&["ada 1"; 40].join("\n")).await;
        for deposit in 0..40 {
            total += 1;
            assert_eq!(nodes[survivor].receive().await, total.to_string());
            if deposit == 5 {
                nodes[victim].child.kill().await.unwrap();
            }
        }
        nodes[victim] = Process::start(&site, victim, &SECRET);
        nodes[victim].deposit(&mut total).await;
    }

    // A wiped node waits for a quorum of the others, and then replaces itself.
    for node in &mut nodes[..2] {
        node.child.kill().await.unwrap();
    }
    fs::remove_dir_all(site.dir(0)).unwrap();
    nodes[0] = Process::start(&site, 0, &SECRET);
    nodes[0].until_logged("needs a quorum of its other members").await;
    nodes[1] = Process::start(&site, 1, &SECRET);
    nodes[0].deposit(&mut total).await;
    nodes[0].until_voters(&site.addresses[..3]).await;

    // A fourth node is refused with a wrong secret, and joins with the right one.
    let wrong = secret();
    let mut refused = Process::start(&site, 3, &wrong);
    refused.until_logged("secret").await;
    refused.child.kill().await.unwrap();
    assert!(!refused.log().contains(&wrong));
    nodes.push(Process::start(&site, 3, &SECRET));
    nodes[3].deposit(&mut total).await;
    nodes[3].until_voters(&site.addresses).await;
    nodes[0].until_logged(&format!("the peer list omits the members at {}", site.addresses[3])).await;

    // A node restarts at another address.
    nodes[1].child.kill().await.unwrap();
    site.addresses[1] = address();
    nodes[1] = Process::start(&site, 1, &SECRET);
    nodes[1].until_voters(&site.addresses).await;

    for node in &mut nodes {
        node.deposit(&mut total).await;
        assert!(!node.log().contains(&*SECRET));
    }
}

#[test]
fn the_readme_shows_the_example() {
    let (_header, code) = include_str!("../../examples/bank.rs").split_once("\n\n").unwrap();
    assert!(include_str!("../../../README.md").contains(code));
}
