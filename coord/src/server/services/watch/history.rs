//! What a watch has missed, read from the history of its keys.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_runtime_tokio::{Node, ReadError};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, mpsc},
    task::spawn_blocking,
    time::Instant,
};

use crate::{
    machine::{KvError, Machine},
    pb::mvccpb::Event,
};

/// How many histories one node reads at once; more wait. Each looks at all keys of a watch, and holds on to an old state.
pub(super) const READERS: usize = 2;

/// About how many events go on together.
const CHUNK: usize = 512;

/// How many of those may wait for the client.
const MAX_QUEUED: usize = 4;

/// A client that was waited for so long, all in all, makes room for others. It is told the rest later.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// A part of the history.
#[derive(Debug)]
pub(super) enum Part {
    /// Whole revisions, up to and with this one.
    Events { events: Vec<Event>, upto: i64 },
    /// It begins later by now.
    Compacted { compacted: i64 },
}

/// Reads what was changed of these keys from `next` on. It ends with the present, or earlier if the client is slow: what comes
/// after the last part is to be asked for again.
pub(super) async fn read(
    node: &Node<Machine>,
    readers: &Arc<Semaphore>,
    (key, range_end): (Bytes, Bytes),
    next: i64,
) -> Result<mpsc::Receiver<Part>, ReadError> {
    // It is never closed.
    let permit = readers.clone().acquire_owned().await.ok();
    let machine = node.read_stale(Machine::clone).await?;
    let (parts, received) = mpsc::channel(MAX_QUEUED);
    let runtime = Handle::current();
    spawn_blocking(move || {
        let mut remaining = MAX_WAIT;
        let send = |part| {
            let began = Instant::now();
            let sent = runtime.block_on(parts.send_timeout(part, remaining)).is_ok();
            remaining = remaining.saturating_sub(began.elapsed());
            sent
        };
        scan(&machine, &key, &range_end, next, send);
        drop(permit);
    });
    Ok(received)
}

/// `give` says whether to go on.
fn scan(machine: &Machine, key: &Bytes, range_end: &Bytes, next: i64, mut send: impl FnMut(Part) -> bool) {
    let events = match machine.history(key, range_end, next) {
        Ok(events) => events,
        Err(KvError::Compacted) => {
            send(Part::Compacted { compacted: machine.compacted() });
            return;
        }
        // It gives no other.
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
