//! Runs the bank on three nodes.

use std::{fs, time::Duration};

use quorate::{
    Builder,
    history::{History, Moment},
    testing::Cluster,
};
use quorate_example_sqlite::{Bank, Deposit};

#[tokio::test(start_paused = true)]
async fn each_deposit_counts_once_across_restarts_and_lost_databases() {
    let start = |builder: Builder, _| {
        let builder = builder.config(|config| {
            config.snapshots.min_pause = Duration::from_secs(1);
            config.snapshots.keep_entries = 0;
        });
        builder.start_engine(Bank::open)
    };
    let mut cluster = Cluster::start_with(3, start).await.unwrap();
    let mut total = 0;
    for round in 0..9 {
        let position = round % 3;
        // The last deposits follow the last checkpoint.
        for pause in [2000, 2000, 2000, 0, 0] {
            total += 1;
            assert_eq!(cluster.node(position).propose(Deposit("ada".into(), 1)).await.unwrap(), Some(total));
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        cluster.stop(position).await;
        match round / 3 {
            0 => {}
            1 => fs::remove_dir_all(cluster.dir(position).join("state")).unwrap(),
            _ => fs::write(cluster.dir(position).join("state/bank.sqlite"), [7; 4096]).unwrap(),
        }
        cluster.restart([position]).await.unwrap();
        let node = cluster.node(position);
        assert_eq!(node.read(|bank| bank.balance("ada")).await.unwrap().unwrap(), Some(total));
        assert_eq!(node.raft().snapshot_counts().received > 0, round >= 3, "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_directory_and_a_backup_are_replayed() {
    let start = |builder: Builder, _| builder.start_engine(Bank::open);
    let mut cluster = Cluster::start_with(3, start).await.unwrap();
    let follower = (cluster.leader().await + 1) % 3;
    let (node, dir) = (cluster.node(follower).clone(), cluster.dir(follower));
    let backup = dir.with_extension("backup");

    node.propose(Deposit("ada".into(), 1)).await.unwrap();
    node.backup(&backup).await.unwrap();
    for amount in [10, -100, 5] {
        node.propose(Deposit("ada".into(), amount)).await.unwrap();
    }
    drop(node);
    cluster.stop(follower).await;

    let replay = History::open(&backup).unwrap().replay_engine(Bank::open).unwrap();
    assert_eq!(replay.read(|bank| bank.balance("ada")).unwrap().unwrap(), Some(1));

    let mut replay = History::open(&dir).unwrap().replay_engine(Bank::open).unwrap();
    let mut steps = Vec::new();
    let shown = replay.run_until(Moment::End, |step| {
        steps.push((*step.reply.unwrap(), step.state.balance("ada").unwrap()));
    });
    assert_eq!(shown.unwrap(), 4);
    assert_eq!(steps, [(Some(1), Some(1)), (Some(11), Some(11)), (None, Some(11)), (Some(16), Some(16))]);
}
