//! What is said and given back when a node's driver ends.

use std::sync::Arc;

use quorate_core::StateMachine;
use tracing::{error, info};

use crate::{types::error::{StopReason, Stopped}, host::{self, Host, NoPlace, Place}, request::Shared};

/// Says that the node has stopped, however its driver ends: also when its runtime drops it, before it ever ran even. And
/// gives back what it had at its host.
pub(crate) struct LastWord<S: StateMachine> {
    shared: Arc<Shared<S>>,
    pub(crate) why: StopReason,
    /// It was a node, for a while.
    opened: bool,
    /// What arrives finds it there.
    place: Option<Place>,
    /// The host, if it is there for this node alone.
    own: Option<Host>,
}

impl<S: StateMachine> LastWord<S> {
    pub(crate) const fn new(shared: Arc<Shared<S>>, place: Place, own: Option<Host>) -> Self {
        Self { shared, why: StopReason::Died, opened: false, place: Some(place), own }
    }

    /// What arrives is taken in from now on.
    pub(crate) fn open(&mut self) -> Result<(), NoPlace> {
        self.place.as_ref().ok_or(NoPlace::Closed)?.open(self.shared.clone())?;
        self.opened = true;
        Ok(())
    }

    /// Routes the group's traffic to `port` until the node opens.
    pub(crate) fn route_to(&self, port: Arc<dyn host::Port>) -> Result<(), NoPlace> {
        self.place.as_ref().ok_or(NoPlace::Closed)?.open(port)
    }

    pub(crate) fn say(&self) {
        let stopped = Stopped { why: self.why.clone() };
        let (node, group, why) = (self.shared.id(), self.shared.group, &self.why);
        self.shared.inbox.close(&stopped);
        let first = self.shared.stopped.send_if_modified(|known| {
            let first = known.is_none();
            let stopped = known.get_or_insert(stopped);
            if first {
                self.shared.recent.stop(stopped.clone());
                if let Some(online) = self.shared.online.get() {
                    online.stop();
                }
            }
            first
        });
        match why {
            // Why a start has failed, whoever wanted it learns.
            _ if !first || !self.opened => {}
            StopReason::Shutdown | StopReason::Dropped => info!(%node, %group, %why, "stopped"),
            StopReason::Storage(_)
            | StopReason::Restore { .. }
            | StopReason::StateMachine { .. }
            | StopReason::Panicked { .. }
            | StopReason::Died => {
                error!(%node, %group, %why, "stopped");
            }
        }
    }

    /// Nothing of this life is written or delivered any more.
    fn leave(&mut self) {
        if let Some(place) = self.place.take() {
            if let Some(lanes) = self.shared.host.lanes() {
                drop(lanes.writes.send(host::Job::Close { group: self.shared.group }));
            }
            // After that: another life, if there is one, begins behind it.
            drop(place);
        }
    }

    /// Its threads have ended. Ends the host as well, if that is its own.
    pub(crate) async fn let_go(mut self) {
        self.leave();
        if let Some(host) = self.own.take() {
            host.shared.close().await;
        }
    }
}

impl<S: StateMachine> Drop for LastWord<S> {
    fn drop(&mut self) {
        self.say();
        self.leave();
        self.shared.ended.send_replace(true);
    }
}
