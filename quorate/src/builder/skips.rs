//! The steps that an operator skips, because they end the process or hang (decision 67).

use std::{collections::BTreeSet, env, path::Path, time::Duration};

use tokio::time::sleep;
use tracing::{error, warn};

use crate::{
    apply::Monitor,
    codec::printable,
    env::{
        Health,
        replay_note::{Place, ReplayNote},
        skip_file,
    },
    problem::{Problem, ProblemKind},
};

/// Lists the steps to skip, so that an operator needs no new build.
const VARIABLE: &str = "QUORATE_SKIP";

/// After a crash during a replay, the next start waits this many ticks for the operator to skip the step.
const PAUSE_TICKS: u32 = 3;

/// How often the skip file is read during that wait.
const POLLS_PER_TICK: u32 = 10;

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

    /// Tells a new replica's monitor what to skip. If the previous run in `dir` ended during a step, reports that step.
    pub(super) async fn install(&self, monitor: &Monitor, dir: &Path, health: &Health, tick: Duration) {
        let mut suspects = BTreeSet::new();
        match ReplayNote::open(dir) {
            Ok((note, crashed_at)) => {
                suspects = note.suspects();
                monitor.confirm.failures.begin_noting(note);

                if let Some(place) = crashed_at {
                    let problem = report_crash(monitor, place);
                    health.pause(problem);
                    self.await_operator(place, dir, tick).await;
                }
            }
            Err(error) => warn!(%error, "a step that ends the process will not be named"),
        }

        // Only suspects are skipped without a try, so that a wrong number cannot erase a command that was
        // acknowledged, or fail a later one.
        let places = self.0.iter().copied().chain(skip_file::read(dir)).collect();
        monitor.confirm.failures.set_operators_skips(&places, &suspects);
        if !self.0.is_empty() {
            self.report(monitor, &suspects);
        }
    }

    /// Gives the operator time to skip `place`. A node that crashes in every start would otherwise never answer
    /// `quorate cluster`.
    async fn await_operator(&self, place: Place, dir: &Path, tick: Duration) {
        for _ in 0..PAUSE_TICKS * POLLS_PER_TICK {
            let is_skipped = self.0.contains(&place) || skip_file::read(dir).contains(&place);
            if is_skipped {
                return;
            }
            sleep(tick / POLLS_PER_TICK).await;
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
            Problem::new(ProblemKind::Stalled, what, "Remove the variable once all nodes are ready");
        warn!("{problem}");
        monitor.problems.set("skip", problem);
    }
}

fn report_crash(monitor: &Monitor, place: Place) -> Problem {
    let what = format!("the node's previous run ended while it was applying the step at index {place} again");
    let advice = "If that step aborts or hangs on all nodes, start them with a corrected release. Or";

    let problem = Problem::new(ProblemKind::Stalled, what, advice).skippable(place);
    error!("{problem}");
    monitor.problems.set("replay", problem.clone());
    problem
}
