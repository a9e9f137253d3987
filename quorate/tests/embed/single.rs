//! One node: restarts, snapshots, plain state machines and bad settings.

use std::fs;

use bytes::Bytes;
use quorate::{
    Builder, Error, Stopped,
    core::{Entry, StateMachine},
};

use crate::support::{Cell, Counter, SECRET, Site, address, open, within};

#[tokio::test]
async fn state_survives_restarts_with_and_without_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let open = || within(quorate::open(dir.path(), Counter::default()));
    for (total, snapshot) in [(5, false), (10, true), (15, false)] {
        let node = open().await.unwrap();
        assert_eq!(node.propose(5).await.unwrap(), total);
        assert!(open().await.unwrap_err().to_string().contains("in use"));
        if snapshot {
            node.raft().snapshot().await.unwrap();
        }
        assert_eq!(node.members().await.unwrap()[0].name, "node-1");
        node.shutdown().await;
        assert!(matches!(node.propose(1).await, Err(Error::Stopped(Stopped::Runtime(_)))));
    }
}

#[tokio::test]
async fn a_node_without_peers_never_starts_empty_after_losing_its_store() {
    let dir = tempfile::tempdir().unwrap();
    let open = || within(quorate::open(dir.path(), Counter::default()));
    let node = open().await.unwrap();
    node.propose(5).await.unwrap();
    node.shutdown().await;

    fs::write(dir.path().join("quorate.node"), "damaged").unwrap();
    let node = open().await.unwrap();
    assert_eq!(node.read(|counter| counter.0).await.unwrap(), 5, "the store has the identity too");
    node.shutdown().await;

    fs::remove_file(dir.path().join("quorate.store")).unwrap();
    assert!(open().await.unwrap_err().to_string().contains("its store is gone"));
}

#[tokio::test]
async fn wrong_application_fails_to_start_and_keeps_the_data() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Cell(String::new())).await.unwrap();
    node.propose("ada".into()).await.unwrap();
    node.shutdown().await;

    let error = open(&dir, Counter::default()).await.unwrap_err();
    assert!(matches!(error, Error::Stopped(_)) && error.to_string().contains("decode"), "{error}");

    let node = open(&dir, Cell(String::new())).await.unwrap();
    assert_eq!(node.read(|cell| cell.0.clone()).await.unwrap(), "ada");
}

struct Latest(Bytes);

impl StateMachine for Latest {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        std::mem::replace(&mut self.0, entry.payload.clone())
    }
}

#[tokio::test]
async fn a_plain_state_machine_uses_the_same_builder() {
    let site = Site::new(1);
    // A command may start with any byte, such as the one that marks the crate's own entries.
    for (command, before) in [(&b"one"[..], &b""[..]), (b"\xfd", b"one"), (b"two", b"\xfd")] {
        let node = within(site.builder(0).start_machine(|| Latest(Bytes::new()))).await.unwrap();
        assert_eq!(node.propose(command.into()).await.unwrap(), before);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn bad_settings_are_explained_and_create_nothing() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let short = &SECRET[..20];
    let listed = |builder: Builder| builder.advertise(address()).peers([address()]);
    let cases: [(&dyn Fn(Builder) -> Builder, &str); 10] = [
        (&|builder| builder.election_timeout(std::time::Duration::ZERO), "election_timeout is 0ns"),
        (&|builder| builder.max_command_bytes(32 << 20), "from 1 to 31 MiB"),
        (&|builder| builder.propose_timeout(std::time::Duration::ZERO), "must not be zero"),
        (&|builder| listed(builder), "needs the cluster's secret"),
        (&|builder| listed(builder).secret(short), "quorate secret"),
        (&|builder| listed(builder).secret(""), "quorate secret"),
        (&|builder| builder.peers([address()]), "needs an advertised address"),
        (&|builder| builder.advertise("0.0.0.0:7000"), "cannot connect"),
        (&|builder| listed(builder).peers(["127.0.0.1"]), "peers: \"127.0.0.1\" is not the address"),
        (&|builder| builder.join_only(true), "at least one member"),
    ];
    for (configure, expected) in cases {
        let builder = configure(quorate::builder(&dir));
        assert!(!format!("{builder:?}").contains(short));
        let error = builder.start(Counter::default()).await.unwrap_err();
        assert!(
            matches!(&error, Error::Config(why) if why.contains(expected) && !why.contains(short)),
            "{error}"
        );
        assert!(!dir.exists());
    }
}

#[tokio::test]
async fn concurrent_commands_share_entries_and_get_their_own_replies() {
    let dir = tempfile::tempdir().unwrap();
    let node = within(quorate::open(dir.path(), Counter::default())).await.unwrap();
    let mut calls = tokio::task::JoinSet::new();
    for amount in 1..=1000 {
        let node = node.clone();
        calls.spawn(async move { (node.propose(amount).await.unwrap(), amount) });
    }
    let mut replies = within(calls.join_all()).await;
    replies.sort_unstable();
    let mut total = 0;
    for (reply, amount) in replies {
        total += amount;
        assert_eq!(reply, total);
    }
    assert!(node.raft().progress().borrow().applied.0 < 1000);
    node.shutdown().await;

    let node = within(quorate::open(dir.path(), Counter::default())).await.unwrap();
    assert_eq!(node.read(|counter| counter.0).await.unwrap(), total);
}

#[tokio::test]
async fn bind_retries_while_the_port_is_in_use() {
    let site = Site::new(1);
    let socket = std::net::UdpSocket::bind(&site.addresses[0]).unwrap();
    let error = site.builder(0).start(Counter::default()).await.unwrap_err();
    assert!(matches!(&error, Error::Start(why) if why.contains(&site.addresses[0])), "{error}");
    // `join!` polls in order, so the first attempt finds the port in use.
    let (node, ()) = tokio::join!(site.start(0), async { drop(socket) });
    assert_eq!(node.propose(1).await.unwrap(), 1);
}

#[tokio::test]
async fn a_file_is_refused_as_the_data_directory() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let error = quorate::open(file.path(), Counter::default()).await.unwrap_err();
    assert!(error.to_string().contains("it is a file; choose a directory"), "{error}");
}
