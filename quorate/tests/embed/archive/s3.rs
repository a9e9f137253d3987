//! Continuous backup to a real S3 server, which `.ci/archive` starts. The nodes are processes with default settings.

use std::{
    env, fs,
    path::Path,
    time::{Duration, Instant, SystemTime},
};

use quorate::{
    Builder, Node, Typed,
    archive::Archive,
    history::{Cause, History, Moment, Replay},
};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, stdin},
    process,
};

use super::{KEY, Place, rotate_the_key};
use crate::{
    history::bank::*,
    process::Process,
    support::{SECRET, Site, within},
};

/// No acknowledged write that is older than this may be lost with the nodes.
const MAX_LOSS: Duration = Duration::from_secs(10);

fn location(prefix: &str) -> String {
    format!("s3://backups/{prefix}?endpoint={}", env::var("S3_ENDPOINT").expect("run .ci/archive"))
}

/// The script looks for the first part in the bucket.
fn account(number: usize) -> String {
    format!("top-secret-{number:08}")
}

/// Answers each line of the input, until that ends.
async fn serve<S: Typed<Command = Command>>(node: Node<S>, accounts: fn(&S::State) -> Vec<String>) {
    println!("\nready");
    let mut lines = BufReader::new(stdin()).lines();

    while let Some(line) = lines.next_line().await.unwrap() {
        let answer = match line.as_str() {
            "leads" => (node.leader() == Some(node.id())).to_string(),
            "accounts" => node.read(accounts).await.unwrap().join(" "),
            "wipe" => node.propose(Command::Wipe).await.map(|_| "done".into()).unwrap(),
            name => node.propose(deposit(name, 1)).await.map(|_| "done".into()).unwrap(),
        };
        println!("{answer}");
    }
}

struct Cluster {
    test: &'static str,
    site: Site,
    nodes: Vec<Process>,
    /// When the deposit to each account was acknowledged.
    acknowledged: Vec<Instant>,
}

impl Cluster {
    async fn start(test: &'static str, backup: Option<&Path>) -> Self {
        let mut cluster = Self { test, site: Site::new(3), nodes: Vec::new(), acknowledged: Vec::new() };
        cluster.nodes = (0..3).map(|node| cluster.spawn(node, backup.filter(|_| node == 0))).collect();
        for node in &mut cluster.nodes {
            while node.receive().await != "ready" {}
        }
        cluster
    }

    fn spawn(&self, node: usize, backup: Option<&Path>) -> Process {
        let mut command = process::Command::new(env::current_exe().unwrap());
        command
            .args(["--ignored", "--nocapture", "--exact", &format!("archive::s3::{}", self.test)])
            .env("IS_CHILD", "true")
            .env("QUORATE_DATA", self.site.dir(node))
            .env("QUORATE_ADVERTISE", &self.site.addresses[node])
            .env("QUORATE_PEERS", self.site.addresses.join(","))
            .env("QUORATE_SECRET", &*SECRET)
            .env("QUORATE_ARCHIVE", location(self.test))
            .env("QUORATE_ARCHIVE_KEY", &*KEY)
            .envs(backup.map(|file| ("QUORATE_RESTORE", file)));
        Process::spawn(command, &self.site, node)
    }

    async fn leader(&mut self) -> usize {
        within(async {
            let mut node = 0;
            while self.nodes[node].ask("leads").await != "true" {
                node = (node + 1) % 3;
            }
            node
        })
        .await
    }

    /// Writes through a follower for `duration`, and kills the leader while the last write is on its way.
    async fn write_and_kill(&mut self, duration: Duration) -> usize {
        let leader = self.leader().await;
        let follower = (leader + 1) % 3;
        let began = Instant::now();

        loop {
            let is_last = began.elapsed() > duration;
            self.nodes[follower].send(&account(self.acknowledged.len())).await;
            if is_last {
                self.nodes[leader].kill().await;
            }
            assert_eq!(self.nodes[follower].receive().await, "done");
            self.acknowledged.push(Instant::now());
            if is_last {
                return leader;
            }
        }
    }

    async fn restart(&mut self, node: usize) {
        self.nodes[node] = self.spawn(node, None);
        while self.nodes[node].receive().await != "ready" {}
    }

    /// Kills all nodes and deletes their directories. Returns the times of the deposits, counted back from then.
    async fn destroy(mut self) -> Vec<Duration> {
        for node in &mut self.nodes {
            node.kill().await;
        }
        fs::remove_dir_all(self.site.root.path()).unwrap();
        self.acknowledged.iter().map(Instant::elapsed).collect()
    }
}

async fn lose_every_node<S: Typed<Command = Command>>(
    test: &'static str,
    replay: fn(History) -> quorate::Result<Replay<S>>,
    accounts: fn(&S::State) -> Vec<String>,
) {
    let mut cluster = Cluster::start(test, None).await;
    for seconds in [2, 7, 1, 4] {
        let killed = cluster.write_and_kill(Duration::from_secs(seconds)).await;
        cluster.restart(killed).await;
    }

    let (before, wiped) = (SystemTime::now(), cluster.acknowledged.len());
    assert_eq!(cluster.nodes[0].ask("wipe").await, "done");
    for seconds in [8, 4] {
        let killed = cluster.write_and_kill(Duration::from_secs(seconds)).await;
        cluster.restart(killed).await;
    }
    cluster.write_and_kill(Duration::from_secs(4)).await;
    let ages = cluster.destroy().await;

    let archive = Archive::open(&location(test), &KEY).unwrap();
    archive.verify().unwrap();
    let history = || History::from_archive(&archive).unwrap();
    let at = |moment| replay(history().start_at(moment)).unwrap();

    let last = at(Moment::End).read(accounts).unwrap();
    assert!(last.iter().cloned().eq((wiped..wiped + last.len()).map(account)));
    let loss = ages.get(wiped + last.len()).copied().unwrap_or_default();
    eprintln!("{test}: {} writes, of which the last {loss:?} are lost", ages.len());
    assert!(loss <= MAX_LOSS);

    let earlier = Vec::from_iter((0..wiped).map(account));
    let mistake = replay(history())
        .unwrap()
        .find_map(|step| matches!(step.cause, Cause::Command(Command::Wipe)).then_some(step.index));
    assert!(at(Moment::Index(mistake.unwrap().unwrap() - 1)).read(accounts).unwrap() == earlier);

    let place = Place::new();
    at(Moment::Time(before)).write_backup(place.path("backup")).unwrap();
    for node in &mut Cluster::start(test, Some(&place.path("backup"))).await.nodes {
        assert!(node.ask("accounts").await == earlier.join(" "));
    }
}

#[tokio::test]
#[ignore = "needs the S3 server of .ci/archive"]
async fn service() {
    let accounts = |bank: &Bank| bank.accounts.keys().cloned().collect();
    if env::var_os("IS_CHILD").is_some() {
        return serve(Builder::from_env().unwrap().start(Bank::<FIRST>::default()).await.unwrap(), accounts)
            .await;
    }
    lose_every_node("service", |history| history.replay(Bank::<FIRST>::default()), accounts).await;
}

#[tokio::test]
#[ignore = "needs the S3 server of .ci/archive"]
async fn tables() {
    let accounts = |view: &quorate::tables::View| view.iter(ACCOUNTS).map(|(name, _)| name).collect();
    if env::var_os("IS_CHILD").is_some() {
        return serve(Builder::from_env().unwrap().start_tables::<TableBank>().await.unwrap(), accounts)
            .await;
    }
    lose_every_node("tables", History::replay_tables::<TableBank>, accounts).await;
}

/// The script has put more than a page of other objects at the start of this prefix.
#[tokio::test]
#[ignore = "needs the S3 server of .ci/archive"]
async fn old_objects_are_deleted_from_a_crowded_prefix() {
    rotate_the_key(Place { location: location("crowded"), ..Place::new() }).await;
}
