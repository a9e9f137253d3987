//! Measures what a `Context` costs: a service against a plain `App`, and a million pending timers against a thousand.

use std::{path::Path, time::Duration};

use anyhow::Result;
use bytes::Bytes;
use quorate::service::{Context, Service, TimerId};
use serde::{Deserialize, Serialize};

use super::{
    Api, Args, Step, one,
    overhead::{Contender, race},
};

/// No timer fires during a run.
const DELAY: Duration = Duration::from_secs(86_400);

/// A service whose every command reads the time, draws a number, emits an event, and replaces a timer.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Watchdog {
    timer: Option<TimerId>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    Feed(Bytes),
    /// Schedules this many timers.
    Fill(u32),
    Bark,
}

impl Service for Watchdog {
    type Command = Command;
    type Reply = ();
    type Event = std::time::SystemTime;

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) {
        match command {
            Command::Feed(_) => {
                cx.emit(cx.now());
                let previous = self.timer.replace(schedule(cx));
                previous.inspect(|timer| assert!(cx.cancel(*timer)));
            }
            Command::Fill(timers) => self.timer = (0..timers).map(|_| schedule(cx)).max(),
            Command::Bark => {}
        }
    }

    fn is_brief(&self) -> bool {
        // Commands that fill are sent before the measurement.
        true
    }
}

/// A plain `App` with the same commands, so that both pay the same for decoding them.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Baseline(u64);

impl quorate::App for Baseline {
    type Command = Command;
    type Reply = ();

    fn apply(&mut self, _: Command) {
        self.0 += 1;
    }

    fn is_brief(&self) -> bool {
        true
    }
}

/// Schedules a timer at a random place among the others.
fn schedule(cx: &mut Context<Watchdog>) -> TimerId {
    let jitter = Duration::from_millis(cx.random() % 3_600_000);
    cx.schedule(DELAY + jitter, Command::Bark)
}

pub(super) fn run(args: &Args, dir: &Path) -> Result<()> {
    let mut contenders = vec![Contender::start("App", Api::Baseline, dir)?];
    for (name, timers) in [("Service, 1,000 timers", 1000), ("Service, 1,000,000 timers", 1_000_000)] {
        let mut contender = Contender::start(name, Api::Service, dir)?;
        one::<()>(&mut contender.parts, contender.leader, Step::Fill { items: timers })?;
        contenders.push(contender);
    }
    race(args, contenders)
}
