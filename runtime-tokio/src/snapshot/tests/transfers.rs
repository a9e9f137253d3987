//! Direct transfers between two nodes.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use quorate_core::{GroupId, LogId, NodeId, Snapshot, SnapshotInfo, StateError, Store as _, Term};
use tokio::time::timeout;

use super::support::*;
use crate::{
    snapshot::{
        erased::{AnyReader, AnySnapshots, AnyWriter, StoreError},
        error::TransferError,
        progress::SnapshotActivity,
        transfer::{
            frame::{Reason, SnapshotHeader},
            outgoing::open_snapshot,
            send::{self, Purpose},
        },
    },
    telemetry::metrics::Meter,
    types::config::SnapshotLimits,
};

/// One attempt, over one stream.
async fn attempt(
    world: &Arc<World>,
    to: u64,
    header: &SnapshotHeader,
) -> Result<SnapshotHeader, TransferError> {
    let local = world.local(NodeId(1), GROUP);
    let bytes = open_snapshot(&local.scheduler, &local.store, GROUP, &header.info).await.unwrap();
    let activity = SnapshotActivity::Sending { to: NodeId(to) };
    let listed = local.scheduler.tracker.list(
        &Meter::off(),
        GROUP,
        activity,
        header.info.snapshot.last,
        Some(header.info.bytes),
    );
    let stream = world.open(NodeId(1), NodeId(to), GROUP)?;
    send::send(&local.scheduler, stream, Purpose::Install, header, Some(&bytes), &listed, &false.into()).await
}

#[track_caller]
fn arrived(world: &World, to: u64, header: &SnapshotHeader, bytes: &[u8]) {
    assert_eq!(world.has(to, GROUP), std::slice::from_ref(&header.info));
    assert_eq!(world.bytes(to, GROUP, header.info.snapshot.last), bytes);
    assert_eq!(world.delivered(to, GROUP).last(), Some(&(NodeId(1), header.message())));
}

#[tokio::test(start_paused = true)]
async fn snapshot_is_published_before_it_is_reported() {
    for len in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, SIZE] {
        let world = World::new(&limits());
        let bytes = state(len, 1);
        let header = world.publish(1, GROUP, 100, &bytes);
        world.outgoing(2, GROUP, &header, &[]).run().await.unwrap();
        arrived(&world, 2, &header, &bytes);
        world.idle().await;
        let (sender, receiver) = (world.counts(1), world.counts(2));
        assert_eq!((sender.sent, sender.sent_bytes, sender.sends_failed), (1, len as u64, 0));
        assert_eq!(
            (receiver.received, receiver.received_bytes, receiver.receives_failed),
            (1, len as u64, 0)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn transfer_resumes_after_a_cut_at_any_offset() {
    let bytes = state(SIZE, 2);
    let mut resumed = 0;
    // The whole stream has about 200 bytes more than the state.
    for (n, cut) in (0..SIZE).step_by(613).enumerate() {
        // What was not synced on the way is when the stream breaks.
        let sync_bytes = if n % 2 == 0 { CHUNK as u64 } else { u64::MAX };
        let world = World::new(&SnapshotLimits { sync_bytes, ..limits() });
        let header = world.publish(1, GROUP, 100, &bytes);
        world.inject(1, 2, [Fault::CutThere(cut)]);
        let error = attempt(&world, 2, &header).await.unwrap_err();
        assert!(error.is_passing(), "cut after {cut}: {error:?}");
        world.idle().await;
        assert_eq!((world.has(2, GROUP), world.delivered(2, GROUP)), (vec![], vec![]), "cut after {cut}");
        let staged = world.counts(2).received_bytes;
        assert_eq!(attempt(&world, 2, &header).await.unwrap(), header);
        arrived(&world, 2, &header, &bytes);
        // Not a byte that was staged is staged again.
        assert_eq!(world.counts(2).received_bytes, SIZE as u64, "cut after {cut}");
        resumed += u32::from(staged > 0);
    }
    assert!(resumed > 50, "most of them have gone on somewhere in the middle, {resumed}");
}

#[tokio::test(start_paused = true)]
async fn lost_response_does_not_repeat_the_transfer() {
    let bytes = state(SIZE, 3);
    for cut in 0..200 {
        let world = World::new(&limits());
        let header = world.publish(1, GROUP, 100, &bytes);
        world.inject(1, 2, [Fault::CutBack(cut)]);
        world.outgoing(2, GROUP, &header, &[]).run().await.unwrap();
        arrived(&world, 2, &header, &bytes);
        assert_eq!(world.counts(2).received_bytes, SIZE as u64, "cut after {cut}");
        assert!(world.delivered(2, GROUP).len() <= 2, "the core may hear of it again, and no more");
    }
}

#[tokio::test(start_paused = true)]
async fn transfer_retries_only_while_it_makes_progress() {
    let world = World::new(&limits());
    let bytes = state(SIZE, 4);
    let header = world.publish(1, GROUP, 100, &bytes);
    let a_chunk_each = 2 * CHUNK;
    let moved = std::iter::repeat_n(Fault::CutThere(a_chunk_each), 8);
    world.inject(1, 2, [Fault::Refused, Fault::Refused, Fault::CutThere(100)].into_iter().chain(moved));
    world.outgoing(2, GROUP, &header, &[]).run().await.unwrap();
    arrived(&world, 2, &header, &bytes);
    assert!(world.opened.lock().unwrap().len() >= 8);

    // But not when nothing does.
    let world = World::new(&limits());
    let header = world.publish(1, GROUP, 100, &bytes);
    world.inject(1, 2, std::iter::repeat_n(Fault::Refused, 4));
    let error = world.outgoing(2, GROUP, &header, &[]).run().await.unwrap_err();
    assert!(matches!(error, TransferError::Open(_)), "{error:?}");
    assert_eq!(world.counts(1).sends_failed, 1);
}

#[tokio::test(start_paused = true)]
async fn detects_flipped_bits() {
    let bytes = state(SIZE, 5);
    for bit in (0..SIZE * 8).step_by(4_801) {
        let world = World::new(&limits());
        let header = world.publish(1, GROUP, 100, &bytes);
        world.inject(1, 2, [Fault::Flip(bit)]);
        attempt(&world, 2, &header).await.unwrap_err();
        world.idle().await;
        assert_eq!((world.has(2, GROUP), world.delivered(2, GROUP)), (vec![], vec![]), "bit {bit}");
        attempt(&world, 2, &header).await.unwrap();
        arrived(&world, 2, &header, &bytes);
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_receiver_times_out() {
    let world = World::new(&limits());
    let header = world.publish(1, GROUP, 100, &state(1 << 20, 6));
    world.inject(1, 2, [Fault::Deaf]);
    let started = tokio::time::Instant::now();
    let error = attempt(&world, 2, &header).await.unwrap_err();
    assert!(matches!(error, TransferError::Stalled(_)), "{error:?}");
    assert_eq!(started.elapsed(), limits().stall_timeout, "by the paused clock");
    assert_eq!(world.counts(1).sent_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn slow_receiver_bounds_the_bytes_in_flight() {
    let rate = std::num::NonZeroU64::new(64 << 10);
    let world = World::new(&SnapshotLimits { receive_rate: rate, ..limits() });
    let bytes = state(1 << 20, 7);
    let header = world.publish(1, GROUP, 100, &bytes);
    let outgoing = tokio::spawn(world.outgoing(2, GROUP, &header, &[]).run());
    let mut seen = 0;
    while !outgoing.is_finished() {
        let sent = world.counts(1).sent_bytes;
        let staged = world.counts(2).received_bytes;
        let between = sent.saturating_sub(staged);
        // What the stream holds (8 KiB), a chunk in each hand, and those that were counted in between.
        assert!(between <= (8 << 10) + 3 * CHUNK as u64, "{between} bytes");
        for entry in world.schedulers[&NodeId(2)].tracker.progress() {
            assert_eq!((entry.total, entry.last), (Some(1 << 20), header.info.snapshot.last));
            assert_eq!(entry.activity, SnapshotActivity::Receiving { from: NodeId(1) });
            seen += u32::from(entry.done > 0 && entry.done < 1 << 20);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    outgoing.await.unwrap().unwrap();
    arrived(&world, 2, &header, &bytes);
    assert!(seen > 100, "progress could be watched, {seen}");
}

#[tokio::test(start_paused = true)]
async fn only_a_later_term_supersedes_a_transfer() {
    let world = World::new(&throttled());
    let bytes = state(SIZE, 8);
    let old = world.publish(1, GROUP, 100, &bytes);
    let slow = tokio::spawn({
        let world = world.clone();
        let old = old.clone();
        async move { attempt(&world, 2, &old).await }
    });
    world.until_received(1).await;
    // Of an earlier term: refused, and the one under way goes on.
    let earlier = SnapshotHeader { term: Term(4), ..old.clone() };
    let error = attempt(&world, 2, &earlier).await.unwrap_err();
    assert!(matches!(error, TransferError::Refused { reason: Reason::Stale, .. }), "{error:?}");
    assert!(!slow.is_finished());
    // Of a later term, the same bytes: it goes on where the other was.
    let later = SnapshotHeader { term: Term(6), ..old };
    let before = world.counts(2).received_bytes;
    assert!(before < SIZE as u64);
    assert_eq!(attempt(&world, 2, &later).await.unwrap(), later);
    let error = slow.await.unwrap().unwrap_err();
    assert!(matches!(error, TransferError::Refused { reason: Reason::Superseded, .. }), "{error:?}");
    arrived(&world, 2, &later, &bytes);
    assert_eq!(world.delivered(2, GROUP).len(), 1);
    let again = world.counts(2).received_bytes - SIZE as u64;
    assert!(again <= CHUNK as u64, "{again} bytes were staged twice");
}

#[tokio::test(start_paused = true)]
async fn cancelled_transfer_keeps_its_staged_bytes() {
    let world = World::new(&throttled());
    let bytes = state(SIZE, 9);
    let header = world.publish(1, GROUP, 100, &bytes);
    let outgoing = tokio::spawn(world.outgoing(2, GROUP, &header, &[]).run());
    world.until_received(SIZE as u64 / 2).await;
    outgoing.abort();
    world.idle().await;
    assert_eq!((world.has(2, GROUP), world.delivered(2, GROUP)), (vec![], vec![]));
    let sending = world.schedulers[&NodeId(1)].sending.available_permits();
    assert_eq!((sending, world.schedulers[&NodeId(2)].receiving.available_permits()), (2, 2));
    world.outgoing(2, GROUP, &header, &[]).run().await.unwrap();
    arrived(&world, 2, &header, &bytes);
    let again = world.counts(2).received_bytes - SIZE as u64;
    assert!(again <= CHUNK as u64, "{again} bytes were staged twice");
}

#[tokio::test(start_paused = true)]
async fn skips_the_data_if_the_receiver_has_it() {
    // Published, but the core never heard of it.
    let world = World::new(&limits());
    let bytes = state(SIZE, 10);
    let header = world.publish(1, GROUP, 100, &bytes);
    world.publish(2, GROUP, 100, &bytes);
    world.outgoing(2, GROUP, &header, &[]).run().await.unwrap();
    arrived(&world, 2, &header, &bytes);
    assert_eq!(world.counts(1).sent_bytes, 0);

    // A later one, which no one offers any more: the store would not take the earlier one.
    let newer = world.publish(3, GROUP, 120, b"newer");
    world.outgoing(3, GROUP, &header, &[]).run().await.unwrap();
    assert_eq!(world.delivered(3, GROUP), [(NodeId(1), newer.message())]);
    assert_eq!(world.counts(1).sent_bytes, 0);

    // Applied: its log had it after all.
    world.recorders[&(NodeId(4), GROUP)].applied.store(100, std::sync::atomic::Ordering::SeqCst);
    world.outgoing(4, GROUP, &header, &[]).run().await.unwrap();
    assert_eq!(
        (world.delivered(4, GROUP), world.has(4, GROUP)),
        (vec![(NodeId(1), header.message())], vec![])
    );
    assert_eq!(world.counts(1).sent_bytes, 0);

    // Other bytes of the same entry are another snapshot.
    let world = World::new(&limits());
    let header = world.publish(1, GROUP, 100, &bytes);
    world.publish(2, GROUP, 100, b"damaged");
    world.outgoing(2, GROUP, &header, &[]).run().await.unwrap();
    arrived(&world, 2, &header, &bytes);
}

#[tokio::test(start_paused = true)]
async fn transfer_ends_early_if_the_log_catches_up() {
    let world = World::new(&throttled());
    let header = world.publish(1, GROUP, 100, &state(SIZE, 11));
    let outgoing = tokio::spawn(world.outgoing(2, GROUP, &header, &[]).run());
    world.until_received(1).await;
    world.recorders[&(NodeId(2), GROUP)].applied.store(100, std::sync::atomic::Ordering::SeqCst);
    outgoing.await.unwrap().unwrap();
    assert_eq!(
        (world.delivered(2, GROUP), world.has(2, GROUP)),
        (vec![(NodeId(1), header.message())], vec![])
    );
    assert!(world.counts(1).sent_bytes < SIZE as u64);
}

#[tokio::test(start_paused = true)]
async fn receives_queue_for_a_slot_until_the_queue_timeout() {
    let limits = SnapshotLimits { receives: 1, stall_timeout: Duration::from_secs(1), ..throttled() };
    let world = World::new(&limits);
    let bytes = state(SIZE, 12);
    let first = world.publish(1, GROUP, 100, &bytes);
    let second = world.publish(1, OTHER, 100, &bytes);
    let one = tokio::spawn(world.outgoing(2, GROUP, &first, &[]).run());
    world.until_received(1).await;
    // It takes 5 seconds; the other waits through several stall timeouts, for it hears that the receiver lives.
    let two = tokio::spawn(world.outgoing(2, OTHER, &second, &[]).run());
    one.await.unwrap().unwrap();
    assert!(!two.is_finished());
    two.await.unwrap().unwrap();
    assert_eq!(world.opened.lock().unwrap().len(), 2, "neither has begun anew");

    let world = World::new(&SnapshotLimits { queue_timeout: Duration::from_secs(2), ..limits });
    let header = world.publish(1, GROUP, 100, &bytes);
    let taken = world.schedulers[&NodeId(2)].receiving.clone().acquire_owned().await.unwrap();
    let error = attempt(&world, 2, &header).await.unwrap_err();
    assert!(matches!(error, TransferError::Refused { reason: Reason::Busy, .. }), "{error:?}");
    drop(taken);
    attempt(&world, 2, &header).await.unwrap();
}

/// A store that is slow to publish, and whose reads and receives may fail.
struct Odd {
    inner: Arc<dyn AnySnapshots>,
    publish: Duration,
    /// The error of every attempt to receive or to open a snapshot.
    error: Option<&'static str>,
    /// Set by the first verification, as if a concurrent one had just quarantined the snapshot.
    quarantined: OnceLock<()>,
}

impl AnySnapshots for Odd {
    fn list(&self, group: GroupId) -> Result<Vec<SnapshotInfo>, StoreError> {
        if self.quarantined.get().is_some() { Ok(Vec::new()) } else { self.inner.list(group) }
    }

    fn quarantine_damaged(&self, _: GroupId, _: Option<LogId>) -> Result<Vec<(LogId, String)>, StoreError> {
        self.quarantined.get_or_init(|| ());
        Ok(Vec::new())
    }

    fn take(&self, group: GroupId, snapshot: &Snapshot) -> Result<Box<dyn AnyWriter>, StoreError> {
        self.inner.take(group, snapshot)
    }

    fn receive(&self, group: GroupId, info: &SnapshotInfo) -> Result<Box<dyn AnyWriter>, StoreError> {
        match self.error {
            Some(why) => Err(StateError::from(why)),
            None => Ok(Box::new(OddWriter(self.inner.receive(group, info)?, self.publish))),
        }
    }

    fn open(&self, group: GroupId, last: LogId) -> Result<Option<Box<dyn AnyReader>>, StoreError> {
        match self.error {
            Some(why) => Err(StateError::from(why)),
            None => self.inner.open(group, last),
        }
    }
}

struct OddWriter(Box<dyn AnyWriter>, Duration);

impl AnyWriter for OddWriter {
    fn staged(&self) -> u64 {
        self.0.staged()
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.0.write(bytes)
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.0.sync()
    }

    fn publish(self: Box<Self>) -> Result<SnapshotInfo, StoreError> {
        std::thread::sleep(self.1);
        self.0.publish()
    }
}

/// Returns a world in which node `id` has an [`Odd`] store.
pub(super) fn odd(
    limits: &SnapshotLimits,
    id: u64,
    publish: Duration,
    error: Option<&'static str>,
) -> Arc<World> {
    World::with(limits, |node, store| {
        let inner: Arc<dyn AnySnapshots> = Arc::new(store.snapshots());
        if node == NodeId(id) {
            return Arc::new(Odd { inner, publish, error, quarantined: OnceLock::new() });
        }
        inner
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_publication_does_not_trip_the_stall_timeout() {
    let limits = SnapshotLimits { stall_timeout: Duration::from_secs(1), ..limits() };
    let world = odd(&limits, 2, Duration::from_millis(2_500), None);
    let bytes = state(SIZE, 13);
    let header = world.publish(1, GROUP, 100, &bytes);
    timeout(Duration::from_secs(60), attempt(&world, 2, &header)).await.unwrap().unwrap();
    arrived(&world, 2, &header, &bytes);
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_a_concurrent_check_quarantined_is_received_again() {
    let world = odd(&limits(), 2, Duration::ZERO, None);
    let [header, _] = [1, 2].map(|id| world.publish(id, GROUP, 100, b"state"));
    attempt(&world, 2, &header).await.unwrap();
    assert_eq!(world.counts(2).received_bytes, 5);
}

#[tokio::test(start_paused = true)]
async fn store_error_is_not_retried_immediately() {
    let world = odd(&limits(), 2, Duration::ZERO, Some("the disk is full"));
    let header = world.publish(1, GROUP, 100, b"state");
    let started = tokio::time::Instant::now();
    let error = world.outgoing(2, GROUP, &header, &[]).run().await.unwrap_err();
    assert!(error.to_string().contains("the disk is full"), "{error}");
    assert_eq!(world.opened.lock().unwrap().len(), 1);
    assert!(started.elapsed() >= Duration::from_secs(1), "the core hears of it after a while");
}

#[tokio::test(start_paused = true)]
async fn missing_snapshot_fails_the_send() {
    let world = World::new(&limits());
    let mut header = world.publish(1, GROUP, 100, b"state");
    header.info.snapshot.last.index.0 = 99;
    let error = world.outgoing(2, GROUP, &header, &[]).run().await.unwrap_err();
    assert!(matches!(error, TransferError::Gone(_)), "{error:?}");
}
