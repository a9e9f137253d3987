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

/// Tells the recorder that is installed the units and meanings of all metrics of this crate. Nodes do it when they start;
/// more often does no harm.
pub fn describe() {
    for metric in names::ALL {
        metric.describe();
    }
}
