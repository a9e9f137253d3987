//! The steps that an operator skips, because they end the process or hang (decision 53).

use std::{collections::BTreeSet, env, path::Path};

use tracing::{error, warn};

use crate::{
    env::replay_note::{Place, ReplayNote},
    format::printable,
    problem::{Problem, ProblemKind},
    state::Monitor,
};

/// Lists the steps to skip, so that an operator needs no new build.
const VARIABLE: &str = "QUORATE_SKIP";

#[derive(Default)]
pub(super) struct Skips(BTreeSet<Place>);

impl Skips {
    pub(super) fn from_env() -> Result<Self, String> {
        let text = env::var_os(VARIABLE).unwrap_or_default().to_string_lossy().into_owned();
        let parse = |place: &str| {
            place.parse().map_err(|_| {
                format!(
                    "{VARIABLE} has \"{}\", but must list what a node's log or status has named, such as 1234 or \
                     1234.0, separated by commas",
                    printable(place)
                )
            })
        };
        let places = text.split(',').filter(|place| !place.trim().is_empty());
        places.map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Tells a new replica's monitor what to skip, and reports a step during which the previous run in `dir` has ended.
    pub(super) fn install(&self, monitor: &Monitor, dir: &Path) {
        let mut suspects = BTreeSet::new();
        match ReplayNote::open(dir) {
            Ok((note, last)) => {
                last.inspect(|place| report_crash(monitor, *place));
                suspects = note.suspects();
                monitor.failures.begin_noting(note);
            }
            Err(error) => warn!(%error, "a step that ends the process will not be named"),
        }

        // A wrong number must not erase a command that was acknowledged, or fail a later one.
        monitor.failures.set_operators_skips(&self.0, &suspects);
        if !self.0.is_empty() {
            self.report(monitor, &suspects);
        }
    }

    fn report(&self, monitor: &Monitor, suspects: &BTreeSet<Place>) {
        let ignored: Vec<_> = self.0.difference(suspects).map(Place::to_string).collect();
        let what = if ignored.is_empty() {
            format!("`{VARIABLE}` is set")
        } else {
            let ignored = printable(ignored.join(","));
            format!(
                "`{VARIABLE}` has {ignored}, which this node does not skip, because it has not died or hung there"
            )
        };

        let problem =
            Problem::new(ProblemKind::Skipping, what, "Remove the variable once all nodes are ready");
        warn!("{problem}");
        monitor.problems.set("skip", problem);
    }
}

fn report_crash(monitor: &Monitor, place: Place) {
    let what = format!("the node's previous run ended while it was applying the step at index {place} again");
    let advice = format!(
        "If that step aborts or hangs on every node, start them with a corrected release, or with `{VARIABLE}={place}`"
    );

    let problem = Problem::new(ProblemKind::Crashed, what, advice);
    error!("{problem}");
    monitor.problems.set("replay", problem);
}
