//! What a user can get wrong in the options, the stores and the addresses.

use std::time::Duration;

use quorate_core::{
    ChangeOp, GroupId, Instant, NodeId, Token,
    driver::{Action, Driver, Error, Input, Options},
};

use super::{
    cluster::{Cluster, Lane, List, SECOND, options, store_of},
    operation::change,
    snapshots::small_snapshots,
};

const RUN: u64 = 0x1234_5678_9abc_def0;

#[test]
fn invalid_options_are_explained_and_leave_the_store_unused() {
    type Mistake = fn(&mut Options);
    let mistakes: [(Mistake, &str); 7] = [
        (|options| options.run = 0, "`run` is not random"),
        (|options| options.run = 1_800_000_000, "`run` is not random"),
        (|options| options.cluster = "x".repeat(257), "longer than 256 bytes"),
        (|options| options.config.quiesce_after = Duration::from_secs(5), "set quiesce_after to zero"),
        (|options| options.config.heartbeat_interval = Duration::ZERO, "heartbeat_interval (µs) is 0"),
        (|options| options.config.group = GroupId(7), "the store has no group 7"),
        (
            |options| options.disk_stall_timeout = Some(Duration::from_millis(1)),
            "shorter than heartbeat_interval",
        ),
    ];
    let mut store = store_of(&[1]);
    for (mistake, expected) in mistakes {
        let mut options = options(1, RUN);
        mistake(&mut options);
        let error = Driver::open(&options, &mut store, List::default(), Instant(0)).unwrap_err();
        assert!(matches!(error, Error::Options(_)) && error.to_string().contains(expected), "{error}");
    }

    let (driver, _) = Driver::open(&options(1, RUN), &mut store, List::default(), Instant(0)).unwrap();
    assert_eq!(driver.raft().status().incarnation.0, 1);
}

#[test]
fn a_run_id_is_not_accepted_twice() {
    let mut store = store_of(&[1]);
    let mut open = |run| Driver::open(&options(1, run), &mut store, List::default(), Instant(0)).map(drop);
    open(RUN).unwrap();
    open(RUN + 1).unwrap();
    assert!(open(RUN).unwrap_err().to_string().contains("`run` is not random"));
}

/// Checks that nodes 1 and 2 carry on without node `odd`, have said once why, and are not flooded.
#[track_caller]
fn assert_refused(cluster: &mut Cluster, odd: u64, expected: &str) {
    cluster.sent.clear();
    cluster.run_for(10 * SECOND);
    assert!(cluster.sent.len() < 1000, "{} packets", cluster.sent.len());

    let [warning] = &cluster.nodes[&1].warnings[..] else { panic!("{:?}", cluster.nodes[&1].warnings) };
    assert!(
        warning.starts_with(&format!("refusing node {odd}: ")) && warning.contains(expected),
        "{warning}"
    );
    assert!(cluster.nodes.values().all(|node| node.stopped.is_none()));
    assert!(cluster.list(odd).is_empty());
}

#[test]
fn a_node_of_another_cluster_is_refused() {
    let mut cluster = Cluster::stopped(3, 0);
    (1..=2).for_each(|id| cluster.start(id));
    cluster.commit(1);
    cluster.tune = |options| options.cluster = "staging\n".into();
    cluster.start(3);
    assert_refused(&mut cluster, 3, r#"of the cluster "staging\n", and this node to group 0 of "test""#);
}

#[test]
fn a_founder_with_other_voters_is_refused() {
    let mut cluster = Cluster::stopped(3, 0);
    cluster.create(3, &[1, 3]);
    (1..=3).for_each(|id| cluster.start(id));
    cluster.commit(1);
    assert_refused(&mut cluster, 3, "created with the voters [1, 3], and this node's with [1, 2, 3]");
}

/// It has elected itself, and its entries have the same ids as the cluster's.
#[test]
fn a_new_member_that_was_created_as_its_own_cluster_is_refused() {
    let mut cluster = Cluster::new();
    cluster.create(4, &[4]);
    cluster.start(4);
    cluster.run_for(SECOND);
    cluster.request(1, change(ChangeOp::Join(NodeId(4)))).unwrap();
    assert_refused(&mut cluster, 4, "that of a later node with voters that exclude it");
}

#[test]
fn a_member_that_has_joined_knows_the_founders() {
    let mut cluster = Cluster::new();
    cluster.create(4, &[1, 2, 3]);
    cluster.start(4);
    cluster.run_for(SECOND);

    cluster.restart(4);
    cluster.create(5, &[4, 5]);
    cluster.start(5);
    cluster.run_for(SECOND);
    assert!(cluster.nodes[&4].warnings[0].contains("this node's with [1, 2, 3]"));
}

#[test]
fn a_wrong_address_is_reported_and_fences_nobody() {
    let mut cluster = Cluster::new();
    cluster.misrouted = Some((3, 1));
    cluster.restart(2);
    cluster.commit(1);
    cluster.run_for(10 * SECOND);

    let warnings = &cluster.nodes[&1].warnings;
    assert!(warnings.iter().any(|warning| warning.contains("it takes this node, node 1, for node 3")));
    assert!(warnings.len() < 5, "{warnings:?}");
    assert!(cluster.nodes.values().all(|node| node.stopped.is_none()));
}

#[test]
fn the_result_of_an_earlier_run_is_ignored() {
    let mut store = store_of(&[1]);
    let now = Instant(0);
    let first_job = |driver: &mut Driver| {
        std::iter::from_fn(|| driver.poll(now)).find_map(|action| match action {
            Action::Store(job) => Some(job),
            _ => None,
        })
    };
    let (mut old, _) = Driver::open(&options(1, RUN), &mut store, List::default(), now).unwrap();
    let late = first_job(&mut old).unwrap();

    let (mut new, _) = Driver::open(&options(1, RUN + 1), &mut store, List::default(), now).unwrap();
    let current = first_job(&mut new).unwrap();
    new.step(now, late.run(&mut store_of(&[1]))).unwrap();
    assert!(!new.raft().is_stopped() && new.poll(now).is_none());

    new.step(now, current.run(&mut store)).unwrap();
    new.step(now, Input::propose(Token(1), &[0; 8])).unwrap();
}

#[test]
fn the_end_of_time_causes_no_endless_loop() {
    let mut store = store_of(&[1, 2]);
    let (mut driver, _) = Driver::open(&options(1, RUN), &mut store, List::default(), Instant(0)).unwrap();
    let end = Instant(u64::MAX);
    driver.step(end, Input::Disconnected { peer: NodeId(2) }).unwrap();
    assert!(std::iter::from_fn(|| driver.poll(end)).take(100).count() < 100);
}

#[test]
fn the_store_of_another_node_is_refused() {
    let mut store = store_of(&[1, 2]);
    let mut open =
        |id| Driver::open(&options(id, RUN + id), &mut store, List::default(), Instant(0)).map(drop);
    open(1).unwrap();
    assert!(open(2).unwrap_err().to_string().contains("the store belongs to node 1, but `config.id` is 2"));
}

#[test]
fn a_job_that_does_not_end_is_reported_once() {
    for lane in [Lane::Store, Lane::Apply, Lane::Snapshot] {
        let mut cluster = Cluster::tuned(small_snapshots);
        cluster.stalled.insert((3, lane));
        (1..30).for_each(|number| cluster.commit(number));
        cluster.run_for(4 * SECOND);
        assert!(cluster.nodes[&3].warnings.is_empty());

        cluster.run_for(700 * SECOND);
        let [warning] = &cluster.nodes[&3].warnings[..] else { panic!("{:?}", cluster.nodes[&3].warnings) };
        assert!(warning.starts_with(&format!("no job of `Action::{lane:?}` has ended for")), "{warning}");
    }
}
