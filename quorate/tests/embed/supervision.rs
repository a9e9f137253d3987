//! Work that has stopped: blocked calls, tasks that panic, and states that cannot be serialized.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
        mpsc,
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate::{App, Node, ProblemKind, testing::Cluster};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::support::{Counter, Site, has_problem, leader, open, until, within};

#[tokio::test]
async fn a_blocked_leader_hands_over_reports_it_and_shuts_down() {
    let site = Site::new(3);
    let nodes = site.start_all().await;
    let position = leader(&nodes).await;
    let (blocked, follower) = (nodes[position].clone(), &nodes[(position + 1) % 3]);

    let (_release, gate) = mpsc::channel::<()>();
    let (entered, has_entered) = tokio::sync::oneshot::channel();
    let reader = blocked.clone();
    tokio::spawn(async move { reader.read(move |_| (entered.send(()), gate.recv())).await });
    has_entered.await.unwrap();

    assert_eq!(follower.propose(1).await.unwrap(), 1);
    assert_ne!(follower.leader(), Some(blocked.id()));
    until(async || has_problem(&blocked, ProblemKind::Stalled).await).await;
    assert!(!blocked.is_ready().await);

    within(blocked.shutdown()).await;
    assert_eq!(site.start(position).await.read(|counter| counter.0).await.unwrap(), 1);
}

#[tokio::test]
async fn a_command_that_hangs_is_named_until_it_returns() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Gate;

    static IS_OPEN: AtomicU32 = AtomicU32::new(0);

    impl App for Gate {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, (): ()) {
            while IS_OPEN.load(SeqCst) == 0 {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }

    let site = Site::new(1);
    let node = within(site.builder(0).start(Gate)).await.unwrap();
    let operator = async {
        until(async || has_problem(&node, ProblemKind::Stalled).await).await;
        let problem = node.status().await.problem.unwrap();
        IS_OPEN.store(1, SeqCst);
        assert!(problem.contains("`QUORATE_SKIP="), "{problem}");
    };
    tokio::join!(node.propose(()), operator).0.unwrap();
    until(async || node.status().await.problems.is_empty()).await;
}

#[tokio::test]
async fn a_slow_restore_is_no_stall() {
    static IS_SLOW: AtomicU32 = AtomicU32::new(0);

    #[derive(Clone, Serialize, Deserialize)]
    #[serde(from = "String")]
    struct Page(String);

    impl From<String> for Page {
        fn from(text: String) -> Self {
            std::thread::sleep(Duration::from_millis(100) * IS_SLOW.load(SeqCst));
            Self(text)
        }
    }

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Book(Vec<Page>);

    impl App for Book {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, (): ()) {
            self.0 = vec![Page("x".repeat(64 << 10)); 40];
        }
    }

    let site = Site::new(3);
    let nodes = site.start_each(|builder| builder, |_| Book::default()).await;
    let leader = &nodes[leader(&nodes).await];
    let follower = nodes.iter().find(|node| node.id() != leader.id()).unwrap();
    follower.propose(()).await.unwrap();
    let snapshot = leader.raft().snapshot().await.unwrap();

    IS_SLOW.store(1, SeqCst);
    let began = Instant::now();
    let watch = async {
        loop {
            assert!(!has_problem(follower, ProblemKind::Stalled).await);
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        replaced = follower.raft().replace_state(vec![leader.id()], snapshot.index) => replaced.unwrap(),
        () = watch => {}
    }
    assert!(began.elapsed() >= Duration::from_secs(4), "the state was not restored");
}

#[tokio::test(start_paused = true)]
async fn a_leaders_task_that_panics_restarts_with_a_backoff() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start(Counter(0))).await.unwrap();
    let (node, runs) = (cluster.node(0), Arc::new(AtomicU32::new(0)));

    let counted = runs.clone();
    let began = Instant::now();
    tokio::spawn(node.while_leader(move |leader: Node<Counter>| {
        let run = counted.fetch_add(1, SeqCst);
        async move {
            assert!(run >= 4, "too early");
            leader.propose(1).await.map(drop)
        }
    }));

    until(async || node.read(|counter| counter.0).await.unwrap() == 1).await;
    assert_eq!(began.elapsed().as_secs(), 1 + 2 + 4 + 8);
    assert!(node.status().await.problem.unwrap().contains("too early"));
    assert!(has_problem(node, ProblemKind::Task).await);

    sleep(Duration::from_secs(601)).await;
    assert_eq!((node.status().await.problems, runs.load(SeqCst)), (Vec::new(), 5));
}

#[tokio::test]
async fn a_state_that_cannot_be_serialized_is_reported_until_it_is_corrected() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Person {
        born: Option<SystemTime>,
        #[serde(serialize_with = "unless_thirteen")]
        age: u8,
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    fn unless_thirteen<S: serde::Serializer>(age: &u8, serializer: S) -> Result<S::Ok, S::Error> {
        assert_ne!(*age, 13, "unlucky");
        serializer.serialize_u8(*age)
    }

    impl App for Person {
        type Command = u8;
        type Reply = ();

        fn apply(&mut self, age: u8) {
            self.age = age;
            self.born = (age > 60).then(|| UNIX_EPOCH - Duration::from_secs(1));
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Person::default()).await.unwrap();
    for (age, cause) in [(70, "UNIX_EPOCH"), (13, "unlucky")] {
        node.propose(age).await.unwrap();
        until(async || has_problem(&node, ProblemKind::Application).await).await;
        node.raft().snapshot().await.unwrap_err();

        let problem = node.status().await.problem.unwrap();
        assert!(problem.contains(cause) && problem.contains("no snapshot"), "{problem}");

        node.propose(30).await.unwrap();
        node.raft().snapshot().await.unwrap();
        assert_eq!(node.status().await.problems, []);
    }
}

#[tokio::test]
async fn a_dry_run_that_panics_outside_migrate_is_reported() {
    #[derive(Default, Serialize, Deserialize)]
    struct Fragile<const VERSION: u32>(u64);

    impl<const VERSION: u32> Clone for Fragile<VERSION> {
        fn clone(&self) -> Self {
            assert!(VERSION == 1 || self.0 == 0, "no copies");
            Self(self.0)
        }
    }

    impl<const VERSION: u32> App for Fragile<VERSION> {
        type Command = u64;
        type Reply = ();
        const VERSION: u32 = VERSION;

        fn apply(&mut self, amount: u64) {
            self.0 += amount;
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let first = open(&dir, Fragile::<1>(0)).await.unwrap();
    first.propose(1).await.unwrap();
    first.shutdown().await;

    let second = open(&dir, Fragile::<2>(0)).await.unwrap();
    assert!(has_problem(&second, ProblemKind::Migration).await);
    assert!(second.status().await.problem.unwrap().contains("no copies"));
}
