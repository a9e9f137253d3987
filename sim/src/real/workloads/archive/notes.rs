//! The application of the `archive` workload. It uses timers and random numbers, and some of its steps panic.

use std::{panic::resume_unwind, time::Duration};

use quorate::{
    Replicate,
    service::{Context, Service},
    tables::{AnyTable, Table, TableService, Tables, Tx},
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    Write(u64),
    Erase(u64),
}

/// Returns the note to write under `key`, or `None` to erase it. The cluster runs the release that `is_faulty`.
fn apply<S: Replicate<Command = Command>>(
    command: &Command,
    is_faulty: bool,
    cx: &mut Context<S>,
) -> (u64, Option<String>) {
    let (Command::Write(number) | Command::Erase(number)) = *command;
    let random = cx.random();
    if is_faulty && random.is_multiple_of(23) {
        // Unlike `panic!`, this prints nothing.
        resume_unwind(Box::new("the pen has run dry"));
    }

    if matches!(command, Command::Erase(_)) {
        return (number % 64, None);
    }
    if random.is_multiple_of(3) {
        cx.schedule(Duration::from_millis(random % 2000), Command::Erase(number));
    }
    (number % 64, Some(format!("{number} at {:?}{}", cx.now(), "!".repeat(random as usize % 300))))
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct InMemory<const IS_FAULTY: bool>(std::collections::BTreeMap<u64, String>);

impl<const IS_FAULTY: bool> Service for InMemory<IS_FAULTY> {
    type Command = Command;
    type Reply = ();
    type Event = ();

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) {
        match apply(&command, IS_FAULTY, cx) {
            (key, Some(note)) => self.0.insert(key, note),
            (key, None) => self.0.remove(&key),
        };
    }
}

const NOTES: Table<u64, String> = Table::new("notes");

pub(super) struct OnTables<const IS_FAULTY: bool>;

impl<const IS_FAULTY: bool> TableService for OnTables<IS_FAULTY> {
    type Command = Command;
    type Reply = ();
    type Error = ();
    type Event = ();
    const TABLES: &'static [&'static dyn AnyTable] = &[&NOTES];

    fn apply(tx: &mut Tx, command: Command, cx: &mut Context<Tables<Self>>) -> Result<(), ()> {
        match apply(&command, IS_FAULTY, cx) {
            (key, Some(note)) => tx.insert(NOTES, key, note),
            (key, None) => _ = tx.remove(NOTES, key),
        }
        Ok(())
    }
}
