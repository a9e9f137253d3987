//! The log reader, which runs concurrently with the writer.

use std::{
    collections::VecDeque,
    ops::ControlFlow,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Instant,
};

use quorate_core::{GroupId, Input, Load, Loaded, LogReader};
use tokio::sync::oneshot;

use super::GroupHandle;
use crate::{
    exec::{serial::Worker, thread::Alive},
    telemetry::metrics::StoreMeter,
    types::{
        error::{STORE_BUG, StopReason, chain, panic_message},
        status::count,
    },
};

/// A request to read a group's log.
pub(crate) struct LoadRequest {
    pub(crate) group: GroupId,
    pub(crate) load: Load,
    pub(crate) handle: Arc<dyn GroupHandle>,
    pub(crate) requester: Requester,
}

/// The origin of a log read. A failed read stops the group in either case.
pub(crate) enum Requester {
    /// The group's core.
    Core,
    /// A feed. If the read fails, the sender is dropped after the group has been given its stop reason.
    Feed(oneshot::Sender<Loaded>),
}

/// Serves log reads for all groups.
pub(super) struct Reader<R> {
    reader: R,
    meter: Arc<StoreMeter>,
    _alive: Alive,
}

impl<R: LogReader> Reader<R> {
    pub(super) const fn new(reader: R, alive: Alive, meter: Arc<StoreMeter>) -> Self {
        Self { reader, meter, _alive: alive }
    }
}

impl<R: LogReader> Worker<LoadRequest> for Reader<R> {
    fn work(&mut self, requests: &mut VecDeque<LoadRequest>) -> ControlFlow<()> {
        for LoadRequest { group, load, handle, requester } in requests.drain(..) {
            if matches!(&requester, Requester::Feed(answer) if answer.is_closed()) {
                continue;
            }
            count(&handle.counters().loads, 1);
            let begun = Instant::now();
            let why = match catch_unwind(AssertUnwindSafe(|| self.reader.load(group, &load))) {
                Ok(Ok(result)) => {
                    self.meter.loaded(begun.elapsed());
                    match requester {
                        Requester::Core => handle.input(Input::Loaded { id: load.id, result }),
                        Requester::Feed(answer) => drop(answer.send(result)),
                    }
                    continue;
                }
                Ok(Err(error)) => chain(&error),
                Err(panic) => format!("the store panicked: {}. {STORE_BUG}", panic_message(&*panic)),
            };
            handle.fail(StopReason::Storage(why.into()));
        }
        ControlFlow::Continue(())
    }
}
