//! Takes generated values through command, reply, snapshot and restart.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use proptest::{
    collection::{btree_map, hash_map, hash_set, vec},
    option,
    prelude::*,
    strategy::ValueTree as _,
    test_runner::TestRunner,
};
use quorate::{App, Error};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::support::open;

/// Every part of serde's data model, and the attributes that change how it is used.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Shape {
    Unit,
    Empty((), Marker),
    Numbers(u8, i16, u64, i64, f32, f64),
    Text(bool, char, String, Bytes),
    Json(Option<Value>),
    Options(Option<Option<Option<()>>>),
    Maybe(Option<Newtype>),
    List(Vec<Self>),
    Map(BTreeMap<(i8, String), Self>),
    Hashed(HashMap<u16, Self>, HashSet<String>),
    Struct {
        inner: Box<Self>,
    },
    Flat(Box<Flat>),
    Internal(Box<Internal>),
    Adjacent(Box<Adjacent>),
    Untagged(Box<Untagged>),
    /// serde cannot decode these inside a flattened field, or an untagged or internally tagged enum.
    Wide(u128, i128),
    Lossy(Lossy),
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Marker;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Newtype(Option<Box<Shape>>);

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    rest: BTreeMap<String, Option<Option<Shape>>>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Internal {
    Unit,
    Struct { inner: Option<Shape> },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "type", content = "content")]
enum Adjacent {
    Pair(Option<()>, Shape),
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u64),
    Struct { inner: Shape },
}

/// Mistakes that change some values, or make them unreadable.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Lossy {
    NoDefault {
        #[serde(skip_serializing_if = "String::is_empty")]
        text: String,
    },
    OtherDefault {
        #[serde(default = "String::new", skip_serializing_if = "is_long")]
        text: String,
    },
    NeverRead {
        #[serde(skip_deserializing)]
        flag: bool,
    },
    Overlap(Overlap),
}

fn is_long(text: &str) -> bool {
    text.len() > 2
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Overlap {
    Narrow(u8),
    Wide(u16),
    Short { a: u8 },
    Long { a: u8, b: u8 },
}

const TEXT: &str = "[a-cé\n]{0,3}";

fn json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        TEXT.prop_map(Value::from),
    ];
    leaf.prop_recursive(2, 6, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Value::Array),
            btree_map(TEXT, inner, 0..3).prop_map(Value::from_iter),
        ]
    })
}

/// Values that must survive.
fn sound_leaf() -> impl Strategy<Value = Shape> {
    prop_oneof![
        Just(Shape::Unit),
        any::<(u8, i16, u64, i64, f32, f64)>()
            .prop_map(|(a, b, c, d, e, f)| Shape::Numbers(a, b, c, d, e, f)),
        (any::<(bool, char)>(), TEXT, vec(any::<u8>(), 0..3)).prop_map(|((a, b), c, d)| Shape::Text(
            a,
            b,
            c,
            d.into()
        )),
        option::of(json()).prop_map(Shape::Json),
        any::<Option<Option<Option<()>>>>().prop_map(Shape::Options),
    ]
}

/// Values that may be refused.
fn risky_leaf() -> impl Strategy<Value = Shape> {
    let overlap = prop_oneof![
        any::<u8>().prop_map(Overlap::Narrow),
        (0..500_u16).prop_map(Overlap::Wide),
        any::<u8>().prop_map(|a| Overlap::Short { a }),
        any::<(u8, u8)>().prop_map(|(a, b)| Overlap::Long { a, b }),
    ];
    let lossy = prop_oneof![
        TEXT.prop_map(|text| Lossy::NoDefault { text }),
        TEXT.prop_map(|text| Lossy::OtherDefault { text }),
        any::<bool>().prop_map(|flag| Lossy::NeverRead { flag }),
        overlap.prop_map(Lossy::Overlap),
    ];
    prop_oneof![
        2 => sound_leaf(),
        1 => Just(Shape::Empty((), Marker)),
        1 => any::<(u128, i128)>().prop_map(|(a, b)| Shape::Wide(a, b)),
        4 => lossy.prop_map(Shape::Lossy),
    ]
}

fn shape(leaf: impl Strategy<Value = Shape> + 'static) -> impl Strategy<Value = Shape> {
    leaf.prop_recursive(3, 12, 3, |inner| {
        let internal = option::of(option::of(inner.clone()))
            .prop_map(|inner| inner.map_or(Internal::Unit, |inner| Internal::Struct { inner }));
        let untagged = option::of(inner.clone())
            .prop_map(|inner| inner.map_or(Untagged::Number(1), |inner| Untagged::Struct { inner }));
        prop_oneof![
            option::of(option::of(inner.clone().prop_map(Box::new)).prop_map(Newtype)).prop_map(Shape::Maybe),
            vec(inner.clone(), 0..3).prop_map(Shape::List),
            btree_map((any::<i8>(), TEXT), inner.clone(), 0..3).prop_map(Shape::Map),
            (hash_map(any::<u16>(), inner.clone(), 0..3), hash_set(TEXT, 0..4))
                .prop_map(|(a, b)| Shape::Hashed(a, b)),
            inner.clone().prop_map(|inner| Shape::Struct { inner: Box::new(inner) }),
            btree_map(TEXT, option::of(option::of(inner.clone())), 0..3)
                .prop_map(|rest| Shape::Flat(Box::new(Flat { rest }))),
            internal.prop_map(|internal| Shape::Internal(Box::new(internal))),
            (any::<Option<()>>(), inner).prop_map(|(a, b)| Shape::Adjacent(Box::new(Adjacent::Pair(a, b)))),
            untagged.prop_map(|untagged| Shape::Untagged(Box::new(untagged))),
        ]
    })
}

/// Returns value `seed`, which is sound if `seed` is even.
fn generate(seed: u64) -> Shape {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    let rng = proptest::test_runner::TestRng::from_seed(proptest::test_runner::RngAlgorithm::ChaCha, &bytes);
    let mut runner = TestRunner::new_with_rng(ProptestConfig::default(), rng);
    let strategy =
        if seed.is_multiple_of(2) { shape(sound_leaf()).boxed() } else { shape(risky_leaf()).boxed() };
    strategy.new_tree(&mut runner).unwrap().current()
}

#[derive(Clone, Serialize, Deserialize)]
struct Holder(Shape);

#[derive(Serialize, Deserialize)]
enum Command {
    Set(Shape),
    /// Creates the value in `apply`, so that one that is no valid command still reaches the reply and the state.
    Generate(u64),
}

impl App for Holder {
    type Command = Command;
    type Reply = Shape;

    fn apply(&mut self, command: Command) -> Shape {
        self.0 = match command {
            Command::Set(shape) => shape,
            Command::Generate(seed) => generate(seed),
        };
        self.0.clone()
    }
}

#[tokio::test]
async fn values_round_trip_or_are_rejected_without_data_loss() {
    const SEEDS: u64 = 400;
    const SEEDS_PER_RESTART: u64 = 9;
    let dir = tempfile::tempdir().unwrap();
    let mut node = open(&dir, Holder(Shape::Unit)).await.unwrap();
    let (mut state, mut refused, mut tagged) = (Shape::Unit, 0, 0);
    for seed in 0..SEEDS {
        let value = generate(seed);
        tagged += u32::from(quorate::encode(&value).unwrap()[0] == 2);
        let is_accepted = match node.propose(Command::Set(value.clone())).await {
            Ok(reply) => {
                assert_eq!(reply, value, "seed {seed}");
                true
            }
            Err(Error::Encode(_)) if !seed.is_multiple_of(2) => {
                assert_eq!(node.read(|holder| holder.0.clone()).await.unwrap(), state, "seed {seed}");
                let reply = node.propose(Command::Generate(seed)).await;
                assert!(matches!(reply, Err(Error::Reply(_))), "seed {seed}: {reply:?}");
                refused += 1;
                false
            }
            Err(error) => panic!("seed {seed}: {error}: {value:?}"),
        };
        state = value;
        assert_eq!(node.raft().snapshot().await.is_ok(), is_accepted, "seed {seed}: {state:?}");
        if seed.is_multiple_of(SEEDS_PER_RESTART) {
            node.shutdown().await;
            node = open(&dir, Holder(Shape::Unit)).await.unwrap();
        }
        assert_eq!(node.read(|holder| holder.0.clone()).await.unwrap(), state, "seed {seed}");
    }
    assert!(refused > 20 && tagged > 20, "{refused} were refused, and {tagged} used the second format");
}
