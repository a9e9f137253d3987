//! Taking snapshots, and catching up from one.

use quorate_core::{
    Body, Event, GroupId, Index, Instant, Message, Snapshots, Store, Term,
    driver::{Input, Options},
};

use super::cluster::{Cluster, Lane, MS, SECOND};

/// A snapshot of 200 numbers then takes 25 parts.
pub(super) fn small_snapshots(options: &mut Options) {
    options.snapshots.entries = 20;
    options.snapshots.size_percent = 0;
    options.snapshots.keep_entries = 2;
    options.config.max_append_bytes = 64;
}

/// Returns a cluster in which node 3 is down, and lacks 200 numbers that the others have compacted.
fn with_node_behind() -> Cluster {
    let mut cluster = Cluster::tuned(small_snapshots);
    cluster.kill(3);
    (1..200).for_each(|number| cluster.commit(number));
    cluster.run_for(SECOND);
    assert!(cluster.raft(1).status().base.index > Index(150));
    cluster
}

fn installs(cluster: &Cluster) -> usize {
    cluster.nodes[&3].events.iter().filter(|event| matches!(event, Event::Installed { .. })).count()
}

fn control_packets_to_node_3(cluster: &Cluster) -> usize {
    cluster.sent.iter().filter(|(_, to, packet)| *to == 3 && packet.message().is_none()).count()
}

#[track_caller]
fn assert_catches_up(cluster: &mut Cluster) {
    let expected = cluster.list(2).to_vec();
    cluster.run_until("node 3 catches up", |cluster| cluster.list(3) == expected);
    assert_eq!(installs(cluster), 1);
}

#[test]
fn a_restart_restores_the_newest_snapshot_and_replays_the_rest() {
    let mut cluster = with_node_behind();
    cluster.commit(200);
    cluster.run_for(MS);
    cluster.restart(2);

    let restored = cluster.list(2).len();
    assert!((180..=200).contains(&restored), "{restored}");
    cluster.run_until("node 2 catches up", |cluster| cluster.list(2).iter().copied().eq(0..=200));
}

#[test]
fn a_follower_catches_up_from_a_snapshot_in_parts() {
    let mut cluster = with_node_behind();
    cluster.sent.clear();
    cluster.start(3);
    assert_catches_up(&mut cluster);
    assert!((23..35).contains(&control_packets_to_node_3(&cluster)));

    // The second start needs no leader.
    let restored = cluster.list(3).to_vec();
    cluster.isolated.insert(3);
    cluster.restart(3);
    assert!(cluster.list(3).len() > 150 && restored.starts_with(cluster.list(3)));
}

#[test]
fn a_transfer_survives_lost_and_duplicated_parts() {
    let mut cluster = with_node_behind();
    cluster.sent.clear();
    cluster.loss = 10;
    cluster.jitter = MS;
    cluster.start(3);
    assert_catches_up(&mut cluster);
    assert!(control_packets_to_node_3(&cluster) < 80, "duplicates must not multiply");
}

#[test]
fn a_transfer_survives_a_restart_of_either_node() {
    for restarted in [1, 3] {
        let mut cluster = with_node_behind();
        cluster.sent.clear();
        cluster.start(3);
        cluster.run_until("half is sent", |cluster| control_packets_to_node_3(cluster) > 15);
        assert_eq!(installs(&cluster), 0);

        cluster.restart(restarted);
        assert_catches_up(&mut cluster);
    }
}

#[test]
fn the_log_is_kept_for_a_follower_that_is_receiving_a_snapshot() {
    let mut cluster = with_node_behind();
    cluster.stalled.insert((3, Lane::Snapshot));
    cluster.start(3);
    cluster.run_for(SECOND);

    (200..300).for_each(|number| cluster.commit(number));
    cluster.run_for(SECOND);
    cluster.stalled.clear();
    assert_catches_up(&mut cluster);

    cluster.run_for(SECOND);
    assert!(cluster.raft(1).status().base.index > Index(250), "and is compacted afterwards");
}

#[test]
fn the_log_is_not_kept_for_a_follower_that_has_gone_silent() {
    let mut cluster = with_node_behind();
    cluster.stalled.insert((3, Lane::Snapshot));
    cluster.start(3);
    cluster.run_for(SECOND);
    cluster.isolated.insert(3);

    (200..300).for_each(|number| cluster.commit(number));
    cluster.run_until("the leader compacts", |cluster| cluster.raft(1).status().base.index > Index(250));
}

#[test]
fn a_slow_snapshot_delays_no_write() {
    let mut cluster = Cluster::tuned(small_snapshots);
    cluster.stalled.extend([1, 2, 3].map(|id| (id, Lane::Snapshot)));
    for number in 1..100 {
        cluster.commit(number);
        cluster.run_for(10 * MS);
    }
    assert_eq!(cluster.raft(1).status().base.index, Index(0));

    cluster.stalled.clear();
    cluster.run_until("the leader compacts", |cluster| cluster.raft(1).status().base.index > Index(90));
}

#[test]
fn a_snapshot_that_fails_is_reported_and_taken_again() {
    let mut cluster = Cluster::tuned(small_snapshots);
    // The store stages one local snapshot at a time.
    let at = cluster.raft(1).snapshot_at(Index(1)).unwrap();
    let obstacle = cluster.nodes[&1].store.snapshots().take(GroupId(0), &at).unwrap();

    (1..30).for_each(|number| cluster.commit(number));
    cluster.run_for(5 * SECOND);
    let [warning] = &cluster.nodes[&1].warnings[..] else { panic!("{:?}", cluster.nodes[&1].warnings) };
    assert!(warning.starts_with("cannot take a snapshot, so the log grows: "), "{warning}");

    drop(obstacle);
    cluster.run_until("the leader compacts", |cluster| cluster.raft(1).status().base.index > Index(20));
}

#[test]
fn a_follower_that_falls_behind_during_a_transfer_gets_the_next_snapshot_soon() {
    let mut cluster = with_node_behind();
    cluster.tune = |options| {
        small_snapshots(options);
        options.snapshots.hold_bytes = 1;
    };
    (1..=2).for_each(|id| cluster.restart(id));
    cluster.commit(200);
    cluster.stalled.insert((3, Lane::Snapshot));
    cluster.start(3);
    cluster.run_for(500 * MS);

    (201..300).for_each(|number| cluster.commit(number));
    cluster.run_for(100 * MS);
    cluster.stalled.clear();
    let took = cluster.run_until("node 3 catches up", |cluster| cluster.list(3).len() == 300);
    assert_eq!(installs(&cluster), 2);
    assert!(took < 2 * SECOND, "{took}");
}

/// The follower would take the sender for the leader of the new term.
#[test]
fn a_deposed_leader_sends_no_part_in_the_new_term() {
    let mut cluster = with_node_behind();
    cluster.stalled.insert((1, Lane::Snapshot));
    cluster.start(3);
    cluster.run_for(500 * MS);

    // Node 1 hears of the next term, and finishes reading its snapshot before it polls.
    let (.., packet) = cluster.sent.iter().rfind(|(from, to, _)| (*from, *to) == (2, 1)).unwrap();
    let term = Term(cluster.raft(1).term().0 + 1);
    let news = packet.with_message(Message { term, body: Body::Commit { commit: Index(0) } });
    let now = Instant(cluster.now);
    cluster.process(1).driver.step(now, Input::Receive(news)).unwrap();
    cluster.sent.clear();
    cluster.run_job(1, Lane::Snapshot);

    let parts: Vec<_> = cluster.sent.iter().map(|(.., packet)| format!("{packet:?}")).collect();
    let part = parts.iter().find(|packet| packet.contains("Chunk")).unwrap();
    assert!(part.contains(&format!("Chunk {{ term: {:?}", Term(term.0 - 1))), "{part}");
}
