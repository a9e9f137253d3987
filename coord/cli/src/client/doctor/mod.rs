//! `doctor`: checks a cluster's health and suggests remedies.

mod certificates;
mod facts;
mod metrics;

use quorate_coord_client::Endpoint;
use quorate_coord_server::doctor::{self, Finding, Level};
use serde_json::json;

use super::{Common, output};
use crate::{Failure, Result, escape::escape, values};

const EXAMPLES: &str = "\
Queries every member, changes nothing, and takes a few seconds. Shows each member's
problems, as `quorate cluster status` does. Also checks reachability from here, the links
between members, the leader, terms, releases, replication lag and data consistency.
Disks and clocks are checked through the nodes' metrics: at the client port, at that
port plus two, or at --metrics.

A member that can't be queried from here counts as running if another member hears
from it. Exits with 1 if it finds a problem.

Examples:
  quorate doctor
  quorate doctor --endpoints 10.0.0.1:2379,10.0.0.2:2379
  quorate doctor --metrics 10.0.0.1:2381,10.0.0.2:2381
  quorate doctor --json | jq '.findings[] | select(.level == \"problem\")'";

/// `quorate doctor`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DoctorCommand {
    /// Metrics endpoints of the nodes (URLs or HOST:PORT)
    #[arg(long, value_name = "A,B,C", value_parser = values::endpoints)]
    metrics: Vec<values::List<Endpoint>>,
    #[command(flatten)]
    common: Common,
}

impl DoctorCommand {
    /// Runs the checks and prints the findings.
    pub(crate) async fn run(self) -> Result {
        let Self { metrics, common } = self;
        let facts = facts::gather(&common, &metrics.concat()).await?;
        let findings = doctor::evaluate(&facts);
        let count = |level| findings.iter().filter(|finding| finding.level == level).count();
        let problems = count(Level::Problem);
        if common.json {
            let all = findings.iter().map(Finding::json).collect::<Vec<_>>();
            output::print_json(&json!({ "healthy": problems == 0, "findings": all }))?;
        } else {
            let text: String = findings.iter().map(lines).collect();
            output::print(text.as_bytes())?;
        }
        match problems {
            0 => Ok(()),
            1 => Err(Failure::new("found 1 problem")),
            more => Err(Failure::new(format!("found {more} problems"))),
        }
    }
}

/// Formats a finding for a terminal.
fn lines(finding: &Finding) -> String {
    let level = match finding.level {
        Level::Ok => "ok      ",
        Level::Note => "note    ",
        Level::Problem => "PROBLEM ",
    };
    let advice =
        if finding.advice.is_empty() { String::new() } else { format!("         {}\n", finding.advice) };
    format!("{level} {}\n{advice}", escape(&finding.what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_are_lines_with_advice() {
        let finding = Finding {
            level: Level::Problem,
            check: "leader",
            what: "there is no leader".into(),
            kind: None,
            advice: "Look.".into(),
        };
        assert_eq!(lines(&finding), "PROBLEM  there is no leader\n         Look.\n");
        assert_eq!(finding.json()["level"], "problem");
    }
}
