//! Simulations of a service in its own types. `.ci/seats` plants the mistakes that need faults in a whole example.
//!
//! They are not among the simulator's own tests, because those are optimized, which takes a minute for each service.

use std::{
    fmt::Debug,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use quorate::{
    Typed,
    service::{Context, Service},
    tables::{Table, TableService, Tables, Tx},
};
use quorate_sim::{AppBuilder, Count, Failure, Simulation, workload::Random};
use serde::{Deserialize, Serialize};

/// Releases 1 and 2 have that version. Release 2 doubles its amounts after the switch, and with `hasty` before it.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Till<const RELEASE: u32> {
    total: u64,
    refunds: u64,
    hasty: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Op {
    Add(u64),
    RefundLater,
    Refund,
    Arbitrary,
    ArbitraryEvent,
    Panic,
}

impl<const RELEASE: u32> Service for Till<RELEASE> {
    type Command = Op;
    type Reply = u64;
    type Event = u64;
    const VERSION: u32 = RELEASE;

    fn apply(&mut self, op: Op, cx: &mut Context<Self>) -> u64 {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        match op {
            Op::Add(amount) => {
                self.total += amount * u64::from(if self.hasty { RELEASE } else { cx.version() });
            }
            Op::RefundLater => drop(cx.schedule(Duration::from_secs(1), Op::Refund)),
            Op::Refund => self.refunds += 1,
            Op::Arbitrary => self.total = CALLS.fetch_add(1, Relaxed),
            Op::ArbitraryEvent => cx.emit(CALLS.fetch_add(1, Relaxed)),
            Op::Panic => panic!("out of \x1b[2Jchange"),
        }
        cx.emit(self.total);
        self.total
    }
}

fn till() -> AppBuilder<Till<1>> {
    Simulation::builder().seeds(0..2).duration(Duration::from_secs(4)).app(Till::default)
}

/// Returns the failures of a run and of a fuzz input.
fn failures<S>(builder: AppBuilder<S>) -> [Box<Failure>; 2]
where
    S: Typed<Command: Debug, Reply: Debug, Event: Debug, State: Debug>,
{
    [builder.fuzz(&input()).unwrap_err(), builder.run().unwrap_err()]
}

fn input() -> Vec<u8> {
    let mut rng = Random::new(1);
    (0..2000).map(|_| rng.bits() as u8).collect()
}

#[track_caller]
fn assert_reports(failure: &Failure, id: &str, parts: &[&str]) {
    let text = failure.to_string();
    assert_eq!(failure.violation().invariant, id, "{text}");
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn a_correct_upgrade_passes_and_repeats_exactly() {
    let builder = till()
        .commands(|rng| if rng.chance(0.5) { Op::Add(1) } else { Op::RefundLater })
        .upgrade_to(Till::<2>::default)
        .commands(|_| Op::Add(1))
        .eventually("a refund is made", |till| till.refunds > 0);
    assert!(builder.fuzz(&input()).unwrap()[Count::Acknowledged] > 300);
    let [first, second] = [1, 2].map(|jobs| builder.clone().jobs(jobs).run().unwrap());
    assert_eq!((first.runs, first.digest), (2, second.digest));
}

#[test]
fn an_invariant_is_checked_after_commands_and_timers() {
    for failure in failures(till().commands(|_| Op::Add(5)).invariant("less than 12", |till| till.total < 12))
    {
        let parts =
            ["less than 12", "Add(5) -> 15, emits [15]", "Till { total: 15,", "before that:", "Add(5) -> 10"];
        assert_reports(&failure, "invariant", &parts);
        assert!(failure.trace().iter().any(|line| line.contains("Add(5) -> 5")));
    }
    for failure in failures(till().commands(|_| Op::RefundLater).invariant("none", |till| till.refunds == 0))
    {
        assert_reports(&failure, "invariant", &["timer Refund -> 0"]);
    }
}

#[test]
fn the_second_release_inherits_the_invariants() {
    // The second release adds 2 for each of its commands, so the total leaves the multiples of 3.
    let first = till().commands(|_| Op::Add(3)).invariant("a multiple of 3", |till| till.total % 3 == 0);
    let second = first.upgrade_to(Till::<2>::default).commands(|_| Op::Add(1));
    for failure in failures(second.clone()) {
        assert_reports(&failure, "invariant", &["a multiple of 3"]);
    }
    second.invariant("anything", |_| true).fuzz(&input()).unwrap();
}

#[test]
fn nondeterminism_a_panic_and_a_forgotten_version_are_named() {
    for failure in failures(till().commands(|_| Op::Arbitrary)) {
        assert_reports(&failure, "determinism", &["Arbitrary ->", "-     total:"]);
    }
    for failure in failures(till().commands(|_| Op::ArbitraryEvent)) {
        assert_reports(&failure, "determinism", &["different replies or events"]);
    }
    for failure in failures(till().commands(|_| Op::Panic)) {
        assert_reports(&failure, "panic", &["out of \\u{1b}[2Jchange", ": Panic"]);
    }
    let hasty = Simulation::builder().seeds(0..2).app(|| Till::<1> { hasty: true, ..Till::default() });
    for failure in failures(hasty.commands(|_| Op::Add(5)).upgrade_to(Till::<2>::default)) {
        assert_reports(&failure, "version", &["raise `VERSION`", "(upgraded): Add(5) ->"]);
    }
}

#[test]
fn clients_and_final_conditions_are_checked() {
    let client = till().client(|node, _| async move {
        assert!(node.propose(Op::Add(1)).await? < 3, "too much");
        Ok(())
    });
    assert_reports(&client.run().unwrap_err(), "client", &["panicked: too much", "Add(1) -> 3"]);
    let refused = till().leader_task(|_, _| async { Err(quorate::Error::Refused("no".into())) });
    assert_reports(&refused.run().unwrap_err(), "client", &["a task of node", "failed: no"]);
    let never = till().seeds(0..1).commands(|_| Op::Add(1)).eventually("a refund", |till| till.refunds > 0);
    assert_reports(&never.run().unwrap_err(), "eventually", &["a refund", "refunds: 0"]);
}

#[test]
fn a_simulation_that_would_check_nothing_is_refused() {
    let busy = || till().commands(|_| Op::Add(1));
    let idle = till().client(|_, _| async { Ok(()) });
    for (result, expected) in [
        (till().run().map(drop), "no workload"),
        (idle.fuzz(b"").map(drop), "call `commands`"),
        (busy().seeds(0..0).run().map(drop), "empty"),
        (busy().upgrade_to(Till::<2>::default).upgrade_to(Till::<2>::default).run().map(drop), "twice"),
        (idle.seeds(0..1).run().map(drop), "no command was applied"),
    ] {
        assert_reports(&result.unwrap_err(), "setup", &[expected]);
    }
}

const TOTALS: Table<u32, u64> = Table::new("totals");

/// Keeps a total for each version. With `HASTY`, release 2 uses its own before the switch.
struct Book<const RELEASE: u32, const HASTY: bool = false>;

impl<const RELEASE: u32, const HASTY: bool> TableService for Book<RELEASE, HASTY> {
    type Command = u64;
    type Reply = u64;
    type Error = ();
    type Event = ();
    const VERSION: u32 = RELEASE;

    fn apply(tx: &mut Tx, amount: u64, cx: &mut Context<Tables<Self>>) -> Result<u64, ()> {
        let version = if HASTY { RELEASE } else { cx.version() };
        let total = tx.get(TOTALS, version).unwrap_or(0) + amount;
        tx.insert(TOTALS, version, total);
        Ok(total)
    }

    fn migrate(tx: &mut Tx, version: u32, _: &mut Context<Tables<Self>>) {
        if version == 2 {
            tx.remove(TOTALS, 1);
        }
    }
}

fn book() -> AppBuilder<Tables<Book<1>>> {
    Simulation::builder().seeds(0..2).duration(Duration::from_secs(4)).tables().commands(|_| 5)
}

#[test]
fn a_correct_upgrade_of_tables_passes() {
    let builder = book()
        .invariant("one total", |view| view.iter(TOTALS).count() <= 1)
        .upgrade_to_tables::<Book<2>>()
        .commands(|_| 1)
        .eventually("the migration has run", |view| !view.contains_key(TOTALS, 1));
    assert!(builder.fuzz(&input()).unwrap()[Count::Acknowledged] > 300);
    assert_eq!(builder.run().unwrap().runs, 2);
}

#[test]
fn tables_are_checked_across_an_upgrade() {
    let first = book().invariant("only the first total", |view| !view.contains_key(TOTALS, 2));
    for failure in failures(first.upgrade_to_tables::<Book<2>>().commands(|_| 1)) {
        assert_reports(&failure, "invariant", &["only the first total", "totals"]);
    }
    for failure in failures(book().upgrade_to_tables::<Book<2, true>>()) {
        assert_reports(&failure, "version", &["raise `VERSION`", "(upgraded): 5 ->"]);
    }
}
