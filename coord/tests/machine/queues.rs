//! Queues: delivery, timeouts, FIFO order, dead letters, limits and snapshots.

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use quorate_coord::{
    machine::{Command, KvError, Machine, NEWEST_VERSION, Reply},
    pb::{
        command::{Author, MemberRecord, MembersChange, RaftMembers, Tick, members_change::Change},
        messaging::{
            Acknowledge, ChangeVisibility, Content, Empty, ExecuteRequest, ExecuteResponse, Failure, Label,
            ListQueues, Operation, QueueChange, QueueMessage, QueueOperation, QueueResult, QueueSettings,
            Receive, Redrive, Send, failure::Code, operation::Target, outcome::Result as Done,
            queue_operation::Action,
        },
    },
};
use quorate_core::StateMachine as _;

use crate::support::{bytes, entry, entry_at, snapshot};

#[derive(Clone)]
pub(crate) struct Replica {
    pub(crate) machine: Machine,
    pub(crate) author: Author,
    pub(crate) quota: u64,
}

impl Replica {
    pub(crate) fn new() -> Self {
        Self::with(&[])
    }

    pub(crate) fn with(queues: &[(&str, QueueSettings)]) -> Self {
        Self::at_version(NEWEST_VERSION, queues)
    }

    /// Applies a command as a release of the cluster's version has stored it.
    pub(crate) fn apply(&mut self, command: Command) -> Reply {
        self.machine.apply(&entry_at(self.machine.version(), command.encode()))
    }

    pub(crate) fn upgrade(&mut self, format: u32) {
        self.change_members(Change::Record(MemberRecord { id: 1, format, ..MemberRecord::default() }));
    }

    fn change_members(&mut self, change: Change) {
        let change = MembersChange { cluster: 1, change: Some(change), ..MembersChange::default() };
        self.apply(Command::Members(change)).result.unwrap();
    }

    pub(crate) fn at_version(version: u32, queues: &[(&str, QueueSettings)]) -> Self {
        let mut replica = Self { machine: Machine::new(), author: Author::default(), quota: u64::MAX };
        replica.change_members(Change::Raft(RaftMembers {
            voters: vec![1],
            next_id: 2,
            ..RaftMembers::default()
        }));
        replica.upgrade(version);
        for (name, settings) in queues {
            replica.run(name, create(settings.clone())).unwrap();
        }
        replica
    }

    pub(crate) fn execute(&mut self, request: ExecuteRequest) -> Result<ExecuteResponse, KvError> {
        let payload = Command::messaging(request, 1_000 + self.machine.now(), self.quota)
            .encode_as(self.author.clone());
        let entry = entry_at(self.machine.version(), payload);
        let mut follower = self.machine.clone();
        follower.apply_unheard(&entry);
        let reply = self.machine.apply(&entry);
        assert!(follower == self.machine, "the state depends on whether a caller waits");
        ExecuteResponse::try_from(Reply::try_from(bytes::Bytes::from(reply)).unwrap())
    }

    pub(crate) fn run(&mut self, queue: &str, action: Action) -> Result<QueueResult, Code> {
        let before = self.machine.clone();
        match self.execute(request([on(queue, action)])).unwrap().outcomes.pop().unwrap().result.unwrap() {
            Done::Queue(result) => Ok(result),
            Done::Failure(failure) => {
                assert!(before == self.machine, "{failure:?} changed the state");
                Err(failure.code())
            }
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn receive(&mut self, queue: &str, limit: u32, seconds: u32) -> Vec<QueueMessage> {
        self.run(queue, Action::Receive(Receive { limit, visibility_seconds: Some(seconds), attempt: 0 }))
            .unwrap()
            .messages
    }

    /// Returns the numbers of ready, in-flight and delayed messages.
    pub(crate) fn counts(&mut self, queue: &str) -> [u64; 3] {
        let info = self.run(queue, Action::Describe(Empty {})).unwrap().queues.remove(0);
        [info.ready, info.in_flight, info.delayed]
    }

    pub(crate) fn tick(&mut self, count: u64, ms: u64) {
        for _ in 0..count {
            let from = self.machine.now();
            self.apply(Command::Tick(Tick { from, to: from + ms })).result.unwrap();
        }
    }

    pub(crate) fn snapshot(&self) -> Vec<u8> {
        snapshot(&self.machine)
    }
}

pub(crate) fn request(operations: impl Into<Vec<Operation>>) -> ExecuteRequest {
    ExecuteRequest { operations: operations.into(), ..ExecuteRequest::default() }
}

pub(crate) fn on(queue: &str, action: Action) -> Operation {
    Operation { target: Some(Target::Queue(QueueOperation { queue: queue.into(), action: Some(action) })) }
}

pub(crate) fn update(create: Action) -> Action {
    let Action::Create(change) = create else { unreachable!() };
    Action::Update(change)
}

pub(crate) fn create(settings: QueueSettings) -> Action {
    Action::Create(QueueChange { settings: Some(settings), ..QueueChange::default() })
}

pub(crate) fn send(body: &str) -> Action {
    Action::Send(Send {
        content: Some(Content { body: bytes(body), ..Content::default() }),
        ..Send::default()
    })
}

/// Sends to the group named by the first letter of `body`, which is also the deduplication id.
pub(crate) fn ordered(body: &str) -> Action {
    let (group, deduplication_id) = (body[..1].into(), body.into());
    let content = Some(Content { body: bytes(body), group, deduplication_id, ..Content::default() });
    Action::Send(Send { content, ..Send::default() })
}

pub(crate) fn acknowledge(message: &QueueMessage) -> Action {
    Action::Acknowledge(Acknowledge { receipt: message.receipt.clone(), accept_earlier: false })
}

pub(crate) fn hide(message: &QueueMessage, seconds: u32) -> Action {
    Action::ChangeVisibility(ChangeVisibility { receipt: message.receipt.clone(), seconds })
}

pub(crate) fn plain() -> QueueSettings {
    QueueSettings::default()
}

pub(crate) fn dead_letters_to(queue: &str) -> QueueSettings {
    QueueSettings { dead_letter_queue: Some(queue.into()), max_receives: Some(2), ..plain() }
}

pub(crate) fn bodies(messages: &[QueueMessage]) -> String {
    let body = |message: &QueueMessage| message.content.as_ref().unwrap().body.escape_ascii().to_string();
    messages.iter().map(body).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_timeout_starts_at_the_second_tick_and_only_the_latest_receipt_counts() {
    let mut replica = Replica::with(&[("q", plain())]);
    assert!(!replica.machine.needs_ticks());
    let id = replica.run("q", send("a")).unwrap().messages.remove(0).id;
    let first = replica.receive("q", 1, 2).remove(0);
    assert!(replica.machine.needs_ticks());
    replica.tick(2, 1000);
    replica.tick(1, 1999);
    assert_eq!((replica.receive("q", 1, 2), replica.counts("q")), (vec![], [0, 1, 0]));
    replica.tick(1, 1);
    let second = replica.receive("q", 1, 2).remove(0);
    assert_eq!((&second.id, second.receive_count, second.first_received_ms), (&id, 2, 1000));
    assert_eq!(replica.run("q", acknowledge(&first)), Err(Code::StaleReceipt));
    assert_eq!(replica.run("q", hide(&first, 5)), Err(Code::StaleReceipt));
    replica.run("q", acknowledge(&second)).unwrap();
    assert_eq!(replica.run("q", acknowledge(&second)), Err(Code::StaleReceipt));
    assert!(!replica.machine.needs_ticks());
}

#[test]
fn messages_are_delayed_and_expire() {
    let settings = QueueSettings { delay_seconds: Some(3), retention_seconds: Some(60), ..plain() };
    let mut replica = Replica::with(&[("q", settings)]);
    replica.run("q", send("a")).unwrap();
    for (ticks, counts) in [(4, [0, 0, 1]), (1, [1, 0, 0]), (66, [1, 0, 0]), (1, [0, 0, 0])] {
        replica.tick(ticks, 1000);
        assert_eq!(replica.counts("q"), counts, "at {}", replica.machine.now());
    }
}

#[test]
fn a_message_is_kept_by_default_and_needs_no_ticks() {
    let mut replica = Replica::with(&[("q", plain())]);
    replica.run("q", send("a")).unwrap();
    assert!(!replica.machine.needs_ticks());
    replica.tick(30, 86_400_000);
    assert_eq!(replica.counts("q"), [1, 0, 0]);
}

#[test]
fn an_expired_message_becomes_a_dead_letter_or_is_counted() {
    let brief = |settings| QueueSettings { retention_seconds: Some(60), ..settings };
    // Entries from before version 7 replay as they were applied.
    for (version, dead_letters, counted) in [(6, 0, None), (7, 1, Some(("alone", 1)))] {
        let queues = [("dead", plain()), ("q", brief(dead_letters_to("dead"))), ("alone", brief(plain()))];
        let mut replica = Replica::at_version(version, &queues);
        let sent = ["q", "alone"].map(|queue| replica.run(queue, send("a")).unwrap().messages.remove(0));
        replica.tick(80, 1000);

        replica.machine = Machine::read_snapshot(&mut &replica.snapshot()[..]).unwrap();
        assert_eq!(["q", "alone", "dead"].map(|queue| replica.counts(queue)[0]), [0, 0, dead_letters]);
        assert_eq!(Vec::from_iter(replica.machine.expired_messages()), Vec::from_iter(counted));
        for letter in replica.receive("dead", 1, 30) {
            assert_eq!((&letter.id, &*letter.source), (&sent[0].id, "q"));
        }
    }
}

#[test]
fn a_queue_from_before_version_7_keeps_its_retention_period_and_reports_no_protection() {
    let mut replica = Replica::at_version(6, &[]);
    let label = |name: &str, value: &str| Label { name: name.into(), value: Some(value.into()) };
    let annotations = vec![label("FifoThroughputLimit", "perQueue"), label("Policy", "{}")];
    replica
        .run("q", Action::Create(QueueChange { annotations: annotations.clone(), ..QueueChange::default() }))
        .unwrap();
    let unlimited = update(create(QueueSettings { retention_seconds: Some(0), ..plain() }));
    assert_eq!(replica.run("q", unlimited.clone()), Err(Code::InvalidSetting));

    replica.upgrade(7);
    for (change, seconds) in [(create(plain()), 345_600), (unlimited, 0)] {
        replica.run("q", change).unwrap();
        let info = replica.run("q", Action::Describe(Empty {})).unwrap().queues.remove(0);
        assert_eq!(
            (info.settings.unwrap().retention_seconds(), &info.annotations[..]),
            (seconds, &annotations[..1])
        );
    }
}

#[test]
fn a_fifo_group_is_ordered_exclusive_and_deduplicated() {
    let mut replica = Replica::with(&[("q.fifo", plain())]);
    let sent =
        ["a1", "b1", "a2", "a3", "a1"].map(|body| replica.run("q.fifo", ordered(body)).unwrap().messages);
    assert_eq!(sent[0], sent[4]);
    let held = replica.receive("q.fifo", 2, 30);
    assert_eq!([bodies(&held), bodies(&replica.receive("q.fifo", 10, 30))], ["a1 a2", "b1"]);
    replica.run("q.fifo", hide(&held[1], 0)).unwrap();
    assert_eq!(replica.receive("q.fifo", 10, 30), [], "a1 is still in flight");
    replica.run("q.fifo", acknowledge(&held[0])).unwrap();
    assert_eq!(bodies(&replica.receive("q.fifo", 10, 30)), "a2 a3");
    replica.tick(301, 1000);
    assert_eq!(replica.run("q.fifo", ordered("a1")).unwrap().messages, sent[0]);
    replica.tick(1, 1000);
    assert_ne!(replica.run("q.fifo", ordered("a1")).unwrap().messages, sent[0]);
}

#[test]
fn a_dead_letter_keeps_its_id_and_can_be_redriven() {
    let mut replica = Replica::with(&[("dead", plain()), ("q", dead_letters_to("dead"))]);
    let id = replica.run("q", send("a")).unwrap().messages.remove(0).id;
    replica.receive("q", 1, 0);
    replica.receive("q", 1, 1);
    assert_eq!([replica.counts("q"), replica.counts("dead")], [[0, 1, 0], [0; 3]]);
    replica.tick(3, 1000);
    let dead = replica.receive("dead", 1, 0).remove(0);
    assert_eq!((replica.counts("q"), &dead.id, &*dead.source, dead.receive_count), ([0; 3], &id, "q", 3));
    assert_eq!(replica.run("dead", Action::Redrive(Redrive::default())).unwrap().moved, 1);
    let back = replica.receive("q", 1, 0).remove(0);
    assert_eq!((back.id, back.receive_count), (id, 1));
    replica.run("dead", Action::Remove(Empty {})).unwrap();
    replica.receive("q", 1, 0);
    assert_eq!(replica.counts("q"), [1, 0, 0], "without a dead-letter queue, the message stays");
}

#[test]
fn a_full_quota_refuses_only_growth() {
    let mut replica = Replica::with(&[("dead", plain()), ("q", dead_letters_to("dead"))]);
    replica.quota = 4_000;
    let body = "x".repeat(1000);
    let results = [(); 3].map(|()| replica.run("q", send(&body)).map(drop));
    assert_eq!(results, [Ok(()), Ok(()), Err(Code::NoSpace)]);
    replica.quota = 1;
    assert_eq!(replica.run("new", create(plain())), Err(Code::NoSpace));
    replica.machine.apply_command(Command::Put(crate::support::put("k", "v"))).result.unwrap();
    replica.receive("q", 2, 0);
    let held = replica.receive("q", 2, 30);
    replica.run("q", hide(&held[0], 0)).unwrap();
    replica.run("q", acknowledge(&held[1])).unwrap();
    assert_eq!([replica.counts("q"), replica.counts("dead")], [[0; 3], [1, 0, 0]]);
    replica.quota = 4_000;
    replica.run("q", send(&body)).unwrap();
}

#[test]
fn invalid_operations_are_refused() {
    let small = QueueSettings { max_message_bytes: Some(1024), ..plain() };
    let mut replica = Replica::with(&[("q", small.clone()), ("f.fifo", plain())]);
    let tags = (0..51).map(|n| Label { name: n.to_string(), value: Some(String::new()) }).collect();
    let receive =
        |limit, seconds| Action::Receive(Receive { limit, visibility_seconds: Some(seconds), attempt: 0 });
    for (queue, action, code) in [
        ("", create(plain()), Code::Invalid),
        ("a b", create(plain()), Code::Invalid),
        (".fifo", create(plain()), Code::Invalid),
        (&"x".repeat(81), create(plain()), Code::Invalid),
        ("q", create(QueueSettings { delay_seconds: Some(1), ..plain() }), Code::Exists),
        ("n", create(QueueSettings { delay_seconds: Some(901), ..plain() }), Code::InvalidSetting),
        ("n", create(QueueSettings { content_deduplication: Some(true), ..plain() }), Code::InvalidSetting),
        ("n", create(dead_letters_to("missing")), Code::InvalidSetting),
        ("n", create(dead_letters_to("f.fifo")), Code::InvalidSetting),
        ("q", Action::Update(QueueChange { tags, ..QueueChange::default() }), Code::Limit),
        ("n", send("a"), Code::NotFound),
        ("q", send(&"x".repeat(1025)), Code::TooLarge),
        ("q", ordered("a"), Code::Invalid),
        ("f.fifo", send("a"), Code::MissingGroup),
        ("q", receive(11, 1), Code::Invalid),
        ("q", receive(1, 43_201), Code::Invalid),
        (
            "q",
            Action::Acknowledge(Acknowledge { receipt: "1-0-0".into(), accept_earlier: false }),
            Code::InvalidReceipt,
        ),
    ] {
        assert_eq!(replica.run(queue, action.clone()), Err(code), "{queue:?} {action:?}");
    }
    replica.run("q", create(small)).unwrap();
}

#[test]
fn the_work_of_one_request_is_bounded() {
    let mut replica = Replica::with(&["a", "b", "c", "d", "e"].map(|name| (name, plain())));
    replica.run("a", send(&"x".repeat(1 << 20))).unwrap();
    let redrive = |from, to: &str| on(from, Action::Redrive(Redrive { destination: to.into(), limit: 1 }));
    let list = on("", Action::List(ListQueues::default()));
    for (pair, count) in [([redrive("a", "b"), redrive("b", "a")], 16), ([list.clone(), list], 4096)] {
        let response =
            replica.execute(request(Vec::from_iter(pair.into_iter().cycle().take(count)))).unwrap();
        assert_eq!(response.outcomes.last().unwrap().failure().map(Failure::code), Some(Code::TooLarge));
    }
}

#[test]
fn queues_are_listed_by_prefix_in_pages() {
    let mut replica =
        Replica::with(&[("a", plain()), ("b1", plain()), ("b2", dead_letters_to("a")), ("c", plain())]);
    for (prefix, after, limit, dead, expected) in [
        ("", "", 0, "", "a b1 b2 c"),
        ("b", "", 0, "", "b1 b2"),
        ("", "a", 2, "", "b1 b2"),
        ("b1", "b1", 0, "", ""),
        ("", "", 0, "a", "b2"),
    ] {
        let list = Action::List(ListQueues { after: after.into(), limit, dead_letter_queue: dead.into() });
        let names: Vec<_> = replica.run(prefix, list).unwrap().queues.into_iter().map(|it| it.name).collect();
        assert_eq!(names.join(" "), expected);
    }
}

#[test]
fn a_new_cluster_has_queues_from_its_first_entry() {
    let mut replica = Replica { machine: Machine::new(), ..Replica::new() };
    let first = Command::messaging(request([on("q", create(plain()))]), 0, u64::MAX);
    replica.machine.apply(&entry(first.encode())).result.unwrap();

    assert_eq!(replica.machine.version(), NEWEST_VERSION);
    assert_eq!(replica.counts("q"), [0, 0, 0]);
}

#[test]
fn a_stored_command_of_format_4_keeps_its_request_and_its_author() {
    use prost::Message as _;

    let request = request([on("q", send("a"))]);
    let author = Author { user: "ann".into(), ..Author::default() };
    let mut stored = vec![0x08, 4];
    prost::encoding::message::encode(30, &request, &mut stored);
    prost::encoding::message::encode(31, &author, &mut stored);
    prost::encoding::uint64::encode(32, &5, &mut stored);
    prost::encoding::uint64::encode(33, &(request.encoded_len() as u64), &mut stored);

    let quota = request.encoded_len() as u64;
    let decoded = Command::decode_with_author(stored.into()).unwrap();
    assert_eq!(decoded, (Command::messaging(request, 5, quota), Some(author)));
}

#[test]
fn the_hashes_cover_queues() {
    let (unused, used) = (Replica::new(), Replica::with(&[("q", plain())]));
    assert_ne!(unused.machine.state_hash(), used.machine.state_hash());
    assert_ne!(unused.machine.digest(), used.machine.digest());
}

#[test]
fn every_damaged_byte_of_a_snapshot_is_detected() {
    let mut replica = Replica::with(&[("q.fifo", plain())]);
    replica.run("q.fifo", ordered("a1")).unwrap();
    replica.receive("q.fifo", 1, 30);
    let snapshot = replica.snapshot();
    for at in 0..snapshot.len() {
        let mut damaged = snapshot.clone();
        damaged[at] ^= 1;
        assert!(Machine::read_snapshot(&mut &damaged[..]).is_err(), "byte {at}");
        assert!(Machine::read_snapshot(&mut &snapshot[..at]).is_err(), "cut at {at}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_snapshot_restores_the_exact_state(steps in vec((0_u8..10, 0_usize..4, 0_u32..3), 0..80)) {
        const NAMES: [&str; 4] = ["d", "d.fifo", "q", "q.fifo"];
        let settings = [plain(), plain(), dead_letters_to("d"), dead_letters_to("d.fifo")];
        let mut replica = Replica::with(&NAMES.into_iter().zip(settings).collect::<Vec<_>>());
        let mut held: [Vec<QueueMessage>; 4] = Default::default();
        for (step, (kind, at, n)) in steps.into_iter().enumerate() {
            let (name, body) = (NAMES[at], format!("{n}-{}", step / 2));
            let _outcome = match (kind, held[at].pop()) {
                (0..=2, _) => replica.run(name, if at % 2 == 1 { ordered(&body) } else { send(&body) }),
                (3, Some(message)) => replica.run(name, acknowledge(&message)),
                (4, Some(message)) => replica.run(name, hide(&message, n)),
                (6, _) if n > 0 => {
                    let attempt = u64::from(n);
                    replica.run(name, Action::Receive(Receive { limit: 2, visibility_seconds: Some(n), attempt }))
                }
                (5, _) => replica.run(name, Action::Redrive(Redrive::default())),
                _ => {
                    held[at].extend(replica.receive(name, 2, n));
                    replica.tick(u64::from(kind % 3), 700);
                    Ok(QueueResult::default())
                }
            };
            let restored = Machine::read_snapshot(&mut &replica.snapshot()[..]).unwrap();
            prop_assert!(restored == replica.machine);
            prop_assert_eq!(restored.state_hash(), replica.machine.state_hash());
        }
    }
}
