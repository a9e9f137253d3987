//! `doctor`: is a cluster well? And if not, what is wrong, and what to do?

mod certificates;
mod facts;
mod findings;
mod metrics;

use quorate_coord::client::Endpoint;
use serde_json::json;

use super::{Common, output};
use crate::cli::{Failure, Result, values};
use findings::{Finding, Level};

const EXAMPLES: &str = "\
Asks every member, changes nothing, and takes a few seconds. It looks at: who can be
reached from here, who leads, terms and versions, how far each is behind, whether
all hold the same keys, alarms, room, damaged snapshots, disks and clocks (where
nodes serve metrics: at their client port, two ports after it, or at --metrics), and
certificates that end soon. Exits with 1 if there is a problem.

Examples:
  quorate doctor
  quorate doctor --endpoints 10.0.0.1:2379,10.0.0.2:2379
  quorate doctor --metrics 10.0.0.1:2381,10.0.0.2:2381
  quorate doctor --json | jq '.findings[] | select(.level == \"problem\")'";

/// `quorate doctor`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DoctorCommand {
    /// Where nodes tell their metrics: URLs or HOST:PORT
    #[arg(long, value_name = "A,B,C", value_parser = values::endpoints)]
    metrics: Vec<values::List<Endpoint>>,
    #[command(flatten)]
    common: Common,
}

impl DoctorCommand {
    /// Looks, and says what it has found.
    pub(crate) async fn run(self) -> Result {
        let Self { metrics, common } = self;
        let facts = facts::gather(&common, &metrics.concat()).await?;
        let findings = findings::of(&facts);
        let count = |level| findings.iter().filter(|finding| finding.level == level).count();
        let problems = count(Level::Problem);
        if common.json {
            let all = findings.iter().map(Finding::json).collect::<Vec<_>>();
            output::print_json(&json!({ "healthy": problems == 0, "findings": all }))?;
        } else {
            let text: String = findings.iter().map(Finding::text).collect();
            output::print(text.as_bytes())?;
        }
        match problems {
            0 => Ok(()),
            1 => Err(Failure::new("there is a problem")),
            more => Err(Failure::new(format!("there are {more} problems"))),
        }
    }
}
