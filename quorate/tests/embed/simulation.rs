//! Simulations of a service in its own types. `.ci/planted-bugs` plants the mistakes that need faults in whole examples.
//!
//! They are not among the simulator's own tests, because those are optimized, which takes a minute for each service.

use std::{
    cell::Cell,
    collections::HashSet,
    fmt::Debug,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use quorate::{
    Typed,
    service::{Context, Service},
    tables::{AnyTable, Table, TableService, Tables, Tx},
};
use quorate_sim::{AppBuilder, Count, Failure, Profile, Simulation, outside, workload::Random};
use serde::{Deserialize, Serialize};

/// Releases 1 and 2 have that version. Release 2 doubles its amounts after the switch, and with `hasty` before it.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Till<const RELEASE: u32> {
    total: u64,
    refunds: u64,
    hasty: bool,
    /// Only a read changes it.
    #[serde(default)]
    stains: Cell<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Op {
    Add(u64),
    RefundLater,
    Refund,
    Arbitrary,
    ArbitraryEvent,
    Panic,
    PanicInAMonth,
    RefundInDays(u8),
    /// Replies with the digits in an arbitrary order, or emits them so.
    Shuffle {
        is_event: bool,
    },
    Exactly(u16, u16),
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
            Op::PanicInAMonth => drop(cx.schedule(Duration::from_secs(30 * 86_400), Op::Panic)),
            Op::RefundInDays(0) => self.refunds += 1,
            Op::RefundInDays(days) => {
                cx.schedule(Duration::from_secs(86_400), Op::RefundInDays(days - 1));
            }
            Op::Shuffle { is_event } => {
                let digits =
                    HashSet::<u64>::from_iter(1..=9).into_iter().fold(0, |number, digit| number * 10 + digit);
                cx.emit(if is_event { digits } else { 0 });
                return if is_event { 0 } else { digits };
            }
            Op::Exactly(one, other) => self.total = u64::from(one) << 16 | u64::from(other),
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
        assert_reports(
            &failure,
            "panic",
            &["the service panicked at quorate/tests", "out of \\u{1b}[2Jchange", ": Panic"],
        );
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
    assert_reports(
        &client.run().unwrap_err(),
        "client",
        &["panicked at quorate/tests", "too much", "Add(1) -> 3"],
    );
    let refused = till().leader_task(|_, _| async { Err(quorate::Error::Refused("no".into())) });
    assert_reports(&refused.run().unwrap_err(), "client", &["a task of node", "failed: no"]);
    let never = till().seeds(0..1).commands(|_| Op::Add(1)).eventually("a refund", |till| till.refunds > 0);
    assert_reports(&never.run().unwrap_err(), "eventually", &["a refund", "refunds: 0"]);
}

#[test]
fn a_panic_that_the_node_gets_over_fails_the_run() {
    let leader = till().leader_task(|_, _| async { panic!("not mine to lead") });
    assert_reports(&leader.run().unwrap_err(), "client", &["a leader task panicked at", "not mine to lead"]);

    let sender = Simulation::builder().seeds(0..1).app(Mail::default).commands(|_| Vec::new()).task(
        |node, _| async move {
            let send = |_, ()| async {
                assert!(outside(|sent: &mut bool| !std::mem::replace(sent, true)), "sent twice");
                Ok::<_, String>(())
            };
            Err(node.deliver(|mail| mail.0.pending(), |ids| ids, send).await.into())
        },
    );
    assert_reports(
        &sender.run().unwrap_err(),
        "client",
        &["the delivery of an item panicked at", "sent twice"],
    );
}

/// A command removes these items, or adds one if there are none.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Mail(quorate::outbox::Outbox<()>);

impl quorate::App for Mail {
    type Command = Vec<u64>;
    type Reply = ();

    fn apply(&mut self, delivered: Vec<u64>) {
        if delivered.is_empty() {
            self.0.push(());
        }
        self.0.remove(delivered);
    }
}

#[test]
fn a_condition_that_panics_is_named() {
    let builder = || till().commands(|_| Op::Add(1));
    let parts = ["the condition `some refund` panicked at quorate/tests", "state: Till {"];

    for failure in failures(builder().invariant("some refund", |till| till.total / till.refunds > 0)) {
        assert_reports(&failure, "panic", &parts);
    }
    let failure = builder().finally("some refund", |till| till.total / till.refunds > 0).run().unwrap_err();
    assert_reports(&failure, "panic", &parts);
}

#[test]
fn time_jumps_for_as_long_as_a_condition_waits_for_timers() {
    let refunding = |days| {
        let builder = till().seeds(0..1).leader_task(move |leader, _| async move {
            leader.propose(Op::RefundInDays(days)).await.map(drop)
        });
        builder.profile(Profile::Calm).finally("a refund", |till| till.refunds > 0)
    };
    refunding(8).run().unwrap();

    let parts = ["a refund", "timers are pending, beyond the limits", "time jumps ahead by 24 hours"];
    assert_reports(&refunding(40).run().unwrap_err(), "finally", &parts);
}

#[tokio::test]
async fn a_failure_can_be_written_in_an_async_test() {
    let failure = till().commands(|_| Op::Panic).run().unwrap_err();
    let folder = tempfile::tempdir().unwrap();
    failure.write(folder.path()).unwrap();

    let trace = std::fs::read_to_string(folder.path().join("seed-0.trace")).unwrap();
    assert!(trace.contains("out of"), "{trace}");
}

#[test]
fn the_order_within_replies_and_events_is_compared() {
    for is_event in [false, true] {
        for failure in failures(till().commands(move |_| Op::Shuffle { is_event })) {
            assert_reports(&failure, "determinism", &["different replies or events"]);
        }
    }
}

#[test]
fn distant_timers_fire_in_the_end() {
    for failure in failures(till().commands(|_| Op::PanicInAMonth)) {
        assert_reports(&failure, "panic", &["out of", "timer Panic"]);
    }
}

#[test]
fn apply_is_not_blamed_for_a_state_that_has_changed_between_steps() {
    let failure = till().profile(Profile::Calm).client(|node, _| async move {
        node.read_stale(|till| till.stains.set(till.stains.get() + 1)).await?;
        node.propose(Op::Add(1)).await.map(drop)
    });
    assert_reports(&failure.run().unwrap_err(), "replica", &["`apply` has not caused this"]);
}

#[test]
fn a_fuzzer_sets_each_field_of_a_command() {
    let builder = till()
        .commands(|rng| Op::Exactly(rng.below(1 << 16) as u16, rng.below(1 << 16) as u16))
        .invariant("not the secret", |till| till.total != 0xdead_beef);

    builder.fuzz(&[0, 0xad, 0xde, 0xee, 0xbe]).unwrap();
    let failure = builder.fuzz(&[0, 0xad, 0xde, 0xef, 0xbe]).unwrap_err();
    assert_reports(&failure, "invariant", &["Exactly(57005, 48879)"]);
}

/// The requests that have been acknowledged.
#[derive(Default, Debug)]
struct Paid(HashSet<u64>);

fn paying(has_key: bool) -> AppBuilder<Till<1>> {
    let pay = move |node: quorate::Node<Till<1>>, mut rng: Random| async move {
        let request = rng.bits();
        outside(|paid: &mut Paid| paid.0.insert(request));
        match has_key {
            true => node.propose_once(request.to_le_bytes(), Op::Add(1)).await.map(drop),
            false => node.propose(Op::Add(1)).await.map(drop),
        }
    };
    let is_paid_once = |till: &Till<1>| outside(|paid: &mut Paid| till.total <= paid.0.len() as u64);
    till().seeds(0..4).retrying_client(pay).finally("nobody pays twice", is_paid_once)
}

#[test]
fn a_retrying_client_needs_a_key() {
    let summary = paying(true).run().unwrap();
    for name in ["requests repeated", "clients cancelled", "steps that shared an entry", "jumps in time"] {
        assert!(summary.counts.iter().any(|(found, count)| found == name && count > 0), "no {name}");
    }
    assert!(summary.counts[Count::Commits] > 100 && summary.counts[Count::Elections] >= 4, "{summary:?}");

    let parts = ["nobody pays twice", "outside: Paid({", "repeats its request", "and 1 client"];
    assert_reports(&paying(false).run().unwrap_err(), "finally", &parts);
}

#[test]
#[should_panic(expected = "works only in the clients, tasks and conditions")]
fn there_is_no_outside_without_a_simulation() {
    till().commands(|_| Op::Add(1)).fuzz(b"").unwrap();
    outside(|_: &mut Paid| ());
}

#[test]
fn a_failure_keeps_only_the_fault_that_it_needs() {
    // Each leader pays once.
    let builder = Simulation::builder()
        .app(Till::<1>::default)
        .leader_task(|leader, _| async move { leader.propose(Op::Add(1)).await.map(drop) })
        .client(|node, _| async move { node.read(|_| ()).await })
        .invariant("there is one leader", |till| till.total < 2);
    let failure = builder.run().unwrap_err();

    assert_reports(
        &failure,
        "invariant",
        &["to 1 fault and 0 clients", "leads in term 1", "leads in term 2"],
    );
    assert!(
        failure.page().contains("leads in term 2")
            && failure.trace().iter().any(|line| line.contains("-> 1"))
    );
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
    const TABLES: &'static [&'static dyn AnyTable] = &[&TOTALS];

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
        assert_reports(&failure, "invariant", &["only the first total", "totals[2]: 1"]);
    }

    // In a cluster, the upgraded node notices it first.
    let [fuzzed, simulated] = failures(book().upgrade_to_tables::<Book<2, true>>());
    assert_reports(&fuzzed, "version", &["raise `VERSION`", "(upgraded): 5 ->"]);
    assert_reports(&simulated, "version", &["raise `VERSION`", "totals[1] differs", ": 5 ->"]);
}
