//! Checks the core invariants by [replaying](crate::flight) what the nodes have recorded.

use crate::{
    Count,
    flight::{self, FlightError},
    real::env::Run,
};

/// `recordings` has the start time and the notes of every incarnation of every node of one group.
pub(crate) fn replay(run: &Run, recordings: Vec<(u64, Vec<u8>)>) {
    for (at, notes) in &recordings {
        run.digest(&(at, crc32c::crc32c(notes)));
    }
    let epoch = recordings.iter().map(|(at, _)| *at).min().unwrap_or(0);
    match flight::replay_notes(recordings) {
        Ok(report) => {
            run.add(Count::Steps, report.nodes.iter().map(|node| node.steps).sum());
            run.add(Count::Commits, report.committed);
            run.add(Count::Elections, report.leaders);
        }
        Err(FlightError::Violated(found)) => {
            let what = format!("{}, node {}: {}", found.file.display(), found.node, found.what);
            run.fail_at(epoch + found.at, found.invariant, what);
        }
        Err(error) => run.fail("replay", error.to_string()),
    }
}
