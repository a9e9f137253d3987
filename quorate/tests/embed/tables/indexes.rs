//! Secondary indexes.

use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate::{
    Error, Stopped,
    tables::{AnyTable, Index, Table, TableApp, Tx, View},
};
use serde::{Deserialize, Serialize};

use super::open;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct User {
    email: Option<String>,
    age: u8,
}

fn user(email: &str, age: u8) -> User {
    User { email: Some(email.to_owned()).filter(|email| !email.is_empty()), age }
}

const BY_EMAIL: Index<Option<String>, User> = Index::unique("email", |user| user.email.clone());
const BY_AGE: Index<u8, User> = Index::new("age", |user| user.age);
const PLAIN: Table<u64, User> = Table::new("users");
const USERS: Table<u64, User> = PLAIN.indexed_by(&BY_EMAIL).indexed_by(&BY_AGE);

fn ids_by_age(view: &View) -> Vec<u64> {
    view.find_range::<_, _, _, u8>(USERS, BY_AGE, ..).keys().collect()
}

/// Returns the text of the panic.
fn failure(tx: &mut Tx, call: impl FnOnce(&mut Tx)) -> String {
    *catch_unwind(AssertUnwindSafe(|| call(tx))).unwrap_err().downcast().unwrap()
}

#[test]
fn every_write_maintains_the_indexes() {
    let mut tx = Tx::default();
    for (id, email, age) in [(1, "ada", 36), (2, "bob", 17), (3, "", 36), (4, "", 50), (5, "eve", 18)] {
        tx.insert(USERS, id, user(email, age));
    }
    assert_eq!(tx.find(USERS, BY_EMAIL, Some("bob")).collect::<Vec<_>>(), [(2, user("bob", 17))]);
    assert_eq!(tx.find_range(USERS, BY_AGE, 18..=36).keys().rev().collect::<Vec<_>>(), [3, 1, 5]);

    tx.insert(USERS, 2, user("bob", 60));
    tx.remove(USERS, 5);
    assert_eq!(ids_by_age(&tx), [1, 3, 4, 2]);

    tx.pop_first(USERS);
    assert_eq!(tx.remove_range(USERS, 4..), 1);
    tx.insert(USERS, 9, user("ada", 1));
    assert_eq!(ids_by_age(&tx), [9, 3, 2]);

    assert_eq!(tx.clear(USERS), 3);
    assert_eq!(format!("{tx:?}"), "{}");
}

#[test]
fn a_unique_index_allows_none_in_a_newtype_many_times() {
    quorate::tables::key! { struct Email(Option<String>); }
    const BY_NEWTYPE: Index<Email, User> = Index::unique("email", |user| Email(user.email.clone()));
    const USERS: Table<u64, User> = PLAIN.indexed_by(&BY_NEWTYPE);

    let mut tx = Tx::default();
    for (id, email) in [(1, ""), (2, ""), (3, "ada")] {
        tx.insert(USERS, id, user(email, 1));
    }
    assert!(failure(&mut tx, |tx| tx.insert(USERS, 4, user("ada", 1))).contains("already has a row"));
}

#[test]
fn a_definition_that_would_leave_an_index_wrong_is_refused() {
    const CHANGED: Index<u8, User> = Index::new("age", |user| user.age / 10);
    const UNIQUE: Index<u8, User> = Index::unique("age", |user| user.age);
    const LATE: Index<bool, User> = Index::new("adult", |user| user.age >= 18);

    let mut tx = Tx::default();
    tx.insert(USERS, 1, user("ada", 36));

    for (table, expected) in [
        (PLAIN.indexed_by(&BY_EMAIL), "lacks its index `users.age`"),
        (PLAIN.indexed_by(&BY_EMAIL).indexed_by(&CHANGED), "its function has changed"),
        (PLAIN.indexed_by(&BY_EMAIL).indexed_by(&UNIQUE), "it was created as not unique"),
        (USERS.indexed_by(&LATE), "the index `adult` of the table `users` has not been built"),
    ] {
        let text = failure(&mut tx, |tx| tx.insert(table, 1, user("ada", 70)));
        assert!(text.contains(expected), "{text}");
    }
    assert!(failure(&mut tx, |tx| drop(tx.find(USERS, LATE, true))).contains("is not in its definition"));
}

/// Release 2 adds the index of the addresses, and release 3 drops it.
struct Directory<const VERSION: u32>;

const ADDED: Index<Option<String>, User> = BY_EMAIL.since(2);
const DROPPED: Index<Option<String>, User> = ADDED.until(3);

impl<const VERSION: u32> Directory<VERSION> {
    const USERS: Table<u64, User> = match VERSION {
        2 => PLAIN.indexed_by(&ADDED),
        3 => PLAIN.indexed_by(&DROPPED),
        _ => PLAIN,
    };
}

impl<const VERSION: u32> TableApp for Directory<VERSION> {
    type Command = Vec<(u64, User)>;
    type Reply = ();
    type Error = ();
    const VERSION: u32 = VERSION;
    const TABLES: &'static [&'static dyn AnyTable] = &[&Self::USERS];

    fn apply(tx: &mut Tx, users: Self::Command) -> Result<(), ()> {
        users.into_iter().for_each(|(id, user)| tx.insert(Self::USERS, id, user));
        Ok(())
    }
}

#[tokio::test]
async fn an_index_is_built_and_dropped_in_a_switch() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let node = open::<Directory<1>>(dir).await.unwrap();
    node.propose(vec![(1, user("ada", 1)), (2, user("ada", 2))]).await.unwrap().unwrap();
    node.shutdown().await;

    // The duplicate fails the dry run, until a command has removed it.
    let node = open::<Directory<2>>(dir).await.unwrap();
    assert!(
        node.status().await.problem.unwrap().contains("already has a row whose `email` is Some(\"ada\")")
    );
    node.propose(vec![(2, user("bob", 2))]).await.unwrap().unwrap();
    assert_eq!(node.switch_version().await.unwrap(), 2);

    let error = node.propose(vec![(3, user("eve", 3)), (4, user("bob", 4))]).await.unwrap_err();
    assert!(matches!(&error, Error::Conflict(what) if what.contains("bob")), "{error}");
    let found = node
        .read(|view| (view.len(PLAIN), view.find(Directory::<2>::USERS, ADDED, Some("bob")).keys().next()));
    assert_eq!(found.await.unwrap(), (2, Some(2)));
    assert_eq!(node.status().await.failed_steps, 0);
    node.shutdown().await;

    let node = open::<Directory<3>>(dir).await.unwrap();
    node.propose(vec![(4, user("bob", 4))]).await.unwrap().unwrap();
    assert!(!node.read(|view| format!("{view:?}")).await.unwrap().contains("users.email"));
    node.shutdown().await;

    assert_eq!(open::<Directory<4>>(dir).await.unwrap().version(), 4);
}

#[tokio::test]
async fn a_release_that_omits_an_index_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let node = open::<Directory<2>>(dir.path()).await.unwrap();
    node.propose(vec![(1, user("ada", 1))]).await.unwrap().unwrap();
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;

    let error = open::<Directory<4>>(dir.path()).await.unwrap_err();
    assert!(
        matches!(&error, Error::Stopped(Stopped::Incompatible { why, .. }) if why.contains("`users.email`")),
        "{error}"
    );
}

#[tokio::test]
async fn a_recovery_of_damaged_tables_builds_their_indexes_again() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let node = open::<Directory<2>>(dir).await.unwrap();
    let email = |id: u64| format!("{id:04}{}", "x".repeat(200));
    node.propose((0..2_000).map(|id| (id, user(&email(id), 1))).collect()).await.unwrap().unwrap();
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;

    let mut bytes = std::fs::read(dir.join("state/tables")).unwrap();
    bytes.chunks_mut(64).filter(|chunk| *chunk == [b'x'; 64]).step_by(1_000).for_each(|chunk| chunk[0] ^= 1);
    std::fs::write(dir.join("state/tables"), bytes).unwrap();
    quorate::backup::Recovery::inspect(dir).unwrap().force_single().unwrap();

    let node = open::<Directory<2>>(dir).await.unwrap();
    let read = node.read(move |view| {
        let find = |id: &u64| view.find(Directory::<2>::USERS, ADDED, Some(email(*id))).keys().next();
        let indexed: Vec<u64> = (0..2_000).filter_map(|id| find(&id)).collect();
        (view.iter(PLAIN).map(|(id, _)| id).collect::<Vec<_>>(), indexed)
    });
    let (rows, indexed) = read.await.unwrap();
    assert!(rows.len() > 1_000 && rows == indexed);
}
