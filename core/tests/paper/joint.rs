//! §6; diss. 4.3: arbitrary changes, by joint consensus.

use quorate_core::{
    Body, ChangeOp, HardState, Membership, MembershipChange, MembershipParts, NodeId, Outcome, RoleKind, Run,
    Term, Transition,
};

use crate::{common::*, support::*};

/// From nodes 1 to 3, to nodes 1, 4 and 5.
fn swap() -> MembershipChange {
    let ops = [ChangeOp::Remove, ChangeOp::Remove, ChangeOp::AddVoter, ChangeOp::AddVoter];
    let ops = ops.into_iter().zip([2, 3, 4, 5]).map(|(op, id)| op(NodeId(id)));
    MembershipChange::new(ops.collect())
}

/// Node 1 leads three nodes; two more wait.
fn before() -> Cluster {
    let mut cluster = led(3);
    for id in [4, 5] {
        cluster.start_as(id, Disk::default(), Membership::of_voters(ids(&[1, 2, 3])));
    }
    cluster
}

/// Node 1 leads both, until it is asked to leave the old one.
fn joint() -> Cluster {
    let mut cluster = before();
    let change = MembershipChange { transition: Transition::Explicit, ..swap() };
    cluster.change(1, 1, change).unwrap();
    cluster.run(1_000_000);
    cluster.wire.clear();
    cluster
}

/// Five nodes that are all in the middle of the change: it is in their logs, committed by none; nobody leads.
fn amidst() -> Cluster {
    let parts =
        MembershipParts { voters: ids(&[1, 4, 5]), outgoing: ids(&[1, 2, 3]), ..MembershipParts::default() };
    let joint = Membership::try_from(parts).unwrap();
    let mut cluster = impatient(5);
    for id in 1..=5 {
        let hard_state = HardState { term: Term(1), vote: None };
        let log = vec![Run::membership(Term(1), i(1), &joint)];
        cluster.start(id, Disk { hard_state, log, ..Disk::default() });
    }
    cluster
}

/// Node 1 leads them, in term 2.
fn led_amidst() -> Cluster {
    let mut cluster = amidst();
    cluster.fire(1);
    for voter in [2, 4] {
        cluster.receive(voter, 1, 2, voted(true)).unwrap();
    }
    assert_eq!(role(&cluster, 1), RoleKind::Leader);
    cluster
}

/// diss. 4.3: "Log entries are replicated to all servers in both configurations."
///
/// Mutation: joint-leader-sends-to-new-only
#[test]
fn replicates_to_both_configurations() {
    let mut cluster = led_amidst();
    let appends = on_wire(&cluster, is_append);
    assert_eq!(appends, [(1, 2), (1, 3), (1, 4), (1, 5)]);
    cluster.wire.clear();
    // Also from the leader that begins the change.
    let mut cluster = before();
    cluster.change(1, 1, swap()).unwrap();
    assert_eq!(on_wire(&cluster, is_append), [(1, 2), (1, 3), (1, 4), (1, 5)]);
}

/// diss. 4.3: "Any server from either configuration may serve as leader."
///
/// Mutation: outgoing-cannot-lead
#[test]
fn server_from_either_configuration_can_lead() {
    for leader in 1..=5 {
        let mut cluster = amidst();
        cluster.now = cluster.now.plus(3_000_000);
        cluster.fire(leader);
        cluster.deliver_unless(|_, _, message| is_append(&message.body));
        assert_eq!(role(&cluster, leader), RoleKind::Leader, "node {leader}");
    }
}

/// diss. 4.3: "Agreement (for elections …) requires majorities from both the old and new configurations."
///
/// Mutation: elected-by-the-new-alone
#[test]
fn election_needs_both_majorities() {
    for (of_one, of_the_other) in [([4, 5], 2), ([4, 5], 3), ([2, 3], 4), ([2, 3], 5)] {
        let mut cluster = amidst();
        cluster.fire(1);
        for voter in of_one {
            cluster.receive(voter, 1, 2, voted(true)).unwrap();
            assert_eq!(role(&cluster, 1), RoleKind::Candidate);
        }
        cluster.receive(of_the_other, 1, 2, voted(true)).unwrap();
        assert_eq!(role(&cluster, 1), RoleKind::Leader);
    }
}

/// diss. 4.3: "Agreement (for … entry commitment) requires majorities from both the old and new configurations."
///
/// Mutation: committed-by-the-new-alone
#[test]
fn commit_needs_both_majorities() {
    for (of_one, of_the_other) in [([4, 5], 2), ([2, 3], 4)] {
        let mut cluster = led_amidst();
        for peer in of_one {
            cluster.receive(peer, 1, 2, appended(2)).unwrap();
            assert_eq!(cluster.raft(1).commit(), i(0));
        }
        cluster.receive(of_the_other, 1, 2, appended(2)).unwrap();
        assert_eq!(cluster.raft(1).commit(), i(2));
    }
}

/// diss. 4.3: "Once Cold,new has been committed, neither Cold nor Cnew can make decisions without approval of the other … It is
/// now safe for a leader to create a log entry describing Cnew and replicate it to the cluster."
///
/// Mutation: joint-never-left
#[test]
fn the_new_membership_follows_the_joint_one() {
    let mut cluster = before();
    cluster.change(1, 1, swap()).unwrap();
    assert!(cluster.raft(1).membership().is_joint());
    cluster.run(1_000_000);
    let membership = cluster.raft(1).membership().clone();
    assert_eq!((membership.voters(), membership.is_joint()), (&ids(&[1, 4, 5])[..], false));
    let index = cluster.raft(1).status().membership_index;
    assert_eq!(outcome(&mut cluster, 1, 1), Some(Outcome::Changed { index }), "when that is committed");
    for id in [1, 4, 5] {
        assert_eq!((cluster.raft(id).membership(), cluster.raft(id).commit()), (&membership, index));
    }
}

/// The same: not before it has been committed.
///
/// Mutation: settled-before-committed
#[test]
fn a_joint_membership_is_not_left_before_it_is_committed() {
    let mut cluster = before();
    let now = term(&cluster, 1);
    cluster.propose(1, 1, b"x").unwrap();
    cluster.change(1, 2, swap()).unwrap();
    let index = index_of_last(&cluster, 1);
    cluster.wire.clear();
    for peer in [2, 4] {
        cluster.receive(peer, 1, now, appended(index.0 - 1)).unwrap();
    }
    assert_eq!((cluster.raft(1).commit(), index_of_last(&cluster, 1)), (index.prev(), index));
    for peer in [2, 4] {
        cluster.receive(peer, 1, now, appended(index.0)).unwrap();
    }
    assert_eq!((cluster.raft(1).commit(), index_of_last(&cluster, 1)), (index, index.next()));
}

/// The same, with an explicit transition: the membership stays joint until the caller asks to leave it.
///
/// Mutation: held-joint-left
#[test]
fn explicit_joint_membership_is_left_only_on_request() {
    let mut cluster = before();
    let change = MembershipChange { transition: Transition::Explicit, ..swap() };
    cluster.change(1, 1, change).unwrap();
    cluster.run(1_000_000);
    assert!(cluster.raft(1).membership().is_joint());
    assert!(matches!(outcome(&mut cluster, 1, 1), Some(Outcome::Changed { .. })));
    cluster.change(1, 2, MembershipChange::leave()).unwrap();
    cluster.run(1_000_000);
    assert!(!cluster.raft(1).membership().is_joint());
}

/// §6: "If the leader crashes, a new leader may be chosen under either Cold or Cold,new, depending on whether the
/// winning candidate has received Cold,new": a leader that has it completes the change.
///
/// Mutation: next-leader-does-not-leave
#[test]
fn next_leader_completes_a_joint_change() {
    let mut cluster = led_amidst();
    cluster.run(1_000_000);
    assert_eq!(cluster.raft(1).membership().voters(), ids(&[1, 4, 5]));
    assert!(!cluster.raft(1).membership().is_joint());
    assert_eq!(cluster.raft(4).commit(), index_of_last(&cluster, 1));
}

/// §6: "in the case of the leader not being part of the new configuration … the leader steps down (returns to follower
/// state) once it has committed the Cnew log entry": it first completes the joint change.
///
/// Mutation: removed-leader-stays
#[test]
fn outgoing_leader_steps_down_after_committing_the_new_membership() {
    let mut cluster = amidst();
    cluster.fire(2);
    cluster.deliver_unless(|_, _, message| message.body == Body::TimeoutNow);
    assert_eq!(terms_led(&mut cluster, 2), [2]);
    assert_eq!(
        (role(&cluster, 2), cluster.raft(2).commit()),
        (RoleKind::Follower, index_of_last(&cluster, 2))
    );
    assert!(!cluster.raft(2).membership().is_joint());
}

/// diss. 4.3: "Agreement … requires majorities from both the old and new configurations": this includes the leadership
/// check that a read depends on (6.4).
///
/// Mutation: read-by-the-new-alone
#[test]
fn read_needs_both_majorities() {
    let mut cluster = joint();
    let now = term(&cluster, 1);
    cluster.step(1, quorate_core::Input::read(quorate_core::Token(9))).unwrap();
    let round = |message: &quorate_core::Message| match message.body {
        Body::Heartbeat { round, .. } => round,
        _ => 0,
    };
    let round = cluster.wire.iter().map(|(_, _, message)| round(message)).max().unwrap();
    for peer in [4, 5] {
        cluster.receive(peer, 1, now, Body::HeartbeatReply { round, asleep: false }).unwrap();
        assert_eq!(outcome(&mut cluster, 1, 9), None);
    }
    cluster.receive(2, 1, now, Body::HeartbeatReply { round, asleep: false }).unwrap();
    assert!(matches!(outcome(&mut cluster, 1, 9), Some(Outcome::Read { .. })));
}

/// The same for a follower read: node 4 and the leader are a majority of nodes 1, 4 and 5, but not of nodes 1 to 3.
///
/// Mutation: question-by-the-new-alone
#[test]
fn follower_read_needs_both_majorities() {
    let mut cluster = joint();
    let heartbeats = |_, _, message: &quorate_core::Message| matches!(message.body, Body::Heartbeat { .. });
    cluster.step(4, quorate_core::Input::read(quorate_core::Token(9))).unwrap();
    cluster.deliver_unless(heartbeats);
    assert_eq!(outcome(&mut cluster, 4, 9), None);
    cluster.run(1_000_000);
    assert!(matches!(outcome(&mut cluster, 4, 9), Some(Outcome::Read { .. })));
}
