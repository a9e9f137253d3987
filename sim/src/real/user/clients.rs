//! Runs the service's clients: starts them, cancels them, and repeats the requests of those that retry.

use std::{
    future::{pending, poll_fn},
    sync::{Arc, Mutex},
    task::Poll,
};

use super::{Application, program::Outcome, script::Call};
use crate::{
    real::{
        checks::journal::Journal,
        env::{Flag, Run, lock, sleep},
        harness::panics,
        nodes::world::{Running, World},
    },
    report::timeline::Kind,
    rng::{Purpose, Rng},
    workload::{Random, user::text::printable},
};

/// This many clients can always run. Further ones end once the run is [crowded](Journal::crowded), which bounds the
/// cost of clients that never return.
const GUARANTEED_CLIENTS: usize = 3;
const MAX_CLIENTS: usize = 64;

/// How long the last clients get to finish, and how often to look whether they have, in µs.
const GRACE: u64 = 2_000_000;
const POLL: u64 = 100_000;

// The run's own counters.
const CANCELLED: &str = "clients cancelled";
const RETRIED: &str = "requests repeated";

pub(super) struct Clients {
    world: Arc<World>,
    application: Application,
    journal: Arc<Journal>,
    counts: Mutex<Counts>,
    done: Flag,
}

#[derive(Default)]
struct Counts {
    started: u64,
    running: usize,
    guaranteed: usize,
}

/// How one run of a client or a task has ended.
pub(super) enum End {
    Success,
    /// A fault explains this error.
    Error(String),
    /// It has failed the simulation.
    Violation,
}

impl Clients {
    pub(super) fn new(world: &Arc<World>, application: &Application, journal: &Arc<Journal>) -> Arc<Self> {
        world.run.declare(&[CANCELLED, RETRIED]);
        Arc::new(Self {
            world: world.clone(),
            application: application.clone(),
            journal: journal.clone(),
            counts: Mutex::default(),
            done: Flag::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>, call: Call, seed: u64) {
        let Some(running) = self.first_running_from(call.slot) else { return };
        let mut counts = lock(&self.counts);
        if counts.running >= MAX_CLIENTS || self.done.is_set() {
            return;
        }

        let is_guaranteed = counts.guaranteed < GUARANTEED_CLIENTS;
        counts.guaranteed += usize::from(is_guaranteed);
        counts.running += 1;
        counts.started += 1;
        let name = format!("client {}", counts.started);

        let clients = self.clone();
        self.world.run.spawn(async move {
            let work = clients.done.unless(clients.attempt_until_done(&name, running, call, seed));
            if is_guaranteed {
                work.await;
            } else {
                clients.journal.crowded.unless(work).await;
            }

            let mut counts = lock(&clients.counts);
            counts.guaranteed -= usize::from(is_guaranteed);
            counts.running -= 1;
        });
    }

    /// Waits briefly for the clients that are running, and drops the rest.
    pub(super) async fn finish(&self) {
        let deadline = self.world.run.now() + GRACE;
        while lock(&self.counts).running > 0 && self.world.run.now() < deadline {
            sleep(POLL).await;
        }
        self.done.set();
    }

    fn first_running_from(&self, slot: usize) -> Option<Running> {
        let hosts = self.world.hosts.len();
        self.world.running().into_iter().min_by_key(|running| (running.slot + hosts - slot) % hosts)
    }

    async fn attempt_until_done(&self, name: &str, mut running: Running, mut call: Call, seed: u64) {
        let World { run, event_log, .. } = &*self.world;
        let mut rng = Rng::new(seed, Purpose::Clients);
        let release = running.release;
        let clients = self.application.program(release).clients();
        let kind = rng.index(clients.len());
        let Some(client) = clients.get(kind) else { return };
        let request = rng.next();

        let of_kind = if clients.len() > 1 { format!(", of kind {}", kind + 1) } else { String::new() };
        event_log.record(running.slot, Kind::Client, format!("{name} starts{of_kind}"));
        loop {
            let outcome = (client.start)(&running.node, Random::new(request));
            let is_answered = self.attempt(name, &running, outcome, call.cancel_after).await;
            if !client.retries || (is_answered && !call.loses_reply) {
                return;
            }

            // Another release has other clients.
            running = loop {
                sleep(rng.magnitude(1_000, 500_000)).await;
                if let Some(next) = self.world.any_running(&mut rng).filter(|next| next.release == release) {
                    break next;
                }
            };
            let cause = if is_answered { "has lost its reply, and repeats" } else { "repeats" };
            event_log.record(running.slot, Kind::Client, format!("{name} {cause} its request"));
            run.add_named(RETRIED, 1);
            call = Call { cancel_after: None, loses_reply: false, ..call };
        }
    }

    /// Returns whether the client has succeeded.
    async fn attempt(
        &self,
        name: &str,
        running: &Running,
        outcome: Outcome,
        cancel_after: Option<u64>,
    ) -> bool {
        let World { run, event_log, .. } = &*self.world;
        let tell = |what: &str| event_log.record(running.slot, Kind::Client, format!("{name} {what}"));
        let label = format!("{name} on node {}", running.slot + 1);
        let cancellation = async {
            match cancel_after {
                Some(micros) => sleep(micros).await,
                None => pending().await,
            }
        };

        let end = tokio::select! {
            biased;
            () = running.process.ended.wait() => return false,
            end = supervise(run, &label, outcome) => end,
            () = cancellation => {
                run.add_named(CANCELLED, 1);
                tell("is cancelled");
                return false;
            }
        };
        if let End::Error(error) = &end {
            tell(&format!("gives up: {error}"));
        }
        matches!(end, End::Success)
    }
}

/// Runs a client or a task, and fails the run if it panics or gets an error that no fault explains.
pub(super) async fn supervise(run: &Run, label: &str, mut routine: Outcome) -> End {
    let caught = poll_fn(|cx| match panics::catch(|| routine.as_mut().poll(cx)) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    });

    let what = match caught.await {
        Ok(Ok(())) => return End::Success,
        Ok(Err(error)) if error.is_transient() => {
            run.note(|| format!("{label} gives up: {error}"));
            return End::Error(printable(&error.to_string()));
        }
        Ok(Err(error)) => format!("{label} failed: {}", printable(&error.to_string())),
        Err(panic) => format!("{label} {panic}"),
    };
    run.fail("client", what);
    End::Violation
}
