//! The metrics that a node reports to the [`metrics`] facade. [`names`] lists them.
//!
//! Install a recorder with `metrics::set_global_recorder` *before* starting a node, because the node
//! registers its metrics once, at startup. Recording then needs no lookup, and costs one branch if there is
//! no recorder. Gauges (indexes, queue depths and lag) are sampled once per second.

mod gauges;
mod meter;
pub mod names;

pub(crate) use gauges::{Gauges, GroupSample, QueueSample};
pub use meter::MetricsLevel;
pub(crate) use meter::{
    DamageGuard, Failure, Meter, Meters, RepairSource, SnapshotKind, SnapshotMeter, StoreMeter,
};

/// Registers the units and help texts of this crate's metrics with the installed recorder. Nodes call this at
/// startup, and calling it again is harmless.
pub fn describe() {
    for metric in names::ALL {
        metric.describe();
    }
}
