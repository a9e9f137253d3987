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

    fn serve(&mut self, request: LoadRequest) {
        let LoadRequest { group, load, handle, requester } = request;
        let is_cancelled = matches!(&requester, Requester::Feed(answer) if answer.is_closed());
        if is_cancelled {
            return;
        }

        count(&handle.counters().loads, 1);
        let started = Instant::now();
        let result = match self.load(group, &load) {
            Ok(loaded) => loaded,
            Err(why) => {
                handle.fail(StopReason::Storage(why.into()));
                return;
            }
        };
        self.meter.loaded(started.elapsed());

        match requester {
            Requester::Core => handle.input(Input::Loaded { id: load.id, result }),
            Requester::Feed(answer) => {
                let _gone = answer.send(result);
            }
        }
    }

    /// Reads from the store. Returns a description of the failure if the store fails or panics.
    fn load(&mut self, group: GroupId, load: &Load) -> Result<Loaded, String> {
        match catch_unwind(AssertUnwindSafe(|| self.reader.load(group, load))) {
            Ok(Ok(loaded)) => Ok(loaded),
            Ok(Err(error)) => Err(chain(&error)),
            Err(panic) => Err(format!("the store panicked: {}. {STORE_BUG}", panic_message(&*panic))),
        }
    }
}

impl<R: LogReader> Worker<LoadRequest> for Reader<R> {
    fn work(&mut self, requests: &mut VecDeque<LoadRequest>) -> ControlFlow<()> {
        for request in requests.drain(..) {
            self.serve(request);
        }
        ControlFlow::Continue(())
    }
}
