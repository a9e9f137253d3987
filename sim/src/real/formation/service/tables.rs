//! The `tables` workload: a service that checks that tables lose and double no command.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate::{
    Error, Node,
    service::Context,
    tables::{AnyTable, Index, Table, TableService, Tables, Tx, View},
};
use serde::{Deserialize, Serialize};

use super::{
    super::{STATES_DAMAGED, STATES_LOST},
    Application,
};
use crate::{
    Simulation,
    real::env::{Run, lock, sleep},
    workload::Random,
};

/// How often each deposit was applied.
const DEPOSITS: Table<u64, u8> = Table::new("deposits");
/// Filler for the deposits whose timers have yet to fire, so that the file has several pages.
const PENDING: Table<u64, String> = Table::new("pending").indexed_by(&BY_LENGTH);
const BY_LENGTH: Index<u64, String> = Index::new("length", |filler| filler.len() as u64);
/// The last deposits, numbered in order.
const HISTORY: Table<u64, u64> = Table::new("history");
/// What must never happen.
const FAULTS: Table<String, ()> = Table::new("faults");

const REFUSED_FOR_SPACE: &str = "commands refused on a full disk";

struct Ledger;

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    /// A refused deposit does everything that another does, and then returns an error.
    Deposit {
        id: u64,
        is_refused: bool,
    },
    Settle(u64),
    /// Keeps only this many rows of the history.
    Trim(u64),
}

impl TableService for Ledger {
    type Command = Command;
    type Reply = ();
    type Error = ();
    type Event = ();
    const TABLES: &'static [&'static dyn AnyTable] = &[&DEPOSITS, &PENDING, &HISTORY, &FAULTS];

    fn apply(tx: &mut Tx, command: Command, cx: &mut Context<Tables<Self>>) -> Result<(), ()> {
        match command {
            Command::Deposit { id, is_refused } => {
                tx.insert(DEPOSITS, id, tx.get(DEPOSITS, id).unwrap_or(0) + 1);
                tx.insert(PENDING, id, "x".repeat(cx.random() as usize % 1500));
                tx.insert(HISTORY, last_in_history(tx) + 1, id);
                cx.schedule(Duration::from_millis(id % 3000), Command::Settle(id));
                if is_refused {
                    tx.insert(FAULTS, "a refused command has changed a row", ());
                    return Err(());
                }
            }
            Command::Settle(id) if tx.remove(PENDING, id) => {}
            Command::Settle(_) => tx.insert(FAULTS, "a timer has fired twice, or for a refused command", ()),
            Command::Trim(kept) => _ = tx.remove_range(HISTORY, ..=last_in_history(tx).saturating_sub(kept)),
        }
        Ok(())
    }
}

/// The deposits that were acknowledged or read.
type Known = Arc<Mutex<BTreeSet<u64>>>;

pub(in crate::real) fn ledger(run: &Arc<Run>) -> Application {
    for name in [STATES_LOST, STATES_DAMAGED, REFUSED_FOR_SPACE] {
        run.add_named(name, 0);
    }
    let (known, run) = (Known::default(), run.clone());
    let in_the_end = known.clone();
    let builder = Simulation::builder()
        .tables::<Ledger>()
        .invariant("no deposit is applied twice", |view| view.iter(DEPOSITS).all(|(_, count)| count == 1))
        .invariant("refusals and timers leave no fault", |view| view.iter(FAULTS).next().is_none())
        .invariant("the history has no gap", |view| {
            let last = last_in_history(view);
            last == view.len(DEPOSITS) && view.iter(HISTORY).keys().eq(last + 1 - view.len(HISTORY)..=last)
        })
        .invariant("the index has every row", |view| {
            let indexed: BTreeSet<u64> = view.find_range(PENDING, BY_LENGTH, 0..).keys().collect();
            view.iter(PENDING).keys().eq(indexed)
        })
        .eventually("every timer fires", |view| view.iter(PENDING).next().is_none())
        .eventually("no deposit is lost", move |view| deposits(view).is_superset(&lock(&in_the_end)))
        .client(move |node, rng| client(node, rng, known.clone(), run.clone()));
    builder.application().expect("the builder is used correctly")
}

fn last_in_history(view: &View) -> u64 {
    view.iter(HISTORY).keys().next_back().unwrap_or(0)
}

fn deposits(view: &View) -> BTreeSet<u64> {
    view.iter(DEPOSITS).map(|(id, _)| id).collect()
}

fn scans_agree(view: &View, id: u64) -> bool {
    let all = deposits(view);
    let below = view.range(DEPOSITS, ..id).rev().map(|(id, _)| id);
    let above = view.range(DEPOSITS, id..).map(|(id, _)| id);
    below.eq(all.range(..id).rev().copied())
        && above.eq(all.range(id..).copied())
        && view.contains_key(DEPOSITS, id) == all.contains(&id)
}

async fn client(
    node: Node<Tables<Ledger>>,
    mut rng: Random,
    known: Known,
    run: Arc<Run>,
) -> quorate::Result<()> {
    // An idle cluster must be able to send its state too.
    if run.seed.is_multiple_of(4) {
        sleep(rng.below(8_000_000)).await;
    }
    let (id, is_refused) = (rng.bits(), rng.chance(0.2));
    let reply = node.propose(Command::Deposit { id, is_refused }).await;
    let is_out_of_space = matches!(reply, Err(Error::NoSpace));
    if is_out_of_space {
        run.add_named(REFUSED_FOR_SPACE, 1);
        assert!(
            !node.read(move |view| view.contains_key(DEPOSITS, id)).await?,
            "a refused deposit is stored"
        );
    }
    if is_out_of_space || rng.chance(0.1) {
        let trimmed = node.propose(Command::Trim(1 + rng.below(20))).await;
        assert!(!matches!(trimmed, Err(Error::NoSpace)), "a full disk refuses a removal");
    }

    let reply = reply?;
    assert_eq!(reply.is_err(), is_refused);
    lock(&known).extend(reply.map(|()| id));

    let is_stored = node.read_stale(move |view| view.contains_key(DEPOSITS, id)).await?;
    assert_eq!(is_stored, !is_refused, "a local read misses the node's own deposit");

    let before = lock(&known).clone();
    let found = node.read(deposits).await?;
    assert!(node.read_stale(move |view| scans_agree(view, id)).await?, "scans disagree around {id}");
    assert_eq!(before.difference(&found).next(), None, "a read misses a deposit");
    lock(&known).extend(found);
    Ok(())
}
