//! Measures what panics cost: the rate with ten a second, and the pause after one in a large state.

use std::{collections::BTreeMap, panic::resume_unwind, path::Path};

use anyhow::Result;
use bytes::Bytes;
use quorate::tables::{AnyTable, Table, TableApp, Tx};
use serde::{Deserialize, Serialize};

use super::{
    Api, Args, Load, Step, What, all, one,
    overhead::{Contender, race},
};

/// The size of a row.
const ROW_BYTES: usize = 1000;

const ROWS: Table<u64, String> = Table::new("rows");
const WRITES: Table<(), u64> = Table::new("writes");

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    /// Replaces the next row.
    Write(Bytes),
    /// Adds this many rows.
    Fill(u32),
    /// Like `Write`, and then panics.
    Poison,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Rows {
    rows: BTreeMap<u64, String>,
    writes: u64,
}

impl quorate::App for Rows {
    type Command = Command;
    type Reply = ();

    fn apply(&mut self, command: Command) {
        if let Command::Fill(rows) = command {
            let first = self.rows.len() as u64;
            return self.rows.extend((first..first + u64::from(rows)).map(|key| (key, row())));
        }

        self.writes += 1;
        self.rows.insert(self.writes % self.rows.len().max(1) as u64, row());
        panic_if_poison(&command);
    }
}

/// Like [`Rows`], with a thousand of them.
pub(super) struct OnTables;

impl TableApp for OnTables {
    type Command = Command;
    type Reply = ();
    type Error = ();
    const TABLES: &'static [&'static dyn AnyTable] = &[&ROWS, &WRITES];

    fn apply(tx: &mut Tx, command: Command) -> Result<(), ()> {
        let writes = tx.get(WRITES, ()).unwrap_or(0) + 1;
        tx.insert(WRITES, (), writes);
        tx.insert(ROWS, writes % 1000, row());
        panic_if_poison(&command);
        Ok(())
    }
}

fn row() -> String {
    "x".repeat(ROW_BYTES)
}

fn panic_if_poison(command: &Command) {
    if matches!(command, Command::Poison) {
        // Unlike `panic!`, this prints nothing.
        resume_unwind(Box::new("poison"));
    }
}

pub(super) fn run(args: &Args, dir: &Path) -> Result<()> {
    for (api, calm, poisoned) in [
        (Api::Rows, "1 MB", "1 MB, ten panics a second"),
        (Api::Tables, "tables", "tables, ten panics a second"),
    ] {
        let mut contenders = vec![Contender::start(calm, api, dir)?, Contender::start(poisoned, api, dir)?];
        contenders[1].panics_per_second = 10;
        for Contender { parts, leader, .. } in &mut contenders {
            one::<()>(parts, *leader, Step::Fill { items: 1000 })?;
        }
        race(args, contenders)?;
    }
    measure_pauses(args, dir)
}

fn measure_pauses(args: &Args, dir: &Path) -> Result<()> {
    let Contender { parts, leader, .. } = &mut Contender::start("100 MB", Api::Rows, dir)?;
    one::<()>(parts, *leader, Step::Fill { items: 100_000 })?;
    all::<()>(parts, Step::Snapshot)?;

    // The first panic applies these commands again.
    let what = What::Command { size: args.size };
    let load: Load =
        one(parts, *leader, Step::Load { what, clients: args.clients, seconds: 2.0, panics_per_second: 0 })?;
    println!("A state of 100 MB, {:.0} commands after its snapshot:", load.per_second * 2.0);

    for name in ["first", "second", "third"] {
        let millis: f64 = one(parts, *leader, Step::Panic)?;
        println!("  the {name} panic pauses the cluster for {millis:.0} ms");
    }
    Ok(())
}
