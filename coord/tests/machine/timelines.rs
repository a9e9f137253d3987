//! What a restore or a recovery changes: revisions, leases, locks, and the ids of messages.

use bytes::Bytes;
use quorate_coord::{
    machine::{Command, KvError, Machine, Response},
    pb::{
        command::{Beginning, LeaseRenewal, MembersChange, RaftMembers, members_change::Change},
        etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest},
        messaging::failure::Code,
    },
};
use quorate_core::StateMachine as _;

use crate::{
    queues::{Replica, acknowledge, plain, send},
    support::{all, bytes, put, snapshot},
};

pub(crate) const NOW: u64 = 1_800_000_000_000_000;

/// Gives the state to the cluster with the id `now`, at that time.
pub(crate) fn begin(replica: &mut Replica, now: u64) {
    let change = Some(Change::Raft(RaftMembers { voters: vec![1], next_id: 2, ..RaftMembers::default() }));
    let beginning = Some(Beginning { requested_at: now, now });
    let change = MembersChange { cluster: now, change, beginning, ..MembersChange::default() };
    replica.apply(Command::Members(change)).result.unwrap();

    let mut restored = Machine::new();
    restored.restore(&mut &snapshot(&replica.machine)[..]).unwrap();
    assert!(restored == replica.machine && restored.digest() == replica.machine.digest());
}

fn write(replica: &mut Replica, key: &str, lease: i64) -> Result<i64, KvError> {
    let reply = replica.apply(Command::Put(PutRequest { lease, ..put(key, "v") }));
    reply.result.map(|_| reply.revision)
}

fn grant(replica: &mut Replica, id: i64) -> Result<Response, KvError> {
    replica.apply(Command::LeaseGrant(LeaseGrantRequest { id, ttl: 10 })).result
}

fn keys(replica: &Replica) -> Vec<Bytes> {
    replica.machine.range(&all()).unwrap().kvs.into_iter().map(|kv| kv.key).collect()
}

#[test]
fn revisions_jump_and_only_the_skipped_ones_count_as_compacted() {
    let mut replica = Replica::new();
    write(&mut replica, "a", 0).unwrap();
    let last = write(&mut replica, "b", 0).unwrap();
    begin(&mut replica, NOW);
    let floor = NOW.cast_signed();
    assert_eq!(write(&mut replica, "c", 0), Ok(floor + 1));

    let machine = &replica.machine;
    let count_at = |revision| machine.range(&RangeRequest { revision, ..all() }).map(|found| found.count);
    assert_eq!([last - 1, last, floor, floor + 1].map(count_at), [Ok(1), Ok(2), Ok(2), Ok(3)]);
    assert_eq!([last + 1, floor - 1].map(count_at), [Err(KvError::Compacted), Err(KvError::Compacted)]);

    // A watch resumes after the last revision that its client has seen.
    let events_from = |revision| machine.history(&bytes("a"), &bytes("z"), revision).map(Iterator::count);
    assert_eq!([last, last + 1, floor].map(events_from), [Ok(2), Ok(1), Ok(1)]);
    assert_eq!(events_from(last + 2), Err(KvError::Compacted));
    assert_eq!(machine.compacted_after(last + 2), Some(floor));
    assert_eq!(machine.revision_before(2), last - 1);
}

#[test]
fn a_clock_that_is_behind_the_data_still_raises_the_revision() {
    let mut replica = Replica::new();
    begin(&mut replica, NOW);
    let before = write(&mut replica, "a", 0).unwrap();
    begin(&mut replica, NOW - 1);
    assert!(replica.machine.revision() >= before + 999_000_000);
}

#[test]
fn locks_go_at_once_and_leases_only_run_out() {
    let mut replica = Replica::new();
    grant(&mut replica, 0xab).unwrap();
    for key in ["job/ab", "service/abc"] {
        write(&mut replica, key, 0xab).unwrap();
    }
    write(&mut replica, "unleased/ab", 0).unwrap();
    replica.tick(80, 100);

    begin(&mut replica, NOW);
    assert_eq!(keys(&replica), ["service/abc", "unleased/ab"]);
    assert_eq!(write(&mut replica, "job/ab", 0xab), Err(KvError::LeaseNotFound));

    for _ in 0..9 {
        replica.apply(Command::LeaseRenew(LeaseRenewal { ids: vec![0xab] })).result.unwrap();
        replica.tick(10, 100);
    }
    assert_eq!(keys(&replica), ["service/abc", "unleased/ab"]);
    replica.tick(20, 100);
    assert_eq!(keys(&replica), ["unleased/ab"]);
}

#[test]
fn no_lease_is_granted_for_a_minute_or_until_the_operator_resumes() {
    let mut replica = Replica::new();
    begin(&mut replica, NOW);
    assert!(replica.machine.tick_interval_ms().is_some());

    let mut resumed = replica.clone();
    let resume =
        MembersChange { cluster: NOW, change: Some(Change::Resume(true)), ..MembersChange::default() };
    resumed.apply(Command::Members(resume)).result.unwrap();
    grant(&mut resumed, 1).unwrap();

    replica.tick(599, 100);
    assert_eq!(grant(&mut replica, 1), Err(KvError::LeasesPaused));
    replica.tick(1, 100);
    assert_eq!(replica.machine.tick_interval_ms(), None);
    grant(&mut replica, 1).unwrap();
}

#[test]
fn messages_get_new_ids() {
    let mut replica = Replica::with(&[("q", plain())]);
    replica.run("q", send("old")).unwrap();

    let mut lost = replica.clone();
    lost.run("q", send("lost")).unwrap();
    let issued = lost.receive("q", 2, 30);

    begin(&mut replica, NOW);
    replica.run("q", send("new")).unwrap();
    let received = replica.receive("q", 2, 30);
    assert!(received[1].sequence > NOW && issued[1].sequence < NOW);
    assert_eq!(replica.run("q", acknowledge(&issued[1])), Err(Code::StaleReceipt));
}
