//! Checks that whatever a status calls restorable is.
//!
//! A node cannot know of a loss before its audit has got there. So while objects are being harmed, a status must only name
//! nothing that was never uploaded. Afterwards, every status must come to name nothing that is lost.

use std::sync::Arc;

use quorate::{
    Error, Status,
    archive::{Archive, Range},
    tables::Tables,
};

use super::{
    bucket::Service,
    notes::{InMemory, OnTables},
};
use crate::real::{
    env::{lock, sleep},
    nodes::world::{Running, World},
};

pub(super) const CLAIMS: &str = "restorable ranges checked";

/// The time between two looks at the statuses, in µs.
pub(super) const PAUSE: u64 = 1_000_000;

pub(super) async fn status(world: &World, Running { node, process, .. }: &Running) -> Option<Status> {
    let status = async {
        match world.plan.has_tables {
            true => node.typed::<Tables<OnTables<true>>>().status().await,
            false => node.typed::<InMemory<true>>().status().await,
        }
    };
    process.ended.unless(status).await
}

async fn reset(world: &World, Running { node, .. }: &Running) -> Result<(), Error> {
    match world.plan.has_tables {
        true => node.typed::<Tables<OnTables<true>>>().reset_backups().await,
        false => node.typed::<InMemory<true>>().reset_backups().await,
    }
}

fn says(status: &Status, text: &str) -> bool {
    status.problem.as_ref().is_some_and(|problem| problem.contains(text))
}

/// Returns a range of the `claims` that `archive` does not cover.
pub(super) fn unfounded<'a>(claims: &'a [Range], archive: &Archive) -> Option<&'a Range> {
    let held = archive.ranges().unwrap_or_default();
    let covers = |held: &Range, claim: &Range| {
        held.first_index <= claim.first_index && claim.last_index <= held.last_index
    };
    claims.iter().find(|claim| !held.iter().any(|held| covers(held, claim)))
}

/// Runs until the faults stop.
pub(super) async fn watch(world: Arc<World>, service: Service) {
    while world.run.during_faults(PAUSE).await {
        let mut claims = Vec::new();
        for running in world.running() {
            let Some(status) = status(&world, &running).await else { continue };

            let is_called_empty = says(&status, "reset-backups") && !service.quirks.is_unmounted_at_times;
            if lock(&service.store).harmed == 0 && (says(&status, "have disappeared") || is_called_empty) {
                world.run.fail(
                    "status",
                    format!("nothing is lost, but {} says {:?}", running.key, status.problem),
                );
            }
            if says(&status, "nothing is uploaded") {
                world.run.fail(
                    "status",
                    format!("there is no copy, but {} says {:?}", running.key, status.problem),
                );
            }
            claims.extend(status.restorable);
        }

        world.run.add_named(CLAIMS, claims.len() as u64);
        if let Some(claim) = unfounded(&claims, &service.unharmed_copy()) {
            world.run.fail("status", format!("{claim} is called restorable, but was never uploaded"));
        }
    }
}

/// Waits until all nodes name only what can be restored, up to the index `last`. Returns what one of them names.
pub(super) async fn until_settled(world: &World, service: &Service, last: u64) -> Vec<Range> {
    loop {
        let mut statuses = Vec::new();
        for running in world.running() {
            let Some(status) = status(world, &running).await else { continue };

            // The operator's way out, if all of the archive has gone.
            if says(&status, "reset-backups")
                && lock(&service.store).harmed > 0
                && status.archive_lag.is_some()
            {
                _ = reset(world, &running).await;
            }
            statuses.push(status.restorable);
        }

        let is_current = |ranges: &Vec<Range>| ranges.last().is_some_and(|range| range.last_index >= last);
        if statuses.iter().all(is_current)
            && unfounded(&statuses.concat(), &service.sound_copy()).is_none()
            && let Some(ranges) = statuses.pop()
        {
            return ranges;
        }
        sleep(PAUSE).await;
    }
}
