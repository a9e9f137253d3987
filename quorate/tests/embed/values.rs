//! Commands, replies and states that serde would change or cannot read back.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashSet},
};

use quorate::{
    App, Error, Machine,
    core::{Entry, EntryKind, Index, LogId, StateMachine as _},
    tables::{AnyTable, Table, TableApp, Tx},
    testing::Cluster,
};
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::support::{Cell, Log, Site, open, stop_all, until, within};

/// Cannot be decoded if it has no tags.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
struct Job {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<String>,
}

/// `Reduced` is decoded as `Full`, and `Refund` too.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Price {
    Full { cents: u64 },
    Reduced { cents: u64, off: u64 },
    Refund { cents: u64 },
}

/// Is serialized as a list, in the arbitrary order of the set.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(into = "Vec<u8>")]
struct Set(HashSet<u8>);

impl From<Set> for Vec<u8> {
    fn from(set: Set) -> Self {
        set.0.into_iter().collect()
    }
}

/// One type for several tests, because each application takes seconds to compile.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Any {
    Json(Option<Option<Value>>),
    Job(Job),
    Prices(Vec<Price>),
    Set(Set),
}

const NONE: Any = Any::Json(None);

/// Each command spoils or repairs the state, and returns it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Shop {
    jobs: Vec<Job>,
    prices: BTreeMap<String, Price>,
    nested: Value,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Spoil {
    Job,
    Price,
    Depth(usize),
    Repair,
}

const EMPTY: Shop = Shop { jobs: Vec::new(), prices: BTreeMap::new(), nested: Value::Null };

fn nested(depth: usize, innermost: Value) -> Value {
    (0..depth).fold(innermost, |value, _| Value::Object([("a".to_owned(), value)].into_iter().collect()))
}

impl App for Shop {
    type Command = Spoil;
    type Reply = Self;

    fn apply(&mut self, spoil: Spoil) -> Self {
        match spoil {
            Spoil::Job => self.jobs = vec![Job { tags: vec!["a".into()] }, Job::default()],
            Spoil::Price => drop(self.prices.insert("tea\n".into(), Price::Reduced { cents: 9, off: 1 })),
            Spoil::Depth(depth) => self.nested = nested(depth, Value::Null),
            Spoil::Repair => *self = EMPTY,
        }
        self.clone()
    }
}

#[tokio::test]
async fn a_null_works_in_commands_replies_and_snapshots() {
    let site = Site::new(3);
    let null = || Some(Some(Value::Null));
    let values = [null(), Some(None), None, Some(Some(json!({"a": [null]}))), null()].map(Any::Json);
    let nodes = site.start_each(|builder| builder, |_| Cell(values[0].clone())).await;
    for (pair, node) in values.windows(2).zip(nodes.iter().cycle()) {
        assert_eq!(node.propose(pair[1].clone()).await.unwrap(), pair[0]);
    }
    nodes[0].raft().snapshot().await.unwrap();
    stop_all(&nodes).await;
    for node in &site.start_each(|builder| builder, |_| Cell(NONE)).await {
        assert_eq!(node.read(|cell| cell.0.clone()).await.unwrap(), values[4]);
    }
}

#[tokio::test]
async fn lossy_state_keeps_its_log_and_a_lossy_reply_fails_its_caller() {
    for (spoil, expected) in [
        (Spoil::Job, "`jobs[1]` cannot be decoded again: missing field `tags`"),
        (Spoil::Price, "`prices.tea\u{fffd}.off` would be decoded as another value"),
        (Spoil::Depth(256), "more than 256 levels deep"),
    ] {
        let (dir, mut state) = (tempfile::tempdir().unwrap(), EMPTY);
        state.apply(spoil);
        let start =
            || within(quorate::builder(dir.path()).config(|it| it.snapshots.keep_entries = 0).start(EMPTY));
        let node = start().await.unwrap();
        let reply = node.propose(spoil).await;
        assert!(matches!(&reply, Err(Error::Reply(why)) if why.contains(expected)), "{reply:?}");
        let error = node.raft().snapshot().await.unwrap_err().to_string();
        assert!(error.contains("the log is kept") && error.contains(expected), "{error}");
        assert_eq!(node.raft().status().await.unwrap().raft.base.index, Index(0));
        node.shutdown().await;

        let node = start().await.unwrap();
        assert_eq!(node.read(Shop::clone).await.unwrap(), state);
        assert_eq!(node.propose(Spoil::Repair).await.unwrap(), EMPTY);
        node.raft().snapshot().await.unwrap();
    }
}

#[tokio::test]
async fn a_start_that_is_to_keep_a_lossy_state_fails_and_the_next_one_works() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, EMPTY).await.unwrap();
    node.propose(Spoil::Job).await.unwrap_err();
    node.shutdown().await;

    quorate::backup::keep_state(&dir).unwrap();
    let error = open(&dir, EMPTY).await.unwrap_err().to_string();
    assert!(error.contains("cannot be kept") && error.contains("`jobs[1]`"), "{error}");
    open(&dir, EMPTY).await.unwrap();
}

#[test]
fn a_state_whose_own_hash_would_change_is_not_written() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Hidden(u8, #[serde(skip)] u64);

    impl App for Hidden {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, (): ()) {
            self.1 += 1;
        }

        fn state_hash(&self) -> Option<u64> {
            Some(self.1)
        }
    }
    assert!(snapshot_error(Hidden(0, 1)).contains("`state_hash` changes"));
}

fn snapshot_error(app: impl App) -> String {
    Machine::new(app).freeze().unwrap().write(&mut Vec::new()).unwrap_err().to_string()
}

#[tokio::test]
async fn an_initial_state_that_cannot_be_read_back_still_serves() {
    let (dir, log) = (tempfile::tempdir().unwrap(), Log::capture());
    for _ in 0..2 {
        let node = open(&dir, Cell(Any::Job(Job::default()))).await.unwrap();
        assert_eq!(node.read(|cell| cell.0.clone()).await.unwrap(), Any::Job(Job::default()));
        node.shutdown().await;
    }
    assert!(log.contains("the initial state cannot be replicated"));
}

#[tokio::test(start_paused = true)]
async fn a_set_that_is_serialized_as_a_list_is_an_error_that_names_the_field() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Tagged {
        tags: Set,
    }

    for size in [1, 3] {
        let start = |builder: quorate::Builder, _| builder.start(Cell(Tagged { tags: Set([].into()) }));
        let cluster = Cluster::start_with(size, start).await.unwrap();
        let node = cluster.node(0);
        let result = node.propose(Tagged { tags: Set((0..50).collect()) }).await.map(drop);

        // A sole voter fails the command. The members of a cluster find it out at their next comparison.
        if size == 1 {
            assert!(
                matches!(&result, Err(Error::Panicked { why, .. }) if why.contains("`tags")),
                "{result:?}"
            );
            assert!(node.read(|cell| cell.0.tags.0.is_empty()).await.unwrap());
        } else {
            let names_field = |problem: &quorate::Problem| problem.to_string().contains("`tags");
            until(async || node.status().await.problems.iter().any(names_field)).await;
            until(async || matches!(node.read(|_| ()).await, Err(Error::Unavailable(_)))).await;
        }
    }
}

#[test]
fn a_state_that_decoding_would_sort_is_not_written() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Queue {
        #[serde(deserialize_with = "sorted")]
        items: Vec<u8>,
    }
    fn sorted<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        std::collections::BTreeSet::deserialize(deserializer).map(Vec::from_iter)
    }
    assert!(snapshot_error(Cell(Queue { items: vec![2, 1] })).contains("`items[0]` would be decoded"));
}

#[test]
fn a_state_that_only_a_slice_could_decode_is_not_written() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Name {
        #[serde(deserialize_with = "borrowed")]
        text: String,
    }
    fn borrowed<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
        <&str>::deserialize(deserializer).map(String::from)
    }
    assert!(snapshot_error(Cell(Name { text: "ada".into() })).contains("`text` cannot be decoded again"));
}

#[test]
fn a_patch_field_with_its_own_deserializer_works() {
    #[derive(Clone, PartialEq, Serialize, Deserialize)]
    struct Patch {
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
        limit: Option<Option<u32>>,
        note: Option<Value>,
    }
    fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u32>>, D::Error> {
        Option::deserialize(deserializer).map(Some)
    }
    for (limit, note) in [(Some(None), None), (Some(Some(5)), Some(Value::Null))] {
        assert_eq!(as_reply(&Patch { limit: None, note: None }, &Patch { limit, note }), Ok(()));
    }
}

/// Sends `value` as a reply, and returns the reason if it is refused. `sound` is any value that can be encoded.
fn as_reply<T>(sound: &T, value: &T) -> Result<(), String>
where
    T: Clone + PartialEq + Serialize + DeserializeOwned + Send + 'static,
{
    let entry = Entry { id: LogId::ZERO, kind: EntryKind::Command, payload: quorate::encode(sound).unwrap() };
    let reply = Machine::new(Cell(value.clone())).apply(&entry);
    quorate::decode(&reply).map(|copy: T| assert!(copy == *value)).map_err(|error| error.to_string())
}

#[test]
fn detects_a_value_that_decodes_as_another_variant() {
    #[derive(Clone, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Size {
        Small(u32),
        Large(u64),
    }
    let refund = as_reply(&Price::Full { cents: 9 }, &Price::Refund { cents: 9 });
    assert!(refund.unwrap_err().contains("it would be decoded as another value"));
    assert!(as_reply(&None, &Some(Size::Large(1))).is_err());
    assert_eq!(as_reply(&Cow::from(""), &Cow::Borrowed("a")), Ok(()));
}

#[tokio::test]
async fn rejects_a_command_that_does_not_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Cell(NONE)).await.unwrap();
    let prices = vec![Price::Full { cents: 9 }, Price::Reduced { cents: 9, off: 1 }];
    for (command, expected) in [
        (Any::Prices(prices), "`Prices[1].off` would be decoded as another value"),
        (Any::Job(Job::default()), "`Job` cannot be decoded again: missing field `tags`"),
        (Any::Json(Some(Some(nested(254, Value::Null)))), "more than 256 levels deep"),
    ] {
        let result = node.propose(command).await;
        assert!(
            matches!(&result, Err(Error::Encode(why)) if why.to_string().contains(expected)),
            "{result:?}"
        );
    }
    assert_eq!(node.propose(NONE).await.unwrap(), NONE);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_deepest_value_fits_on_every_stack() {
    // The state, the variant and each `Some` are one level.
    let deepest = Any::Json(Some(Some(nested(252, Value::Null))));
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Cell(deepest.clone())).await.unwrap();
    let (proposer, command) = (node.clone(), deepest.clone());
    assert_eq!(tokio::spawn(async move { proposer.propose(command).await }).await.unwrap().unwrap(), deepest);
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;
    assert_eq!(open(&dir, Cell(NONE)).await.unwrap().read(|cell| cell.0.clone()).await.unwrap(), deepest);
    // The same in the second format.
    assert_eq!(as_reply(&(None, Value::Null), &(Some(()), nested(255, Value::Null))), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_sole_voter_does_not_go_on_unchecked_once_a_list_has_an_arbitrary_order() {
    let start = |builder: quorate::Builder, _| builder.start(Roster { tags: Set([].into()), count: 0 });
    let cluster = Cluster::start_with(1, start).await.unwrap();

    // Two executions have the same order of two items half of the time.
    while cluster.node(0).propose(true).await.is_err() {}
    let result = cluster.node(0).propose(false).await;
    assert!(matches!(&result, Err(Error::Panicked { why, .. }) if why.contains("`tags")), "{result:?}");
}

/// Counts the commands. `true` also sets two tags.
#[derive(Clone, Serialize, Deserialize)]
struct Roster {
    tags: Set,
    count: u64,
}

impl App for Roster {
    type Command = bool;
    type Reply = ();

    fn apply(&mut self, sets_tags: bool) {
        self.count += 1;
        if sets_tags {
            self.tags = Set([1, 2].into());
        }
    }
}

/// Like a `Decimal`, it is stored as text, and a zero loses its sign when it is decoded.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(from = "String")]
struct Amount(String);

impl From<String> for Amount {
    fn from(text: String) -> Self {
        Self(if text == "-0.00" { "0.00".into() } else { text })
    }
}

/// Each command books an amount with the opposite sign.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Refunds(Vec<Amount>);

impl App for Refunds {
    type Command = Amount;
    type Reply = Amount;

    fn apply(&mut self, Amount(amount): Amount) -> Amount {
        self.0.push(Amount(format!("-{amount}")));
        Amount(format!("-{amount}"))
    }
}

const REFUNDS: Table<(), Amount> = Table::new("refunds");

impl TableApp for Refunds {
    type Command = Amount;
    type Reply = Option<Amount>;
    type Error = ();
    const TABLES: &'static [&'static dyn AnyTable] = &[&REFUNDS];

    fn apply(tx: &mut Tx, Amount(amount): Amount) -> Result<Option<Amount>, ()> {
        tx.insert(REFUNDS, (), Amount(format!("-{amount}")));
        Ok(tx.get(REFUNDS, ()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_negative_zero_counts_as_the_zero_that_it_is_decoded_as() {
    let zero = || Amount("0.00".into());
    for size in [1, 3] {
        let mut cluster = Cluster::start_with(size, |it, _| it.start(Refunds::default())).await.unwrap();
        for _ in 0..2 {
            assert_eq!(cluster.node(0).propose(zero()).await.unwrap(), zero());
            cluster.node(0).raft().snapshot().await.unwrap();
            cluster.restart([0]).await.unwrap();
        }
        assert_eq!(cluster.node(0).propose(Amount("-0.00".into())).await.unwrap(), zero());
        cluster.node(0).raft().snapshot().await.unwrap();
        for node in (0..size).map(|position| cluster.node(position)) {
            assert_eq!((node.status().await.problem, node.raft().snapshot_counts().received), (None, 0));
        }
    }

    let mut cluster = Cluster::start_with(1, |it, _| it.start_tables::<Refunds>()).await.unwrap();
    for _ in 0..2 {
        assert_eq!(cluster.node(0).propose(zero()).await.unwrap(), Ok(Some(zero())));
        cluster.restart([0]).await.unwrap();
    }
}
