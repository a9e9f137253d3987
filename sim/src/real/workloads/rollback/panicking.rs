//! The releases for the defects that panic. They use timers, and run in memory or on tables.

use std::{cell::RefCell, panic::resume_unwind, sync::Arc, time::Duration};

use quorate::{
    Builder, Error, Replicate,
    service::{Context, Service},
    tables::{AnyTable, Table, TableService, Tables, Tx, View},
};
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};

use super::releases::Defect;
use crate::real::{
    nodes::node::AnyNode,
    workloads::common::accounts::{Accounts, CREDIT, Downcast, downcast},
};

/// What a step leaves in the credits if it panics and is not undone.
const HALF_DONE: u64 = 1;

const RECOUNT_AFTER: Duration = Duration::from_millis(300);

/// When the faulty release panics, in the current run.
struct Panics {
    /// If this is set, the time since then decides instead of the command. It differs between replicas and replays, but
    /// not between two runs of a seed.
    origin: Option<Instant>,
    is_in_both_releases: bool,
    has_panicked: Arc<Notify>,
}

thread_local! {
    static PANICS: RefCell<Option<Panics>> = const { RefCell::new(None) };
}

/// Prepares a run. Returns what is notified at each panic.
pub(super) fn prepare(defect: Defect) -> Arc<Notify> {
    let has_panicked = Arc::new(Notify::new());
    PANICS.set(Some(Panics {
        origin: (defect == Defect::PanicsByChance).then(Instant::now),
        is_in_both_releases: defect == Defect::PanicsInBoth,
        has_panicked: has_panicked.clone(),
    }));
    has_panicked
}

/// Panics for a third of all numbers, or of all moments.
fn maybe_panic(number: u64, is_faulty: bool) {
    PANICS.with_borrow(|panics| {
        let Panics { origin, is_in_both_releases, has_panicked } =
            panics.as_ref().expect("the workload has prepared the run");
        let draw = origin.map_or(number, |origin| origin.elapsed().as_millis() as u64);
        if (is_faulty || *is_in_both_releases) && draw.is_multiple_of(3) {
            has_panicked.notify_one();
            // Unlike `panic!`, this prints nothing.
            resume_unwind(Box::new("the step has failed"));
        }
    });
}

#[derive(Serialize, Deserialize)]
enum Payment {
    Deposit(u64),
    /// A timer that writes the last credit again.
    Recount(u64),
}

/// What a step changes, in either kind of state.
trait Rows {
    /// Adds a deposit without a credit.
    fn add(&mut self, number: u64);
    /// Returns the position of that credit.
    fn set_last_credit(&mut self, credit: u64) -> usize;
}

fn apply<S>(rows: &mut dyn Rows, payment: &Payment, is_faulty: bool, cx: &mut Context<S>) -> usize
where
    S: Replicate<Command = Payment>,
{
    let number = match *payment {
        Payment::Deposit(number) => {
            rows.add(number);
            let recount = Payment::Recount(cx.random() % 1000);
            if number.is_multiple_of(2) {
                cx.schedule(RECOUNT_AFTER, recount);
            }
            number
        }
        Payment::Recount(number) => number,
    };

    rows.set_last_credit(HALF_DONE);
    maybe_panic(number, is_faulty);
    rows.set_last_credit(CREDIT)
}

// ---- in memory ----

/// The deposits with their credits.
#[derive(Clone, Default, Serialize, Deserialize)]
struct InMemory<const IS_FAULTY: bool>(Vec<(u64, u64)>);

impl Rows for Vec<(u64, u64)> {
    fn add(&mut self, number: u64) {
        self.push((number, 0));
    }

    fn set_last_credit(&mut self, credit: u64) -> usize {
        let position = self.len() - 1;
        self[position].1 = credit;
        position
    }
}

impl<const IS_FAULTY: bool> Service for InMemory<IS_FAULTY> {
    type Command = Payment;
    type Reply = usize;
    type Event = ();

    fn apply(&mut self, payment: Payment, cx: &mut Context<Self>) -> usize {
        apply(&mut self.0, &payment, IS_FAULTY, cx)
    }
}

impl<const IS_FAULTY: bool> Accounts for InMemory<IS_FAULTY> {
    fn payment(number: u64) -> Payment {
        Payment::Deposit(number)
    }

    fn position(reply: usize) -> usize {
        reply
    }

    fn deposits(state: &Self) -> Vec<u64> {
        state.0.iter().map(|(number, _)| *number).collect()
    }

    fn credits(state: &Self) -> Vec<u64> {
        state.0.iter().map(|(_, credit)| *credit).collect()
    }
}

// ---- on tables ----

const DEPOSITS: Table<u64, u64> = Table::new("deposits");
const CREDITS: Table<u64, u64> = Table::new("credits");
const COUNT: Table<(), u64> = Table::new("count");

struct OnTables<const IS_FAULTY: bool>;

impl Rows for Tx {
    fn add(&mut self, number: u64) {
        let position = self.get(COUNT, ()).unwrap_or(0);
        self.insert(DEPOSITS, position, number);
        self.insert(COUNT, (), position + 1);
    }

    fn set_last_credit(&mut self, credit: u64) -> usize {
        let position = self.get(COUNT, ()).unwrap_or(0) - 1;
        self.insert(CREDITS, position, credit);
        position as usize
    }
}

impl<const IS_FAULTY: bool> TableService for OnTables<IS_FAULTY> {
    type Command = Payment;
    type Reply = usize;
    type Error = ();
    type Event = ();
    const TABLES: &'static [&'static dyn AnyTable] = &[&DEPOSITS, &CREDITS, &COUNT];

    fn apply(tx: &mut Tx, payment: Payment, cx: &mut Context<Tables<Self>>) -> Result<usize, ()> {
        Ok(apply(tx, &payment, IS_FAULTY, cx))
    }
}

impl<const IS_FAULTY: bool> Accounts for Tables<OnTables<IS_FAULTY>> {
    fn payment(number: u64) -> Payment {
        Payment::Deposit(number)
    }

    fn position(reply: Result<usize, ()>) -> usize {
        reply.expect("a deposit returns no error")
    }

    fn deposits(view: &View) -> Vec<u64> {
        view.iter(DEPOSITS).map(|(_, number)| number).collect()
    }

    fn credits(view: &View) -> Vec<u64> {
        view.iter(CREDITS).map(|(_, credit)| credit).collect()
    }
}

// ---- nodes ----

pub(super) async fn start(builder: Builder, has_tables: bool, is_faulty: bool) -> Result<AnyNode, Error> {
    match (has_tables, is_faulty) {
        (false, false) => builder.start(InMemory::<false>::default()).await.map(AnyNode::new),
        (false, true) => builder.start(InMemory::<true>::default()).await.map(AnyNode::new),
        (true, false) => builder.start_tables::<OnTables<false>>().await.map(AnyNode::new),
        (true, true) => builder.start_tables::<OnTables<true>>().await.map(AnyNode::new),
    }
}

pub(super) const ALL: &[Downcast] = &[
    downcast::<InMemory<false>>,
    downcast::<InMemory<true>>,
    downcast::<Tables<OnTables<false>>>,
    downcast::<Tables<OnTables<true>>>,
];
