//! Examples of what the targets read that don't come from a search.
#![allow(dead_code, reason = "a test uses the messages alone")]

use bytes::Bytes;
use prost::Message;
use quorate::simulation::{encode_command, stamped};
use quorate_coord::{
    machine::{Command, Machine},
    pb::{
        command::Tick,
        etcdserverpb::{
            CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
            TxnRequest,
        },
    },
};
use quorate_core::sessions::{self, SessionId};
use quorate_core::{
    Body, Frozen as _, Incarnation, Index, LogId, Membership, MembershipParts, Message as RaftMessage,
    NodeId, RequestId, Run, Snapshot, Term, wire,
};
use quorate_fuzz::service::{Value, replay, snapshot_of};

pub(crate) mod etcd;
mod protocols;

/// For each target, some.
pub(crate) fn all() -> Vec<(&'static str, Vec<Vec<u8>>)> {
    vec![
        ("frames", frames()),
        ("requests", requests()),
        ("state", states()),
        ("json", json()),
        ("txn", TXNS.iter().map(|text| text.as_bytes().to_vec()).collect()),
        ("etcd", etcd::seeds()),
        ("messaging", protocols::requests()),
        ("sqs", protocols::sqs()),
        ("resp", protocols::resp()),
        ("dns", protocols::dns()),
        ("service", services()),
        ("settings", SETTINGS.iter().map(|text| text.as_bytes().to_vec()).collect()),
        ("machine", noise(400)),
        ("store", noise(60)),
        ("contents", noise(40)),
    ]
}

const SETTINGS: [&str; 10] = [
    "data = 'd'\nadvertise = 'a:7400'\npeers = ['a:7400', '[::1]:7400']\nsecret-file = 's'\nthreads = 0x2",
    "format = 1\nid = 1\ncluster = '00000000000000c1'\ndata = 'd'\n[[members]]\nid = 1\npeer = 'a:1'\nclient = 'b:2'",
    "data = 'd'\nelection-timeout = '1m 30s'\nlisten-client = ['127.0.0.1:2379', 'unix://socket']",
    "[tls]\nca = 'ca.pem'\ncertificate = 'node.pem'\nkey = 'node.key'",
    "1=quic://a:7400, 2=b:7400",
    "1.5GiB",
    "periodic:1h30m",
    "https://[fe80::1%eth0]:2379/",
    "node.example.:8080",
    r#"{"Op":0,"Addr":"10.0.0.1:80","Tags":["a"],"Metadata":{"tags":["b"]}}"#,
];

/// Logs of one command each, and the snapshots that follow from them.
fn services() -> Vec<Vec<u8>> {
    let (scalars, nothing) = (Value::Scalars(-1, 0.5, 'é', "text".into()), Value::Maybe(Some(None)));
    let maps = |value: &Value| Value::Maps(vec![[(1, scalars.clone()), (2, value.clone())].into()]);
    let later = Value::Later { millis: 5, value: Box::new(Value::Unit) };
    let logs = [maps(&Value::Unit), maps(&nothing), scalars, nothing, later].map(|value| {
        let command = stamped(&encode_command(&value).unwrap_or_default(), 1 << 50, 7);
        [&[command.len() as u8 + 1, 0], &command[..]].concat()
    });
    logs.iter().filter_map(|log| snapshot_of(&replay(log))).chain(logs.clone()).collect()
}

/// One message of each kind.
pub(crate) fn messages() -> Vec<(String, Vec<u8>)> {
    let id = RequestId { incarnation: Incarnation(3), number: 12 };
    let (last, commit) = (LogId::new(Term(4), Index(9)), Index(8));
    let joint = Membership::try_from(MembershipParts {
        voters: [1, 2, 4].map(NodeId).to_vec(),
        outgoing: [1, 2, 3].map(NodeId).to_vec(),
        learners: [5, 6].map(NodeId).to_vec(),
        joining: vec![NodeId(6)],
        ..MembershipParts::default()
    });
    let joint = joint.unwrap_or_else(|error| unreachable!("it is one: {error}"));
    let entries = [
        Some(Run::noop(Term(4), Index(10))),
        Run::commands(Term(4), Index(11), &[b"one".as_slice(), b"", b"three"]),
        Some(Run::membership(Term(5), Index(14), &joint)),
    ];
    let entries = entries.into_iter().flatten().collect();
    let bodies = [
        ("append", Body::Append { prev: last, commit, entries }),
        ("append-empty", Body::Append { prev: last, commit, entries: [].into_iter().collect() }),
        ("appended", Body::Appended { up_to: last.index }),
        ("commit", Body::Commit { commit }),
        ("conflict", Body::Conflict { prev: Index(11), hint: last }),
        ("heartbeat", Body::Heartbeat { commit, round: 77, quiesce: false }),
        ("heartbeat-quiesce", Body::Heartbeat { commit, round: 78, quiesce: true }),
        ("heartbeat-reply", Body::HeartbeatReply { round: 77, asleep: false }),
        ("heartbeat-reply-asleep", Body::HeartbeatReply { round: 78, asleep: true }),
        (
            "install-snapshot",
            Body::InstallSnapshot { snapshot: Box::new(Snapshot { last, membership: joint }) },
        ),
        ("pre-vote", Body::PreVote { id, last }),
        ("pre-vote-reply", Body::PreVoteReply { id, granted: true }),
        ("read-index", Body::ReadIndex { id }),
        ("read-index-reply", Body::ReadIndexReply { id, index: Some(commit) }),
        ("read-index-refused", Body::ReadIndexReply { id, index: None }),
        ("timeout-now", Body::TimeoutNow),
        ("vote", Body::Vote { last, commit: LogId::new(Term(4), commit), transfer: true }),
        ("vote-reply", Body::VoteReply { granted: true, commit: last }),
    ];
    let encoded = |(name, body): (&str, Body)| {
        let message = RaftMessage { term: Term(5), body };
        let frame = wire::encode(&message);
        (name.to_owned(), frame.into_bytes().to_vec())
    };
    bodies.into_iter().map(encoded).collect()
}

/// Choices without a plan.
fn noise(len: u64) -> Vec<Vec<u8>> {
    let mut state = len;
    let mut byte = || {
        state = state.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(0x1405_7B7E_F767_814F);
        (state >> 56) as u8
    };
    (1..=10).map(|n| (0..len * n / 10).map(|_| byte()).collect()).collect()
}

/// Streams, snapshots under way, and requests between nodes.
fn frames() -> Vec<Vec<u8>> {
    let body = |body| wire::encode(&RaftMessage { term: Term(5), body }).into_bytes();
    let heartbeat = body(Body::Heartbeat { commit: Index(8), round: 77, quiesce: false });
    let stream = |kind: u8, bodies: &[&[u8]]| {
        let mut bytes = vec![7];
        bytes.extend(*b"qrte\x06");
        bytes.push(kind);
        for body in bodies {
            bytes.extend((body.len() as u32 + 8).to_le_bytes());
            bytes.extend(3_u64.to_le_bytes());
            bytes.extend(*body);
        }
        bytes
    };
    let membership = Membership::of_voters([1, 2, 3].map(NodeId));
    let snapshot = Box::new(Snapshot { last: LogId::new(Term(4), Index(9)), membership });
    let offer = [&[0; 12][..], &body(Body::InstallSnapshot { snapshot })].concat();
    let framed = |kind: u8, body: &[u8]| {
        let mut bytes = vec![kind];
        bytes.extend((body.len() as u32).to_le_bytes());
        bytes.extend(body);
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    };
    let mut transfer = b"QSNP\x01".to_vec();
    transfer.extend([framed(1, &offer), framed(4, &[7; 20]), framed(5, b"")].concat());
    let apply = sessions::Command::Apply {
        session: SessionId(3),
        seq: 4,
        acknowledged: 2,
        time: 9,
        command: "put".into(),
    };
    vec![
        stream(0, &[&heartbeat, &heartbeat]),
        stream(1, &[&heartbeat]),
        stream(2, &[b"\x01\x01command"]),
        stream(4, &[b"\0\0\0\0\0\0\0\0\0\x01\x01command"]),
        transfer,
        [&[1], &offer[..]].concat(),
        [&[20, 2], &b"busy"[..]].concat(),
        b"\x01\x01command".to_vec(),
        [&[1, 2], &[9; 25][..], b"command"].concat(),
        [&[1, 3], &[0; 16][..], &[1], &[5; 16]].concat(),
        Bytes::from(apply).to_vec(),
        Bytes::from(sessions::Reply::Registered { session: SessionId(3), outstanding: 8 }).to_vec(),
        b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_vec(),
    ]
}

fn txn() -> TxnRequest {
    let get = RangeRequest::range("a", "z");
    TxnRequest::new()
        .when(Compare::mod_revision("a").equals(2_i64))
        .then(PutRequest::new("b", "2"))
        .then(TxnRequest::new().then(get.clone()))
        .otherwise(get)
}

fn commands() -> Vec<Command> {
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: true };
    vec![
        Command::Put(PutRequest::new("a", "1")),
        Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 5 }),
        Command::Put(PutRequest { lease: 7, ..PutRequest::new("b", "1") }),
        Command::Txn(txn()),
        Command::DeleteRange(delete),
        Command::Compact(CompactionRequest { revision: 2, physical: false }),
        Command::Tick(Tick { from: 0, to: 900 }),
    ]
}

fn requests() -> Vec<Vec<u8>> {
    let of = |kind: u8, request: Vec<u8>| [&[kind], &request[..]].concat();
    let mut all: Vec<Vec<u8>> =
        commands().into_iter().map(|command| of(0, command.encode().to_vec())).collect();
    let range = RangeRequest { key: "a".into(), range_end: "\0".into(), limit: 2, ..RangeRequest::default() };
    all.push(of(1, range.encode_to_vec()));
    all.push(of(2, PutRequest::new("a", "4").encode_to_vec()));
    all.push(of(3, DeleteRangeRequest { key: "a".into(), ..DeleteRangeRequest::default() }.encode_to_vec()));
    all.push(of(4, txn().encode_to_vec()));
    all
}

/// The state after each of some commands.
fn states() -> Vec<Vec<u8>> {
    let mut machine = Machine::new();
    let mut states = Vec::new();
    for command in commands().into_iter().cycle().take(12) {
        let _reply = machine.apply_command(command);
        let mut bytes = Vec::new();
        machine.write(&mut bytes).unwrap_or_else(|error| unreachable!("into memory: {error}"));
        states.push(bytes);
    }
    states
}

/// By the order of the gateway's methods.
fn json() -> Vec<Vec<u8>> {
    [
        (0, r#"{"key":"YQ==","range_end":"AA==","limit":"2","sort_order":"DESCEND","sort_target":"MOD"}"#),
        (1, r#"{"key":"YQ==","value":"MQ==","lease":"7587","prev_kv":true}"#),
        (2, r#"{"key":"YQ==","prevKv":true,"unknown":[1,{"a":null}]}"#),
        (3, r#"{"compare":[{"key":"YQ==","result":"EQUAL","target":"VERSION","version":"0"}],"success":[{"requestPut":{"key":"YQ==","value":"MQ=="}}],"failure":[{"request_range":{"key":"YQ=="}}]}"#),
        (4, r#"{"revision":"12","physical":true}"#),
        (5, r#"{"create_request":{"key":"YQ==","filters":["NOPUT"],"start_revision":4}}"#),
        (6, r#"{"ID":0,"TTL":60}"#),
        (14, r#"{"peerURLs":["quic://10.0.0.4:2380"],"isLearner":false}"#),
        (19, r#"{"action":"ACTIVATE","memberID":"3","alarm":"CORRUPT"}"#),
        (31, "{\"name\":\"ann\",\"password\":\"\\u0041\\ud83d\\ude00\"}"),
        (0, ""),
    ]
    .map(|(method, body)| [&[method], body.as_bytes()].concat())
    .to_vec()
}

const TXNS: &[&str] = &[
    "mod(\"a\") > 0\n\nput a \"1 2\"\n\nget a\n",
    "value('k') = \"x\\x41\\n\"\nver(\"b\") != 3\n\nput a 1 --lease 1f\nget a b --limit 3 --order descend\n\ndel a --prefix --prev-kv\n",
    "# a comment\nlease(a) = 1f\n\nput a --ignore-value --lease 1f\n",
    "create(a) < -5\n\nget a --from-key --keys-only --rev 3 --consistency s",
    "\nput a -1",
    "\nput a \"b",
    "c(a) = 0\n\n\ndel \"\" --from-key",
    "age(a) = 1",
    "\nget a --sort-by modify --serializable --count-only",
    "m(a) = 1 2",
];
