//! A workload for the coordination service: expiring leases, locks and elections built on them, and watches.
//!
//! - [`clients`]: clients that follow etcd's recipes and track what they hold.
//! - [`Clock`]: the server's ticker, which advances the store's time while its node leads.
//! - [`audit`]: the checks, based on true time and on a [`ledger`] that replays the committed log.

mod audit;
mod clients;
mod ledger;

use std::sync::Arc;

use bytes::Bytes;
use quorate_coord::machine::{Command, Ticker};
use quorate_core::{Instant, Term};

use super::{BackgroundTask, Extensions, Replica, Service, coord::Coord};

/// Returns the `leases` service.
pub(super) fn service(keys: u64, reads: f64) -> Service {
    let load = super::coord::CoordLoad { keys, reads };
    let extensions = Extensions {
        stateful: Arc::new(move || Box::new(clients::LockClients::new(load))),
        task: Arc::new(|| Box::<Clock>::default()),
        auditor: Arc::new(|drift| Box::new(audit::Audit::new(drift))),
    };
    Service { extensions: Some(extensions), ..Service::new("leases", load, Coord::default) }
}

/// Sends ticks as long as the store needs them.
#[derive(Default)]
pub(super) struct Clock(Ticker);

impl BackgroundTask for Clock {
    fn next(&mut self, term: Term, machine: &dyn Replica, now: Instant) -> Option<Bytes> {
        let store = machine.machine().downcast_ref::<Coord>()?.store();
        let tick = self.0.next_every(store.tick_interval_ms()?, term, store.now(), now.0).ok()?;
        Some(Command::Tick(tick).encode())
    }
}
