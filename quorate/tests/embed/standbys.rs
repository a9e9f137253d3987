//! Members beyond the target number of voters, and voters that die.

use std::time::Duration;

use quorate::{Builder, Node, ProblemKind, core::NodeId, testing::Cluster};
use tokio::time::Instant;

use crate::support::{Counter, Site, address, until, within};

async fn until_standby(observer: &Node<Counter>, standby: NodeId) {
    until(async || {
        let members = observer.members().await.unwrap_or_default();
        members.iter().filter(|member| member.is_standby).map(|member| member.id).eq([standby])
    })
    .await;
}

#[tokio::test]
async fn a_standby_replaces_a_dead_voter_so_that_another_may_die() {
    let mut site = Site::new(3);
    let mut nodes = site.start_each(|builder| builder.voters(3), |_| Counter::default()).await;
    site.addresses.push(address());
    nodes.push(within(site.builder(3).voters(3).start(Counter::default())).await.unwrap());
    until_standby(&nodes[3], nodes[3].id()).await;
    assert_eq!(nodes[3].propose(1).await.unwrap(), 1);

    nodes[0].shutdown().await;
    until_standby(&nodes[3], nodes[0].id()).await;
    nodes[1].shutdown().await;
    assert_eq!(nodes[3].propose(1).await.unwrap(), 2);

    // It has kept its id and its data.
    let returned = site.start(0).await;
    assert_eq!((returned.id(), returned.propose(1).await.unwrap()), (nodes[0].id(), 3));
}

#[tokio::test(start_paused = true)]
async fn a_dead_standby_is_removed_if_that_was_asked_for() {
    const SILENCE: Duration = Duration::from_secs(60);
    let start = |builder: Builder, _| builder.voters(3).forget_after(SILENCE).start(Counter::default());
    let mut cluster = Cluster::start_with(4, start).await.unwrap();
    let leader = cluster.leader().await;
    let (observer, dead) = (cluster.node(leader).clone(), cluster.node((leader + 1) % 4).id());

    let stopped_at = Instant::now();
    cluster.stop((leader + 1) % 4).await;
    until_standby(&observer, dead).await;

    until(async || observer.members().await.unwrap().iter().all(|member| member.id != dead)).await;
    assert!(stopped_at.elapsed() >= SILENCE, "{:?}", stopped_at.elapsed());

    let members = observer.members().await.unwrap();
    assert_eq!(Vec::from_iter(members.iter().map(|member| member.is_voter)), [true; 3]);
}

#[tokio::test(start_paused = true)]
async fn the_status_reports_a_silent_voter_and_a_missing_leader() {
    let mut cluster = Cluster::start(Counter::default).await.unwrap();
    let position = cluster.leader().await;
    let leader = cluster.node(position).clone();
    assert_eq!(leader.status().await.problem, None);

    let silent = format!("the voters [{}] do not answer", cluster.node((position + 1) % 3).id());
    for (step, expected) in [(1, silent.as_str()), (2, "this node has no leader")] {
        cluster.stop((position + step) % 3).await;
        until(async || {
            let problems = leader.status().await.problems;
            problems.iter().any(|problem| problem.kind == ProblemKind::Quorum && problem.what == expected)
        })
        .await;
    }
}

#[tokio::test]
async fn refuses_fewer_than_three_voters() {
    let error = Site::new(1).builder(0).voters(2).start(Counter::default()).await.unwrap_err();
    assert!(error.to_string().contains("at least 3"), "{error}");
}
