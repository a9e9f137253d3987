//! Reduces the script of a failed run to the faults and calls that the failure needs.
//!
//! Each candidate is a new run, in which everything after a removed action happens differently. So a failure that needs
//! a precise race shrinks less than one that most schedules show.

use std::{
    io::{self, Write as _},
    panic,
    sync::Arc,
    thread,
};

use super::{
    Application, Outcome, perform,
    script::{Action, Kind, Script, Trial},
};
use crate::{
    Failure, Options, Stack, Trace, Violation, real::harness::panics, report::timeline::Timeline,
    workload::custom::Custom,
};

/// Bounds the work, in steps of the service. It is about that of 25 seeds.
const BUDGET: u64 = 10_000;

/// What else counts as one step.
const COST_OF_A_RUN: u64 = 10;
const MICROS_PER_STEP: u64 = 200_000;

/// How long a trial goes on after the time of the last failure, in µs.
const MARGIN: u64 = 1_000_000;

/// Calls that begin this many µs apart do not overlap in a sound cluster.
const APART: u64 = 20_000;

/// A longer script is not worth a run for each of its actions.
const FEW_ACTIONS: usize = 12;

/// A service that is not deterministic may fail only now and then.
const ATTEMPTS: usize = 3;

/// The number of words by which two messages count as the same.
const SIGNATURE_WORDS: usize = 14;

/// Repeats the run of `violation`, shrinks it, and draws it.
pub(super) fn explain(violation: Violation, options: &Options, application: &Application) -> Box<Failure> {
    // Shrinking can take a minute. A test harness would hold back the output of `eprintln!` until then.
    let found = violation.to_string();
    let _closed =
        writeln!(io::stderr(), "shrinking the failure of {}", found.lines().next().unwrap_or_default());

    // A run starts a runtime, which it cannot do on the thread of an async test.
    let explained =
        thread::scope(|scope| scope.spawn(|| shrink_and_draw(violation, options, application)).join());
    explained.unwrap_or_else(|panic| panic::resume_unwind(panic))
}

fn shrink_and_draw(violation: Violation, options: &Options, application: &Application) -> Box<Failure> {
    let options = Options { seed: violation.seed, ..options.clone() };
    let original = Script::draw(&options, &application.plan(&options), application);
    let mut shrinker = Shrinker {
        options,
        application,
        violation,
        script: original.clone(),
        spent: 0,
        keeps_clients: false,
    };

    // Each candidate would print the same panic again.
    let shown = panics::quietly(|| {
        shrinker.shrink();
        shrinker.confirm(shrinker.script.clone()).or_else(|| shrinker.confirm(original.clone()))
    });

    let Shrinker { options, violation, keeps_clients, .. } = shrinker;
    let title = format!("quorate: seed {}", options.seed);
    let custom = |script| Custom {
        stack: Stack::Real,
        application: Some(Application { script, ..application.clone() }),
        ..Custom::default()
    };

    let Some((script, Outcome { result: Err(mut violation), timeline, .. })) = shown else {
        let what = violation.what
            + "\n  the seed does not always fail, so the service or a client is not deterministic";
        let page = Timeline::default().page(&title, &what);
        return Failure::seeded(Violation { what, ..violation }, options, custom(None)).with_page(page);
    };
    violation.what += &format!("\n  shrunk from {} to {}", size_of(&original), size_of(&script));
    if keeps_clients {
        violation.what += "\n  all clients are kept, because the condition does not hold without any either";
    }
    let page = timeline.page(&title, &violation.to_string());
    violation.what += &timeline.summary();
    Failure::seeded(violation, options, custom(Some(Arc::new(script)))).with_page(page)
}

fn size_of(script: &Script) -> String {
    let count = |noun: &str, is_counted: fn(&Action) -> bool| match script
        .actions
        .iter()
        .filter(|it| is_counted(it))
        .count()
    {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    };
    format!("{} and {}", count("fault", Action::is_fault), count("client", Action::is_call))
}

struct Shrinker<'a> {
    options: Options,
    application: &'a Application,
    violation: Violation,
    /// The smallest one that fails.
    script: Script,
    spent: u64,
    keeps_clients: bool,
}

impl Shrinker<'_> {
    fn shrink(&mut self) {
        if !(0..ATTEMPTS).any(|_| self.try_with(|script| script.trial = Some(Trial::Impatient))) {
            return;
        }

        // Most mistakes in a service need no fault at all, or no more than one kind.
        self.try_without(|action| action.is_fault() || action.is_setting());
        self.try_without(Action::is_setting);

        // A final condition that waits for the clients' work would fail for lack of any one of them.
        self.keeps_clients = self.fails_without_clients();
        if self.keeps_clients {
            return self.remove_parts(|action| !action.is_call());
        }

        self.try_without(Action::is_late);
        self.try_without_cancellations();
        self.try_closer(200_000);

        loop {
            let before = self.script.actions.len();
            self.remove_parts(|_| true);
            self.try_without_cancellations();

            // Actions that are closer may interact with fewer others.
            let has_moved = [1_000_000, 200_000, APART].map(|gap| self.try_closer(gap)).contains(&true);
            if self.script.actions.len() == before && !has_moved && !self.try_apart() {
                break;
            }
        }
    }

    fn fails_without_clients(&self) -> bool {
        let idle = Script { actions: Vec::new(), ..self.script.clone() };
        is_final(&self.violation) && self.same_failure(&self.run(&idle)).is_some()
    }

    /// Removes ever smaller runs of actions, as delta debugging does.
    fn remove_parts(&mut self, may_go: fn(&Action) -> bool) {
        let count = |script: &Script| script.actions.iter().filter(|action| may_go(action)).count();

        let mut length = count(&self.script).div_ceil(2);
        while length > 0 {
            let mut start = 0;
            while start < count(&self.script) {
                let part = start..start + length;
                let mut numbers = 0..;
                let mut is_in_part = || numbers.next().is_some_and(|number| part.contains(&number));

                if !self.try_with(|script| script.actions.retain(|action| !(may_go(action) && is_in_part())))
                {
                    start += length;
                }
            }
            length = if length == 1 { 0 } else { length.min(count(&self.script)).div_ceil(2) };
        }
    }

    fn try_without(&mut self, is_removed: impl Fn(&Action) -> bool) {
        if self.script.actions.iter().any(&is_removed) {
            self.try_with(|script| script.actions.retain(|action| !is_removed(action)));
        }
    }

    fn try_without_cancellations(&mut self) {
        let is_cancelled =
            |action: &Action| matches!(action.kind, Kind::Call(call) if call.cancel_after.is_some());
        if !self.script.actions.iter().any(is_cancelled) {
            return;
        }

        self.try_with(|script| {
            for action in &mut script.actions {
                if let Kind::Call(call) = &mut action.kind {
                    call.cancel_after = None;
                }
            }
        });
    }

    /// Moves the actions earlier, so that no two are more than `gap` µs apart. Returns whether that has changed the script.
    fn try_closer(&mut self, gap: u64) -> bool {
        let mut closer = self.script.clone();
        let mut previous = 0;
        let mut saved = 0;
        for action in closer.actions.iter_mut().filter(|action| !action.is_late()) {
            saved += (action.at - previous).saturating_sub(gap);
            previous = action.at;
            action.at -= saved;
        }

        // The end may be far from the last action too, but a timer or an election may need that time.
        closer.duration = closer.duration.saturating_sub(saved).max(previous - saved + 1);
        if closer.trial != Some(Trial::FaultsOnly) {
            closer.duration = closer.duration.min(previous - saved + gap);
        }
        closer.duration < self.script.duration && self.try_with(|script| *script = closer)
    }

    /// Separates the actions that need not overlap. Returns whether that has changed the script.
    ///
    /// Otherwise a client may stay only because it delays another one.
    fn try_apart(&mut self) -> bool {
        if self.script.actions.len() > FEW_ACTIONS {
            return false;
        }

        let mut has_moved = false;
        for index in 1..self.script.actions.len() {
            let Some(&[previous, next]) = self.script.actions.get(index - 1..=index) else { break };
            if next.is_late() || previous.is_setting() || next.at >= previous.at + APART {
                continue;
            }

            let delay = previous.at + APART - next.at;
            has_moved |= self.try_with(|script| {
                script.duration += delay;
                for action in script.actions[index..].iter_mut().filter(|action| !action.is_late()) {
                    action.at += delay;
                }
            });
        }
        has_moved
    }

    /// Keeps a change if the run still fails in the same way.
    fn try_with(&mut self, change: impl FnOnce(&mut Script)) -> bool {
        if self.spent > BUDGET {
            return false;
        }
        let mut script = self.script.clone();
        change(&mut script);

        let outcome = self.run(&script);
        self.spent += COST_OF_A_RUN + outcome.steps + outcome.simulated / MICROS_PER_STEP;
        let Some(violation) = self.same_failure(&outcome) else { return false };

        // Nothing after the failure matters.
        let at = violation.at.saturating_sub(outcome.began);
        if at < script.duration {
            script.actions.retain(|action| !action.is_late() && action.at <= at);
            script.duration = script.duration.min(at + MARGIN);
            script.trial = Some(Trial::FaultsOnly);
        }
        self.script = script;
        true
    }

    /// Runs `script` without shortcuts, and returns the result if it still fails.
    fn confirm(&self, script: Script) -> Option<(Script, Outcome)> {
        let script = Script { trial: None, is_final: true, ..script };
        let outcome = (0..ATTEMPTS).map(|_| self.run(&script)).find(|it| self.same_failure(it).is_some())?;
        Some((script, outcome))
    }

    fn run(&self, script: &Script) -> Outcome {
        let application = Application { script: Some(Arc::new(script.clone())), ..self.application.clone() };
        perform(&self.options, Trace::Off, |_| application).0
    }

    fn same_failure<'o>(&self, outcome: &'o Outcome) -> Option<&'o Violation> {
        outcome.result.as_ref().err().filter(|found| signature(found) == signature(&self.violation))
    }
}

fn is_final(violation: &Violation) -> bool {
    matches!(violation.invariant, "eventually" | "finally")
}

/// Returns what tells one failure from another: its id, and the name of a condition or the beginning of a message.
fn signature(violation: &Violation) -> (&'static str, Vec<&str>) {
    let first_line = violation.what.lines().next().unwrap_or_default();
    let name = match violation.invariant {
        "invariant" => vec![first_line],
        _ if is_final(violation) => vec![first_line.split_once(": ").map_or("", |(_, name)| name)],
        // The numbers of nodes, clients and entries change as the script shrinks, and so do the values that are shown.
        "client" | "panic" => {
            let words = first_line.split_whitespace().take(SIGNATURE_WORDS);
            words
                .take_while(|word| !word.contains(['{', '[', '"']))
                .filter(|word| !word.contains(char::is_numeric))
                .collect()
        }
        _ => Vec::new(),
    };
    (violation.invariant, name)
}
