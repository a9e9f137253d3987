//! Member state: it follows Raft's membership, records pending changes, and decides which commands take
//! effect.

use bytes::Bytes;
use proptest::{collection::vec, prelude::*};
use prost::Message as _;
use quorate_coord::{
    machine::{Command, KvError, Machine, NEWEST_VERSION, OLDEST_VERSION, Response},
    pb::command::{
        self, CommandError, LeaseRenewal, MemberRecord, MembersChange, MembersReply, MembershipWish,
        RaftMembers, Tick, WishEnded, command::Op, members_change::Change, membership_wish::Kind,
    },
    pb::etcdserverpb::{LeaseGrantRequest, PutRequest},
};
use quorate_core::{
    ChangeOp, Entry, EntryKind, Index, LogId, Membership, MembershipChange, NodeId, StateMachine as _, Term,
};

use crate::{
    queues::Replica,
    support::{put, snapshot},
};

const CLUSTER: u64 = 0xc1;

/// A log, and the machine that it is applied to.
struct Log {
    machine: Machine,
    last: u64,
    raft: Membership,
}

impl Log {
    /// Begins as every log does: with who there is.
    fn of(voters: u64) -> Self {
        let raft = Membership::of_voters((1..=voters).map(NodeId));
        let mut log = Self { machine: Machine::of_release(NEWEST_VERSION + 9), last: 0, raft };
        log.commit_membership();
        log
    }

    /// The same, and the leader has said whose members these are.
    fn told(voters: u64) -> Self {
        let mut log = Self::of(voters);
        log.change(log.tell()).unwrap();
        log
    }

    fn commit_membership(&mut self) {
        self.last += 1;
        self.machine.membership(LogId::new(Term(1), Index(self.last)), &self.raft);
    }

    fn raft(&mut self, ops: &[ChangeOp]) {
        self.raft = self.raft.change(&MembershipChange::new(ops.to_vec())).unwrap();
        self.commit_membership();
        if self.raft.is_joint() {
            self.raft = self.raft.left();
            self.commit_membership();
        }
    }

    fn tell(&self) -> Change {
        Change::Raft(RaftMembers::of(Index(self.last), &self.raft))
    }

    fn change(&mut self, change: Change) -> Result<MembersReply, KvError> {
        self.change_in(CLUSTER, 0, change)
    }

    fn change_in(&mut self, cluster: u64, term: u64, change: Change) -> Result<MembersReply, KvError> {
        let command = Command::Members(MembersChange {
            cluster,
            term,
            change: Some(change),
            ..MembersChange::default()
        });
        self.last += 1;
        let id = LogId::new(Term(1), Index(self.last));
        let reply = self.machine.apply(&Entry { id, kind: EntryKind::Command, payload: command.encode() });
        match reply.result? {
            Response::Members(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    fn wish(&mut self, kind: Kind, id: u64, urls: &[&str]) -> Result<MembersReply, KvError> {
        let peer_urls = urls.iter().map(ToString::to_string).collect();
        self.change(Change::Wish(MembershipWish { number: 0, kind: kind.into(), id, peer_urls }))
    }

    fn ids(&self) -> Vec<u64> {
        self.machine.members().members.iter().map(|member| member.id).collect()
    }

    fn ended(&self) -> Vec<WishEnded> {
        self.machine.members().ended.clone()
    }
}

fn record(id: u64, peer: &str, format: u32) -> MemberRecord {
    let peer_urls = if peer.is_empty() { vec![] } else { vec![peer.to_owned()] };
    MemberRecord { id, name: format!("n{id}"), peer_urls, client_urls: vec![], format }
}

#[test]
fn the_member_list_follows_raft_and_keeps_member_records() {
    let mut log = Log::of(3);
    assert_eq!(log.ids(), [1, 2, 3]);
    assert_eq!(log.change(Change::Record(record(2, "quic://b:1", 2))), Err(KvError::MembersBusy));
    log.change(log.tell()).unwrap();
    log.change(Change::Record(record(2, "quic://b:1", 2))).unwrap();
    assert_eq!(log.change(Change::Record(record(4, "quic://d:1", 2))), Err(KvError::MemberNotFound));
    log.raft(&[ChangeOp::Remove(NodeId(1)), ChangeOp::AddVoter(NodeId(4))]);
    assert_eq!(log.ids(), [2, 3, 4]);
    let members = log.machine.members();
    assert_eq!(members.members[0], record(2, "quic://b:1", 2));
    assert_eq!((members.cluster, members.next_id), (CLUSTER, 5));
}

#[test]
fn a_members_own_record_overrides_reports_from_others() {
    let mut log = Log::told(2);
    let of = |log: &Log, id: usize| log.machine.members().members[id - 1].clone();
    log.change(Change::Hearsay(record(2, "quic://old:1", 9))).unwrap();
    assert_eq!(of(&log, 2), MemberRecord { name: String::new(), format: 0, ..record(2, "quic://old:1", 0) });
    log.change(Change::Record(record(2, "quic://new:1", 2))).unwrap();
    log.change(Change::Hearsay(record(2, "quic://old:1", 9))).unwrap();
    assert_eq!(of(&log, 2), record(2, "quic://new:1", 2));
    // One that says it for the first time is another one.
    assert_eq!(log.change(Change::First(record(2, "quic://new:1", 2))), Err(KvError::MemberExists));
    log.change(Change::First(record(1, "", 2))).unwrap();
    // It doesn't know where it is reached, or spells it otherwise.
    for same in ["", "http://new:1"] {
        log.change(Change::Record(record(2, same, 2))).unwrap();
        assert_eq!(of(&log, 2).peer_urls, ["quic://new:1"]);
    }
    log.change(Change::Moved(record(1, "quic://a:1", 0))).unwrap();
    assert_eq!(of(&log, 1).peer_urls, ["quic://a:1"]);
    assert_eq!(log.change(Change::Moved(record(1, "https://new:1", 0))), Err(KvError::PeerUrlExists));
    assert_eq!(log.change(Change::Moved(record(1, "", 0))), Err(KvError::BadMemberUrls));
    assert_eq!(log.change(Change::Moved(record(7, "quic://g:1", 0))), Err(KvError::MemberNotFound));
    assert_eq!(of(&log, 1).peer_urls, ["quic://a:1"]);
}

#[test]
fn a_membership_request_completes_when_raft_commits_it() {
    let mut log = Log::told(3);
    let added = log.wish(Kind::Add, 0, &["quic://d:1"]).unwrap();
    assert_eq!(added, MembersReply { number: 1, id: 4 });
    assert_eq!((log.ids(), log.ended()), (vec![1, 2, 3], vec![]));
    // One at a time; what can't be is said at once all the same.
    assert_eq!(log.wish(Kind::Remove, 1, &[]), Err(KvError::MembersBusy));
    assert_eq!(log.wish(Kind::Remove, 9, &[]), Err(KvError::MemberNotFound));
    // Something else is committed in between.
    log.raft(&[ChangeOp::Demote(NodeId(3))]);
    assert!(log.machine.members().wish.is_some());
    log.raft(&[ChangeOp::Join(NodeId(4))]);
    assert_eq!(log.machine.members().wish, None);
    assert_eq!(log.ended(), [WishEnded { number: 1, ..WishEnded::default() }]);
    assert_eq!(log.machine.members().members[3].peer_urls, ["quic://d:1"]);

    assert_eq!(log.wish(Kind::Promote, 4, &[]).unwrap().number, 2);
    log.raft(&[ChangeOp::Promote(NodeId(4))]);
    assert_eq!(log.wish(Kind::Remove, 1, &[]).unwrap().number, 3);
    log.raft(&[ChangeOp::Remove(NodeId(1))]);
    assert_eq!((log.ids(), log.ended().len()), (vec![2, 3, 4], 3));
    assert_eq!(log.wish(Kind::Promote, 1, &[]), Err(KvError::MemberNotFound));
    assert_eq!(log.wish(Kind::Add, 0, &["http://d:1"]), Err(KvError::PeerUrlExists));
    assert_eq!(log.wish(Kind::Add, 0, &[]), Err(KvError::BadMemberUrls));
}

#[test]
fn a_refusal_needs_the_current_term_and_consumes_the_member_id() {
    let mut log = Log::told(3);
    let added = log.wish(Kind::AddLearner, 0, &["quic://d:1"]).unwrap();
    let refused = |number| {
        let CommandError { code, detail, auth: _ } = KvError::TooManyLearners.to_wire();
        Change::Refused(WishEnded { number, code, detail })
    };
    assert!(matches!(log.change_in(CLUSTER, 7, refused(added.number)), Err(KvError::BadCommand(_))));
    log.change_in(CLUSTER, 1, refused(added.number + 1)).unwrap();
    assert!(log.machine.members().wish.is_some());
    log.change_in(CLUSTER, 1, refused(added.number)).unwrap();
    assert_eq!(log.machine.members().wish, None);
    assert_eq!(log.ended()[0].code, KvError::TooManyLearners.to_wire().code);
    assert_eq!(log.wish(Kind::Add, 0, &["quic://d:1"]).unwrap(), MembersReply { number: 2, id: 5 });
}

#[test]
fn only_recent_membership_outcomes_are_kept() {
    let mut log = Log::told(1);
    for n in 0..40 {
        log.wish(Kind::AddLearner, 0, &["quic://b:1"]).unwrap();
        log.raft(&[ChangeOp::AddLearner(NodeId(n + 2))]);
        log.wish(Kind::Remove, n + 2, &[]).unwrap();
        log.raft(&[ChangeOp::Remove(NodeId(n + 2))]);
    }
    let numbers: Vec<u64> = log.ended().iter().map(|ended| ended.number).collect();
    assert_eq!(numbers, (65..=80).collect::<Vec<_>>());
}

#[test]
fn the_members_of_another_cluster_are_forgotten() {
    let mut log = Log::told(3);
    for id in 1..=3 {
        log.change(Change::Record(record(id, &format!("quic://{id}:1"), 9))).unwrap();
    }
    log.wish(Kind::Remove, 3, &[]).unwrap();
    assert_eq!(log.machine.version(), 9);
    // A backup was restored: the log goes on, with other members, and none of them is told of.
    log.raft = Membership::of_voters([1, 2].map(NodeId));
    assert_eq!(log.change_in(9, 0, Change::Record(record(1, "quic://x:1", 2))), Err(KvError::MembersBusy));
    log.change_in(9, 0, log.tell()).unwrap();
    let members = log.machine.members();
    assert_eq!((members.cluster, members.next_id, members.wish.as_ref()), (9, 3, None));
    let known: Vec<MemberRecord> = [1, 2].map(|id| MemberRecord { id, ..MemberRecord::default() }).into();
    assert_eq!(members.members, known);
    assert_eq!(log.machine.version(), 9, "the state may have what needs it");
}

#[test]
fn a_stale_membership_report_is_ignored() {
    let mut log = Log::told(3);
    let late = log.tell();
    log.raft(&[ChangeOp::Remove(NodeId(3))]);
    log.change(late).unwrap();
    assert_eq!(log.ids(), [1, 2]);
}

#[test]
fn the_cluster_version_is_the_minimum_and_never_decreases() {
    let mut log = Log::told(2);
    let tell = |log: &mut Log, id, format| {
        log.change(Change::Record(record(id, "", format))).unwrap();
        log.machine.version()
    };
    assert_eq!(log.machine.version(), OLDEST_VERSION);
    assert_eq!(tell(&mut log, 1, 10), OLDEST_VERSION, "the other one has said nothing yet");
    assert_eq!(tell(&mut log, 2, 9), 9);
    assert_eq!(tell(&mut log, 2, 7), 9);
    assert_eq!(tell(&mut log, 2, 12), 10);
    log.raft(&[ChangeOp::AddLearner(NodeId(3))]);
    assert_eq!(tell(&mut log, 1, 12), 10, "the new one has said nothing yet");
    // Who leaves holds nobody up any more.
    log.raft(&[ChangeOp::Remove(NodeId(3))]);
    assert_eq!(log.machine.version(), 12);
}

#[test]
fn an_absent_standby_holds_up_no_version_and_survives_a_snapshot() {
    const STAND_BY: i32 = 6;
    const ABSENT: i32 = 7;
    let mut log = Log::told(2);
    for id in [1, 2] {
        log.change(Change::Record(record(id, "", 8))).unwrap();
    }
    log.raft(&[ChangeOp::AddLearner(NodeId(3))]);
    for id in [1, 2] {
        log.change(Change::Record(record(id, "", 9))).unwrap();
    }

    for (kind, version) in [(STAND_BY, 8), (ABSENT, 9)] {
        log.change(Change::Wish(MembershipWish { kind, id: 3, ..MembershipWish::default() })).unwrap();
        assert_eq!(log.machine.version(), version);
        let mut restored = Machine::of_release(9);
        restored.restore(&mut &snapshot(&log.machine)[..]).unwrap();
        assert_eq!(restored, log.machine);
    }
}

/// Returns a cluster of this version in which leases 1 to 1,200, with one key each, have just expired.
fn after_mass_expiry(version: u32) -> Machine {
    let mut replica = Replica::at_version(version, &[]);
    for id in 1..=1_200 {
        replica.apply(Command::LeaseGrant(LeaseGrantRequest { id, ttl: 2 }));
        replica.apply(Command::Put(PutRequest { lease: id, ..put(&id.to_string(), "") }));
    }
    for (from, to) in [(0, 1), (1, 2), (2, 2_002)] {
        replica.apply(Command::Tick(Tick { from, to }));
    }
    replica.machine
}

#[test]
fn before_version_3_one_tick_ends_every_expired_lease() {
    let machine = after_mass_expiry(2);
    assert_eq!((machine.lease_count(), machine.revision()), (0, 2_401));
}

#[test]
fn from_version_3_leases_end_in_steps_that_survive_a_snapshot() {
    let mut machine = after_mass_expiry(3);
    assert_eq!(machine.leases(), Vec::from_iter(501..=1_200));
    assert_eq!(machine.lease(501).unwrap().remaining, 0);
    let mut restored = Machine::read_snapshot(&mut &snapshot(&machine)[..]).unwrap();
    for replica in [&mut machine, &mut restored] {
        // An overdue lease still has its keys, so its holder may keep it.
        replica.apply_command(Command::LeaseRenew(LeaseRenewal { ids: vec![600] }));
        for left in [200, 1, 1] {
            replica.apply_command(Command::Tick(Tick::default()));
            assert_eq!((replica.lease_count(), replica.now()), (left, 2_002));
        }
        assert_eq!((replica.leases(), replica.revision()), (vec![600], 2_400));
    }
    assert_eq!(machine, restored);
}

/// A write of a format that only later releases know.
fn write(format: u32, n: u32) -> Bytes {
    let op = Some(Op::Put(put(&format!("{}", n % 7), &n.to_string())));
    command::Command { version: format, op, ..Default::default() }.encode_to_vec().into()
}

proptest! {
    /// During a rolling upgrade, nodes of both releases have equal states and replies after every entry.
    #[test]
    fn replicas_of_two_releases_never_differ(steps in vec((0_u32..6, 1_u64..=3, any::<u32>()), 0..60)) {
        let raft = Membership::of_voters((1..=3).map(NodeId));
        let next = OLDEST_VERSION + 1;
        // A node of the older release is started anew as the newer one when it has to be.
        let mut replicas = [Machine::of_release(next), Machine::of_release(OLDEST_VERSION), Machine::of_release(OLDEST_VERSION)];
        let mut knows = [next, OLDEST_VERSION, OLDEST_VERSION];
        let begin = LogId::new(Term(1), Index(1));
        replicas.iter_mut().for_each(|replica| replica.membership(begin, &raft));
        let told = Change::Raft(RaftMembers::of(Index(1), &raft));
        let members = |change| {
            Command::Members(MembersChange { cluster: CLUSTER, term: 0, change: Some(change), ..MembersChange::default() }).encode()
        };
        let mut log = vec![members(told)];
        for (what, node, n) in steps {
            let id = node as usize - 1;
            match what {
                0 => {
                    // Upgraded: it comes back from a snapshot.
                    let state = snapshot(&replicas[id]);
                    replicas[id] = Machine::of_release(next);
                    replicas[id].restore(&mut &state[..]).unwrap();
                    knows[id] = next;
                    log.push(members(Change::Record(record(node, "", next))));
                }
                1 => log.push(members(Change::Record(record(node, "", knows[id])))),
                2 | 3 => log.push(write(next, n)),
                _ => log.push(write(OLDEST_VERSION, n)),
            }
            for payload in log.drain(..) {
                let id = LogId::new(Term(1), Index(2));
                let entry = Entry { id, kind: EntryKind::Command, payload };
                let replies = replicas.each_mut().map(|replica| replica.apply(&entry));
                prop_assert_eq!(&replies[0], &replies[1]);
                prop_assert_eq!(&replies[0], &replies[2]);
                for replica in &mut replicas {
                    replica.flush().unwrap();
                }
                prop_assert_eq!(&replicas[0], &replicas[1]);
                prop_assert_eq!(&replicas[0], &replicas[2]);
                let digests = replicas.each_ref().map(|replica| (replica.digest(), replica.state_hash()));
                prop_assert!(digests[0] == digests[1] && digests[0] == digests[2]);
            }
        }
    }
}

#[test]
fn a_newer_command_applies_once_all_members_support_it() {
    let mut log = Log::told(1);
    let apply = |log: &mut Log, n| {
        let id = LogId::new(Term(1), Index(9));
        log.machine.apply(&Entry { id, kind: EntryKind::Command, payload: write(8, n) }).result
    };
    let refused = "a command of format 8 can't be applied: all members know 1 to 7";
    assert_eq!(apply(&mut log, 1), Err(KvError::BadCommand(refused.into())), "though it knows the format");
    log.change(Change::Record(record(1, "", 8))).unwrap();
    assert!(apply(&mut log, 1).is_ok());
}

#[test]
fn an_older_release_stops_at_an_unsupported_cluster_version() {
    let mut log = Log { machine: Machine::new(), ..Log::of(1) };
    log.commit_membership();
    log.change(log.tell()).unwrap();
    log.change(Change::Record(record(1, "", 9))).unwrap();
    let why = log.machine.flush().unwrap_err().to_string();
    assert_eq!(log.machine.apply_error().unwrap().to_string(), why);
    assert!(
        why.starts_with(&format!(
            "the cluster is at version 9, but this release supports versions up to {NEWEST_VERSION}"
        )),
        "{why}"
    );
    let state = snapshot(&log.machine);
    assert!(Machine::new().restore(&mut &state[..]).is_err());
    Machine::of_release(9).restore(&mut &state[..]).unwrap();
}
