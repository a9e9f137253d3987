//! Members beyond the target number of voters, and voters that die.

use std::time::Duration;

use quorate::{Builder, Node, ProblemKind, testing::Cluster};

use crate::support::{Counter, Site, address, until, until_voters, within};

/// Starts three founders, and a fourth node that joins them.
async fn start(site: &mut Site, configure: fn(Builder) -> Builder) -> Vec<Node<Counter>> {
    let mut nodes = site.start_each(configure, |_| Counter::default()).await;
    site.addresses.push(address());
    nodes.push(within(configure(site.builder(3)).start(Counter::default())).await.unwrap());
    nodes
}

async fn until_standby(observer: &Node<Counter>, standby: &Node<Counter>) {
    until(async || {
        let members = observer.members().await.unwrap_or_default();
        members.iter().filter(|member| member.is_standby).map(|member| member.id).eq([standby.id()])
    })
    .await;
}

#[tokio::test]
async fn a_standby_takes_the_seat_of_a_dead_voter_so_that_another_may_die() {
    let mut site = Site::new(3);
    let nodes = start(&mut site, |builder| builder.voters(3)).await;
    until_standby(&nodes[3], &nodes[3]).await;
    assert_eq!(nodes[3].propose(1).await.unwrap(), 1);

    nodes[0].shutdown().await;
    until_standby(&nodes[3], &nodes[0]).await;
    nodes[1].shutdown().await;
    assert_eq!(nodes[3].propose(1).await.unwrap(), 2);

    // It has kept its id and its data.
    let returned = site.start(0).await;
    assert_eq!((returned.id(), returned.propose(1).await.unwrap()), (nodes[0].id(), 3));
}

#[tokio::test]
async fn a_dead_standby_is_removed_if_that_was_asked_for() {
    let mut site = Site::new(3);
    let nodes = start(&mut site, |builder| {
        builder.voters(3).forget_after(Duration::from_secs(1)).election_timeout(Duration::from_millis(200))
    })
    .await;
    until_standby(&nodes[0], &nodes[3]).await;

    nodes[3].shutdown().await;
    until_voters(&nodes[0], &site.addresses[..3]).await;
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
