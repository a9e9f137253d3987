//! A node whose store was wiped, or replaced by an older copy.

use quorate_core::{
    NodeId, Store,
    driver::{Error, Input, Packet, StateMismatch},
};

use super::cluster::{Cluster, Lane, MS, SECOND};

/// Starts node 3, which must take no part in Raft, stop, and never start again.
#[track_caller]
fn assert_fenced(cluster: &mut Cluster) {
    cluster.run_for(10 * MS);
    cluster.sent.clear();
    cluster.start(3);
    cluster.run_until("node 3 stops", |cluster| cluster.nodes[&3].stopped.is_some());
    assert!(cluster.sent.iter().all(|(from, _, packet)| *from != 3 || packet.message().is_none()));

    let is_lost =
        |error: &Error| matches!(error, Error::Mismatch(StateMismatch::Lost { node: NodeId(3), .. }));
    assert!(is_lost(cluster.nodes[&3].stopped.as_ref().unwrap()));
    assert!(is_lost(&cluster.try_start(3).unwrap_err()));
}

/// Returns the part of a copy of node 3's store that greetings depend on.
fn copy(cluster: &Cluster) -> Vec<u8> {
    cluster.nodes[&3].store.metadata().unwrap()
}

fn roll_back(cluster: &mut Cluster, copy: &[u8]) {
    cluster.kill(3);
    cluster.nodes.get_mut(&3).unwrap().store.set_metadata(copy).unwrap();
}

#[test]
fn a_wiped_node_stops_and_its_peers_say_why() {
    let mut cluster = Cluster::new();
    cluster.kill(3);
    cluster.create(3, &[1, 2, 3]);

    assert_fenced(&mut cluster);
    cluster.commit(1);
    for witness in [1, 2] {
        let [warning] = &cluster.nodes[&witness].warnings[..] else {
            panic!("node {witness} did not warn once")
        };
        assert!(warning.starts_with("refusing node 3: node 3 has lost state"), "{warning}");
    }
}

#[test]
fn a_follower_that_has_restarted_is_still_a_witness() {
    let mut cluster = Cluster::new();
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.create(3, &[1, 2, 3]);
    cluster.start(2);
    assert_fenced(&mut cluster);
}

#[test]
fn a_wiped_node_is_detected_without_connection_events() {
    let mut cluster = Cluster::new();
    cluster.reports_losses = false;
    cluster.kill(3);
    cluster.create(3, &[1, 2, 3]);
    assert_fenced(&mut cluster);
}

#[test]
fn a_copy_from_an_earlier_run_is_detected() {
    let mut cluster = Cluster::new();
    let copy = copy(&cluster);
    cluster.restart(3);
    cluster.run_for(10 * MS);

    roll_back(&mut cluster, &copy);
    assert_fenced(&mut cluster);
}

#[test]
fn a_copy_of_a_running_node_is_detected_after_a_checkpoint() {
    let mut cluster = Cluster::new();
    cluster.run_for(10 * SECOND);
    let copy = copy(&cluster);
    cluster.commit(1);
    cluster.run_for(5100 * MS);

    roll_back(&mut cluster, &copy);
    assert_fenced(&mut cluster);
}

#[test]
fn a_node_takes_no_part_until_its_peer_has_stored_its_run() {
    let mut cluster = Cluster::stopped(2, 0);
    cluster.stalled.insert((2, Lane::Store));
    (1..=2).for_each(|id| cluster.start(id));
    cluster.run_for(10 * SECOND);
    assert!(cluster.sent.iter().all(|(.., packet)| packet.message().is_none()));

    cluster.stalled.clear();
    cluster.commit(1);
}

#[test]
fn a_stop_is_reported_only_once_the_fence_is_durable() {
    let mut cluster = Cluster::new();
    cluster.kill(3);
    cluster.create(3, &[1, 2, 3]);
    cluster.stalled.insert((3, Lane::Store));
    cluster.start(3);
    cluster.run_for(SECOND);
    assert!(cluster.raft(3).is_stopped() && cluster.nodes[&3].stopped.is_none());

    cluster.stalled.clear();
    cluster.run_until("node 3 stops", |cluster| cluster.nodes[&3].stopped.is_some());
    assert!(matches!(cluster.try_start(3), Err(Error::Mismatch(_))));
}

#[test]
fn delayed_packets_of_an_earlier_run_raise_no_alarm() {
    let mut cluster = Cluster::new();
    let delayed = std::mem::take(&mut cluster.sent);
    cluster.restart(3);
    cluster.run_for(SECOND);

    for (_, to, packet) in delayed {
        cluster.step(to, Input::Receive(packet));
    }
    cluster.commit(1);
    cluster.run_for(SECOND);
    assert_eq!(cluster.list(3), [0, 1]);
    assert!(cluster.nodes.values().all(|node| node.warnings.is_empty()));
}

#[test]
fn a_peer_must_greet_again_after_a_lost_connection() {
    let mut cluster = Cluster::new();
    cluster.isolated.insert(2);
    cluster.step(1, Input::Disconnected { peer: NodeId(2) });
    cluster.sent.clear();
    cluster.run_for(500 * MS);
    let mut to_peer = cluster.sent.iter().filter(|(from, to, _)| (*from, *to) == (1, 2)).peekable();
    assert!(to_peer.peek().is_some() && to_peer.all(|(.., packet)| packet.message().is_none()));

    cluster.isolated.clear();
    cluster.commit(1);
    cluster.run_until("node 2 catches up", |cluster| cluster.list(2) == [0, 1]);
}

#[test]
fn a_checkpoint_is_announced_until_the_peers_have_it() {
    let mut cluster = Cluster::new();
    cluster.run_for(10 * SECOND);
    let copy = copy(&cluster);
    cluster.commit(1);

    // The first announcement is lost, and no later commit causes another checkpoint.
    cluster.run_for(4900 * MS);
    cluster.isolated.insert(3);
    cluster.run_for(300 * MS);
    cluster.isolated.clear();
    cluster.run_for(500 * MS);

    cluster.sent.clear();
    cluster.run_for(SECOND);
    assert!(cluster.sent.iter().all(|(.., packet)| packet.message().is_some()), "the greetings end");

    roll_back(&mut cluster, &copy);
    assert_fenced(&mut cluster);
}

/// A virtual machine that has resumed from an image sends such a greeting.
#[test]
fn a_greeting_from_before_a_checkpoint_does_not_restore_a_link() {
    let mut cluster = Cluster::new();
    let is_greeting =
        |(from, to, packet): &&(u64, u64, Packet)| (*from, *to) == (2, 1) && packet.message().is_none();
    let (.., old) = cluster.sent.iter().rfind(is_greeting).unwrap().clone();
    cluster.run_for(10 * SECOND);

    cluster.isolated.insert(2);
    cluster.step(1, Input::Disconnected { peer: NodeId(2) });
    cluster.sent.clear();
    cluster.step(1, Input::Receive(old));
    cluster.run_for(500 * MS);
    assert!(
        cluster.sent.iter().all(|(from, to, packet)| (*from, *to) != (1, 2) || packet.message().is_none())
    );
}

/// It would otherwise serve its clients as a cluster of its own.
#[test]
fn a_wiped_node_that_was_created_with_other_voters_stops_too() {
    let mut cluster = Cluster::new();
    cluster.kill(3);
    cluster.create(3, &[3]);
    assert_fenced(&mut cluster);
    cluster.commit(1);
}
