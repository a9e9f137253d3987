//! Snapshots that another node sends on the leader's behalf.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use quorate_core::{Index, NodeId};

use super::{support::*, transfers::odd};
use crate::{
    snapshot::progress::SnapshotActivity,
    types::config::{SnapshotLimits, SnapshotSourcing},
};

fn always() -> SnapshotLimits {
    SnapshotLimits { source: SnapshotSourcing::Always, ..limits() }
}

fn applied(world: &World, id: u64, index: u64) {
    world.recorders[&(NodeId(id), GROUP)].applied.store(index, SeqCst);
}

#[tokio::test(start_paused = true)]
async fn relayed_snapshot_is_delivered_as_from_the_leader() {
    // Earlier than the leader's, the same, and later.
    for index in [60, 100, 140] {
        let world = World::new(&always());
        let own = world.publish(1, GROUP, 100, b"the leader's");
        let bytes = state(SIZE, index);
        let other = world.publish(3, GROUP, index, &bytes);
        applied(&world, 3, 140);
        let arrived = world.outgoing(2, GROUP, &own, &[3]).run().await.unwrap();
        assert_eq!(arrived, Index(index), "the log must go on from there");
        assert_eq!(world.has(2, GROUP), std::slice::from_ref(&other.info));
        assert_eq!(world.bytes(2, GROUP, other.info.snapshot.last), bytes);
        assert_eq!(world.delivered(2, GROUP), [(NodeId(1), other.message())]);
        let leader = world.counts(1);
        assert_eq!((leader.sent, leader.relayed, leader.sent_bytes), (1, 1, 0));
        assert_eq!(world.counts(3).sent_bytes, SIZE as u64);
    }
}

#[tokio::test(start_paused = true)]
async fn relays_only_recent_and_applied_snapshots() {
    // The leader's log begins at 50.
    for (index, applied_up_to) in [(49, 200), (140, 139)] {
        let world = World::new(&always());
        let own = world.publish(1, GROUP, 100, b"the leader's");
        world.publish(3, GROUP, index, b"of no use");
        applied(&world, 3, applied_up_to);
        world.outgoing(2, GROUP, &own, &[3]).run().await.unwrap();
        assert_eq!(world.delivered(2, GROUP), [(NodeId(1), own.message())]);
        assert_eq!(world.counts(1).relayed, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn leader_skips_failing_helpers_and_falls_back_to_its_own() {
    let world = World::new(&always());
    let own = world.publish(1, GROUP, 100, b"the leader's");
    let other = world.publish(4, GROUP, 100, b"the other's");
    applied(&world, 4, 100);
    // The target itself is not asked, 3 has none.
    world.outgoing(2, GROUP, &own, &[2, 3, 4]).run().await.unwrap();
    assert_eq!(world.delivered(2, GROUP), [(NodeId(1), other.message())]);

    // One that breaks off in the middle, and one that is not there.
    let world = World::new(&always());
    let own = world.publish(1, GROUP, 100, b"the leader's");
    world.publish(3, GROUP, 100, &state(SIZE, 1));
    applied(&world, 3, 100);
    world.inject(3, 2, [Fault::CutThere(SIZE / 2)]);
    world.inject(1, 4, [Fault::Refused]);
    world.outgoing(2, GROUP, &own, &[3, 4]).run().await.unwrap();
    assert_eq!(world.delivered(2, GROUP), [(NodeId(1), own.message())]);
    assert_eq!(world.bytes(2, GROUP, own.info.snapshot.last), b"the leader's");

    // Or that hears the request and never answers.
    let world = World::new(&always());
    let own = world.publish(1, GROUP, 100, b"the leader's");
    world.inject(1, 3, [Fault::Deaf]);
    world.outgoing(2, GROUP, &own, &[3]).run().await.unwrap();
    assert_eq!(world.delivered(2, GROUP), [(NodeId(1), own.message())]);
}

#[tokio::test(start_paused = true)]
async fn relays_only_at_the_send_limit_and_if_enabled() {
    let world = World::new(&SnapshotLimits { sends: 1, ..limits() });
    let own = world.publish(1, GROUP, 100, b"the leader's");
    let other = world.publish(3, GROUP, 100, b"the other's");
    applied(&world, 3, 100);
    world.outgoing(2, GROUP, &own, &[3]).run().await.unwrap();
    assert_eq!(world.bytes(2, GROUP, own.info.snapshot.last), b"the leader's");
    let _busy = world.schedulers[&NodeId(1)].sending.clone().acquire_owned().await.unwrap();
    world.outgoing(4, GROUP, &own, &[3]).run().await.unwrap();
    assert_eq!(world.bytes(4, GROUP, other.info.snapshot.last), b"the other's");

    // Never: it waits.
    let never = SnapshotLimits { sends: 1, source: SnapshotSourcing::Never, ..limits() };
    let world = World::new(&never);
    let own = world.publish(1, GROUP, 100, b"the leader's");
    world.publish(3, GROUP, 100, b"the other's");
    applied(&world, 3, 100);
    let busy = world.schedulers[&NodeId(1)].sending.clone().acquire_owned().await.unwrap();
    let outgoing = tokio::spawn(world.outgoing(2, GROUP, &own, &[3]).run());
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!outgoing.is_finished() && world.opened.lock().unwrap().is_empty());
    drop(busy);
    outgoing.await.unwrap().unwrap();
    assert_eq!(world.bytes(2, GROUP, own.info.snapshot.last), b"the leader's");
}

#[tokio::test(start_paused = true)]
async fn relays_if_the_leaders_snapshot_is_unreadable() {
    for (source, helps) in [(SnapshotSourcing::WhenBusy, true), (SnapshotSourcing::Never, false)] {
        let world = odd(&SnapshotLimits { source, ..limits() }, 1, Duration::ZERO, Some("a bad sector"));
        let own = world.publish(1, GROUP, 100, b"the leader's");
        world.publish(3, GROUP, 100, b"the other's");
        applied(&world, 3, 100);
        let sent = world.outgoing(2, GROUP, &own, &[3]).run().await;
        assert_eq!(
            sent.map_err(|error| error.to_string()),
            match helps {
                true => Ok(Index(100)),
                false => Err("storage error: a bad sector".to_owned()),
            }
        );
    }
}

#[tokio::test(start_paused = true)]
async fn cancelling_the_leaders_send_ends_the_relay() {
    let world = World::new(&SnapshotLimits { source: SnapshotSourcing::Always, ..throttled() });
    let own = world.publish(1, GROUP, 100, b"the leader's");
    world.publish(3, GROUP, 100, &state(SIZE, 1));
    applied(&world, 3, 100);
    let outgoing = tokio::spawn(world.outgoing(2, GROUP, &own, &[3]).run());
    world.until_received(1).await;
    let activity = world.schedulers[&NodeId(1)].tracker.progress().remove(0).activity;
    assert_eq!(activity, SnapshotActivity::Relaying { to: NodeId(2), source: NodeId(3) });
    outgoing.abort();
    world.idle().await;
    assert_eq!(world.delivered(2, GROUP), []);
    assert!(world.counts(3).sent_bytes < SIZE as u64);
}
