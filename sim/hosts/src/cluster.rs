//! Starts, pauses, kills and restarts the server processes, one per host.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    os::unix::process::ExitStatusExt as _,
    path::PathBuf,
    process::{Child, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use quorate_coord::pb::etcdserverpb::{
    HashKvRequest, StatusRequest, StatusResponse, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use crate::{net::Net, sandbox::command_in, scenario::Common};

/// Only this network namespace can reach the nodes.
const SECRET: &str = "61aafa177b08fcbbf744f7e71721651ba8b88536c36ac5e4f7b9f7f38ba56311";
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// The election timeout of `quorate serve`: a follower that hears nothing for one to two of these begins an
/// election.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The library that makes a process's syncs slow.
const SLOW_SYNC: &[u8] = include_bytes!(env!("SLOW_SYNC_LIBRARY"));

/// The program that a cluster runs.
#[derive(Clone, Debug)]
pub enum Server {
    /// The path of `quorate`.
    Quorate(PathBuf),
    /// The path of `etcd`, for comparison.
    Etcd(PathBuf),
}

/// Processes on a network.
#[derive(Debug)]
pub struct Cluster {
    /// What is between them.
    pub net: Net,
    /// The processes, by their place: node 1 is at 0.
    pub nodes: Vec<Node>,
    server: Server,
    keep: bool,
    dir: Option<TempDir>,
}

/// One process.
#[derive(Debug)]
pub struct Node {
    place: usize,
    dir: PathBuf,
    server: Server,
    child: Option<Child>,
    stopped: bool,
    maintenance: MaintenanceClient<Channel>,
}

impl Cluster {
    /// Starts the nodes, each on its own host, and waits for a leader. `tables` is TOML that is added to each
    /// node's configuration.
    ///
    /// # Errors
    /// If a host or a process can't be made, or no leader is there in time.
    pub async fn start(common: &Common, tables: &str) -> Result<Self> {
        ensure!((1..=9).contains(&common.nodes), "from 1 to 9 nodes");
        let net = Net::new(common.nodes, common.seed)?;

        // Some have one thread for all, the others one for each core.
        let settings = |place| format!("{}{tables}", if place % 2 == 0 { "threads = 1\n" } else { "" });
        Self::start_on(net, Server::Quorate(common.program.clone()), common, &settings).await
    }

    /// Starts `server` on the first hosts of `net`, and waits for a leader. `settings` adds to each node's file.
    pub(crate) async fn start_on(
        net: Net,
        server: Server,
        common: &Common,
        settings: &dyn Fn(usize) -> String,
    ) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("quorate-hosts-").tempdir()?;
        fs::write(dir.path().join("slow_sync.so"), SLOW_SYNC)?;
        let mut cluster = Self { net, nodes: Vec::new(), server, keep: common.keep, dir: Some(dir) };

        // A founder's id is its position in this list.
        let founders: Vec<usize> = (0..common.nodes).collect();
        for place in &founders {
            cluster.add(&founders, true, &settings(*place))?;
        }
        cluster.wait_for_leader(Duration::from_secs(30)).await?;
        Ok(cluster)
    }

    /// Starts a node on the next host, with the hosts `peers` as its peers.
    pub(crate) fn add(&mut self, peers: &[usize], is_founder: bool, settings: &str) -> Result<()> {
        let place = self.nodes.len();
        let dir = self.dir.as_ref().context("no directory")?.path().join(format!("node-{}", place + 1));
        fs::create_dir(&dir)?;

        let client = client_url(place);
        let peer = peer_address(place);
        let text = match self.server {
            Server::Quorate(_) => {
                let peers: Vec<String> = peers.iter().copied().map(peer_address).collect();
                let client = client.trim_start_matches("http://");
                format!(
                    "data = \"store\"\nlisten-client = \"{client}\"\nallow-anonymous = true\nadvertise = \"{peer}\"\npeers = {peers:?}\n"
                )
            }
            Server::Etcd(_) => {
                let members: Vec<_> =
                    peers.iter().map(|it| format!("n{it}=http://{}", peer_address(*it))).collect();
                [
                    format!("name: n{place}"),
                    format!("data-dir: {}", dir.join("store").display()),
                    format!("listen-client-urls: {client}"),
                    format!("advertise-client-urls: {client}"),
                    format!("listen-peer-urls: http://{peer}"),
                    format!("initial-advertise-peer-urls: http://{peer}"),
                    format!("initial-cluster: {}", members.join(",")),
                    format!("initial-cluster-state: {}\n", if is_founder { "new" } else { "existing" }),
                ]
                .join("\n")
            }
        };
        fs::write(dir.join("config"), text + settings)?;
        fs::write(dir.join("slow"), "0")?;

        let maintenance = MaintenanceClient::new(channel(place)?);
        let mut node =
            Node { place, dir, server: self.server.clone(), child: None, stopped: false, maintenance };
        node.start()?;
        self.nodes.push(node);
        Ok(())
    }

    /// Keeps the directory, with stores and logs, and says where it is.
    pub fn keep(&mut self) {
        self.keep = true;
    }

    /// Waits until every node that runs knows the same leader, in the same term; its place is returned.
    ///
    /// # Errors
    /// If they don't agree in time.
    pub async fn wait_for_leader(&self, limit: Duration) -> Result<usize> {
        let deadline = Instant::now() + limit;
        loop {
            let mut known = BTreeSet::new();
            let mut leader = None;
            for node in self.nodes.iter().filter(|node| node.runs()) {
                let status = node.status().await.unwrap_or_default();
                known.insert((status.raft_term, status.leader));
                if status.header.is_some_and(|header| header.member_id == status.leader) {
                    leader = Some(node.place);
                }
            }
            match leader {
                Some(leader) if known.len() == 1 => return Ok(leader),
                _ if Instant::now() >= deadline => {
                    bail!("no leader within {limit:?}: known terms and leaders: {known:?}")
                }
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Who leads, as the node with the highest term says.
    pub async fn leader(&self) -> Option<usize> {
        let mut newest = (0, 0);
        for node in self.nodes.iter().filter(|node| node.runs()) {
            if let Some(status) = node.status().await.filter(|status| status.leader > 0) {
                newest = newest.max((status.raft_term, status.leader));
            }
        }
        newest.1.checked_sub(1).map(|place| place as usize)
    }

    /// The highest term that a node is in.
    pub async fn term(&self) -> u64 {
        let mut term = 0;
        for node in self.nodes.iter().filter(|node| node.runs()) {
            term = term.max(node.status().await.map_or(0, |status| status.raft_term));
        }
        term
    }

    /// Waits until all nodes have the same, by their digests.
    ///
    /// # Errors
    /// If they don't in time.
    pub async fn wait_for_agreement(&self, limit: Duration) -> Result<()> {
        let deadline = Instant::now() + limit;
        loop {
            let mut digests = BTreeSet::new();
            for node in &self.nodes {
                digests.insert(node.digest().await.ok());
            }
            if digests.len() == 1 && !digests.contains(&None) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "the nodes did not converge within {limit:?}: {digests:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Nothing is wrong any more: links, stopped processes, slow disks; killed processes are started.
    ///
    /// # Errors
    /// If a process can't be started.
    pub fn heal(&mut self) -> Result<()> {
        self.net.heal();
        for node in &mut self.nodes {
            node.slow_disk(Duration::ZERO)?;
            if !node.runs() {
                node.start()?;
            }
            node.go_on()?;
        }
        Ok(())
    }

    /// The last lines that each node has logged.
    #[must_use]
    pub fn logs(&self, lines: usize) -> String {
        let tails = self.nodes.iter().map(|node| {
            let text = fs::read_to_string(node.log()).unwrap_or_default();
            let all: Vec<&str> = text.lines().collect();
            let tail = all[all.len().saturating_sub(lines)..].join("\n");
            format!("--- node {}\n{tail}\n", node.place + 1)
        });
        tails.collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            let _gone = node.kill();
        }
        if let Some(dir) = self.dir.take()
            && (self.keep || std::thread::panicking())
        {
            eprintln!("stores and logs are kept in {}", dir.keep().display());
        }
    }
}

impl Node {
    /// Starts its process; the first time, with an empty store.
    ///
    /// # Errors
    /// If it is already running or can't be started.
    pub fn start(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "node {} is already running", self.place + 1);
        let log = OpenOptions::new().create(true).append(true).open(self.log())?;
        let (program, arguments) = match &self.server {
            Server::Quorate(program) => (program, &["serve", "--config"][..]),
            Server::Etcd(program) => (program, &["--config-file"][..]),
        };
        let mut command = command_in(&Net::name(self.place), program.as_os_str());
        command.args(arguments).arg(self.dir.join("config"));
        command.env("QUORATE_SECRET", SECRET);
        command.env("LD_PRELOAD", self.dir.with_file_name("slow_sync.so"));
        command.env("SLOW_SYNC_FILE", self.dir.join("slow"));
        command.env_remove("QUORATE_ENDPOINTS").stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.child = Some(command.spawn().context("can't start nsenter")?);
        self.stopped = false;
        Ok(())
    }

    /// Was it started, and not killed since?
    #[must_use]
    pub const fn runs(&self) -> bool {
        self.child.is_some()
    }

    /// Its process's id, if it runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// SIGKILL, and the end of it. Nothing, if it doesn't run.
    ///
    /// # Errors
    /// If it had already exited.
    pub fn kill(&mut self) -> Result<()> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        child.kill()?;
        let status = child.wait()?;
        ensure!(status.signal() == Some(9), "node {} had already exited: {status}", self.place + 1);
        Ok(())
    }

    /// SIGTERM: an orderly end.
    ///
    /// # Errors
    /// If it doesn't run, or ends in another way, or not in time.
    pub async fn terminate(&mut self, limit: Duration) -> Result<()> {
        self.signal(Signal::TERM)?;
        let deadline = Instant::now() + limit;
        while let Some(child) = &mut self.child {
            match child.try_wait()? {
                Some(status) => {
                    self.child = None;
                    ensure!(status.success(), "node {} ended with {status}", self.place + 1);
                }
                None => {
                    ensure!(
                        Instant::now() < deadline,
                        "node {} did not exit within {limit:?}",
                        self.place + 1
                    );
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
        Ok(())
    }

    /// SIGSTOP: it does nothing any more, and all its connections stay.
    ///
    /// # Errors
    /// If it doesn't run.
    pub fn stop(&mut self) -> Result<()> {
        self.signal(Signal::STOP)?;
        self.stopped = true;
        Ok(())
    }

    /// SIGCONT, if it was stopped.
    ///
    /// # Errors
    /// If it doesn't run.
    pub fn go_on(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.stopped, false) {
            self.signal(Signal::CONT)?;
        }
        Ok(())
    }

    /// Each sync of its disk takes so much longer, from now on.
    ///
    /// # Errors
    /// If the file that says so can't be written.
    pub fn slow_disk(&self, by: Duration) -> Result<()> {
        // In one step: it is read at any time.
        let new = self.dir.join("slow.new");
        fs::write(&new, by.as_millis().to_string())?;
        Ok(fs::rename(new, self.dir.join("slow"))?)
    }

    /// How it is, if it answers soon.
    pub async fn status(&self) -> Option<StatusResponse> {
        if self.stopped {
            return None;
        }
        let mut client = self.maintenance.clone();
        let answer = tokio::time::timeout(Duration::from_secs(1), client.status(StatusRequest {})).await;
        answer.ok()?.ok().map(tonic::Response::into_inner)
    }

    /// Revision and hash of all that it has.
    async fn digest(&self) -> Result<(i64, u32)> {
        let mut client = self.maintenance.clone();
        let asked = client.hash_kv(HashKvRequest { revision: 0 });
        let answer = tokio::time::timeout(Duration::from_secs(2), asked).await??.into_inner();
        Ok((answer.hash_revision, answer.hash))
    }

    /// Bytes of memory that it holds (resident), if it runs.
    #[must_use]
    pub fn memory(&self) -> Option<u64> {
        let text = fs::read_to_string(format!("/proc/{}/status", self.pid()?)).ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib << 10)
    }

    /// Where its store is.
    #[must_use]
    pub fn store(&self) -> PathBuf {
        self.dir.join("store")
    }

    /// What it has logged.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.pid().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        let pid = pid.ok_or_else(|| anyhow!("node {} doesn't run", self.place + 1))?;
        Ok(kill_process(pid, signal)?)
    }
}

pub(crate) fn peer_address(place: usize) -> String {
    format!("{}:{PEER_PORT}", Net::address(place))
}

pub(crate) fn client_url(place: usize) -> String {
    format!("http://{}:{CLIENT_PORT}", Net::address(place))
}

/// A connection to a node's clients' port, made when it is used, and again when it is lost.
///
/// # Errors
/// If there is no such node.
pub fn channel(place: usize) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(client_url(place))?;
    Ok(endpoint.connect_timeout(Duration::from_millis(500)).tcp_nodelay(true).connect_lazy())
}

/// For keys and values.
///
/// # Errors
/// If there is no such node.
pub fn kv(place: usize) -> Result<KvClient<Channel>> {
    Ok(KvClient::new(channel(place)?).max_decoding_message_size(64 << 20))
}
