//! `quorate queue`, `stream` and `access-key`, and queues and streams in metrics and backups.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
    time::Duration,
};

use quorate_coord::client::{
    Client, Error, Options,
    messaging::{EntryId, Message, Queue, QueueSettings, Receive},
};
use serde_json::{Value, json};

use crate::{
    common::{Cluster, Process, quorate, quorate_with, until},
    metrics::scrape,
    program,
};

const LIMIT: Duration = Duration::from_secs(60);

/// A command that saves its body and pid in its directory, and then waits for the file `go`.
const BLOCKED: &str = "cat >> bodies; echo $$ > pid.new; mv pid.new pid; until [ -e go ]; do sleep 0.1; done";

fn client(cluster: &Cluster) -> Client {
    Options::new().timeout(LIMIT).connect_lazy([cluster.endpoints()]).unwrap()
}

fn run_with(cluster: &Cluster, input: &str, args: &[&str]) -> Output {
    quorate_with(input, &[args, &["--timeout", "60", "--endpoints", &cluster.endpoints()]].concat())
}

/// Runs a command line whose arguments are separated by spaces.
fn ok(cluster: &Cluster, line: &str) -> String {
    program::ok(run_with(cluster, "", &line.split(' ').collect::<Vec<_>>()))
}

fn ok_json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&ok(cluster, &format!("{line} --json"))).unwrap()
}

#[track_caller]
fn fails(cluster: &Cluster, line: &str, code: i32, reason: &str) {
    program::assert_exit(&run_with(cluster, "", &line.split(' ').collect::<Vec<_>>()), code, reason);
}

/// Creates a queue with some messages. A new cluster refuses queues until all members have registered.
async fn queue(cluster: &Cluster, name: &str, bodies: &[&str]) -> Queue {
    let queue = client(cluster).queue(name);
    until("the queue exists", LIMIT, async || queue.create(QueueSettings::new()).await.is_ok()).await;
    for body in bodies {
        queue.send(*body).await.unwrap();
    }
    queue
}

async fn counts(queue: &Queue) -> (u64, u64) {
    let info = queue.info().await.unwrap();
    (info.ready, info.in_flight)
}

/// A command that runs in a directory of its own, with its output in the files `command.out` and `command.log`.
struct Background {
    process: Process,
    dir: tempfile::TempDir,
}

impl Background {
    fn start(endpoints: &str, line: &str, script: Option<&str>) -> Self {
        let (dir, mut command) = (tempfile::tempdir().unwrap(), quorate());
        command.args(line.split(' ')).args(["--timeout", "60", "--endpoints", endpoints]);
        command.args(script.into_iter().flat_map(|script| ["--", "sh", "-c", script]));
        command.current_dir(dir.path());
        Self { process: Process::spawn(command, dir.path(), "command"), dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    async fn wait_for(&self, name: &str, text: &str) {
        until(&format!("{name} has {text:?}"), LIMIT, async || self.read(name).contains(text)).await;
    }

    /// Waits until [`BLOCKED`] runs, and returns its pid.
    async fn blocked(&self) -> String {
        self.wait_for("pid", "\n").await;
        self.read("pid").trim().to_owned()
    }

    fn unblock(&self) {
        fs::write(self.path("go"), "").unwrap();
    }
}

fn is_running(pid: &str) -> bool {
    std::process::Command::new("kill").args(["-0", pid]).output().unwrap().status.success()
}

#[tokio::test]
async fn queue_commands_manage_messages_and_dead_letters() {
    let cluster = &Cluster::start(1).await;
    queue(cluster, "failed", &[]).await;
    ok(
        cluster,
        "queue create jobs --visibility 10m --retention 2d --dead-letter-queue failed --max-receives 1",
    );
    let info = ok_json(cluster, "queue info jobs");
    assert_eq!((&info["visibility_seconds"], &info["retention_seconds"]), (&json!(600), &json!(172_800)));
    assert!(ok(cluster, "queue info jobs").contains("to failed after 1 receives"));
    fails(cluster, "queue create jobs --visibility 5", 1, "exists with other settings");
    for (change, expected) in [
        ("--max-receives 3", "to failed after 3 receives"),
        ("--no-dead-letter-queue", " -"),
        ("--dead-letter-queue failed", "to failed after 3 receives"),
        ("--max-receives 1", "to failed after 1 receives"),
    ] {
        ok(cluster, &format!("queue update jobs {change}"));
        let info = ok(cluster, "queue info jobs");
        assert!(
            info.lines().any(|line| line.starts_with("dead letters") && line.ends_with(expected)),
            "{info}"
        );
    }
    fails(cluster, "queue create other --max-receives 3", 2, "--dead-letter-queue");
    fails(cluster, "queue create a/b", 1, "a queue name has");
    fails(cluster, "queue send missing x", 1, "does not exist");
    fails(cluster, "queue send jobs x --delay soon", 2, "is not a number of seconds");

    let id =
        program::ok(run_with(cluster, "two\nlines", &["queue", "send", "jobs", "-", "--attribute", "k=a=b"]));
    let dead = ok_json(cluster, "queue receive jobs --visibility 0");
    assert_eq!((&dead["id"], &dead["body"]), (&json!(id.trim()), &json!("two\nlines")));
    assert_eq!(dead["attributes"], json!([{ "name": "k", "value": "a=b" }]));
    assert_eq!(ok(cluster, "queue receive jobs"), "");
    let peeked = ok(cluster, "queue peek failed");
    assert!(peeked.starts_with(&format!("{} ready receives=1 age=", id.trim())), "{peeked}");
    assert_eq!((peeked.lines().count(), &ok_json(cluster, "queue peek failed")["body"]), (1, &dead["body"]));
    ok(cluster, "queue limit jobs 1");
    fails(cluster, "queue send jobs x", 1, "would exceed its limit of 1 bytes");
    ok(cluster, "queue limit jobs 0");
    ok(cluster, "stream limit events 1");
    fails(cluster, "stream add events a b", 1, "would exceed its limit of 1 bytes");
    assert_eq!(ok(cluster, "queue redrive failed"), "1\n");

    let received = ok(cluster, "queue receive jobs --wait 60");
    let (receipt, body) = received.split_once('\n').unwrap();
    assert_eq!(body, "two\nlines\n");
    let list = ok(cluster, "queue list j");
    assert_eq!(
        list.lines().nth(1).unwrap().split_whitespace().take(4).collect::<Vec<_>>(),
        ["jobs", "0", "1", "0"]
    );
    assert_eq!(ok(cluster, &format!("queue ack jobs {receipt}")), "OK\n");
    fails(cluster, &format!("queue ack jobs {receipt}"), 4, "deleted or has been received again");

    ok(cluster, "queue create order.fifo --content-deduplication");
    for body in ["a", "a", "b"] {
        ok(cluster, &format!("queue send order.fifo {body} --group g"));
    }
    assert_eq!(ok(cluster, "queue receive order.fifo --limit 10 --ack"), "a\nb\n");
    assert_eq!(ok_json(cluster, "queue info order.fifo")["in_flight"], 0);
    ok(cluster, "queue send jobs x");
    ok(cluster, "queue purge jobs");
    assert_eq!(ok_json(cluster, "queue info jobs")["ready"], 0);
    ok(cluster, "queue delete jobs");
    assert_eq!(ok_json(cluster, "queue list")["queues"].as_array().unwrap().len(), 2);

    ok(cluster, "user add ada --no-password");
    let key = ok_json(cluster, "access-key create ada");
    let id = key["id"].as_str().unwrap();
    assert_eq!(key["secret"].as_str().unwrap().len(), 40);
    assert_eq!(ok(cluster, "access-key list ada"), format!("{id}\n"));
    ok(cluster, &format!("access-key delete ada {id}"));
    assert_eq!(ok(cluster, "access-key list ada"), "");
    fails(cluster, "access-key create nobody", 1, "does not exist");
}

#[tokio::test]
async fn a_worker_retries_failures_and_stops_cleanly() {
    let cluster = &Cluster::start(1).await;
    let (jobs, at) = (queue(cluster, "jobs", &["a"]).await, &cluster.endpoints());
    let work = "queue work jobs --visibility 1h --retry-delay 0";

    let missing =
        quorate().args(work.split(' ')).args(["--endpoints", at, "--", "/no/such"]).output().unwrap();
    assert_eq!((missing.status.code(), counts(&jobs).await), (Some(127), (1, 0)));

    let third_time = "echo $(cat)$QUORATE_MESSAGE_RECEIVE_COUNT; [ $QUORATE_MESSAGE_RECEIVE_COUNT = 3 ]";
    let mut worker = Background::start(at, work, Some(third_time));
    until("the message is acknowledged", LIMIT, async || counts(&jobs).await == (0, 0)).await;
    worker.process.signal("TERM");
    assert_eq!((worker.process.exit_code().await, worker.process.output()), (Some(0), "a2\na3\n".to_owned()));

    // One signal lets the command finish. Two stop it, and its success then counts for nothing.
    for (signals, code, left) in [(1, 0, (1, 0)), (2, 143, (2, 0))] {
        jobs.purge().await.unwrap();
        jobs.send("b").await.unwrap();
        jobs.send("c").await.unwrap();
        let mut worker = Background::start(at, work, Some(&format!("trap 'exit 0' TERM; {BLOCKED}")));
        let pid = worker.blocked().await;
        worker.process.signal("TERM");
        worker.wait_for("command.log", "finishing the current message").await;
        if signals == 1 {
            worker.unblock();
        } else {
            worker.process.signal("TERM");
        }
        assert_eq!((worker.process.exit_code().await, counts(&jobs).await), (Some(code), left));
        assert!(!is_running(&pid));
    }
}

#[tokio::test]
async fn commands_survive_a_hangup_only_under_nohup() {
    let cluster = &Cluster::start(1).await;
    let jobs = queue(cluster, "jobs", &[]).await;
    for line in
        ["queue work jobs --once", "lock l", "elect e v", "service register web --address 10.0.0.1:80"]
    {
        for launcher in ["nohup", "env"] {
            jobs.purge().await.unwrap();
            jobs.send("job").await.unwrap();
            let (dir, mut command) = (tempfile::tempdir().unwrap(), std::process::Command::new("env"));
            command
                .args(["--default-signal=HUP", launcher])
                .arg(quorate().get_program())
                .args(line.split(' '));
            command.args(["--timeout", "60", "--endpoints", &cluster.endpoints(), "--", "sh", "-c", BLOCKED]);
            command.current_dir(dir.path());
            let mut running = Background { process: Process::spawn(command, dir.path(), "command"), dir };
            running.blocked().await;
            running.process.signal("HUP");
            if launcher == "nohup" {
                running.unblock();
                assert_eq!(running.process.exit_code().await, Some(0), "{line}");
                assert!(!running.read("command.log").contains("finishing"), "{line}");
            } else if line.starts_with("queue") {
                running.wait_for("command.log", "finishing the current message").await;
                running.unblock();
                running.process.exit_code().await;
            } else {
                assert_ne!(running.process.exit_code().await, Some(0), "{line}");
            }
        }
    }
}

#[tokio::test]
async fn a_worker_keeps_its_message_hidden_and_stops_the_command_once_it_is_lost() {
    let cluster = &Cluster::start(1).await;
    // A busy machine can miss an extension, and then gets more time.
    for seconds in [2, 8, 32] {
        let jobs = queue(cluster, &format!("jobs-{seconds}"), &["a"]).await;
        let work = format!("queue work {} --once --visibility {seconds}", jobs.name());
        let mut worker =
            Background::start(&cluster.endpoints(), &work, Some(&format!("trap '' TERM; {BLOCKED}")));
        let started = async || !(worker.read("pid") + &worker.process.log()).is_empty();
        until("the command starts", LIMIT, started).await;
        let stolen = jobs.receive(Receive::new().wait(Duration::from_secs(seconds + 3))).await.unwrap();
        jobs.purge().await.unwrap();
        worker.wait_for("command.log", "lost").await;
        let err = worker.process.log();
        if err.contains("not reached in time") || err.contains("skipped") || !stolen.is_empty() {
            continue;
        }
        assert_eq!(worker.process.exit_code().await, Some(4));
        assert!(!is_running(&worker.blocked().await));
        return;
    }
    panic!("every extension was late");
}

#[tokio::test]
async fn a_worker_and_tails_survive_a_leader_kill() {
    let mut cluster = Cluster::start_patient(3).await;
    let jobs = queue(&cluster, "jobs", &["a"]).await;
    let leader = cluster.wait_for_leader().await;
    let at = format!("{},{}", cluster.node(leader).endpoint(), cluster.endpoints());
    let events = client(&cluster).stream("events");
    let first = events.append([("n", "1")]).await.unwrap();
    let mut tails = ["", " --group g --consumer c"]
        .map(|group| Background::start(&at, &format!("stream tail events --after 0 --limit 2{group}"), None));
    let worker = Background::start(&at, "queue work jobs --visibility 1h", Some(BLOCKED));
    worker.blocked().await;
    for tail in &tails {
        tail.wait_for("command.out", "n=1").await;
    }
    cluster.node(leader).kill();
    worker.unblock();
    cluster.wait_for_leader().await;
    until("the message is acknowledged", LIMIT, async || counts(&jobs).await == (0, 0)).await;
    assert_eq!(worker.read("bodies"), "a");

    // The test's own connection may have died with the leader.
    let finish = client(&cluster).transaction().send("jobs", "b").append("events", [("n", "2")]);
    let finish = finish.when(quorate_coord::client::Compare::missing("sent"));
    let finish = finish.then(quorate_coord::client::Put::new("sent", ""));
    until("the second round is sent", LIMIT, async || finish.commit().await.is_ok()).await;
    worker.wait_for("bodies", "ab").await;
    let expected = format!("{first} n=1\n{} n=2\n", events.last_id().await.unwrap());
    for tail in &mut tails {
        assert_eq!((tail.process.exit_code().await, tail.process.output()), (Some(0), expected.clone()));
    }
    assert_eq!(events.info().await.unwrap().groups[0].pending, 0);
}

#[tokio::test]
async fn stream_commands_page_escape_and_resume() {
    let cluster = &Cluster::start(1).await;
    queue(cluster, "unused", &[]).await;
    let id = ok(cluster, "stream add e\x1b[2J text a\nb n -1");
    assert_eq!(ok(cluster, "stream range e\x1b[2J"), format!("{} text=a\\nb n=-1\n", id.trim()));
    assert_eq!(
        ok_json(cluster, "stream range e\x1b[2J")["fields"][0],
        json!({ "name": "text", "value": "a\nb" })
    );
    assert!(ok(cluster, "stream list").contains("\ne\\x1b[2J  1 "));
    assert_eq!([(); 2].map(|()| ok(cluster, "stream delete e\x1b[2J")), ["1\n", "0\n"]);
    fails(cluster, "stream add events odd", 2, "has no value");
    fails(cluster, "stream range events --from x", 2, "an entry id is");
    fails(cluster, "stream trim events", 2, "--max-length");
    fails(cluster, "stream info events", 1, "does not exist");
    assert_eq!(ok(cluster, "stream range events"), "");

    // More than one page, and then more than one response.
    let client = client(cluster);
    let many = (0..1100).fold(client.transaction(), |all, n| all.append("events", [("n", n.to_string())]));
    assert!(many.commit().await.unwrap().is_committed());
    for _ in 0..9 {
        client.stream("large").append([("x", vec![b'x'; 1 << 20])]).await.unwrap();
    }
    let page = client.stream("large").range(.., 1000).await.unwrap();
    assert!((1..9).contains(&page.len()), "{}", page.len());
    let numbers = |line: &str| -> Vec<u32> {
        ok(cluster, line).lines().map(|line| line.split_once('=').unwrap().1.parse().unwrap()).collect()
    };
    assert_eq!(numbers("stream range events"), (0..1100).collect::<Vec<_>>());
    assert_eq!(numbers("stream range events --reverse --limit 1002"), (98..1100).rev().collect::<Vec<_>>());
    assert_eq!(ok(cluster, "stream trim events --max-length 4"), "1096\n");
    let events = client.stream("events");
    let from = events.range(.., 2).await.unwrap()[1].id;
    let line = format!("stream range events --from {from} --to {}", from.milliseconds());
    assert_eq!(numbers(&line), [1097, 1098, 1099]);

    // A consumer that died before it acknowledged an entry gets that entry first.
    events.create_group("g", Some(EntryId::ZERO)).await.unwrap();
    events.consumer("g", "c").read(1, Duration::ZERO).await.unwrap();
    assert_eq!(numbers("stream tail events --group g --consumer c --limit 2"), [1096, 1097]);
    assert_eq!(numbers("stream tail events --group g --consumer d --limit 1"), [1098]);
    let group = &ok_json(cluster, "stream info events")["groups"][0];
    assert_eq!((&group["pending"], &group["lag"]), (&json!(0), &json!(1)));
    assert_eq!(ok(cluster, "stream delete events --group g"), "1\n");

    let mut tail = Background::start(&cluster.endpoints(), "stream tail events --limit 1", None);
    until("the tail prints a new entry", LIMIT, async || {
        events.append([("n", "new")]).await.unwrap();
        tail.process.output().ends_with('\n')
    })
    .await;
    assert!(
        tail.process.exit_code().await == Some(0) && tail.process.output().ends_with(" n=new\n"),
        "{}",
        tail.process.output()
    );
}

#[tokio::test]
async fn metrics_follow_queues_and_streams_until_they_are_deleted() {
    let mut cluster = Cluster::make(1);
    let port = cluster.nodes[0].port + 2;
    cluster.nodes[0].start_with(&["--metrics", &format!("127.0.0.1:{port}")]);
    cluster.wait_for_leader().await;
    let (jobs, client) = (queue(&cluster, "jobs", &["a", "b", "c"]).await, client(&cluster));
    jobs.send(Message::new("d").delay(Duration::from_secs(900))).await.unwrap();
    jobs.receive(Receive::new().visibility(Duration::from_secs(900))).await.unwrap();
    let events = client.stream(*b"a\"}\n\\\xff");
    events.create_group("é", None).await.unwrap();
    for _ in 0..3 {
        events.append([("n", "1")]).await.unwrap();
    }
    events.consumer("é", "c").read(1, Duration::ZERO).await.unwrap();

    let stream = r#"node="1",stream="a\"}\\x0a\\x5c\\xff""#;
    let of_jobs = |state| format!(r#"quorate_queue_messages{{node="1",queue="jobs",state="{state}"}}"#);
    let expected = [
        (of_jobs("ready"), 2.0),
        (of_jobs("in_flight"), 1.0),
        (of_jobs("delayed"), 1.0),
        (format!("quorate_stream_entries{{{stream}}}"), 3.0),
        (format!("quorate_stream_consumer_lag{{{stream},group=\"é\"}}"), 2.0),
        (format!("quorate_stream_pending_entries{{{stream},group=\"é\"}}"), 1.0),
    ];
    let positive = [
        r#"quorate_queue_oldest_message_age_seconds{node="1",queue="jobs"}"#,
        r#"quorate_message_bytes{node="1"}"#,
    ];
    until("all series are there", LIMIT, async || {
        let seen = scrape(port);
        expected.iter().all(|(series, value)| seen.get(series) == Some(value))
            && positive.iter().all(|series| seen.get(*series).is_some_and(|value| *value > 0.0))
    })
    .await;

    let series = |label: &str| scrape(port).keys().filter(|series| series.contains(label)).count();
    jobs.remove().await.unwrap();
    events.remove().await.unwrap();
    until("the series are gone", LIMIT, async || series("queue=\"jobs\"") + series("stream=") == 0).await;
    let many = (0..1001).fold(client.transaction(), |all, n| all.append(n.to_string(), [("n", "1")]));
    assert!(many.commit().await.unwrap().is_committed());
    until("the number of series is bounded", LIMIT, async || series("stream=") == 1000).await;
    assert_eq!(client.streams("").await.unwrap().len(), 1001);
}

#[tokio::test]
async fn restore_and_recover_keep_messages_receipts_and_groups() {
    let mut old = Cluster::manual(2).run(&["--election-timeout", "3s"]).await;
    let jobs = queue(&old, "jobs", &["held", "ready"]).await;
    let hour = Receive::new().visibility(Duration::from_secs(3600));
    let held = jobs.receive(hour).await.unwrap().remove(0);
    let events = client(&old).stream("events");
    events.create_group("g", None).await.unwrap();
    let ids = [events.append([("n", "1")]).await.unwrap(), events.append([("n", "2")]).await.unwrap()];
    events.consumer("g", "c").read(1, Duration::ZERO).await.unwrap();
    let backup = old.dir.path().join("backup");
    program::ok(run_with(&old, "", &["backup", backup.to_str().unwrap()]));
    old.nodes.iter_mut().for_each(crate::common::Node::kill);

    let offline = |line: &str, paths: &[&Path]| {
        program::ok(quorate().args(line.split(' ')).args(paths).output().unwrap())
    };
    let mut new = Cluster::manual_as(0x7e57_0000_0000_0002, 1);
    offline("restore --config", &[&new.nodes[0].config(), &backup]);
    for path in [&backup, &new.nodes[0].data()] {
        let text = offline("inspect", &[path]);
        assert!(text.contains("jobs: 1 ready, 1 in flight, 0 delayed"), "{text}");
        assert!(text.contains("events, group g: 1 pending, lag 1"), "{text}");
    }
    let report: Value = serde_json::from_str(&offline("inspect --json", &[&backup])).unwrap();
    assert_eq!((&report["queues"][0]["in_flight"], &report["streams"][0]["length"]), (&json!(1), &json!(2)));
    let text = offline("inspect", &[&old.nodes[0].data()]);
    assert!(text.contains("in the log queue jobs: ") && text.contains("1 receive, 2 send"), "{text}");
    new.nodes[0].bootstrap = false;
    new.nodes[0].start();

    // Every entry of a two-node cluster is on both nodes.
    let recovered = offline("recover --force-single --yes --json", &[&old.nodes[0].data()]);
    let recovered: Value = serde_json::from_str(&recovered).unwrap();
    let (node, id) = (&mut old.nodes[0], recovered["cluster"].as_str().unwrap());
    let config = format!(
        "format = 1\nid = 1\ncluster = \"{id}\"\ndata = \"store\"\nlisten-client = \"{0}\"\n\
         listen-peer = \"127.0.0.1:{1}\"\n[[members]]\nid = 1\npeer = \"127.0.0.1:{1}\"\n",
        node.endpoint(),
        node.port + 1
    );
    fs::write(node.config(), config).unwrap();
    node.start();

    for cluster in [&new, &old] {
        cluster.wait_for_leader().await;
        let (jobs, consumer) =
            (client(cluster).queue("jobs"), client(cluster).stream("events").consumer("g", "c"));
        let ready = jobs.receive(hour.limit(10)).await.unwrap();
        assert_eq!(ready.iter().map(|message| &message.body).collect::<Vec<_>>(), ["ready"]);
        jobs.acknowledge(&held.receipt).await.unwrap();
        assert!(matches!(jobs.acknowledge(&held.receipt).await, Err(Error::StaleReceipt(_))));
        assert_eq!(consumer.pending(EntryId::ZERO, 10).await.unwrap()[0].id, ids[0]);
        assert_eq!(consumer.read(10, Duration::ZERO).await.unwrap()[0].id, ids[1]);
    }
}
