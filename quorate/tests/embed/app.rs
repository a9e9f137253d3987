//! The serde layer: its format, snapshots, hashes and stopping on undecodable commands.

use std::{
    collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, HashSet, LinkedList, VecDeque},
    net::IpAddr,
    time::Duration,
};

use bytes::Bytes;
use quorate::{App, CodecError, Machine, decode, encode};
use quorate_core::sessions::Command;
use quorate_core::{
    Entry, EntryKind, Index, LogId, Membership, NodeId, Sink, Source, StateError, StateMachine, Term,
};
use quorate_runtime_tokio::{
    MemoryStore, Node, ProposeError, StopReason,
    sessions::{Client, Limits, Sessions},
};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

use crate::support::Cell;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Old {
    Deposit { account: String, amount: u64 },
    Close,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum New {
    Audit,
    Close,
    Deposit {
        #[serde(default)]
        memo: String,
        amount: u64,
        account: String,
    },
}

fn deposit() -> Old {
    Old::Deposit { account: "ada".into(), amount: 10 }
}

fn entry(index: u64, command: &impl Serialize) -> Entry {
    let payload = encode(command).unwrap();
    Entry { id: LogId::new(Term(1), Index(index)), kind: EntryKind::Command, payload }
}

fn snapshot(machine: &impl StateMachine) -> Vec<u8> {
    let mut bytes = Vec::new();
    machine.freeze().unwrap().write(&mut bytes).unwrap();
    bytes
}

fn hash<T: Clone + Serialize + DeserializeOwned + Send + 'static>(value: T) -> u64 {
    Machine::new(Cell(value)).state_hash().unwrap()
}

#[test]
fn the_format_is_pinned() {
    let bytes = b"\x01\x81\xa7Deposit\x82\xa7account\xa3ada\xa6amount\x0a";
    assert_eq!(encode(&deposit()).unwrap(), bytes[..]);
    assert_eq!(snapshot(&Machine::new(Cell(deposit()))), bytes);
    assert_eq!(decode(bytes), Ok(deposit()));
    assert_eq!(encode(&IpAddr::from([10, 0, 0, 1])).unwrap(), b"\x01\xa810.0.0.1"[..]);
}

#[test]
fn added_fields_are_tolerated_in_both_directions() {
    let new = |memo: &str| New::Deposit { memo: memo.into(), amount: 10, account: "ada".into() };
    assert_eq!(decode(&encode(&deposit()).unwrap()), Ok(new("")));
    assert_eq!(decode(&encode(&new("rent")).unwrap()), Ok(deposit()));
}

#[test]
fn invalid_data_is_refused() {
    let error = |bytes: &[u8]| decode::<Old>(bytes).unwrap_err().to_string();
    assert_eq!(error(b"\x03\xa5Close"), "unknown format version 3 (known versions: 1 and 2)");
    assert_eq!(error(b""), "invalid data: it is empty");
    for extra in 0..=u8::MAX {
        let bytes = [&b"\x01\xa5Close"[..], &[extra]].concat();
        assert_eq!(error(&bytes), "invalid data: there are extra bytes after the value");
    }
    assert!(error(b"\x01\xa2\x1b\n").contains("unknown variant `\u{fffd}\u{fffd}`"));
    let bytes = encode(&deposit()).unwrap();
    for len in 1..bytes.len() {
        assert_eq!(error(&bytes[..len]), "invalid data: it is truncated");
    }
}

#[test]
fn the_second_format_is_pinned_and_used_only_for_an_empty_some() {
    assert_eq!(encode(&Some(Some(0))).unwrap(), b"\x01\x00"[..]);
    assert_eq!(encode(&Some(Cell(()))).unwrap(), b"\x02\x02\x00"[..]);

    let value =
        (Some(None::<u8>), (true, 300_u16, -2_i8, 1.0_f32, 0.0_f64), 'a', Bytes::from("b"), deposit());
    let bytes = b"\x02\x0b\x02\x01\x0b\x04\x05\xac\x02\x06\x01\x07\0\0\x80\x3f\x08\0\0\0\0\0\0\0\0\x0d\x09\x01a\x0a\x01b\
        \x0c\x09\x07Deposit\x0c\x09\x07account\x09\x03ada\x09\x06amount\x05\x0a\x0d\x0d\x0d";
    assert_eq!(encode(&value).unwrap(), bytes[..]);
    assert_eq!(decode(bytes), Ok(value));
    for len in 1..bytes.len() {
        assert_eq!(decode::<IgnoredAny>(&bytes[..len]), Err(CodecError::Decode("it is truncated".into())));
    }
    assert!(decode::<IgnoredAny>(&[2; 100_000]).unwrap_err().to_string().contains("256 levels"));
}

#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
struct Rich {
    by_pair: HashMap<(u8, String), Vec<Old>>,
    wide: BTreeMap<u128, i128>,
    results: Vec<Result<(), Option<char>>>,
    #[serde(flatten)]
    flat: Flat,
}

#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
struct Flat {
    hosts: BTreeMap<u64, IpAddr>,
    commands: Vec<Old>,
}

#[test]
fn a_snapshot_replaces_the_state_with_the_frozen_one() {
    let rich = Rich {
        by_pair: HashMap::from([((1, "a".into()), vec![deposit(), Old::Close])]),
        wide: (0..5000).map(|n| (u128::MAX - n, i128::MIN)).collect(),
        results: vec![Ok(()), Err(None), Err(Some('é'))],
        flat: Flat {
            hosts: [(7, IpAddr::from([10, 0, 0, 1]))].into(),
            commands: vec![deposit(), Old::Close],
        },
    };
    let mut machine = Machine::new(Cell(rich.clone()));
    let (frozen, before) = (machine.freeze().unwrap(), machine.state_hash());
    let later = Rich { wide: [(1, 1)].into(), ..Rich::default() };
    assert_eq!(decode(&machine.apply(&entry(1, &later))).as_ref(), Ok(&rich));
    assert_ne!(machine.state_hash(), before);

    let mut chunks = Chunks(Vec::new());
    frozen.write(&mut chunks).unwrap();
    assert!(chunks.0.len() > 1, "a large state is streamed");
    machine.restore(&mut &chunks.0.concat()[..]).unwrap();
    assert_eq!((&machine.app().0, machine.state_hash()), (&rich, before));
}

struct Chunks(Vec<Vec<u8>>);

impl Sink for Chunks {
    fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        self.0.push(bytes.to_vec());
        Ok(())
    }
}

struct BrokenDisk;

impl Sink for BrokenDisk {
    fn put(&mut self, _: &[u8]) -> Result<(), StateError> {
        Err("disk full".into())
    }
}

impl Source for BrokenDisk {
    fn read(&mut self, _: &mut [u8]) -> Result<usize, StateError> {
        Err("bad checksum".into())
    }
}

#[test]
fn snapshot_errors_name_their_cause() {
    let mut machine = Machine::new(Cell(deposit()));
    assert_eq!(machine.freeze().unwrap().write(&mut BrokenDisk).unwrap_err().to_string(), "disk full");
    assert_eq!(machine.restore(&mut BrokenDisk).unwrap_err().to_string(), "bad checksum");
    let newer = snapshot(&Machine::new(Cell(New::Audit)));
    assert!(machine.restore(&mut &newer[..]).unwrap_err().to_string().contains("unknown variant `Audit`"));
    assert_eq!(machine.app().0, deposit());
}

#[test]
fn the_hash_is_pinned() {
    let value = (deposit(), vec![-1, 2], BTreeSet::from([true]), BTreeMap::from([(1_u128 << 64, Some(1.5))]));
    assert_eq!(hash(value), 0xfd62_f111_b4fb_8da8);
}

#[test]
fn the_hash_ignores_the_order_of_unordered_collections() {
    let sets = || (0..50).map(|key| (key, (0..key).collect())).collect::<HashMap<u32, HashSet<u32>>>();
    let sorted: BTreeMap<u32, BTreeSet<u32>> = (0..50).map(|key| (key, (0..key).collect())).collect();
    assert_eq!(hash(sets()), hash(sets()));
    assert_eq!(hash(sets()), hash(sorted));
    assert_eq!(hash(BinaryHeap::from(vec![3, 1, 2])), hash(BinaryHeap::from(vec![3, 2, 1])));
}

#[test]
fn the_hash_tells_different_states_apart() {
    #[track_caller]
    fn differ<T: Clone + Serialize + DeserializeOwned + Send + 'static>(a: T, b: T) {
        assert_ne!(hash(a), hash(b));
    }
    differ(vec![1, 2], vec![2, 1]);
    differ(VecDeque::from([1, 2]), VecDeque::from([2, 1]));
    differ(LinkedList::from([1, 2]), LinkedList::from([2, 1]));
    differ::<Box<[u8]>>([1, 2].into(), [2, 1].into());
    differ([0, 1], [1, 0]);
    differ(vec![], vec![0]);
    differ(vec![vec![1], vec![]], vec![vec![], vec![1]]);
    differ(HashSet::from([1, 4]), HashSet::from([2, 3]));
    differ(BinaryHeap::from([1, 1]), BinaryHeap::from([2, 2]));
    differ(HashMap::from([(1, 2), (3, 4)]), HashMap::from([(1, 4), (3, 2)]));
    differ(HashMap::from([(1, 0)]), HashMap::new());
    differ(Duration::new(1, 0), Duration::new(0, 1));
    differ(None..None, None..Some(0));
    differ(vec![]..vec![], vec![]..vec![0]);
    differ(String::from("a"), String::from("a\0"));
    differ(New::Audit, New::Close);
    differ(-1, 1);
}

#[test]
fn adding_defaulted_fields_keeps_the_hash() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Before {
        total: u32,
    }
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct After {
        added: (bool, f64, String, Option<u8>, [u8; 4], HashSet<u8>, Duration),
        total: u64,
        #[serde(flatten)]
        flat: Flat,
    }
    let after = After { total: 3, ..After::default() };
    assert_eq!(hash(Before { total: 3 }), hash(after.clone()));
    let flat = Flat { commands: vec![Old::Close], ..Flat::default() };
    assert_ne!(hash(Before { total: 3 }), hash(After { flat, ..after }));
}

#[track_caller]
fn assert_stopped(machine: &mut impl StateMachine, parts: &[&str]) {
    let message = machine.flush().unwrap_err().to_string();
    assert!(parts.iter().all(|part| message.contains(part)), "{message}");
    assert_eq!(machine.apply_error().unwrap().to_string(), message);
    assert!(machine.freeze().is_none() && machine.state_hash().is_none());
}

#[test]
fn an_undecodable_command_stops_the_machine() {
    let mut machine = Machine::new(Cell(Old::Close));
    machine.apply_unheard(&entry(6, &deposit()));
    assert!(machine.flush().is_ok());
    machine.apply_unheard(&entry(7, &New::Audit));
    assert!(decode::<Old>(&machine.apply(&entry(8, &Old::Close))).is_err());
    assert_eq!(machine.app().0, deposit());
    assert_stopped(&mut machine, &["index 7", "unknown variant `Audit`", "upgrade this node"]);
}

async fn start<A: App>(store: &MemoryStore, app: A) -> Node<Sessions<Machine<A>>> {
    let machine = Sessions::new(Machine::new(app), Limits::default()).unwrap();
    let builder = Node::builder(NodeId(1)).request_timeout(Duration::from_secs(60));
    builder.store(store.clone()).start(machine).await.unwrap()
}

#[tokio::test]
async fn undecodable_command_stops_the_node_until_it_is_upgraded() {
    let store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
    let node = start(&store, Cell(Old::Close)).await;
    let session = Client::<Machine<Cell<Old>>>::new(node.clone()).register().await.unwrap();
    let apply = |seq, command: Bytes| Command::Apply { session, seq, acknowledged: 0, time: 0, command };
    node.propose(apply(1, encode(&deposit()).unwrap())).await.unwrap();

    let outcome = node.propose(apply(2, encode(&New::Audit).unwrap())).await;
    assert!(matches!(outcome, Err(ProposeError::Unknown { .. })), "{outcome:?}");
    assert!(node.read_stale(|_| ()).await.is_err());
    let StopReason::StateMachine { at, message } = node.stopped().await.why else { panic!("wrong reason") };
    assert!(message.contains(&format!("index {}", at.index)), "{message}");
    node.shutdown().await;

    let node = start(&store, Cell(New::Close)).await;
    assert_eq!(node.read(|sessions| sessions.machine().app().0.clone()).await, Ok(New::Audit));
}
