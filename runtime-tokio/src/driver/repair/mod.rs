//! Detects and replaces damaged snapshots.
//!
//! | module | job |
//! | --- | --- |
//! | `monitor` | turns a failed read on a running node into a quarantine |
//! | `scrub` | reads snapshots in the background so that damage is found early |
//! | `running` | schedules scrubs, and rewrites from the state machine |
//! | `startup` | finds an intact snapshot to start from |
//! | `fetch` | gets one from a peer before the core runs |
//! | `provide` | takes one for such a peer |

mod fetch;
mod monitor;
mod provide;
mod running;
mod scrub;
mod startup;

use quorate_core::{LogId, StateMachine};
use tracing::warn;

use crate::{telemetry::metrics::RepairSource, request::Shared};

pub(super) use running::Repairs;
pub(crate) use scrub::DEFAULT_SCRUB_INTERVAL;
pub(super) use scrub::Scrubber;

impl<S: StateMachine> Shared<S> {
    fn report_damage(&self, at: LogId, reason: &str) {
        warn!(node = %self.id(), group = %self.group, %at, %reason, "quarantined a damaged snapshot");
    }

    pub(super) fn report_repair(&self, source: RepairSource) {
        self.meter.repaired(source);
        let (node, group, source) = (self.id(), self.group, source.name());
        warn!(%node, %group, %source, "repaired a damaged snapshot; check this node's disk");
    }
}
