//! Seeded runs with crashes, partitions, lost packets, stalled threads, snapshots and membership changes.

use std::collections::BTreeMap;

use quorate_core::{ChangeOp, Event, NodeId, Token, driver::Input};

use super::{
    cluster::{Answer, Cluster, Lane, MS, SECOND},
    operation::change,
    snapshots::small_snapshots,
};

#[derive(Default)]
struct Requests {
    writes: BTreeMap<Token, u64>,
    /// The length of the list that was acknowledged before each read began.
    reads: BTreeMap<Token, u64>,
}

fn acknowledged(cluster: &Cluster) -> u64 {
    let position = |answer: &Answer| if let Answer::Applied(position) = answer { *position } else { 0 };
    cluster.answers.values().map(position).max().unwrap_or(0)
}

fn act(cluster: &mut Cluster, requests: &mut Requests) {
    let id = 1 + cluster.rng.below(cluster.nodes.len() as u64);
    let is_running = cluster.running().contains(&id);
    let lane = [Lane::Store, Lane::Apply, Lane::Snapshot][cluster.rng.below(3) as usize];

    match (cluster.rng.below(40), cluster.leader()) {
        (0, _) if is_running => cluster.kill(id),
        (1..=6, _) if !is_running => cluster.start(id),
        (7, _) => drop(cluster.isolated.insert(id)),
        (8, _) => drop(cluster.stalled.insert((id, lane))),
        (9..=11, _) => cluster.isolated.clear(),
        (12..=14, _) => cluster.stalled.clear(),
        (15, Some(leader)) if cluster.nodes.len() < 5 => {
            let new = cluster.nodes.len() as u64 + 1;
            cluster.create(new, &[1, 2, 3]);
            cluster.start(new);
            let _rejected = cluster.request(leader, change(ChangeOp::Join(NodeId(new))));
        }
        (16..=20, _) if is_running => {
            let floor = acknowledged(cluster);
            requests.reads.extend(cluster.request(id, Input::read).map(|token| (token, floor)));
        }
        (_, Some(leader)) => {
            for _ in 0..cluster.rng.below(8) {
                let number = cluster.rng.next();
                requests.writes.extend(cluster.propose(leader, number).map(|token| (token, number)));
            }
        }
        (_, None) => {}
    }
}

/// Returns the number of snapshots that were installed.
fn run(seed: u64) -> usize {
    let mut cluster = Cluster::stopped(3, seed);
    cluster.tune = small_snapshots;
    cluster.loss = [0, 2, 10][seed as usize % 3];
    cluster.jitter = [200, 20 * MS][seed as usize % 2];
    cluster.reports_losses = !seed.is_multiple_of(5);
    (1..=3).for_each(|id| cluster.start(id));

    let mut requests = Requests::default();
    for _ in 0..150 {
        act(&mut cluster, &mut requests);
        let pause = cluster.rng.below(300 * MS);
        cluster.run_for(pause);
    }

    cluster.loss = 0;
    cluster.jitter = 0;
    cluster.isolated.clear();
    cluster.stalled.clear();
    let ids: Vec<_> = cluster.nodes.keys().copied().collect();
    let running = cluster.running();
    ids.iter().filter(|id| !running.contains(id)).for_each(|id| cluster.start(*id));
    cluster.run_for(5 * SECOND);
    cluster.commit(0);

    let leader = cluster.leader().unwrap();
    let list = cluster.list(leader).to_vec();
    let members = cluster.raft(leader).membership().members();
    cluster.run_until("all members agree", |cluster| members.iter().all(|id| cluster.list(id.0) == list));

    for (token, answer) in &cluster.answers {
        match (answer, requests.writes.get(token), requests.reads.get(token)) {
            (Answer::Applied(position), Some(number), _) => assert_eq!(list[*position as usize - 1], *number),
            (Answer::Read(seen), _, Some(floor)) => {
                assert!(list.starts_with(seen) && seen.len() as u64 >= *floor);
            }
            _ => {}
        }
    }
    for node in cluster.nodes.values() {
        assert!(node.stopped.is_none(), "{:?}", node.stopped);
        let is_about_a_fault =
            |text: &String| text.starts_with("handing leadership") || text.starts_with("no job of");
        assert!(node.warnings.iter().all(is_about_a_fault), "{:?}", node.warnings);
    }
    cluster
        .nodes
        .values()
        .flat_map(|node| &node.events)
        .filter(|it| matches!(it, Event::Installed { .. }))
        .count()
}

#[test]
fn acknowledged_writes_survive_and_all_members_converge() {
    let seeds = std::env::var("QUORATE_SEEDS").map_or(30, |seeds| seeds.parse().unwrap());
    let installs: usize = (0..seeds).inspect(|seed| println!("seed {seed}")).map(run).sum();
    assert!(installs as u64 > seeds, "only {installs} snapshots were installed");
}
