//! Streams: ids, groups, idempotency, limits, permissions and snapshots. `.ci/resp` compares the rest of
//! their behavior with Redis.

use bytes::Bytes;
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use quorate_coord::{
    machine::{Command, Machine},
    pb::messaging::{
        AcknowledgeEntries, Append, ClaimEntries, ClaimIdle, CreateGroup, DeleteEntries, DiscardEntries,
        Empty, EntryId, ExecuteRequest, ExecuteResponse, Expire, Field, GroupConsumer, IdempotencySettings,
        ListStreams, MessagingCommand, MoveGroup, Operation, Read, ReadGroup, ReadRange, ScanStreams,
        StreamBatch, StreamInfo, StreamOperation, StreamResult, Trim, failure::Code, operation::Target,
        outcome::Result as Done, queue_operation::Action as Queue, stream_operation::Action, trim::Keep,
    },
};
use quorate_core::StateMachine as _;

use crate::{
    queues::{self, Replica},
    support::{bytes, entry, entry_at, put},
    timelines,
    transactions::act_as_ann,
};

type Outcome = Result<StreamResult, Code>;

/// A replica and the wall clock of its proposers.
struct Streams {
    replica: Replica,
    time_ms: u64,
}

impl Streams {
    fn new() -> Self {
        Self { replica: Replica::new(), time_ms: 1000 }
    }

    /// The stream `s` has the entries 1000-0 and up, and the group `g`, which has read none.
    fn with_entries(count: usize) -> Self {
        let mut streams = Self::new();
        streams.run("s", create_group("g")).unwrap();
        streams.pipeline(vec![on("s", add(append("v"))); count]);
        streams
    }

    fn pipeline(&mut self, operations: Vec<StreamOperation>) -> Vec<Outcome> {
        let Replica { machine, author, quota } = &mut self.replica;
        let payload = Command::messaging(request(operations), self.time_ms, *quota).encode_as(author.clone());
        outcomes(ExecuteResponse::try_from(machine.apply(&entry_at(machine.version(), payload))).unwrap())
    }

    /// Returns the answer if it needs no log entry.
    fn query(&self, stream: &str, action: Action) -> Option<Outcome> {
        let (Replica { machine, author, .. }, request) = (&self.replica, request(vec![on(stream, action)]));
        outcomes(machine.query_messaging(author, &request, self.time_ms).unwrap()?).pop()
    }

    /// Applies an operation, and checks that failures and local answers change nothing.
    fn run(&mut self, stream: &str, action: Action) -> Outcome {
        let (before, answer) = (self.replica.machine.clone(), self.query(stream, action.clone()));
        let outcome = self.pipeline(vec![on(stream, action)]).remove(0);
        if answer.is_some() || outcome.is_err() {
            assert!(before == self.replica.machine, "{outcome:?} changed the state");
        }
        assert!(answer.is_none_or(|answer| answer == outcome));
        outcome
    }

    fn add(&mut self, append: Append) -> Result<(u64, u64), Code> {
        self.run("s", add(append)).map(|result| result.id.map(|id| (id.ms, id.sequence)).unwrap())
    }

    fn info(&self, stream: &str) -> StreamInfo {
        self.query(stream, Action::Describe(Empty {})).unwrap().unwrap().streams.remove(0)
    }

    /// Returns the lag and the pending entries of `g`.
    fn backlog(&self) -> (u64, u64) {
        let group = self.info("s").groups.remove(0);
        (group.lag, group.pending)
    }
}

fn request(operations: Vec<StreamOperation>) -> ExecuteRequest {
    let operations =
        operations.into_iter().map(|it| Operation { target: Some(Target::Stream(it)) }).collect();
    ExecuteRequest { operations, independent: true, ..ExecuteRequest::default() }
}

fn outcomes(response: ExecuteResponse) -> Vec<Outcome> {
    let outcomes = response.outcomes.into_iter().map(|outcome| match outcome.result.unwrap() {
        Done::Stream(result) => Ok(result),
        Done::Failure(failure) => Err(failure.code()),
        other => panic!("{other:?}"),
    });
    outcomes.collect()
}

fn on(stream: &str, action: Action) -> StreamOperation {
    StreamOperation { stream: bytes(stream), action: Some(action) }
}

fn append(value: &str) -> Append {
    Append { fields: vec![Field { name: bytes("f"), value: bytes(value) }], ..Append::default() }
}

fn keyed(producer: &str, key: &str) -> Append {
    Append { producer: bytes(producer), idempotency_key: bytes(key), ..append("v") }
}

const fn add(append: Append) -> Action {
    Action::Append(append)
}

const fn keep(length: u64) -> Trim {
    Trim { keep: Some(Keep::MaxLength(length)), limit: 0 }
}

fn create_group(group: &str) -> Action {
    Action::CreateGroup(CreateGroup {
        group: bytes(group),
        after: Some(EntryId::default()),
        create_stream: true,
    })
}

fn read_group(consumer: &str, limit: u64) -> Action {
    Action::ReadGroup(ReadGroup {
        group: bytes("g"),
        consumer: bytes(consumer),
        limit,
        ..ReadGroup::default()
    })
}

fn ids(sequences: &[u64]) -> Vec<EntryId> {
    sequences.iter().map(|&sequence| EntryId { ms: 1000, sequence }).collect()
}

fn acknowledge(sequences: &[u64], consumer: Option<&str>) -> Action {
    let (group, ids, consumer) = (bytes("g"), ids(sequences), consumer.map(bytes));
    Action::Acknowledge(AcknowledgeEntries { group, ids, consumer })
}

fn claim_idle(consumer: &str, min_idle_ms: u64) -> Action {
    let (group, consumer) = (bytes("g"), bytes(consumer));
    Action::ClaimIdle(ClaimIdle { group, consumer, min_idle_ms, ..ClaimIdle::default() })
}

fn member(consumer: &str) -> GroupConsumer {
    GroupConsumer { group: bytes("g"), consumer: bytes(consumer) }
}

fn sequences(outcome: Outcome) -> Vec<u64> {
    outcome.unwrap().entries.iter().map(|entry| entry.id.unwrap().sequence).collect()
}

fn names(outcome: Outcome) -> Vec<Bytes> {
    outcome.unwrap().streams.into_iter().map(|stream| stream.name).collect()
}

#[test]
fn ids_increase_when_the_clock_goes_back_or_the_stream_is_emptied() {
    let mut streams = Streams::new();
    assert_eq!(streams.add(append("a")), Ok((1000, 0)));
    streams.time_ms = 5;
    assert_eq!(streams.add(Append { trim: Some(keep(0)), ..append("b") }), Ok((1000, 1)));
    assert_eq!(streams.info("s").length, 0);
    let at = |ms, sequence| Append { ms: Some(ms), sequence, ..append("c") };
    assert_eq!(streams.add(at(1000, Some(1))), Err(Code::IdTooSmall));
    assert_eq!(streams.add(at(1000, Some(u64::MAX))), Ok((1000, u64::MAX)));
    assert_eq!(streams.add(at(1000, None)), Err(Code::IdTooSmall));
    assert_eq!(streams.add(append("d")), Ok((1001, 0)));
    streams.add(at(u64::MAX, Some(u64::MAX))).unwrap();
    assert_eq!(streams.add(append("e")), Err(Code::Limit));
}

#[test]
fn an_entry_has_one_owner_until_it_is_acknowledged() {
    let mut streams = Streams::with_entries(5);
    assert_eq!(sequences(streams.run("s", read_group("ann", 2))), [0, 1]);
    streams.time_ms = 1500;
    assert_eq!(sequences(streams.run("s", read_group("bob", 1))), [2]);
    streams.run("s", Action::Delete(DeleteEntries { ids: ids(&[1, 3]) })).unwrap();
    assert_eq!(streams.backlog(), (1, 3));

    let claimed = streams.run("s", claim_idle("bob", 500)).unwrap();
    assert_eq!((claimed.deleted.clone(), sequences(Ok(claimed))), (ids(&[1]), vec![0]));
    assert_eq!(streams.run("s", acknowledge(&[0], Some("ann"))), Err(Code::StaleReceipt));
    assert_eq!(streams.run("s", acknowledge(&[0, 4], Some("bob"))), Err(Code::StaleReceipt));
    assert_eq!(streams.run("s", acknowledge(&[0, 0, 2], Some("bob"))).unwrap().count, 2);
    assert_eq!(streams.backlog(), (1, 0));
}

#[test]
fn polls_that_find_nothing_need_no_log_entry() {
    let mut streams = Streams::with_entries(1);
    streams.run("s", read_group("ann", 0)).unwrap();
    let (group, consumer) = (bytes("g"), bytes("bob"));
    let claim =
        ClaimEntries { group, consumer, min_idle_ms: 1, ids: ids(&[0, 1]), ..ClaimEntries::default() };
    let polls =
        [read_group("ann", 0), claim_idle("bob", 1), Action::Claim(claim), Action::Read(Read::default())];
    for poll in polls.clone() {
        assert_eq!(sequences(streams.query("s", poll).unwrap()), [0; 0]);
    }
    streams.time_ms += 1;
    streams.add(append("v")).unwrap();
    assert_eq!(polls.map(|poll| streams.query("s", poll).is_some()), [false, false, false, true]);
}

#[test]
fn a_producer_can_repeat_an_append_until_its_key_is_forgotten() {
    let mut streams = Streams::with_entries(0);
    streams.run("s", Action::Configure(IdempotencySettings { seconds: 2, keys: 2 })).unwrap();
    let appends = [("p", "a"), ("p", "a"), ("q", "a"), ("p", "b"), ("p", "c"), ("p", "a"), ("q", "a")];
    let added = appends.map(|(producer, key)| streams.add(keyed(producer, key)).unwrap().1);
    assert_eq!(added, [0, 0, 1, 2, 3, 0, 1]);
    streams.time_ms = 3000;
    assert_eq!(streams.add(keyed("q", "a")), Ok((1000, 1)));
    streams.time_ms = 3001;
    assert_eq!(streams.add(keyed("q", "a")), Ok((3001, 0)));

    streams.time_ms = 9000;
    streams.run("s", Action::Trim(keep(0))).unwrap();
    assert_eq!(streams.info("s").bytes, Streams::with_entries(0).info("s").bytes);
}

#[test]
fn a_repeated_pipeline_adds_nothing_however_long_it_is() {
    let pipeline = Vec::from_iter((0..500).map(|key| on("s", add(keyed("p", &key.to_string())))));
    // Entries from before version 7 replay as they were applied.
    for (version, length) in [(6, 1500), (7, 500)] {
        let mut streams = Streams { replica: Replica::at_version(version, &[]), ..Streams::new() };
        streams.pipeline(pipeline.clone());
        streams.replica.machine = Machine::read_snapshot(&mut &streams.replica.snapshot()[..]).unwrap();
        streams.pipeline(pipeline.clone());
        streams.run("s", Action::Configure(IdempotencySettings { seconds: 200, keys: 1000 })).unwrap();
        streams.pipeline(pipeline.clone());
        assert_eq!(streams.info("s").length, length);
    }
}

#[test]
fn the_keys_of_an_idle_stream_are_deleted_in_steps() {
    let mut streams = Streams::new();
    streams.pipeline(Vec::from_iter((0..1500).map(|key| on("s", add(keyed("p", &key.to_string()))))));
    streams.time_ms = 50_000;
    streams.add(keyed("p", "later")).unwrap();

    let mut left = Vec::new();
    while let Some(time_ms) = streams.replica.machine.next_stream_expiry() {
        let sweep = MessagingCommand { expires_streams: true, time_ms, ..MessagingCommand::default() };
        streams.replica.machine.apply(&entry(Command::Messaging(sweep.into()).encode())).result.unwrap();
        left.push((time_ms, streams.info("s").idempotency.unwrap().keys));
    }
    assert_eq!(left, [(120_000, 501), (120_000, 1), (170_000, 0)]);
}

#[test]
fn a_full_quota_stops_only_growth() {
    let mut streams = Streams::with_entries(4);
    streams.replica.quota = streams.info("s").bytes;
    assert_eq!(streams.add(append("v")), Err(Code::NoSpace));
    assert_eq!(streams.run("t", add(append("v"))), Err(Code::NoSpace));
    assert_eq!(streams.run("s", create_group("h")), Err(Code::NoSpace));
    streams.add(Append { trim: Some(keep(4)), ..append("v") }).unwrap();
    assert_eq!(sequences(streams.run("s", read_group("ann", 0))), [1, 2, 3, 4]);
    assert_eq!(sequences(streams.run("s", claim_idle("bob", 0))), [1, 2, 3, 4]);
    assert_eq!(streams.run("s", acknowledge(&[1, 2], None)).unwrap().count, 2);
    assert_eq!(streams.run("s", Action::Trim(keep(0))).unwrap().count, 4);
    streams.run("s", Action::RemoveGroup(bytes("g"))).unwrap();
    streams.add(append("v")).unwrap();
}

#[test]
fn readers_cannot_exceed_the_quota_without_bound() {
    let mut streams = Streams::with_entries(0);
    streams.replica.quota = 0;
    let readers = (0..14_000).map(|n| on("s", read_group(&format!("{n:x<1024}"), 0))).collect();
    assert_eq!(streams.pipeline(readers).pop(), Some(Err(Code::NoSpace)));
    assert!(streams.info("s").bytes.abs_diff(16 << 20) < 2048);
    streams.replica.quota = u64::MAX;
    streams.run("s", read_group(&"x".repeat(1024), 0)).unwrap();
    assert_eq!(streams.run("s", read_group(&"x".repeat(1025), 0)), Err(Code::Invalid));
}

#[test]
fn the_work_of_a_request_is_bounded() {
    let mut streams = Streams::with_entries(100);
    streams.run("s", read_group("ann", 0)).unwrap();
    // Reading this leaves less of the request's budget than one entry of `s` takes.
    streams.run("large", add(append(&"x".repeat((8 << 20) - 150)))).unwrap();
    let range = Action::Range(ReadRange::default());
    let actions = [range.clone(), Action::Trim(keep(0)), Action::RemoveConsumer(member("ann"))];
    let operations = [on("large", range)].into_iter().chain(actions.map(|action| on("s", action)));
    let results = streams.pipeline(operations.collect()).into_iter().map(Result::unwrap);
    let progress: Vec<_> = results.map(|it| (it.entries.len() as u64 + it.count, it.more)).collect();
    assert_eq!(progress, [(1, false), (0, true), (16, true), (16, true)]);
    for action in [Action::Trim(keep(0)), Action::RemoveConsumer(member("ann"))] {
        assert_eq!(streams.run("s", action).map(|it| (it.count, it.more)), Ok((84, false)));
    }
}

#[test]
fn a_batch_fails_as_a_whole() {
    let mut streams = Streams::with_entries(1);
    let batch = |second| Action::Batch(StreamBatch { parts: vec![on("s", read_group("ann", 0)), second] });
    assert_eq!(streams.run("", batch(on("missing", read_group("ann", 0)))), Err(Code::NotFound));
    assert_eq!(streams.run("", batch(on("", Action::Batch(StreamBatch::default())))), Err(Code::Invalid));
    assert_eq!(streams.backlog(), (1, 0));
}

#[test]
fn lists_and_scans_continue_after_a_deletion() {
    let mut streams = Streams::new();
    streams.pipeline(["b2", "a", "b1", "c"].map(|name| on(name, add(append("v")))).into());
    let list = |after: Option<&str>| Action::List(ListStreams { after: after.map(bytes), limit: 1 });
    assert_eq!(names(streams.run("b", list(None))), ["b1"]);
    let first = streams.run("", Action::Scan(ScanStreams { cursor: 0, limit: 2 })).unwrap();
    streams.run("b1", Action::Remove(Empty {})).unwrap();
    assert_eq!(names(streams.run("b", list(Some("b1")))), ["b2"]);
    let second = streams.run("", Action::Scan(ScanStreams { cursor: first.count, limit: 2 })).unwrap();
    assert_eq!(second.count, 0);
    assert_eq!([names(Ok(first)), names(Ok(second))].concat(), ["b2", "a", "c"]);
}

#[test]
fn a_streams_own_limit_refuses_only_growth() {
    let mut streams = Streams::with_entries(3);
    let used = streams.info("s").bytes;
    streams.run("s", Action::SetMaxBytes(used)).unwrap();
    assert_eq!(streams.add(append("v")), Err(Code::NoSpace));
    streams.add(Append { trim: Some(keep(3)), ..append("v") }).unwrap();
    streams.run("s", read_group("c", 0)).unwrap();
    streams.run("other", add(append("v"))).unwrap();
    streams.run("s", Action::SetMaxBytes(0)).unwrap();
    streams.add(append("v")).unwrap();
}

#[test]
fn an_empty_poll_is_recorded_once_in_fifteen_seconds() {
    for (version, expected) in [(4, [1000, 16_000, 16_000]), (3, [1000; 3])] {
        let mut streams = Streams { replica: Replica::at_version(version, &[]), time_ms: 1000 };
        streams.run("s", create_group("g")).unwrap();
        streams.run("s", read_group("c", 0)).unwrap();
        let seen = [15_999, 16_000, 30_000].map(|time_ms| {
            streams.time_ms = time_ms;
            streams.run("s", read_group("c", 0)).unwrap();
            streams.run("s", Action::DescribeGroup(bytes("g"))).unwrap().consumers[0].seen_ms
        });
        assert_eq!(seen, expected);
    }
}

#[test]
fn expired_streams_are_deleted_in_steps() {
    let mut streams = Streams::new();
    let expire = |after_ms| Action::Expire(Expire { after_ms, ..Expire::default() });
    for name in (0..150).map(|n| n.to_string()) {
        streams.pipeline(vec![on(&name, add(append("v"))), on(&name, expire(Some(500)))]);
    }
    streams.pipeline(vec![on("0", expire(None)), on("1", expire(Some(501)))]);
    let machine = &mut streams.replica.machine;
    let left = [1499, 1500, 1500].map(|time_ms| {
        let sweep = MessagingCommand { expires_streams: true, time_ms, ..MessagingCommand::default() };
        machine.apply_command(Command::Messaging(sweep.into())).result.unwrap();
        (machine.streams().count(), machine.next_stream_expiry())
    });
    assert_eq!(left, [(150, Some(1500)), (50, Some(1500)), (2, Some(1501))]);
}

#[test]
fn a_read_stops_at_its_allowance_and_a_dry_run_measures_it() {
    let mut streams = Streams::with_entries(100);
    let (Replica { machine, author, .. }, read) =
        (&mut streams.replica, request(vec![on("s", read_group("c", 0))]));
    let measured = [1000, 100_000].map(|most| machine.dry_run(author, &read, 0, most).unwrap());
    assert!(measured[0].is_too_large && !measured[1].is_too_large && measured[1].response.is_none());
    let allowance_bytes = measured[1].bytes / 10;
    let command = MessagingCommand { request: Some(read), allowance_bytes, ..MessagingCommand::default() };
    let reply = machine.apply_command(Command::Messaging(command.into()));
    let result = outcomes(ExecuteResponse::try_from(reply).unwrap()).remove(0).unwrap();
    assert_eq!((result.entries.len(), result.more, streams.backlog()), (10, true, (90, 10)));
}

#[test]
fn the_parts_of_a_read_are_all_measured_and_share_one_allowance() {
    let mut streams = Streams::with_entries(100);
    streams.pipeline(vec![on("small", create_group("g")), on("small", add(append("v")))]);
    let parts = vec![on("small", read_group("c", 0)), on("s", read_group("c", 0))];
    let group_read = request(vec![on("s", Action::Batch(StreamBatch { parts }))]);
    let Replica { machine, author, .. } = &streams.replica;
    assert!(machine.dry_run(author, &group_read, 0, 1000).unwrap().is_too_large);

    let read = on("s", Action::Read(Read { after: Some(EntryId::default()), limit: 0 }));
    let response = machine.query_within(author, &request(vec![read; 2]), 0, 1000).unwrap().unwrap();
    let counts = Vec::from_iter(outcomes(response).into_iter().map(|it| it.unwrap().entries.len()));
    assert_eq!(counts, [8, 1]);
}

#[test]
fn roles_govern_streams() {
    let (mut streams, all) = (Streams::new(), ["both", "none", "read", "write"]);
    streams.pipeline(all.map(|name| on(name, create_group("g"))).into());
    streams.replica.run("q", queues::create(queues::plain())).unwrap();
    act_as_ann(&mut streams.replica, "quorate/streams/", &["quorate/append/none", "quorate/send/q"]);

    for action in [Action::List(ListStreams::default()), Action::Scan(ScanStreams::default())] {
        assert_eq!(names(streams.run("", action)), ["both", "read"]);
    }
    let reads =
        [Action::Read(Read::default()), Action::Length(Empty {}), Action::Inspect(Default::default())];
    let capped = add(Append { trim: Some(keep(0)), ..append("v") });
    let highest = add(Append { ms: Some(u64::MAX), ..append("v") });
    let writes = [
        capped,
        highest,
        Action::SetMaxBytes(0),
        acknowledge(&[0], None),
        Action::Trim(keep(0)),
        Action::Remove(Empty {}),
    ];
    for (actions, expected) in [
        (&reads[..], [true, false, true, false]),
        (&[read_group("c", 0), claim_idle("c", 0)], [true, false, false, false]),
        (&[add(append("v"))], [true, true, false, true]),
        (&writes, [true, false, false, true]),
    ] {
        for action in actions {
            let allowed = all.map(|name| streams.run(name, action.clone()) != Err(Code::PermissionDenied));
            assert_eq!(allowed, expected, "{action:?}");
        }
    }
    let batch = Action::Batch(StreamBatch { parts: vec![on("none", Action::Remove(Empty {}))] });
    assert_eq!(streams.run("both", batch), Err(Code::PermissionDenied));

    // A producer is not told to ask for the right to purge.
    for (request, key) in [
        (request(vec![on("read", add(append("v")))]), "quorate/append/read"),
        (queues::request([queues::on("other", queues::send("a"))]), "quorate/send/other"),
    ] {
        let refusal = format!("{:?}", streams.replica.execute(request));
        assert!(refusal.contains(key), "{refusal}");
    }

    let allowed = [queues::send("a"), Queue::Describe(Empty {}), Queue::List(Default::default())];
    let denied = [
        Queue::Purge(Empty {}),
        Queue::Remove(Empty {}),
        Queue::Receive(Default::default()),
        Queue::Peek(Default::default()),
    ];
    assert_eq!(allowed.map(|action| streams.replica.run("q", action).unwrap().queues.len()), [0, 1, 1]);
    for action in denied {
        assert_eq!(streams.replica.run("q", action), Err(Code::PermissionDenied));
    }
}

#[test]
fn an_inconsistent_snapshot_is_rejected() {
    let mut streams = Streams::with_entries(1);
    streams.run("s", read_group("consumer-1", 0)).unwrap();
    for key in ["key-1", "key-2"] {
        streams.add(keyed("p", key)).unwrap();
        streams.run(&key.replace("key", "stream"), create_group("g")).unwrap();
        streams.run("s", create_group(&key.replace("key", "group"))).unwrap();
    }
    // The change orphans a pending entry, or repeats a name.
    for name in ["consumer-1", "key-1", "stream-1", "group-1"] {
        let mut snapshot = streams.replica.snapshot();
        let at = snapshot.windows(name.len()).position(|text| text == name.as_bytes()).unwrap();
        snapshot[at + name.len() - 1] = b'2';
        let error = Machine::read_snapshot(&mut &snapshot[..]).unwrap_err().to_string();
        assert!(error.contains("invalid queue, stream"), "{name}: {error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Restoring recomputes all sizes and indexes, so this also checks how they are maintained.
    #[test]
    fn a_snapshot_restores_the_exact_state(steps in vec((0_u8..20, 0_u64..4), 0..100)) {
        let mut streams = Streams::with_entries(4);
        for (step, (kind, n)) in steps.into_iter().enumerate() {
            let name = n.to_string();
            streams.time_ms = 1000 + 700 * (step as u64 / 30);
            let action = match kind {
                0..=2 => add(append(&name)),
                3..=4 => add(Append { trim: Some(keep(8)), ..keyed(&(step % 2).to_string(), &name) }),
                5..=8 => read_group(&name, n),
                9 => acknowledge(&[n, n + 4], None),
                10 => claim_idle(&name, n),
                11 => Action::Delete(DeleteEntries { ids: ids(&[n * 2]) }),
                12 => Action::RemoveConsumer(member(&name)),
                13 => Action::MoveGroup(MoveGroup { group: bytes("g"), after: ids(&[n]).pop() }),
                14 => Action::Configure(IdempotencySettings { seconds: 1, keys: n as u32 }),
                15 if n == 0 => Action::Remove(Empty {}),
                15 if n == 1 => Action::RemoveGroup(bytes("g")),
                15 => Action::Trim(keep(n)),
                16 if n > 1 => Action::Expire(Expire { after_ms: Some(n), ..Expire::default() }),
                16 => Action::SetMaxBytes(n * 5000),
                17 => {
                    let group = (step % 2 == 0).then(|| bytes("g"));
                    Action::Discard(DiscardEntries { ids: ids(&[n, n + 4, n]), references: step as i32 % 3, group })
                }
                _ => create_group(["g", "h"][n as usize % 2]),
            };
            let _outcome = streams.run(if step % 7 == 0 { "t" } else { "s" }, action);
            let restored = Machine::read_snapshot(&mut &streams.replica.snapshot()[..]).unwrap();
            prop_assert!(restored == streams.replica.machine);
        }
    }
}

#[test]
fn the_state_hash_covers_contents() {
    let hash = |[value, body, field, consumer]: [&str; 4]| {
        let replica = Replica::with(&[("q", Default::default())]);
        let mut streams = Streams { replica, time_ms: 1000 };
        streams.replica.machine.apply_command(Command::Put(put("key", value))).result.unwrap();
        streams.replica.run("q", queues::send(body)).unwrap();
        for action in [create_group("g"), add(append(field)), read_group(consumer, 1)] {
            streams.run("s", action).unwrap();
        }
        streams.replica.machine.state_hash().unwrap()
    };
    for position in 0..4 {
        let mut changed = ["a"; 4];
        changed[position] = "b";
        assert_ne!(hash(changed), hash(["a"; 4]), "{changed:?}");
    }
}

#[test]
fn a_restored_stream_issues_no_id_of_the_lost_timeline() {
    let now_ms = timelines::NOW / 1000;
    for last_ms in [now_ms - 5, now_ms + 5_000] {
        let mut streams = Streams { time_ms: last_ms, ..Streams::new() };
        streams.add(append("v")).unwrap();
        streams.time_ms = now_ms - 1;

        let mut lost = Streams { replica: streams.replica.clone(), ..streams };
        let issued = (0..3).map(|_| lost.add(append("v")).unwrap()).max().unwrap();

        timelines::begin(&mut streams.replica, timelines::NOW);
        assert!(streams.add(append("v")).unwrap() > issued);
    }
}
