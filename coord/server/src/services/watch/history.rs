//! Catch-up reads: the events that a watch has missed, from the history of its keys.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_coord_api::{
    pb::mvccpb::Event,
    support::system::{block_on, spawn_blocking},
};
use quorate_coord_machine::{KvError, Machine};
use quorate_runtime_tokio::{Node, ReadError};
use tokio::{
    sync::{Semaphore, mpsc},
    time::Instant,
};

use super::permissions_revision;

/// How many catch-up reads a node runs at once. Each scans all keys of a watch and pins an old state.
pub(super) const READERS: usize = 2;

/// The approximate number of events in a part.
const CHUNK: usize = 512;

/// How many parts may be queued for the client.
const MAX_QUEUED: usize = 4;

/// The total time that a read waits for a slow client before yielding to others. The rest is read later.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// A part of the history.
#[derive(Debug)]
pub(super) enum Part {
    /// Complete revisions, up to and including `upto`.
    Events { events: Vec<Event>, upto: i64 },
    /// The start revision has been compacted.
    Compacted { compacted: i64 },
}

/// Reads the changes to a key range from revision `next`. Stops at the current revision, or earlier if the
/// client is slow. The caller must request whatever follows the last part.
///
/// Also returns the [`permissions_revision`] of the state that it reads.
pub(super) async fn read(
    node: &Node<Machine>,
    readers: &Arc<Semaphore>,
    (key, range_end): (Bytes, Bytes),
    next: i64,
) -> Result<(u64, mpsc::Receiver<Part>), ReadError> {
    // The semaphore is never closed.
    let permit = readers.clone().acquire_owned().await.ok();
    let machine = node.inspect(Machine::clone).await?;
    let permissions = permissions_revision(&machine);
    let (parts, received) = mpsc::channel(MAX_QUEUED);
    spawn_blocking(move || {
        let mut remaining = MAX_WAIT;
        let send = |part| {
            let began = Instant::now();
            let sent = matches!(block_on(parts.send_timeout(part, remaining)), Some(Ok(())));
            remaining = remaining.saturating_sub(began.elapsed());
            sent
        };
        scan(&machine, &key, &range_end, next, send);
        drop(permit);
    });
    Ok((permissions, received))
}

/// Passes the history to `send` in parts, until `send` returns `false`.
fn scan(machine: &Machine, key: &Bytes, range_end: &Bytes, next: i64, mut send: impl FnMut(Part) -> bool) {
    let events = match machine.history(key, range_end, next) {
        Ok(events) => events,
        Err(KvError::Compacted) => {
            send(Part::Compacted { compacted: machine.compacted_after(next).unwrap_or(next) });
            return;
        }
        // `history` returns no other error.
        Err(_) => return,
    };
    let (mut some, mut upto) = (Vec::new(), next.saturating_sub(1));
    for event in events {
        let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        if some.len() >= CHUNK
            && revision > upto
            && !send(Part::Events { events: std::mem::take(&mut some), upto })
        {
            return;
        }
        upto = revision;
        some.push(event);
    }
    send(Part::Events { events: some, upto: machine.revision() });
}
