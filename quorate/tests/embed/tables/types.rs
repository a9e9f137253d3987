//! Releases whose types differ from those of the stored rows.

use std::{marker::PhantomData, path::Path};

use quorate::{
    Error, Node, Stopped,
    tables::{AnyTable, AsKey, Key, Table, TableApp, Tables, Tx},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{eager, open};
use crate::support::{Site, until, within};

#[derive(Default, Serialize, Deserialize)]
struct First {
    paid: u64,
    coupon: Option<u32>,
}

#[derive(Default, Serialize, Deserialize)]
struct Renamed {
    paid: u64,
    voucher: Option<u32>,
}

#[derive(Default, Serialize, Deserialize)]
struct Aliased {
    paid: u64,
    #[serde(alias = "coupon")]
    voucher: Option<u64>,
}

#[derive(Default, Serialize, Deserialize)]
struct Required {
    paid: u64,
    coupon: Option<u32>,
    note: String,
}

#[derive(Default, Serialize, Deserialize)]
struct WithEnum {
    paid: u64,
    coupon: Option<u32>,
    #[serde(default)]
    shipping: Shipping,
}

#[derive(Default, Serialize, Deserialize)]
enum Shipping {
    Express,
    #[default]
    Normal,
}

#[derive(Default, Serialize, Deserialize)]
struct Note {
    text: String,
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// Writes 2,000 orders of the first release, which is too much to keep for a replay. Only order 1,000 has a coupon.
    Fill,
    Touch(u16),
    Overwrite(u16),
}

const FILLER: Table<u8, String> = Table::new("filler");

struct Shop<K, V, const VERSION: u32 = 1>(PhantomData<(K, V)>);

trait Id: Key + AsKey<Self> + From<u16> + 'static {}
impl<K: Key + AsKey<K> + From<u16> + 'static> Id for K {}

trait Order: Default + Serialize + DeserializeOwned + 'static {}
impl<V: Default + Serialize + DeserializeOwned + 'static> Order for V {}

impl<K: Id, V: Order, const VERSION: u32> Shop<K, V, VERSION> {
    const ORDERS: Table<K, V> = Table::new("orders");
}

impl<K: Id, V: Order, const VERSION: u32> TableApp for Shop<K, V, VERSION> {
    type Command = Command;
    type Reply = ();
    type Error = ();
    const VERSION: u32 = VERSION;
    const TABLES: &'static [&'static dyn AnyTable] = &[&Self::ORDERS, &FILLER];

    fn apply(tx: &mut Tx, command: Command) -> Result<(), ()> {
        match command {
            Command::Fill => {
                (0..2).for_each(|_| tx.insert(FILLER, 0, "x".repeat(300 << 10)));
                for id in 0..2000 {
                    tx.insert(
                        Table::<u32, First>::new("orders"),
                        id,
                        First { paid: 1, coupon: (id == 1000).then_some(0) },
                    );
                }
            }
            Command::Touch(id) => {
                let order = tx.get(Self::ORDERS, K::from(id)).unwrap_or_default();
                tx.insert(Self::ORDERS, K::from(id), order);
            }
            Command::Overwrite(id) => tx.insert(Self::ORDERS, K::from(id), V::default()),
        }
        Ok(())
    }
}

async fn fill(dir: &Path) {
    let node = open::<Shop<u32, First>>(dir).await.unwrap();
    node.propose(Command::Fill).await.unwrap().unwrap();
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;
}

/// Returns why order 1,000 cannot be read, changed or replaced, and checks that all three fail alike.
async fn misfit<K: Id, V: Order>(dir: &Path) -> String {
    let node = open::<Shop<K, V>>(dir).await.unwrap();
    let read = node.read(|view| view.get(Shop::<K, V>::ORDERS, K::from(1000)).is_some()).await;
    let Err(Error::Refused(text)) = read else { panic!("{read:?}") };

    for command in [Command::Touch(1000), Command::Overwrite(1000)] {
        let result = node.propose(command).await;
        assert!(matches!(&result, Err(Error::Panicked { why, .. }) if why.contains(&text)), "{result:?}");
    }
    node.shutdown().await;
    text
}

#[tokio::test]
async fn a_type_that_does_not_fit_fails_its_call_and_names_the_field() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fill(dir).await;

    let text = misfit::<u32, Renamed>(dir).await;
    assert!(text.contains("orders[1000] does not fit this release's type: `coupon` would be lost"), "{text}");

    // A start finds what is wrong with the first rows.
    for (error, expected) in [
        (open::<Shop<u32, Required>>(dir).await.unwrap_err(), "missing field `note`"),
        (
            open::<Shop<i32, First>>(dir).await.unwrap_err(),
            "the table `orders` has other types: its keys are `u32`, not `i32`",
        ),
        (
            open::<Shop<u32, Note>>(dir).await.unwrap_err(),
            "its values have `paid`, `coupon`, which this type lacks",
        ),
    ] {
        assert!(error.to_string().contains(expected), "{error}");
    }

    let node = open::<Shop<u32, Aliased>>(dir).await.unwrap();
    let order = node.read(|view| view.get(Shop::<u32, Aliased>::ORDERS, 1000)).await.unwrap();
    assert_eq!(order.unwrap().voucher, Some(0));
}

#[tokio::test]
async fn a_start_names_a_changed_type_that_the_last_commands_have_used() {
    let dir = tempfile::tempdir().unwrap();
    let node = open::<Shop<u32, First>>(dir.path()).await.unwrap();
    node.propose(Command::Touch(7)).await.unwrap().unwrap();
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;

    let error = open::<Shop<i32, First>>(dir.path()).await.unwrap_err().to_string();
    assert!(error.contains("the table `orders` has other types: its keys are `u32`, not `i32`"), "{error}");
}

#[tokio::test]
async fn declared_tables_are_checked_while_a_rollback_is_possible() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fill(dir).await;

    for (error, expected) in [
        (open::<Shop<u32, Renamed, 2>>(dir).await.unwrap_err(), "orders[1000]"),
        (open::<Shop<u32, Required, 1>>(dir).await.unwrap_err(), "missing field `note`"),
    ] {
        assert!(
            matches!(&error, Error::Stopped(Stopped::Incompatible { why, .. }) if why.contains(expected)),
            "{error}"
        );
    }

    open::<Shop<u32, First>>(dir).await.unwrap().shutdown().await;
    assert_eq!(open::<Shop<u32, WithEnum, 2>>(dir).await.unwrap().version(), 2);
}

#[tokio::test]
async fn a_release_with_a_new_enum_field_agrees_with_the_previous_one_and_can_be_rolled_back() {
    type Old = Shop<u32, First>;

    let site = Site::new(3);
    let start = async |position| within(eager(site.builder(position)).start_tables::<Old>()).await.unwrap();
    let nodes = <[Node<Tables<Old>>; 3]>::from(tokio::join!(start(0), start(1), start(2)));
    nodes[0].propose(Command::Touch(1)).await.unwrap().unwrap();
    nodes[2].raft().snapshot().await.unwrap();
    nodes[2].shutdown().await;

    let new = within(eager(site.builder(2)).start_tables::<Shop<u32, WithEnum, 2>>()).await.unwrap();
    for id in [1, 2] {
        new.propose(Command::Touch(id)).await.unwrap().unwrap();
    }

    // Only a confirmed state becomes a snapshot.
    until(async || new.raft().snapshot().await.is_ok()).await;
    assert_eq!(new.raft().snapshot_counts().received, 0);
    new.shutdown().await;

    let old = start(2).await;
    assert_eq!(old.read(|view| view.iter(Old::ORDERS).count()).await.unwrap(), 2);
    assert_eq!(old.raft().snapshot_counts().received, 0);
}

#[tokio::test]
async fn a_struct_that_denies_unknown_fields_can_add_only_an_optional_enum() {
    #[derive(Default, Serialize, Deserialize)]
    struct Flat<T> {
        #[serde(flatten)]
        order: T,
    }

    #[derive(Default, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Strict<T> {
        paid: u64,
        coupon: Option<u32>,
        #[serde(default)]
        shipping: T,
    }

    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let node = open::<Shop<u32, Flat<First>>>(dir).await.unwrap();
    node.propose(Command::Touch(7)).await.unwrap().unwrap();
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;

    open::<Shop<u32, Flat<WithEnum>>>(dir).await.unwrap().shutdown().await;

    let changed = open::<Shop<u32, Strict<Shipping>, 2>>(dir).await;
    assert!(matches!(changed, Err(Error::Stopped(Stopped::StateChanged { .. }))), "{changed:?}");
    let changed = open::<Shop<u32, Strict<Option<Shipping>>, 2>>(dir).await;
    assert_eq!(changed.unwrap().version(), 2);
}

#[tokio::test]
async fn a_migration_can_rewrite_the_values_in_place() {
    const NOTES: Table<u32, Note> = Table::new("orders");

    struct Notes;

    impl TableApp for Notes {
        type Command = Command;
        type Reply = ();
        type Error = ();
        const VERSION: u32 = 2;
        const TABLES: &'static [&'static dyn AnyTable] = &[&NOTES, &FILLER];

        fn apply(tx: &mut Tx, command: Command) -> Result<(), ()> {
            Shop::<u32, First>::apply(tx, command)
        }

        fn migrate(tx: &mut Tx, _: u32) {
            for (id, order) in tx.iter(Shop::<u32, First>::ORDERS).collect::<Vec<_>>() {
                tx.insert(NOTES, id, Note { text: order.paid.to_string() });

                // The table holds rows of both types meanwhile.
                assert!(tx.get(NOTES, id).is_some());
                assert_eq!(tx.get(Shop::<u32, First>::ORDERS, id + 1).is_some(), id < 1999);
            }
        }
    }

    let dir = tempfile::tempdir().unwrap();
    fill(dir.path()).await;
    for _ in 0..2 {
        let node = open::<Notes>(dir.path()).await.unwrap();
        assert_eq!(node.read(|view| view.get(NOTES, 7).unwrap().text).await.unwrap(), "1");
        node.shutdown().await;
    }
}
