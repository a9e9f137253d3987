//! The metrics of a `quorate` process, and their Prometheus endpoint.
//!
//! Call [`Endpoint::open`] before starting a node, because earlier measurements are lost. The node and the
//! services record events as they happen. [`watch`] samples state once a second.
//!
//! `docs/metrics.md` lists every metric. [`names::ALL`] has this crate's metrics, and [`etcd`] has their
//! aliases under etcd's names.

mod endpoint;
pub mod etcd;
mod messaging;
pub mod names;
mod peers;
#[cfg(target_os = "linux")]
mod process;
mod watch;

pub use endpoint::{Endpoint, EndpointError, Page};
pub(crate) use messaging::Names;
pub use watch::{Watched, watch};

/// Registers the unit and help text of every `quorate` metric with the installed recorder.
pub fn describe() {
    quorate_runtime_tokio::metrics::describe();
    for metric in names::ALL {
        metric.describe();
    }
    etcd::describe();
}
