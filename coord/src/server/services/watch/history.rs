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
const WAITING: usize = 4;

/// A client that was waited for so long, all in all, makes room for others. It is told the rest later.
const PATIENCE: Duration = Duration::from_secs(5);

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
    let (parts, received) = mpsc::channel(WAITING);
    let runtime = Handle::current();
    spawn_blocking(move || {
        let mut patience = PATIENCE;
        let give = |part| {
            let began = Instant::now();
            let given = runtime.block_on(parts.send_timeout(part, patience)).is_ok();
            patience = patience.saturating_sub(began.elapsed());
            given
        };
        tell(&machine, &key, &range_end, next, give);
        drop(permit);
    });
    Ok(received)
}

/// `give` says whether to go on.
fn tell(machine: &Machine, key: &Bytes, range_end: &Bytes, next: i64, mut give: impl FnMut(Part) -> bool) {
    let events = match machine.history(key, range_end, next) {
        Ok(events) => events,
        Err(KvError::Compacted) => {
            give(Part::Compacted { compacted: machine.compacted() });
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
            && !give(Part::Events { events: std::mem::take(&mut some), upto })
        {
            return;
        }
        upto = revision;
        some.push(event);
    }
    give(Part::Events { events: some, upto: machine.revision() });
}
