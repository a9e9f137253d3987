//! A release's `TABLES`, beside the tables that are stored and the definitions that its commands use.

use std::{
    collections::HashSet,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::atomic::{AtomicU64, Ordering::SeqCst},
};

use quorate::{
    Error, Stopped,
    tables::{AnyTable, Index, Table, TableApp, Tx, key},
};
use serde::{Deserialize, Serialize};

use super::open;

key! { enum Owner { Nobody, User(u64) } }
key! { enum FewerOwners { Nobody } }

#[derive(Serialize, Deserialize)]
struct Item {
    price: u64,
    tags: HashSet<u8>,
}

#[derive(Serialize, Deserialize)]
struct Price {
    price: u64,
}

const BY_TAGS: Index<u64, Item> = Index::new("tags", |item| item.tags.len() as u64);
const BY_SHARE: Index<u64, Item> = Index::new("share", |item| 100 / item.price);
const BY_ANY_TAG: Index<Option<u8>, Item> = Index::new("tag", |item| item.tags.iter().next().copied());
const BY_CALLS: Index<u64, Item> = Index::new("calls", |_| CALLS.fetch_add(CALL_STEP.load(SeqCst), SeqCst));

/// `BY_CALLS` is deterministic while the step is 0.
static CALLS: AtomicU64 = AtomicU64::new(0);
static CALL_STEP: AtomicU64 = AtomicU64::new(0);

const PLAIN: Table<u64, Item> = Table::new("items");
const ITEMS: Table<u64, Item> = PLAIN.indexed_by(&BY_TAGS).indexed_by(&BY_SHARE);
const TAGGED: Table<u64, Item> = Table::new("tagged").indexed_by(&BY_ANY_TAG);
const COUNTED: Table<u64, Item> = Table::new("counted").indexed_by(&BY_CALLS);
const OFFERS: Table<u64, Item> = Table::new("offers");
const OWNERS: Table<Owner, ()> = Table::new("owners");

#[derive(Serialize, Deserialize)]
enum Command {
    Fill,
    FillTagged,
    FillCounted,
    WithFewerFields,
    WithoutIndexes,
    WithOtherKeys,
    Undeclared,
    CatchingAPanic,
}

/// Release 1 is correct. The others would lose the owners.
struct Shop<const RELEASE: u32>;

impl<const RELEASE: u32> TableApp for Shop<RELEASE> {
    type Command = Command;
    type Reply = ();
    type Error = ();
    const VERSION: u32 = if RELEASE == 1 { 1 } else { 2 };
    const TABLES: &'static [&'static dyn AnyTable] = match RELEASE {
        1 => &[&ITEMS, &TAGGED, &COUNTED, &OFFERS, &OWNERS],
        2 => &[&ITEMS, &OFFERS, &Table::<FewerOwners, ()>::new("owners")],
        _ => &[&ITEMS, &OFFERS, &Table::<Owner, ()>::new("holders")],
    };

    fn apply(tx: &mut Tx, command: Command) -> Result<(), ()> {
        let item = |price| Item { price, tags: (0..20).collect() };
        match command {
            Command::Fill => {
                tx.insert(ITEMS, 1, item(1));
                tx.insert(OFFERS, 1, item(1));
                tx.insert(OWNERS, Owner::User(3), ());
            }
            Command::FillTagged | Command::FillCounted => {
                let table = if matches!(command, Command::FillTagged) { TAGGED } else { COUNTED };
                (0..10).for_each(|id| tx.insert(table, id, item(1)));

                // Too large to be applied again at a start.
                (0..3000).for_each(|_| tx.insert(OFFERS, 1, Item { price: 1, tags: (0..100).collect() }));
            }
            Command::WithFewerFields => tx.insert(Table::<u64, Price>::new("offers"), 2, Price { price: 1 }),
            Command::WithoutIndexes => tx.insert(PLAIN, 2, item(1)),
            Command::WithOtherKeys => tx.insert(Table::<u8, ()>::new("owners"), 2, ()),
            Command::Undeclared => tx.insert(Table::<u8, ()>::new("other"), 2, ()),
            Command::CatchingAPanic => _ = catch_unwind(AssertUnwindSafe(|| tx.insert(ITEMS, 2, item(0)))),
        }
        Ok(())
    }
}

/// Proposes the commands, and returns the error of each. Checks that the node can start again.
async fn run(dir: &Path, commands: impl IntoIterator<Item = Command>) -> Vec<Option<Error>> {
    let node = open::<Shop<1>>(dir).await.unwrap();
    let mut errors = Vec::new();
    for command in commands {
        errors.push(node.propose(command).await.err());
    }
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;

    open::<Shop<1>>(dir).await.unwrap().shutdown().await;
    errors
}

#[tokio::test]
async fn a_write_that_would_fail_the_next_start_fails_its_command() {
    let (commands, expected): (Vec<_>, Vec<_>) = [
        (Command::WithFewerFields, "missing field `tags`"),
        (Command::WithoutIndexes, "the table `items` has another definition in `TABLES`"),
        (Command::WithOtherKeys, "its keys are `u8`, not `Owner`"),
        (Command::Undeclared, "the table `other` is not in `TABLES`"),
        (Command::CatchingAPanic, "a panic in the middle of a write"),
    ]
    .into_iter()
    .unzip();

    let dir = tempfile::tempdir().unwrap();
    for (error, expected) in run(dir.path(), commands).await.into_iter().zip(expected) {
        assert!(matches!(&error, Some(Error::Panicked { why, .. }) if why.contains(expected)), "{error:?}");
    }
}

#[tokio::test]
async fn a_release_that_would_lose_rows_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    assert!(run(dir, [Command::Fill]).await[0].is_none());

    for (error, expected) in [
        (open::<Shop<2>>(dir).await.unwrap_err(), "owners[User(3)] does not fit"),
        (open::<Shop<3>>(dir).await.unwrap_err(), "the table `owners` has rows, but is not in `TABLES`"),
    ] {
        assert!(
            matches!(&error, Error::Stopped(Stopped::Incompatible { why, .. }) if why.contains(expected)),
            "{error}"
        );
    }
    assert_eq!(open::<Shop<1>>(dir).await.unwrap().version(), 1);
}

#[tokio::test]
async fn an_index_that_is_not_deterministic_fails_its_command_and_not_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let errors = run(dir.path(), [Command::FillTagged]).await;
    assert!(
        matches!(&errors[0], Some(Error::Panicked { why, .. }) if why.contains("two executions")),
        "{errors:?}"
    );
}

#[tokio::test]
async fn an_index_that_has_agreed_by_chance_does_not_fail_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    assert!(run(dir.path(), [Command::FillCounted]).await[0].is_none());

    CALL_STEP.store(1, SeqCst);
    open::<Shop<1>>(dir.path()).await.unwrap().shutdown().await;
    assert!(CALLS.load(SeqCst) > 1, "the start has checked the index");
}
