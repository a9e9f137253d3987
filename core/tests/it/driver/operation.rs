//! Elections, writes, reads and membership changes.

use quorate_core::{
    ChangeOp, Event, GroupId, Instant, MembershipChange, NodeId, Outcome, Rejected, Resource, RoleKind,
    Store,
    driver::{Error, Input},
};

use super::cluster::{Answer, Cluster, Lane, MS, SECOND};

pub(super) fn change(op: ChangeOp) -> impl FnOnce(quorate_core::Token) -> Input {
    move |token| Input::ChangeMembership { token, change: MembershipChange::new(vec![op]) }
}

#[test]
fn a_leader_is_elected_as_soon_as_a_quorum_is_reachable() {
    let mut cluster = Cluster::stopped(3, 0);
    cluster.start(3);
    cluster.run_for(300 * MS);
    cluster.start(2);

    let took = cluster.run_until("a leader is elected", |cluster| cluster.leader().is_some());
    assert!(took < 5 * MS, "{took} µs");
}

#[test]
fn a_follower_names_the_leader_and_serves_reads() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.propose(2, 1), Err(Rejected::NotLeader { leader: Some(NodeId(1)) }));

    cluster.commit(1);
    let read = cluster.request(2, Input::read).unwrap();
    assert_eq!(cluster.answer(read), Answer::Read(vec![0, 1]));
}

#[test]
fn a_read_waits_for_a_state_machine_that_is_behind() {
    let mut cluster = Cluster::tuned(|options| options.config.max_reads = 2);
    cluster.stalled.insert((2, Lane::Apply));
    cluster.commit(1);

    let reads = [(); 2].map(|()| {
        let read = cluster.request(2, Input::read).unwrap();
        cluster.run_for(SECOND);
        read
    });
    assert!(reads.iter().all(|read| !cluster.answers.contains_key(read)));
    assert_eq!(
        cluster.request(2, Input::read),
        Err(Rejected::Overloaded { what: Resource::Reads, bound: 2 })
    );

    cluster.stalled.clear();
    assert_eq!(reads.map(|read| cluster.answer(read)), [(); 2].map(|()| Answer::Read(vec![0, 1])));
}

#[test]
fn writes_that_arrive_during_a_commit_share_the_next() {
    let mut cluster = Cluster::new();
    let store = cluster.nodes[&1].store.clone();
    let commits = store.commits();
    let writes = store.writes();

    let tokens: Vec<_> = (1..=100).map(|number| cluster.propose(1, number).unwrap()).collect();
    assert_eq!(cluster.answer(tokens[99]), Answer::Applied(101));
    assert_eq!((store.commits() - commits, store.writes() - writes), (2, 100));
}

#[test]
fn an_idle_node_stores_its_commit_index_and_settles_once() {
    let mut cluster = Cluster::new();
    cluster.commit(1);
    cluster.run_for(100 * MS);
    for id in 1..=3 {
        assert_eq!(cluster.nodes[&id].store.commit_hint(GroupId(0)), cluster.raft(1).commit(), "node {id}");
    }

    let settled = cluster.nodes[&2].store.settled();
    cluster.run_for(60 * SECOND);
    assert_eq!(cluster.nodes[&2].store.settled(), settled);
}

#[test]
fn a_leader_whose_process_ends_is_replaced_at_once() {
    for (reports_losses, expected) in [(true, 0..20 * MS), (false, 800 * MS..3 * SECOND)] {
        let mut cluster = Cluster::new();
        cluster.reports_losses = reports_losses;
        cluster.kill(1);

        let killed = cluster.now;
        cluster.commit(1);
        assert!(expected.contains(&(cluster.now - killed)), "{} µs", cluster.now - killed);
    }
}

#[test]
fn a_false_report_of_an_ended_leader_deposes_nobody() {
    let mut cluster = Cluster::new();
    let term = cluster.raft(1).term();
    cluster.step(2, Input::ConnectionRefused { peer: NodeId(1) });
    cluster.run_for(5 * SECOND);

    assert_eq!((cluster.leader(), cluster.raft(1).term()), (Some(1), term));
    assert_eq!(cluster.raft(2).leader(), Some(NodeId(1)));
}

#[test]
fn a_paused_leader_reads_its_packets_before_it_checks_its_quorum() {
    let mut cluster = Cluster::new();
    let (_, _, reply) = cluster.sent.iter().rfind(|(from, to, _)| (*from, *to) == (2, 1)).cloned().unwrap();

    // The loop polls first, and only then finds the packet in its socket.
    cluster.now += 1500 * MS;
    cluster.drain(1);
    cluster.step(1, Input::Receive(reply));
    cluster.now = cluster.process(1).driver.deadline().unwrap().0;
    cluster.drain(1);
    assert_eq!(cluster.raft(1).role(), RoleKind::Leader);
}

#[test]
fn a_leader_whose_store_stalls_hands_over() {
    let mut cluster = Cluster::new();
    cluster.stalled.insert((1, Lane::Store));
    let requests = cluster.answers.len();
    cluster.propose(1, 1).unwrap();

    let took = cluster.run_until("another node leads", |cluster| cluster.leader().is_some_and(|id| id != 1));
    assert!((SECOND..1300 * MS).contains(&took), "{took} µs");
    assert!(cluster.nodes[&1].warnings[0].ends_with("because this node's store has stalled"));

    cluster.stalled.clear();
    cluster.commit(2);
    cluster.run_for(SECOND);
    assert_eq!(cluster.answers.len(), requests + 2, "the driver's own transfer is not reported");
}

#[test]
fn a_failed_store_stops_its_node_and_ends_its_requests() {
    let mut cluster = Cluster::new();
    cluster.isolated.insert(1);
    cluster.nodes[&1].store.fail("the disk is full");
    let token = cluster.propose(1, 1).unwrap();

    assert_eq!(cluster.answer(token), Answer::Other(Outcome::Unknown));
    let error = cluster.nodes[&1].stopped.as_ref().unwrap();
    assert!(matches!(error, Error::Store(_)) && error.to_string().contains("the disk is full"), "{error}");
    cluster.commit(2);
}

#[test]
fn a_member_is_added_and_another_removed() {
    let mut cluster = Cluster::new();
    cluster.create(4, &[1, 2, 3]);
    cluster.start(4);
    cluster.request(1, change(ChangeOp::Join(NodeId(4)))).unwrap();
    cluster.run_until("node 4 votes", |cluster| cluster.raft(4).membership().is_voter(NodeId(4)));
    cluster.run_for(10 * MS);

    let removal = cluster.request(1, change(ChangeOp::Remove(NodeId(1)))).unwrap();
    assert!(matches!(cluster.answer(removal), Answer::Other(Outcome::Changed { .. })));
    cluster.kill(1);
    cluster.kill(2);
    cluster.commit(1);
    cluster.run_for(SECOND);
    assert_eq!([cluster.list(3), cluster.list(4)], [[0, 1]; 2]);

    // Nobody keeps dialing a node that has left.
    cluster.sent.clear();
    cluster.run_for(10 * SECOND);
    assert!(cluster.sent.iter().all(|(_, to, _)| *to != 1));
}

#[test]
fn leadership_is_transferred_on_request() {
    let mut cluster = Cluster::new();
    let token = cluster.request(1, |token| Input::TransferLeadership { token, to: Some(NodeId(3)) }).unwrap();
    assert_eq!(cluster.answer(token), Answer::Other(Outcome::Transferred { to: NodeId(3) }));

    let term = cluster.raft(3).term();
    assert!(cluster.nodes[&3].events.contains(&Event::Leader { term, leader: Some(NodeId(3)) }));
}

#[test]
fn a_clock_that_goes_backwards_does_not_make_the_loop_spin() {
    let mut cluster = Cluster::new();
    let driver = &mut cluster.process(1).driver;
    for now in [3 * SECOND, SECOND, 0, u64::MAX - 1, u64::MAX, 5] {
        assert!(std::iter::from_fn(|| driver.poll(Instant(now))).take(100).count() < 100, "at {now}");
    }
}
