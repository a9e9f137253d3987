//! A bank in several releases, in memory and on tables.

use std::{collections::BTreeMap, time::Duration};

use quorate::{
    outbox::{Outbox, OutboxTable},
    service::{Context, Service},
    tables::{AnyTable, Table, TableService, Tables, Tx},
};
use serde::{Deserialize, Serialize};

pub(crate) const FIRST: u8 = 0;
/// Charges another fee from 100 on, without a new version.
pub(crate) const CHANGED_FEE: u8 = 1;
/// The same, but the reply does not show it.
pub(crate) const HIDDEN_FEE: u8 = 2;
/// `Command::Jam` no longer panics.
pub(crate) const CORRECTED: u8 = 3;
pub(crate) const SECOND_VERSION: u8 = 4;
pub(crate) const BAD_MIGRATION: u8 = 5;
/// Panics at `Command::Wipe`.
pub(crate) const BRITTLE: u8 = 6;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Deposit(String, u64),
    /// Deposits 7 for "timer" after this many ms.
    Later(u64),
    Wipe,
    Jam,
}

pub(crate) fn deposit(name: &str, amount: u64) -> Command {
    Command::Deposit(name.into(), amount)
}

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Bank<const RELEASE: u8 = FIRST> {
    pub(crate) accounts: BTreeMap<String, u64>,
    pub(crate) receipts: Outbox<String>,
}

impl<const RELEASE: u8> Service for Bank<RELEASE> {
    type Command = Command;
    type Reply = u64;
    type Event = String;
    const VERSION: u32 = if RELEASE == SECOND_VERSION || RELEASE == BAD_MIGRATION { 2 } else { 1 };

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) -> u64 {
        match command {
            Command::Deposit(name, amount) => {
                let fee = u64::from(matches!(RELEASE, CHANGED_FEE | HIDDEN_FEE) && amount >= 100);
                cx.emit(name.clone());
                self.receipts.push(name.clone());
                let balance = self.accounts.entry(name).or_default();
                *balance += amount - fee;
                return *balance + if RELEASE == HIDDEN_FEE { fee } else { 0 };
            }
            Command::Later(ms) => drop(cx.schedule(Duration::from_millis(ms), deposit("timer", 7))),
            Command::Wipe if RELEASE == BRITTLE => panic!("cannot wipe"),
            Command::Wipe => self.accounts.clear(),
            Command::Jam => {
                self.accounts.insert("jam".into(), 1);
                assert_eq!(RELEASE, CORRECTED, "jammed");
            }
        }
        0
    }

    fn migrate(&mut self, _: u32, _: &mut Context<Self>) {
        assert_ne!(RELEASE, BAD_MIGRATION, "a bad migration");
        self.accounts.values_mut().for_each(|balance| *balance *= 100);
    }
}

pub(crate) const ACCOUNTS: Table<String, u64> = Table::new("accounts");
pub(crate) const RECEIPTS: OutboxTable<String> = OutboxTable::new("receipts");

pub(crate) struct TableBank<const RELEASE: u8 = FIRST>;

impl<const RELEASE: u8> TableService for TableBank<RELEASE> {
    type Command = Command;
    type Reply = u64;
    type Error = ();
    type Event = String;
    const VERSION: u32 = <Bank<RELEASE> as Service>::VERSION;
    const TABLES: &'static [&'static dyn AnyTable] = &[&ACCOUNTS, &RECEIPTS];

    fn apply(tx: &mut Tx, command: Command, cx: &mut Context<Tables<Self>>) -> Result<u64, ()> {
        match command {
            Command::Deposit(name, amount) => {
                let fee = u64::from(RELEASE == CHANGED_FEE && amount >= 100);
                let balance = tx.get(ACCOUNTS, &name).unwrap_or(0) + amount - fee;
                cx.emit(name.clone());
                tx.insert(ACCOUNTS, name, balance);
                return Ok(balance);
            }
            Command::Later(ms) => drop(cx.schedule(Duration::from_millis(ms), deposit("timer", 7))),
            Command::Wipe => drop(tx.clear(ACCOUNTS)),
            Command::Jam => panic!("jammed"),
        }
        Ok(0)
    }

    fn migrate(tx: &mut Tx, _: u32, _: &mut Context<Tables<Self>>) {
        tx.insert(ACCOUNTS, "migrated", 1);
    }
}
