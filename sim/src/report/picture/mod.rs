//! Renders a run as a space-time diagram in a self-contained HTML page, with a lane per node, messages as
//! arrows, and each node's log at the cursor.
//!
//! A [`Recording`] observes the run and keeps the latest events, and [`page`] embeds them in `page.html`
//! together with the scripts in this directory.

mod explain;
pub(super) mod labels;
mod page;
mod recorder;
mod state;

use std::sync::{Arc, Mutex, PoisonError};

use self::recorder::Recording;
use crate::{
    Options, Replayed, Report, Schedule, Trace, Violation, report::observer::Observer, run_observed,
    workload::custom::Custom,
};

/// The default number of events in a diagram, counted from the end of the run. Such a page takes a few MB.
pub const MOST_EVENTS: usize = 20_000;

/// Runs a seed and renders its last [`MOST_EVENTS`] events as a space-time diagram.
///
/// Returns the result and a self-contained HTML page, whether or not the run fails.
#[doc(alias = "diagram", alias = "html")]
pub fn run_pictured(options: &Options) -> (Result<Report, Violation>, String) {
    run_pictured_within(options, MOST_EVENTS)
}

/// Like [`run_pictured`], but renders the last `most` events.
pub fn run_pictured_within(options: &Options, most: usize) -> (Result<Report, Violation>, String) {
    run_pictured_with(options, &Custom::default(), most)
}

pub(crate) fn run_pictured_with(
    options: &Options,
    custom: &Custom,
    most: usize,
) -> (Result<Report, Violation>, String) {
    observed(most, &title("seed", options), |observer| {
        let (result, _) = run_observed(options, custom, Trace::Off, vec![observer]);
        let violation = result.as_ref().err().cloned();
        (result, violation)
    })
}

impl Schedule {
    /// Replays the schedule, and renders its last [`MOST_EVENTS`] events as a self-contained HTML page.
    #[must_use]
    pub fn replay_pictured(&self) -> (Replayed, String) {
        observed(MOST_EVENTS, &title("a replay of seed", &self.options), |observer| {
            let replayed = self.replay_observed(Trace::Off, vec![observer]);
            let violation = replayed.violation.clone();
            (replayed, violation)
        })
    }
}

/// Calls `happen` with a recorder, and renders what it recorded.
pub(crate) fn observed<R>(
    most: usize,
    title: &str,
    happen: impl FnOnce(Box<dyn Observer>) -> (R, Option<Violation>),
) -> (R, String) {
    let recording = Arc::new(Mutex::new(Recording::new(most)));
    let (result, violation) = happen(Box::new(Arc::clone(&recording)));
    let recording = recording.lock().unwrap_or_else(PoisonError::into_inner);
    let page = page::page(&recording, violation.as_ref(), title);
    (result, page)
}

fn title(what: &str, options: &Options) -> String {
    format!("quorate: {what} {}, {:?}", options.seed, options.profile).to_lowercase()
}
