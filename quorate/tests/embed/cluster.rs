//! Clusters in one process, over QUIC on loopback.

use std::fs;

use quorate::{Error, Stopped, members::MembershipError};

use crate::support::{
    Counter, SECRET, Site, address, copy_dir, secret, stop_all, until, until_voters, within,
};

#[tokio::test(flavor = "multi_thread")]
async fn one_node_grows_to_three() {
    let site = Site::new(3);
    let alone = within(quorate::open(site.dir(0), Counter::default())).await.unwrap();
    alone.propose(7).await.unwrap();
    alone.raft().snapshot().await.unwrap();
    alone.shutdown().await;

    let nodes = site.start_all().await;
    until_voters(&nodes[1], &site.addresses).await;
    nodes[0].shutdown().await;
    assert_eq!(nodes[2].propose(1).await.unwrap(), 8);

    let error = quorate::open(site.dir(0), Counter::default()).await.unwrap_err();
    assert!(error.to_string().contains("a cluster of 3 nodes"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_calls_work_on_a_follower_and_a_removed_node_stops() {
    let mut site = Site::new(3);
    let nodes = site.start_all().await;
    let follower = nodes.iter().find(|node| node.leader() != Some(node.id())).unwrap();

    site.addresses.push(address());
    let id = follower.add_learner(&site.addresses[3]).await.unwrap();
    let error = follower.promote(id).await.unwrap_err();
    assert!(matches!(error, Error::Membership(MembershipError::LearnerNotReady)), "{error}");
    let learner = site.start(3).await;
    assert_eq!(learner.id(), id);
    assert!(!learner.members().await.unwrap()[3].is_voter);

    // A learner that replaces itself stays a learner.
    learner.shutdown().await;
    fs::remove_dir_all(site.dir(3)).unwrap();
    let learner = site.start(3).await;
    let id = learner.id();
    let membership = learner.raft().status().await.unwrap().raft.membership;
    assert_eq!((membership.learners(), membership.joining()), (&[id][..], &[][..]));
    until(async || follower.promote(id).await.is_ok()).await;

    until(async || follower.remove_member(id).await.is_ok()).await;
    assert_eq!(within(learner.stopped()).await, Stopped::Removed(id));
    assert!(matches!(learner.propose(1).await, Err(Error::Stopped(Stopped::Removed(_)))));
    let error = follower.remove_member(id).await.unwrap_err();
    assert!(matches!(error, Error::Membership(MembershipError::NotFound)), "{error}");

    learner.shutdown().await;
    let restarted = within(site.builder(3).start(Counter::default())).await;
    assert!(matches!(restarted, Err(Error::Stopped(Stopped::Removed(_)))), "{restarted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_or_damaged_node_replaces_itself_and_keeps_its_files() {
    let site = Site::new(3);
    let mut nodes = site.start_all().await;
    let (dir, copy) = (site.dir(2), site.root.path().join("copy"));
    nodes[2].shutdown().await;
    copy_dir(&dir, &copy);
    nodes[2] = site.start(2).await;

    let restore_copy = || copy_dir(&copy, &dir);
    let damage = || fs::write(dir.join("quorate.store"), [7; 20_000]).unwrap();
    // The second time, the copy belongs to an id that has been replaced since.
    let mistakes: [&dyn Fn(); 3] = [&restore_copy, &restore_copy, &damage];
    for (total, mistake) in (1..).zip(mistakes) {
        assert_eq!(nodes[2].propose(1).await.unwrap(), total);
        let former = nodes[2].id();
        nodes[2].shutdown().await;
        mistake();
        nodes[2] = site.start(2).await;
        assert!(nodes[2].id() > former);
        assert!(dir.join(format!("before-node-{}/quorate.store", nodes[2].id())).exists());
        until_voters(&nodes[2], &site.addresses).await;
        assert_eq!(nodes[2].read(|counter| counter.0).await.unwrap(), total);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_find_each_other_when_all_addresses_change() {
    let mut site = Site::new(3);
    for total in 1..=2 {
        let nodes = site.start_all().await;
        assert_eq!(nodes[0].propose(1).await.unwrap(), total);
        until_voters(&nodes[1], &site.addresses).await;
        assert!(nodes.iter().all(|node| node.id().0 <= 3));
        stop_all(&nodes).await;
        site.addresses = (0..3).map(|_| address()).collect();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_secret_rotates_while_the_cluster_serves() {
    let site = Site::new(3);
    let nodes = site.start_all().await;
    let (old, new, mut total) = (&*SECRET, secret(), 0);
    for secrets in [format!("{old},{new}"), format!("{new},{old}"), new.clone()] {
        for node in &nodes {
            node.set_secret(&secrets).unwrap();
            total += 1;
            assert_eq!(node.propose(1).await.unwrap(), total);
        }
    }
    nodes[0].shutdown().await;
    let restarted = within(site.builder(0).secret(&new).start(Counter::default())).await.unwrap();
    assert_eq!(restarted.propose(1).await.unwrap(), total + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_cannot_evict_a_member_by_advertising_its_address() {
    let site = Site::new(3);
    let nodes = site.start_all().await;
    let mistaken = quorate::builder(site.root.path().join("mistaken"))
        .advertise(&site.addresses[2])
        .listen(address().parse().unwrap())
        .peers(&site.addresses)
        .secret(&*SECRET);
    let health = mistaken.health();
    let start = tokio::spawn(mistaken.start(Counter::default()));
    let refusal = "another node is running at the advertised address";
    until(async || health.status().await.problem.is_some_and(|why| why.contains(refusal))).await;
    assert!(!start.is_finished());
    let ids: Vec<u64> = nodes[2].members().await.unwrap().iter().map(|member| member.id.0).collect();
    assert_eq!(ids, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_a_waiting_nodes_directory_get_different_ids() {
    let site = Site::new(3);
    let waiting = tokio::spawn(site.builder(0).start(Counter::default()));
    until(async || site.dir(0).join("quorate.node").exists()).await;
    for copy in 1..3 {
        copy_dir(&site.dir(0), &site.dir(copy));
    }
    let (b, c) = tokio::join!(site.start(1), site.start(2));
    let a = within(waiting).await.unwrap().unwrap();
    let mut ids = [a.id().0, b.id().0, c.id().0];
    ids.sort_unstable();
    assert_eq!(ids, [1, 2, 3]);
}
