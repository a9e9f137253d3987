//! Data directories that the released crate wrote for an `App` open with all their contents.
//!
//! `../fixtures/generate` wrote them. Each holds two rounds of commands. In those named `snapshot`, the first
//! round is only in the snapshot.

#[path = "../fixtures/ledger.rs"]
mod ledger;

use std::process::Command;

use quorate::App as _;

use crate::support::within;

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/e683e6d6.tar.gz");

#[tokio::test]
async fn the_logs_and_snapshots_of_stopped_and_killed_nodes_open() {
    for name in ["log-stopped", "log-killed", "snapshot-stopped", "snapshot-killed"] {
        println!("opening {name}");
        check(name).await;
    }
}

/// Checks the state and adds commands. Does so twice, because the first start may convert the directory.
async fn check(name: &str) {
    let root = tempfile::tempdir().unwrap();
    let output = Command::new("tar").args(["-xzof", ARCHIVE, name]).current_dir(&root).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let mut expected = ledger::initial();
    for round in 1..=2 {
        for command in ledger::sequential(round).into_iter().chain(ledger::concurrent(round)) {
            expected.apply(command);
        }
    }
    for round in 3..=4 {
        let node = within(quorate::open(root.path().join(name), ledger::initial())).await.unwrap();
        assert_eq!(node.read(Clone::clone).await.unwrap(), expected, "before round {round}");
        let members = node.members().await.unwrap();
        let members: Vec<_> = members.iter().map(|member| (&*member.name, member.is_voter)).collect();
        assert_eq!(members, [("node-1", true)]);
        for command in ledger::sequential(round) {
            assert_eq!(node.propose(command.clone()).await.unwrap(), expected.apply(command));
        }
        node.shutdown().await;
    }
}

/// With a second trait in scope, these calls would be ambiguous.
#[test]
fn a_glob_import_and_generic_code_still_compile() {
    use quorate::*;

    async fn _generic<A: App>(node: &Node<A>, command: <A as App>::Command) -> Result<A::Reply> {
        node.propose(command).await
    }

    let mut counter = crate::support::Counter(1);
    assert_eq!((counter.apply(2), counter.is_brief()), (3, false));
}
