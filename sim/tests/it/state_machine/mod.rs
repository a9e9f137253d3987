//! Simulating and fuzzing a plain `StateMachine`.

mod ledger;
#[cfg(feature = "real")]
mod real;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{Entry, StateMachine};
use quorate_sim::{
    Builder, Count, Failure, Schedule, Simulation,
    workload::{Checker, Completed, Op, Random, Replica, Replicated, State},
};

use ledger::{Bug, Features, Ledger, command};

const PLAIN: Features = Features { hash: false, durable: false, no_snapshots: false };
const HASHED: Features = Features { hash: true, ..PLAIN };
const DURABLE: Features = Features { durable: true, ..PLAIN };

fn short() -> Builder {
    Simulation::builder().duration(Duration::from_secs(3)).seeds(0..20).jobs(1)
}

fn bank(bug: impl Into<Option<Bug>>, features: Features) -> Builder<Ledger> {
    let bug = bug.into();
    short().state_machine(move || Ledger::new(bug, features)).commands(command)
}

#[track_caller]
fn finds<M>(simulation: Builder<M>, invariant: &str, parts: &[&str]) -> Box<Failure> {
    let Err(failure) = simulation.run() else { panic!("not found: {parts:?}") };
    let message = failure.to_string();
    println!("{message}");
    assert_eq!(failure.violation().invariant, invariant, "{message}");
    for part in parts {
        assert!(message.contains(part), "{part:?} is missing from: {message}");
    }
    failure
}

fn fuzz_input(seed: u64) -> Vec<u8> {
    let mut random = Random::new(seed);
    (0..1000).map(|_| random.bits() as u8).collect()
}

/// Bugs that make replicas diverge, with their invariant and message.
const DIVERGING: &[(Bug, &str, &str)] = &[
    (Bug::FreezeOmitsFees, "snapshot", "freeze or restore loses part of the state"),
    (Bug::RestoreMerges, "snapshot", "restore does not replace the old state"),
    (Bug::UnheardSkipsFees, "apply_unheard", "apply_unheard differs from apply"),
    (Bug::FreezeSharesState, "snapshot", "freeze shares live state"),
    (Bug::FreezeResetsFees, "snapshot", "freeze changes the state"),
    (Bug::TidyClosesReopenedAccounts, "tidy", "tidy changes the visible state"),
    (Bug::FlushChargesFees, "flush", "flush changes the visible state"),
];

#[test]
fn a_correct_ledger_passes_in_every_configuration() {
    let simulations = [
        bank(None, PLAIN),
        bank(None, HASHED).compare_states(),
        bank(None, HASHED).compare_states().sessions(true),
        bank(None, Features { hash: true, ..DURABLE }).compare_states(),
        bank(None, Features { hash: true, ..DURABLE }).compare_states().reopen(Ledger::reopen),
    ];
    for (n, simulation) in simulations.into_iter().enumerate() {
        let counts = simulation.seeds(0..8).run().unwrap().counts;
        for count in [Count::Commits, Count::SnapshotsTaken, Count::Restores, Count::Crashes] {
            assert!(counts[count] > 0, "no {} in configuration {n}", count.name());
        }
    }
}

#[test]
fn a_ledger_without_snapshots_passes() {
    let simulation = bank(None, Features { no_snapshots: true, ..DURABLE }).reopen(Ledger::reopen);
    let counts = simulation.seeds(0..4).run().unwrap().counts;
    assert!(counts[Count::Crashes] > 0 && counts[Count::SnapshotsTaken] == 0);
}

#[test]
#[ignore = "slow; run by `.ci/full campaigns`"]
fn a_correct_ledger_passes_long_runs() {
    let long = |simulation: Builder<Ledger>| simulation.compare_states().duration(Duration::from_secs(30));
    long(bank(None, HASHED)).sessions(true).run().unwrap();
    long(bank(None, Features { hash: true, ..DURABLE })).reopen(Ledger::reopen).seeds(20..60).run().unwrap();
}

#[test]
fn replies_alone_reveal_a_divergence() {
    for (bug, invariant, message) in DIVERGING {
        finds(bank(*bug, PLAIN), invariant, &[message, "command \"audit\"", "- reference: \"total "]);
    }
}

#[test]
fn a_hash_or_equality_reveals_a_divergence_without_replies() {
    let silent = |rng: &mut Random| command(rng).replace("audit", "charge");
    for (bug, invariant, message) in DIVERGING {
        finds(bank(*bug, HASHED).commands(silent), invariant, &[message, "- reference: hash "]);
        finds(
            bank(*bug, PLAIN).commands(silent).compare_states(),
            invariant,
            &[message, "state (- reference"],
        );
    }
    finds(bank(Bug::FreezeOmitsFees, PLAIN).compare_states(), "snapshot", &["\n  +     fees: 0,"]);
}

#[test]
fn nodes_find_a_bug_that_needs_two_methods() {
    let simulation = bank(Bug::UnheardAfterRestoreSkipsFees, HASHED);
    finds(simulation, "replica", &["diverged after it restored the snapshot of entry"]);
}

#[test]
fn nondeterminism_is_not_blamed_on_another_method() {
    let message = "apply is not deterministic: the same state and command gave different replies";
    for sessions in [false, true] {
        let simulation = bank(Bug::AuditInHashOrder, PLAIN).sessions(sessions);
        finds(
            simulation,
            "determinism",
            &[message, "command \"audit\"", "- reference: \"{", "+ replica:   \"{"],
        );
    }
}

#[test]
fn a_faulty_hash_is_found() {
    finds(bank(Bug::HashIncludesInstance, HASHED), "state_hash", &["state_hash is not stable, or apply"]);
    let compared = |bug| bank(bug, HASHED).compare_states();
    finds(compared(Bug::HashIncludesInstance), "state_hash", &["equal states have different hashes"]);
    finds(compared(Bug::HashOmitsFees), "state_hash", &["omits part of the state", "\"charge\"", "fees: 1"]);
}

#[test]
fn a_wrong_applied_position_is_found() {
    finds(bank(Bug::AppliedIsAhead, DURABLE), "applied", &["a restart would skip entries"]);
    finds(bank(Bug::AppliedHasNoTerm, DURABLE), "applied", &["the log has no such entry"]);
    for bug in [Bug::AppliedIsBehind, Bug::AppliedBeforeDurable] {
        finds(bank(bug, DURABLE).reopen(Ledger::reopen), "applied", &["does not match the stored state"]);
    }
}

#[test]
fn errors_are_reported_with_their_text() {
    finds(bank(Bug::FlushFails, PLAIN), "flush", &[r"which stops the replica: the disk\nis full"]);
    finds(bank(Bug::ClosingIsUnknown, PLAIN), "apply_error", &["unknown command", "command \"close "]);
    finds(bank(Bug::WriteFails, PLAIN), "snapshot", &["Frozen::write failed", "key must be a string"]);
    finds(bank(Bug::RestoreFails, PLAIN), "snapshot", &["restore failed", "EOF while parsing"]);
    finds(bank(Bug::TidyNeverEnds, PLAIN), "tidy", &["tidy does not finish"]);
    finds(bank(None, DURABLE).sessions(true), "flush", &["sessions require an in-memory state machine"]);
}

#[test]
fn a_reply_must_survive_forwarding() {
    struct Done;
    impl From<Done> for Bytes {
        fn from(_: Done) -> Self {
            "done".into()
        }
    }
    impl TryFrom<Bytes> for Done {
        type Error = &'static str;
        fn try_from(bytes: Bytes) -> Result<Self, Self::Error> {
            (bytes == "ok").then_some(Self).ok_or("expected ok")
        }
    }
    impl StateMachine for Done {
        type Command = Bytes;
        type Reply = Self;
        fn apply(&mut self, _: &Entry) -> Self {
            Self
        }
    }
    finds(short().state_machine(|| Done).commands(command), "reply", &["\"done\": expected ok"]);
}

#[test]
fn a_panic_keeps_its_method_time_and_trace() {
    let in_apply = [r"apply panicked: amount\u{1b} too large", "command \"deposit "];
    let in_checker =
        bank(None, PLAIN).checker(|| |_: &Completed| -> Result<(), String> { panic!("surprise") });
    for failure in [
        finds(bank(Bug::ApplyPanics, PLAIN), "panic", &in_apply),
        finds(bank(Bug::RestorePanics, PLAIN), "panic", &["restore panicked: not implemented"]),
        finds(replicated(Bug::ApplyPanics), "panic", &in_apply),
        finds(in_checker, "panic", &["surprise"]),
    ] {
        assert!(failure.violation().at > 0);
        assert!(failure.trace().iter().any(|line| line.contains("-> Apply")));
    }
}

#[test]
fn a_missing_workload_is_refused() {
    let simulation = short().state_machine(|| Ledger::new(None, PLAIN));
    assert_eq!(simulation.fuzz(&[]).unwrap_err().violation().invariant, "setup");
    let failure = finds(simulation, "setup", &["no workload: call `commands` or `workload`"]);
    assert!(failure.schedule().is_none() && failure.trace().is_empty());
    assert!(failure.page().contains("no workload"));
}

#[test]
fn a_replicated_machine_without_a_workload_runs_with_a_warning() {
    // The test runs itself in a child process to read its standard error.
    const CHILD: &str = "QUORATE_SIM_TEST_CHILD";
    if std::env::var_os(CHILD).is_some() {
        short().machine(quorate_sim::workload::counter::Counters::default).seeds(0..1).run().unwrap();
        return;
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    let output = child.args(["without_a_workload_runs", "--nocapture"]).env(CHILD, "1").output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && stderr.contains("warning: the state machine has no workload"),
        "{stderr}"
    );
}

#[test]
fn a_workload_with_reads_and_a_checker_work() {
    /// Counts the runs that end with answered reads and with fees in the ledger.
    struct Complete(Arc<AtomicU64>);
    impl Checker for Complete {
        fn answered(&mut self, _: &Completed) -> Result<(), String> {
            Ok(())
        }
        fn after(&mut self, history: &[Completed], state: &dyn Replica) -> Result<(), String> {
            let fees = state.machine().downcast_ref::<Ledger>().ok_or("not a ledger")?.book().fees;
            let answered = |write: bool, reply: &str| {
                history.iter().any(|op| op.write == write && op.reply.as_deref() == Some(reply.as_bytes()))
            };
            self.0.fetch_add(
                u64::from(fees > 0 && answered(false, "") && answered(true, "ok")),
                Ordering::Relaxed,
            );
            Ok(())
        }
    }
    let workload = |_client: usize, rng: &mut Random| {
        if rng.chance(0.3) { Op::Read(Bytes::new()) } else { Op::Write(command(rng).into()) }
    };
    let runs = Arc::new(AtomicU64::new(0));
    for sessions in [false, true] {
        let runs = Arc::clone(&runs);
        let simulation = bank(None, PLAIN).workload(workload).checker(move || Complete(Arc::clone(&runs)));
        simulation.sessions(sessions).seeds(0..1).run().unwrap();
    }
    assert_eq!(runs.load(Ordering::Relaxed), 2);
}

/// Shrinks a failure, and replays the result from its file format.
fn shrinks_and_replays(simulation: &Builder<Ledger>, failure: &Failure) {
    let schedule = failure.schedule().unwrap();
    let shrunk = schedule.shrink(200, &mut |_| {});
    assert!(shrunk.len() < schedule.len(), "{} operations", shrunk.len());
    let mut file = Vec::new();
    shrunk.write(&mut file).unwrap();
    let replayed = simulation.replay(&Schedule::read(&file[..]).unwrap());
    assert!(replayed.same && replayed.to_the_bit, "{replayed:?}");
    assert_eq!(replayed.violation.unwrap().invariant, failure.violation().invariant);
}

#[test]
fn a_seeds_failure_shrinks_and_replays() {
    let simulation = bank(Bug::RestoreMerges, PLAIN).nodes(3);
    shrinks_and_replays(&simulation, &simulation.clone().run().unwrap_err());
}

#[test]
fn fuzzing_passes_a_correct_ledger() {
    let simulation = bank(None, Features { hash: true, ..DURABLE }).compare_states().reopen(Ledger::reopen);
    let commits = (0..20).map(|seed| simulation.fuzz(&fuzz_input(seed)).unwrap()[Count::Commits]);
    let commits: u64 = commits.sum();
    assert!(commits > 400, "{commits} commits");
    assert_eq!(simulation.fuzz(&[]).unwrap()[Count::Commits], 0);
}

#[test]
fn fuzzing_finds_bugs_that_shrink_and_replay() {
    let fuzz =
        |simulation: &Builder<Ledger>| (0..20).find_map(|seed| simulation.fuzz(&fuzz_input(seed)).err());
    for (bug, _, message) in &DIVERGING[..4] {
        let simulation = bank(*bug, HASHED);
        let failure = fuzz(&simulation).expect(message);
        assert!(failure.to_string().contains(message), "{failure}");
        assert!(failure.trace().iter().any(|line| line.contains("Propose")));
        shrinks_and_replays(&simulation, &failure);
    }
    let simulation = bank(None, PLAIN).checker(|| {
        |completed: &Completed| if completed.op == "audit" { Err("audited".to_owned()) } else { Ok(()) }
    });
    let failure = fuzz(&simulation).unwrap();
    assert_eq!(failure.violation().what, "audited");
    shrinks_and_replays(&simulation, &failure);
}

impl Replicated for Ledger {
    fn snapshot(&self) -> State {
        let mut bytes = Vec::new();
        self.freeze().unwrap().write(&mut bytes).unwrap();
        State::new(bytes)
    }

    fn restored(state: &State) -> Result<Self, String> {
        let mut ledger = Self::new(None, PLAIN);
        ledger.restore(&mut &state.bytes()[..]).map_err(|error| error.to_string())?;
        Ok(ledger)
    }

    fn digest(&self) -> u64 {
        self.book().fees
    }
}

fn replicated(bug: Bug) -> Builder {
    short().machine(move || Ledger::new(Some(bug), PLAIN)).commands(command)
}

#[test]
fn failures_of_a_replicated_machine_name_their_cause() {
    for sessions in [false, true] {
        let parts = ["apply is not deterministic", "command \"audit\"", "- reference: \"{"];
        finds(replicated(Bug::AuditInHashOrder).sessions(sessions), "S6", &parts);
    }
    finds(replicated(Bug::FreezeOmitsFees), "P1", &["snapshot or restored loses part of the state"]);
}
