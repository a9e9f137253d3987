//! `quorate cluster`, against real processes and nodes in this one. It is run as the example `scheduler` offers it.

use std::{
    env, fs,
    future::pending,
    path::Path,
    process::{self, Stdio},
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::{Duration, SystemTime},
};

use quorate::{App, Builder, Error, ProblemKind};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{process::Command, task::JoinSet};

use crate::{
    process::{Process, example},
    support::{Counter, SECRET, Site, has_problem, leader, secret, stop_all, until, within},
};

#[derive(Debug)]
pub(crate) struct Printed {
    pub(crate) code: i32,
    pub(crate) output: String,
    pub(crate) errors: String,
}

impl Printed {
    pub(crate) async fn by(mut command: Command) -> Self {
        let ended = within(command.stdin(Stdio::null()).kill_on_drop(true).output()).await.unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Self { code: ended.status.code().unwrap(), output: text(ended.stdout), errors: text(ended.stderr) }
    }

    /// Checks the exit code, and returns all that was printed.
    #[track_caller]
    pub(crate) fn text(&self, code: i32) -> String {
        assert_eq!(self.code, code, "{self:?}");
        format!("{}{}", self.output, self.errors)
    }

    #[track_caller]
    pub(crate) fn json(&self, code: i32) -> Value {
        self.text(code);
        serde_json::from_str(&self.output).unwrap()
    }
}

#[derive(Clone)]
pub(crate) struct Operator {
    pub(crate) peers: String,
    pub(crate) secret: String,
}

impl Operator {
    pub(crate) fn of(site: &Site) -> Self {
        Self { peers: site.addresses.join(","), secret: SECRET.clone() }
    }

    pub(crate) async fn run(&self, words: &str) -> Printed {
        let mut command = Command::new(example("scheduler"));
        command.arg("cluster").args(words.split(' '));
        command.env("QUORATE_PEERS", &self.peers).env("QUORATE_SECRET", &self.secret);
        Printed::by(command).await
    }

    async fn until_status(&self, is_met: impl Fn(&Value) -> bool) -> Value {
        let mut status = Value::Null;
        until(async || {
            status = serde_json::from_str(&self.run("status --json").await.output).unwrap_or_default();
            is_met(&status)
        })
        .await;
        status
    }

    pub(crate) async fn until_healthy(&self, members: usize) -> Value {
        self.until_status(|it| {
            it["healthy"] == true && it["leader"].is_string() && count(it, |_| true) == members
        })
        .await
    }

    pub(crate) async fn until_answered(&self, members: usize) {
        self.until_status(|status| count(status, |member| member["error"].is_null()) == members).await;
    }
}

fn count(status: &Value, is_counted: impl Fn(&Value) -> bool) -> usize {
    status["members"].as_array().map_or(0, |members| members.iter().filter(|it| is_counted(it)).count())
}

fn bank(site: &Site, node: usize) -> Process {
    Process::spawn(Process::command("bank", site, node, &SECRET), site, node)
}

#[tokio::test]
async fn the_bank_is_repaired_with_one_node_dead_and_diagnosed_with_two() {
    let site = Site::new(4);
    let [a, b, c, d] = &site.addresses[..] else { unreachable!() };
    let mut nodes: Vec<_> = (0..3).map(|node| bank(&site, node)).collect();
    assert_eq!(nodes[0].ask("ada 5").await, "5");

    // One address is enough to find the others.
    let operator = Operator { peers: a.clone(), ..Operator::of(&site) };
    assert_eq!(operator.until_healthy(3).await["survives"], 1);
    operator.run(&format!("safe-to-stop {b}")).await.text(0);

    nodes[2].kill().await;
    operator.until_status(|status| status["survives"] == 0 && status["leader"].is_string()).await;
    let text = operator.run("status").await.text(1);
    let line = text.lines().find(|line| line.contains(c)).unwrap();
    assert!(line.contains("unreachable") && text.contains("survives no further failure"), "{text}");
    assert!(operator.run(&format!("safe-to-stop {b}")).await.text(1).contains("not safe"));
    assert!(operator.run(&format!("remove {b}")).await.text(1).contains("which runs"));
    let status = operator.run("status --json").await.json(1);
    let member = status["members"].as_array().unwrap().iter().find(|it| it["address"] == **b).unwrap();
    assert!(
        operator
            .run(&format!("remove {}", member["id"].as_str().unwrap()))
            .await
            .text(1)
            .contains("error: node")
    );

    operator.run(&format!("remove {c}")).await.text(0);
    nodes[2] = bank(&site, 3);
    assert_eq!(nodes[2].ask("ada 1").await, "6");
    assert_eq!(operator.until_healthy(3).await["survives"], 1);

    for to in [d, a] {
        let moved = operator.run(&format!("move-leader {to} --json")).await.json(0);
        assert_eq!(operator.until_healthy(3).await["leader"], moved["leader"]);
    }
    let backup = operator.run("backup --json").await.json(0);
    assert!(
        Path::new(backup["file"].as_str().unwrap()).starts_with(site.root.path()) && backup["address"] != **a
    );

    nodes[1].kill().await;
    nodes[2].kill().await;
    let status = operator.until_status(|status| status["leader"].is_null()).await;
    assert!(status["survives"].is_null() && count(&status, |member| member["role"] == "unreachable") == 2);
    let text = operator.run("status").await.text(1);
    assert!(text.contains("0 of 3 voters are ready, and a quorum needs 2"), "{text}");
    assert!(text.contains("`recover --help`") && !text.contains("`remove"), "{text}");
    assert!(operator.run(&format!("remove {b}")).await.text(1).contains("recover"));

    // A start that waits says why.
    nodes[0].kill().await;
    nodes[0] = bank(&site, 0);
    operator
        .until_status(|status| count(status, |member| member["problems"][0]["kind"] == "NotRunning") == 1)
        .await;

    let recover = format!("recover --force-single {}", site.dir(0).display());
    operator.run(&format!("{recover} --yes")).await.text(1);
    nodes[0].kill().await;
    assert!(operator.run(&recover).await.text(1).contains("--yes"));
    operator.run(&format!("{recover} --yes")).await.text(0);
    nodes[0] = bank(&site, 0);
    assert_eq!(nodes[0].ask("ada 1").await, "7");
}

#[tokio::test]
async fn a_wrong_secret_learns_nothing_and_mistakes_change_nothing() {
    let site = Site::new(1);
    let node =
        within(site.builder(0).name("hid\u{1b}[2Jden\u{202e}").start(Counter::default())).await.unwrap();
    let operator = Operator::of(&site);

    let cluster = operator.until_healthy(1).await["cluster"].as_str().unwrap().to_owned();
    assert!(operator.run("status").await.text(0).contains(r"hid\x1b[2Jden"));
    assert!(operator.run("status --json").await.text(0).contains(r"den\u202e"));

    let stranger = Operator { secret: secret(), ..operator.clone() };
    for words in ["status", "status --json", "remove 1", "backup"] {
        let text = stranger.run(words).await.text(1);
        assert!(text.contains("trust") && !text.contains(&cluster) && !text.contains("hid"), "{text}");
    }

    for (words, code, expected) in [
        ("remove 9", 1, "has no member \"9\""),
        ("remove 1", 1, "error: node 1"),
        ("safe-to-stop 1", 1, "not safe"),
        ("skip 5", 1, "not stuck"),
        ("reset-clock", 1, "no clock"),
        ("add-learner nowhere", 2, "NAME:PORT"),
        ("status --peers nowhere", 2, "NAME:PORT"),
        ("status --ca ca.pem", 2, "needed together"),
    ] {
        let text = operator.run(words).await.text(code);
        assert!(text.contains(expected), "{words}: {text}");
    }
    let text = operator.run("status --ca a --cert b --key=-----BEGIN-private").await.text(2);
    assert!(text.contains("not its contents") && !text.contains("private"), "{text}");

    let text = Operator { secret: SECRET[1..].into(), ..operator.clone() }.run("status").await.text(2);
    assert!(text.contains("QUORATE_SECRET") && !text.contains(&SECRET[1..]), "{text}");

    assert!(operator.run("remove 9 --json").await.json(1)["error"].as_str().unwrap().contains("no member"));

    assert_eq!(node.propose(1).await.unwrap(), 1);
    node.shutdown().await;
}

#[tokio::test]
async fn a_backup_gets_a_number_if_its_name_is_taken() {
    let site = Site::new(1);
    let node = site.start(0).await;
    let operator = Operator::of(&site);
    let back_up = async || operator.run("backup --json").await.json(0)["file"].as_str().unwrap().to_owned();
    let ending = |time| format!("{}.backup", humantime::format_rfc3339_seconds(time)).replace(':', ".");

    // A name has the time in seconds. Take those of the next ten minutes.
    let first = back_up().await;
    let now = SystemTime::now();
    let stem = &first[..first.len() - ending(now).len()];
    let taken: Vec<_> =
        (0..600).map(|seconds| format!("{stem}{}", ending(now + Duration::from_secs(seconds)))).collect();
    for file in &taken {
        fs::write(file, "earlier").unwrap();
    }

    let second = back_up().await;
    assert!(second.ends_with("-2.backup"), "{second}");
    assert!(taken.iter().all(|file| fs::read(file).unwrap() == b"earlier"));
    node.shutdown().await;
}

#[tokio::test]
async fn peers_of_two_clusters_are_shown_but_not_changed() {
    let sites = [Site::new(1), Site::new(1)];
    let nodes = [sites[0].start(0).await, sites[1].start(0).await];
    let peers = format!("{},{}", sites[0].addresses[0], sites[1].addresses[0]);
    let operator = Operator { peers, ..Operator::of(&sites[0]) };

    assert!(operator.run("status").await.text(1).contains("belongs to another cluster"));
    assert!(operator.run("backup").await.text(1).contains("different clusters"));
    stop_all(&nodes).await;
}

/// The next release of [`Counter`].
#[derive(Clone, Default, Serialize, Deserialize)]
struct Second(u64);

impl App for Second {
    type Command = u64;
    type Reply = u64;
    const VERSION: u32 = 2;

    fn apply(&mut self, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

#[tokio::test]
async fn a_switch_fails_while_a_member_has_the_old_release() {
    let site = Site::new(2);
    let mut nodes = site.start_all().await;
    nodes.remove(1).shutdown().await;
    let upgraded = within(site.builder(1).start(Second::default())).await.unwrap();

    let operator = Operator::of(&site);
    operator.until_healthy(2).await;
    let text = operator.run("switch-version").await.text(1);
    assert!(text.contains(&nodes[0].id().to_string()), "{text}");
    assert_eq!(upgraded.version(), 1);

    upgraded.shutdown().await;
    stop_all(&nodes).await;
}

#[tokio::test]
async fn it_switches_the_version_and_manages_a_learner() {
    let site = Site::new(2);
    let first = || site.builder(0).peers(&site.addresses[..1]).switch_manually(true);
    let node = within(first().start(Counter::default())).await.unwrap();
    node.propose(1).await.unwrap();
    node.shutdown().await;

    let node = within(first().start(Second::default())).await.unwrap();
    let operator = Operator::of(&site);
    let status = operator.until_healthy(1).await;
    assert!(status["members"][0]["release"] == 2 && status["members"][0]["version"] == 1, "{status}");
    assert_eq!(operator.run("switch-version --json").await.json(0)["version"], 2);
    assert_eq!(node.version(), 2);

    operator.run("snapshot node-1").await.text(0);
    operator.until_status(|status| status["members"][0]["state_bytes"].as_u64() > Some(0)).await;

    assert_eq!(
        operator.run(&format!("add-learner {} --json", site.addresses[1])).await.json(0)["added"],
        "2"
    );
    let learner = within(site.builder(1).start(Second::default())).await.unwrap();
    assert_eq!(operator.until_healthy(2).await["members"][1]["seat"], "learner");
    until(async || operator.run("promote 2").await.code == 0).await;
    operator.until_status(|status| status["members"][1]["seat"] == "voter").await;
    stop_all(&[learner, node]).await;
}

#[tokio::test]
async fn it_ends_a_dispute() {
    /// A read can corrupt it.
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Leaky(std::cell::Cell<u64>);

    impl App for Leaky {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, (): ()) {}
    }

    let site = Site::new(2);
    let nodes = site.start_each(|builder| builder, |_| Leaky::default()).await;
    nodes[1].read(|state| state.0.set(7)).await.unwrap();
    nodes[0].propose(()).await.unwrap();
    until(async || has_problem(&nodes[0], ProblemKind::Disputed).await).await;

    let operator = Operator::of(&site);
    assert!(operator.run("status").await.text(1).contains("keep-state"));
    let saved = operator.run(&format!("backup --unconfirmed {} --json", nodes[0].id())).await.json(0);
    assert!(fs::exists(saved["file"].as_str().unwrap()).unwrap());

    operator.run(&format!("keep-state {}", nodes[1].id())).await.text(0);
    until(async || nodes[0].read(|state| state.0.get()).await.is_ok_and(|value| value == 7)).await;

    let rollback = operator.run(&format!("keep-state {} --rollback", nodes[0].id())).await;
    assert!(rollback.text(0).contains("previous release"));
    stop_all(&nodes).await;

    operator.run(&format!("keep-state --dir {}", site.dir(0).display())).await.text(0);
    assert!(site.dir(0).join("quorate.keep-state").exists());
}

#[tokio::test]
async fn it_skips_a_step_that_hangs_unless_that_ends_first() {
    /// A command hangs while this is less than its number.
    static OPEN_THROUGH: AtomicU64 = AtomicU64::new(0);

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Gate(u64);

    impl App for Gate {
        type Command = u64;
        type Reply = ();

        fn apply(&mut self, number: u64) {
            while OPEN_THROUGH.load(SeqCst) < number {
                std::thread::sleep(Duration::from_millis(5));
            }
            self.0 += 1;
        }
    }

    let site = Site::new(3);
    let operator = Operator::of(&site);
    let start = async || site.start_each(|builder| builder, |_| Gate::default()).await;
    let hang_and_skip = async |nodes: &[quorate::Node<Gate>], number| {
        let proposer = nodes[leader(nodes).await].clone();
        tokio::spawn(async move { proposer.propose(number).await });

        let is_stalled = |member: &Value| member["problems"][0]["kind"] == "Stalled";
        let status = operator.until_status(|status| count(status, is_stalled) == 3).await;
        let advice = status["members"][0]["problems"][0]["advice"].as_str().unwrap();
        let words = advice.split_once("`quorate cluster ").unwrap().1.split_once('`').unwrap().0.to_owned();
        assert_eq!(operator.run(&words).await.text(0).matches("skips the step").count(), 3);
        words
    };

    let nodes = start().await;
    let words = hang_and_skip(&nodes, 1).await;
    OPEN_THROUGH.store(1, SeqCst);
    operator.until_healthy(3).await;
    assert!(operator.run(&words).await.text(1).contains("not stuck"));
    stop_all(&nodes).await;

    let nodes = start().await;
    assert_eq!(nodes[0].read(|gate| gate.0).await.unwrap(), 1);
    hang_and_skip(&nodes, 2).await;
    tokio::join!(nodes[0].shutdown(), nodes[1].shutdown(), nodes[2].shutdown());

    let nodes = start().await;
    assert_eq!((nodes[0].read(|gate| gate.0).await.unwrap(), nodes[0].status().await.failed_steps), (1, 1));
    OPEN_THROUGH.store(2, SeqCst);

    // A node that does not answer may be stuck, whatever the others say.
    nodes[2].shutdown().await;
    assert!(operator.run(&format!("{words} --timeout 1s")).await.text(3).contains("not stuck"));
    stop_all(&nodes).await;
}

#[tokio::test]
async fn skip_waits_for_a_node_that_may_yet_get_to_the_step() {
    let site = Site::new(2);
    stop_all(&site.start_all().await).await;
    let _start = tokio::spawn(site.builder(0).start(Counter::default()));

    let operator = Operator::of(&site);
    operator.until_answered(1).await;
    assert!(operator.run("skip 5 --timeout 1s").await.text(3).contains("not ready either"));
}

/// Runs a node, and a client that repeats a fatal command until it gets an answer. Never returns.
async fn run_node_with_a_fatal_command() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Fatal(u64);

    impl App for Fatal {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, (): ()) {
            process::exit(1);
        }
    }

    let node = Builder::from_env().unwrap().start(Fatal::default()).await.unwrap();
    until(async || fs::exists("go").unwrap()).await;
    while !matches!(node.propose_once("key", ()).await, Err(Error::Panicked { .. })) {}

    fs::write(format!("answered-{}", node.id()), "").unwrap();
    pending::<()>().await;
}

#[tokio::test]
async fn one_skip_ends_a_crash_loop_although_clients_retry() {
    if env::var_os("IS_CHILD").is_some() {
        return run_node_with_a_fatal_command().await;
    }

    let site = Site::new(3);
    let mut supervisors = JoinSet::new();
    for node in 0..3 {
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args(["--exact", "admin::one_skip_ends_a_crash_loop_although_clients_retry"])
            .env("IS_CHILD", "true")
            .env("QUORATE_DATA", site.dir(node))
            .env("QUORATE_ADVERTISE", &site.addresses[node])
            .env("QUORATE_PEERS", site.addresses.join(","))
            .env("QUORATE_SECRET", &*SECRET)
            .env("QUORATE_ELECTION_TIMEOUT", "400ms")
            .current_dir(site.root.path())
            .stdout(Stdio::null())
            .kill_on_drop(true);
        supervisors.spawn(async move { while !command.status().await.unwrap().success() {} });
    }

    let operator = Operator::of(&site);
    operator.until_healthy(3).await;
    fs::write(site.root.path().join("go"), "").unwrap();

    let mut text = String::new();
    until(async || {
        text = operator.run("status").await.output;
        text.contains("(Stalled)")
    })
    .await;
    let words = text.split_once("`quorate cluster ").unwrap().1.split_once('`').unwrap().0;
    operator.run(&format!("{words} --timeout 80s")).await.text(0);

    for id in 1..=3 {
        until(async || site.root.path().join(format!("answered-{id}")).exists()).await;
    }
    supervisors.shutdown().await;
}
