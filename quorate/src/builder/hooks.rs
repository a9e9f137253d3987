//! [`Hooks`]: what the simulator and a test cluster replace or watch in a node.

use std::{any::Any, sync::Arc};

use crate::{
    apply::{Replicate, sinks::Observer},
    cluster::Meter,
    env::{Clock, Environment, Network, space::Space},
    error::{Error, Result},
};

/// What the simulator replaces or watches in a node. By default, nothing.
#[derive(Clone, Default, Debug)]
pub struct Hooks {
    /// Replaces everything outside the process.
    pub environment: Option<Environment>,
    /// Replaces the size of a snapshot from which followers take turns, and the leader fetches one of theirs.
    pub large_state_bytes: Option<u64>,
    /// Stops the node at a step that fails, and executes none twice. The simulator reports both faults in its own way.
    pub stops_at_failure: bool,
    /// Replaces only the network, in a test cluster.
    pub(crate) network: Option<Arc<dyn Network>>,
    /// Replaces only the wall clock.
    pub clock: Option<Arc<dyn Clock>>,
    /// Replaces the measurement of the disk's free space.
    pub(super) meter: Option<Measure>,
    /// Holds an `Arc<dyn Observer<S>>`, because a builder does not know `S`.
    observer: Option<Arc<dyn Any + Send + Sync>>,
}

#[derive(Clone)]
pub(super) struct Measure(pub(super) Meter);

impl std::fmt::Debug for Measure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

impl Hooks {
    /// Shows every step of the node's state to `observer`.
    pub fn observe<S: Replicate>(&mut self, observer: Arc<dyn Observer<S>>) {
        self.observer = Some(Arc::new(observer));
    }

    /// Makes the node call `measure` for its disk's free space.
    pub fn measure_space(&mut self, measure: impl Fn() -> Space + Send + Sync + 'static) {
        self.meter = Some(Measure(Arc::new(measure)));
    }

    pub(super) fn observer<S: Replicate>(&self) -> Result<Option<Arc<dyn Observer<S>>>> {
        let Some(observer) = &self.observer else { return Ok(None) };
        match observer.downcast_ref() {
            Some(observer) => Ok(Some(Arc::clone(observer))),
            None => Err(Error::Config("the simulator's observer is for another type of state".into())),
        }
    }
}
