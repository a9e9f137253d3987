//! The end of a run: checks the conditions that must come to hold, and jumps in time so that distant timers fire.

use std::{future::pending, time::Duration};

use tokio::sync::Notify;

use super::{Application, program::Stage, script::Trial};
use crate::{
    check::violation::Broken,
    real::{
        env::sleep,
        nodes::{
            operator::{self, POLL},
            plan::RECOVERY_LIMIT,
            world::World,
        },
    },
    report::timeline::Kind,
};

/// How long a trial waits for a condition.
const TRIAL_LIMIT: Duration = Duration::from_secs(6);

/// A timer may set another, and some do so forever. Further jumps are made only for a condition that is not met yet.
const USUAL_JUMPS: usize = 3;
const MAX_JUMPS: usize = 30;

const SHORTEST_JUMP: Duration = Duration::from_secs(600);

/// All jumps together stay within the two years that tokio's timers can span.
const MAX_TOTAL: Duration = Duration::from_secs(600 * 86_400);

/// How long the cluster runs after a jump, in µs.
const AFTER_JUMP: u64 = 1_000_000;

const JUMPS: &str = "jumps in time";

pub(super) async fn check(world: &World, application: &Application, trial: Option<Trial>, jumping: &Notify) {
    let limit = if trial.is_some() { TRIAL_LIMIT } else { RECOVERY_LIMIT };
    until_met(world, application, Stage::BeforeJump, limit).await;

    application.built_in.as_ref().inspect(|built_in| built_in.begin_jumps());
    let mut left = MAX_TOTAL;
    for jumps in 0..MAX_JUMPS {
        if jumps >= USUAL_JUMPS && unmet_in(world, application, Stage::AfterJump, 0).await.is_none() {
            break;
        }

        // A service may also let things expire by `cx.now()`, so every run has one jump.
        let due = until_all_timers_due(world, application).await;
        let Some(length) = due.or((jumps == 0).then_some(Duration::ZERO)) else { break };
        let length = Duration::from_secs(length.as_secs() + 1).max(SHORTEST_JUMP).min(left);
        if length.is_zero() {
            break;
        }

        left -= length;
        // A user's task with an interval would otherwise make up for days of ticks.
        if application.built_in.is_none() {
            jumping.notify_waiters();
        }
        jump(world, length).await;
    }

    until_met(world, application, Stage::AfterJump, limit).await;
}

async fn until_all_timers_due(world: &World, application: &Application) -> Option<Duration> {
    let running = world.running().pop()?;
    application.program(running.release).until_all_timers_due(&running.node).await
}

async fn jump(world: &World, length: Duration) {
    let (unit, seconds) = match length.as_secs() {
        ..7_200 => ("minutes", 60.0),
        7_200..172_800 => ("hours", 3_600.0),
        _ => ("days", 86_400.0),
    };
    let text = format!("time jumps ahead by {:.0} {unit}", length.as_secs_f64() / seconds);
    world.run.note(|| text.clone());
    world.event_log.record(None, Kind::Jump, text);
    world.run.add_named(JUMPS, 1);

    world.run.jump(length).await;
    sleep(AFTER_JUMP).await;
    world
        .within_limit("the cluster has not recovered from a jump in time", operator::until_whole(world))
        .await;
}

/// Waits until every node meets the conditions of `stage`, or ends the run.
async fn until_met(world: &World, application: &Application, stage: Stage, limit: Duration) {
    let deadline = world.run.now() + limit.as_micros() as u64;

    for slot in 0..world.hosts.len() {
        while let Some(unmet) = unmet_in(world, application, stage, slot).await {
            if world.run.now() > deadline {
                let (id, since) = match stage {
                    Stage::BeforeJump => ("eventually", "the last client"),
                    Stage::AfterJump => ("finally", "the jump in time"),
                };
                let hint = match (until_all_timers_due(world, application).await, stage) {
                    (None, _) => "",
                    (Some(_), Stage::BeforeJump) => "\n  timers are pending. To wait for them, use `finally`",
                    (Some(_), Stage::AfterJump) => "\n  timers are pending, beyond the limits of the jumps",
                };
                world.run.fail(id, format!("on node {}, {limit:?} after {since}: {unmet}{hint}", slot + 1));
                return pending().await;
            }
            sleep(POLL).await;
        }
    }
}

async fn unmet_in(world: &World, application: &Application, stage: Stage, slot: usize) -> Option<String> {
    let Some(running) = world.running().into_iter().find(|running| running.slot == slot) else {
        return Some("the node does not run".to_owned());
    };

    match application.program(running.release).unmet(&running.node, stage).await {
        Ok(unmet) => unmet,
        Err(Broken(id, what)) => {
            world.run.fail(id, what);
            pending().await
        }
    }
}
