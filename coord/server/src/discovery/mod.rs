//! Serves the instances under the service prefix over DNS and to Prometheus.

#[cfg(feature = "dns")]
mod dns;
mod prometheus;

use metrics::gauge;

use super::context::Context;
use crate::metrics::names::MALFORMED_INSTANCES;
#[cfg(feature = "fuzz")]
pub use dns::fuzz;
#[cfg(feature = "dns")]
pub(crate) use dns::{Dns, Domain};
pub(super) use prometheus::{PROMETHEUS_PATH, prometheus};
pub(crate) use quorate_coord_api::support::discovery::DEFAULT_PREFIX as SERVICE_PREFIX;

/// Without the feature `dns`, there is no DNS listener.
#[cfg(not(feature = "dns"))]
#[derive(Debug)]
pub(crate) enum Dns {}

#[cfg(not(feature = "dns"))]
impl Dns {
    pub(super) async fn serve(self, _context: Context) {
        match self {}
    }
}

fn record_malformed(context: &Context, count: usize) {
    gauge!(MALFORMED_INSTANCES.name, "node" => context.node.id().0.to_string()).set(count as f64);
}
