//! Runs the two banks in `examples` as real processes.

use std::fs;

use crate::{
    process::Process,
    support::{SECRET, Site, address, secret, until, within},
};

impl Process {
    fn start(site: &Site, node: usize, secret: &str) -> Self {
        Self::spawn(Self::command("bank", site, node, secret), site, node)
    }

    fn release(release: &str, site: &Site, node: usize) -> Self {
        let mut command = Self::command("upgrade", site, node, &SECRET);
        command.arg(release);
        Self::spawn(command, site, node)
    }

    /// Deposits 1, and checks that the balance grows by exactly that.
    async fn deposit(&mut self, total: &mut u64) {
        *total += 1;
        assert_eq!(self.ask("ada 1").await, total.to_string());
    }

    /// Waits until the members are these voters.
    async fn until_voters(&mut self, addresses: &[String]) {
        until(async || {
            let members = self.ask("").await;
            members.matches("is_voter: true").count() == addresses.len()
                && !members.contains("is_voter: false")
                && addresses.iter().all(|address| members.contains(address))
        })
        .await;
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
                nodes[victim].kill().await;
            }
        }
        nodes[victim] = Process::start(&site, victim, &SECRET);
        nodes[victim].deposit(&mut total).await;
    }

    // A wiped node waits for a quorum of the others, and then replaces itself.
    for node in &mut nodes[..2] {
        node.kill().await;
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
    refused.kill().await;
    assert!(!refused.log().contains(&wrong));
    nodes.push(Process::start(&site, 3, &SECRET));
    nodes[3].deposit(&mut total).await;
    nodes[3].until_voters(&site.addresses).await;
    nodes[0].until_logged(&format!("the peer list omits the members at {}", site.addresses[3])).await;

    // A node restarts at another address.
    nodes[1].kill().await;
    site.addresses[1] = address();
    nodes[1] = Process::start(&site, 1, &SECRET);
    nodes[1].until_voters(&site.addresses).await;

    for node in &mut nodes {
        node.deposit(&mut total).await;
        assert!(!node.log().contains(&*SECRET));
    }
}

/// A cluster of `examples/upgrade.rs`, and the balance that its replies imply.
struct Rollout {
    site: Site,
    nodes: Vec<Process>,
    balance: u64,
    has_fee: bool,
}

impl Rollout {
    /// Kills `node` and starts `release` in its place, while another node makes deposits.
    async fn replace(&mut self, node: usize, release: &str) {
        const DEPOSITS: usize = 30;
        let client = (node + 1) % 3;
        self.nodes[node].kill().await;
        self.nodes[client].send(&["ada 10"; DEPOSITS].join("\n")).await;
        self.nodes[node] = Process::release(release, &self.site, node);
        let (answered, mut deposits) = (std::cell::Cell::new(false), DEPOSITS);
        let [restarted, client] = self.nodes.get_disjoint_mut([node, client]).unwrap();
        let load = async {
            while deposits > 0 {
                let balance: u64 = client.receive().await.parse().unwrap();
                self.has_fee |= balance == self.balance + 9;
                self.balance += if self.has_fee { 9 } else { 10 };
                assert_eq!(balance, self.balance);
                if answered.get() {
                    deposits -= 1;
                } else {
                    client.send("ada 10").await;
                }
            }
        };
        tokio::join!(load, async { answered.set(!restarted.ask("").await.is_empty()) });
    }

    /// Kills the leader, whichever release it runs, and restarts it.
    async fn kill_leader(&mut self, releases: [&str; 3]) {
        for node in (0..3).cycle() {
            if self.nodes[node].ask("").await.contains("leader: true") {
                return self.replace(node, releases[node]).await;
            }
        }
    }

    async fn assert_version(&mut self, version: u32) {
        for node in &mut self.nodes {
            assert_eq!(node.ask("ada 0").await, self.balance.to_string());
            until(async || node.ask("").await.contains(&format!("version: {version}"))).await;
            assert!(!node.log().contains("diverge"), "{}", node.log());
        }
    }
}

#[tokio::test]
async fn two_releases_upgrade_and_roll_back_under_load() {
    let site = Site::new(3);
    let nodes = (0..3).map(|node| Process::release("1", &site, node)).collect();
    let mut rollout = Rollout { site, nodes, balance: 0, has_fee: false };
    rollout.assert_version(1).await;

    rollout.replace(0, "2").await;
    rollout.replace(1, "2").await;
    within(rollout.kill_leader(["2", "2", "1"])).await;
    assert!(rollout.nodes[0].ask("close ada").await.contains("needs version 2"));

    rollout.replace(0, "1").await;
    rollout.replace(2, "2").await;
    rollout.assert_version(1).await;
    assert!(!rollout.has_fee);

    rollout.replace(0, "2").await;
    within(rollout.kill_leader(["2"; 3])).await;
    rollout.assert_version(2).await;
    assert!(rollout.has_fee);

    rollout.nodes[1].kill().await;
    let mut old = Process::release("1", &rollout.site, 1);
    assert!(!within(old.child.wait()).await.unwrap().success());
    assert!(old.log().contains("switched to version 2"), "{}", old.log());
    rollout.nodes[1] = Process::release("2", &rollout.site, 1);
    assert_eq!(rollout.nodes[1].ask("close ada").await, rollout.balance.to_string());
}
