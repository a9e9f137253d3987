//! Reads stored snapshots at a low rate. The store verifies every byte that is read.

use std::{num::NonZeroU64, sync::Arc, time::Duration};

use quorate_core::{GroupId, LogId};
use tokio::sync::Mutex;

use super::{
    AnySnapshots, SnapshotScheduler, error::TransferError, throttle::Throttle, transfer::receive::blocking,
};

pub(crate) const DEFAULT_SCRUB_INTERVAL: Duration = Duration::from_secs(60);

/// Bytes per second, for all groups of a host together.
const RATE: u64 = 1 << 20;
/// Bytes per read. A shorter read is charged as much, which also limits the files opened per second.
const CHUNK: usize = 64 << 10;

/// Lets one group of a host scrub at a time, and limits its rate.
#[derive(Debug)]
pub(crate) struct Scrubber(Mutex<Throttle>);

impl Scrubber {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Throttle::new(NonZeroU64::new(RATE))))
    }
}

/// Reads all snapshots of `group`, newest first, and returns the first error.
pub(crate) async fn scrub(
    scheduler: &SnapshotScheduler,
    store: &Arc<dyn AnySnapshots>,
    group: GroupId,
) -> Result<(), TransferError> {
    let throttle = scheduler.scrubber.0.lock().await;
    let listing = store.clone();
    let snapshots = blocking(&scheduler.runner, move || listing.list(group)).await?;

    let mut result = Ok(());
    for info in snapshots.iter().rev() {
        let read = read_to_end(scheduler, &throttle, store, group, info.snapshot.last).await;
        if result.is_ok() {
            result = read;
        }
    }
    result
}

async fn read_to_end(
    scheduler: &SnapshotScheduler,
    throttle: &Throttle,
    store: &Arc<dyn AnySnapshots>,
    group: GroupId,
    last: LogId,
) -> Result<(), TransferError> {
    let opening = store.clone();
    let mut next = blocking(&scheduler.runner, move || opening.open_uncached(group, last)).await?;

    let mut offset = 0;
    while let Some(mut reader) = next {
        throttle.pass(CHUNK).await;

        let store = store.clone();
        let read_chunk = move || {
            let read = reader.read_at(offset, &mut vec![0; CHUNK])?;
            if read != CHUNK {
                return Ok(None);
            }

            // Holding a deleted snapshot open would keep its disk space in use.
            let is_still_stored = store.list(group)?.contains(reader.info());
            Ok(is_still_stored.then_some(reader))
        };
        next = blocking(&scheduler.runner, read_chunk).await?;
        offset += CHUNK as u64;
    }
    Ok(())
}
