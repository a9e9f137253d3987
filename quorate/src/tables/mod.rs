//! A replicated state in typed tables on disk, which can be larger than memory.
//!
//! ```
//! use quorate::tables::{AnyTable, Table, TableApp, Tx};
//! use serde::{Deserialize, Serialize};
//!
//! const ACCOUNTS: Table<String, u64> = Table::new("accounts");
//!
//! #[derive(Serialize, Deserialize)]
//! enum Command {
//!     Open(String),
//!     Transfer { from: String, to: String, amount: u64 },
//! }
//!
//! #[derive(PartialEq, Debug, Serialize, Deserialize)]
//! enum Refusal {
//!     Funds,
//!     NoAccount,
//! }
//!
//! struct Bank;
//!
//! impl TableApp for Bank {
//!     type Command = Command;
//!     type Reply = ();
//!     type Error = Refusal;
//!     const TABLES: &[&dyn AnyTable] = &[&ACCOUNTS];
//!
//!     fn apply(tx: &mut Tx, command: Command) -> Result<(), Refusal> {
//!         match command {
//!             Command::Open(name) if !tx.contains_key(ACCOUNTS, &name) => tx.insert(ACCOUNTS, name, 100),
//!             Command::Open(_) => {}
//!             Command::Transfer { from, to, amount } => {
//!                 let rest = tx.get(ACCOUNTS, &from).unwrap_or(0).checked_sub(amount).ok_or(Refusal::Funds)?;
//!                 tx.insert(ACCOUNTS, from, rest);
//!                 let balance = tx.get(ACCOUNTS, &to).ok_or(Refusal::NoAccount)?;
//!                 tx.insert(ACCOUNTS, to, balance + amount);
//!             }
//!         }
//!         Ok(())
//!     }
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let node = quorate::builder(dir.path()).start_tables::<Bank>().await?;
//! assert_eq!(node.propose(Command::Open("ada".into())).await?, Ok(()));
//!
//! // A command that returns an error changes nothing.
//! let transfer = Command::Transfer { from: "ada".into(), to: "bob".into(), amount: 30 };
//! assert_eq!(node.propose(transfer).await?, Err(Refusal::NoAccount));
//! assert_eq!(node.read(|view| view.get(ACCOUNTS, "ada")).await?, Some(100));
//! # node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! Everything else on [`Node`](crate::Node) and [`Builder`](crate::Builder) works as for a state in memory.
//! `docs/tables.md` in the repository says when to choose tables, and what they cost.
//!
//! | To | See |
//! | --- | --- |
//! | Use your own types, times or UUIDs as keys | [`Key`], [`key!`] |
//! | Find rows by their values | [`Index`] |
//! | Check a release's types before it serves | [`TableApp::TABLES`] |
//!
//! # Failures
//!
//! No call on a [`View`] or [`Tx`] returns an error. One that fails unwinds out of the command or read, and the result
//! is discarded. With `panic = "abort"` it returns no row instead, and the result is discarded too.
//!
//! | Cause | In a command | In a read |
//! | --- | --- | --- |
//! | A page is damaged | The node fetches a peer's tables, and another node replies | [`Error::Unavailable`](crate::Error::Unavailable) until it has them |
//! | The same without a peer, or the disk fails | The node [stops](crate::Stopped::Engine) | The node stops |
//! | A [type](#types) or an index does not fit | It fails as if it had [panicked](crate::App#panics) | [`Error::Refused`](crate::Error::Refused) |
//! | A value would not [decode as itself](crate::App#encoding) | [`Error::Encode`](crate::Error::Encode), and no change | |
//! | A unique index has the value already | [`Error::Conflict`](crate::Error::Conflict), and no change | |
//! | A voter's disk is full, and the command does not [free space](#full-disks) | [`Error::NoSpace`](crate::Error::NoSpace), and no change | |
//! | The caller has dropped the read | | It ends at its next call |
//!
//! A timer that writes such a value is dropped and [reported](crate::Status::problems), and a migration is not started.
//! A full disk refuses neither.
//!
//! # Full disks
//!
//! While a voter's disk is full, a command may write as many bytes as it removes and overwrites, if it removes a row.
//! Otherwise it may write half as many as it overwrites. So deletes go on, also those that update a counter.
//! The command itself can have up to 64 KiB.
//!
//! # Types
//!
//! A table records the types of its keys and values, until it is empty again. Each row that is read or replaced must
//! decode without losing a value. A call that does not fit fails, and its error names the table, the row and the field.
//!
//! | A release may | If |
//! | --- | --- |
//! | Add a field | It has `#[serde(default)]`, and that is zero, `None`, empty, or an enum's variant without contents |
//! | Rename a field or a variant | It keeps the stored name, with `#[serde(rename)]`. An `alias` is not enough |
//! | Remove a field | It has `#[serde(default)]`, and is zero, `None` or empty in every row |
//! | Widen an integer in a value | It has at most 64 bits |
//! | Give a key a [type of its own](key!) | That is stored alike |
//!
//! What counts is how a value is stored. A `Decimal` of zero is the text `0`, so add one as an `Option`.
//!
//! An enum field's default is part of the row's hash, so do not add or change it once rows have that field. A new
//! enum field must be an `Option` if its struct denies unknown fields or collects them in a map, or if the row has a
//! required field with the same name. Otherwise a start that replays such a write [fails](self#upgrades).
//!
//! # Upgrades
//!
//! The rules for [versions](crate::App#upgrades) apply: until the switch, a release must write what the previous one
//! does. A start checks that by applying the last commands again, up to 1,000 of them.
//!
//! For any other change of a type, move the rows to a table with a new name. `migrate` may also rewrite the values in
//! place, with a second [`Table`] of the same name. The writes of one command or migration are held in memory, so move a
//! large table in batches, with a [timer](Context::schedule).

// | Module | Job |
// | --- | --- |
// | `table`, `index`, `key` | Define tables, and encode their keys |
// | `view`, `scan`, `tx` | The calls that read and change rows |
// | `layer`, `merge` | Changes in memory, and their merge with the file |
// | `row`, `catalog` | Check the types of a row, and of a table |
// | `declared`, `recent` | Check a release at its start |
// | `repeat` | Executes the steps of a sole voter twice |
// | `growth` | Tells which commands a full disk refuses |
// | `remembered`, `outbox` | Hold the idempotency keys, and the items of an outbox |
// | `rows`, `pace`, `export` | The engine, its back pressure, and its snapshots |
// | `store` | The file |
mod catalog;
mod declared;
mod export;
mod growth;
mod index;
#[macro_use]
mod key;
mod layer;
mod merge;
pub(crate) mod outbox;
mod pace;
mod recent;
mod remembered;
mod repeat;
mod row;
mod rows;
mod salvage;
mod scan;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod tx;
mod view;

use std::convert::Infallible;

use serde::{Serialize, de::DeserializeOwned};

use crate::{app::OnDisk, apply::Context};

#[doc(inline)]
pub use __tables_key as key;
pub use index::Index;
pub use key::{AsKey, Key, Prefix};
#[doc(hidden)]
pub use rows::Rows;
pub(crate) use salvage::Salvage;
pub use scan::{Keys, Scan};
pub(crate) use store::verify_file;
pub use table::{AnyTable, Table};
pub use tx::Tx;
pub use view::View;

/// What [`key!`] expands to. Not a stable interface.
#[doc(hidden)]
pub mod __private {
    pub use crate::tables::key::{
        encoding::{Decode, Encode},
        parts::Part,
    };
}

/// Marks the [`Node`](crate::Node) and the [`Context`] of a [`TableService`] or [`TableApp`].
pub type Tables<S> = OnDisk<Rows<S>>;

/// The commands that change a set of tables: a [`TableService`] that needs no time, timers or events.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no commands for tables",
    note = "implement `quorate::tables::TableApp` for it, or `TableService` if it needs time, timers or events",
    note = "a state in memory starts with `start`"
)]
pub trait TableApp: 'static {
    /// A request to change the tables.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command that succeeds.
    type Reply: Serialize + DeserializeOwned;
    /// The result of a command that is refused.
    type Error: Serialize + DeserializeOwned;

    /// See [`App::VERSION`](crate::App::VERSION).
    const VERSION: u32 = 1;

    /// Declares all tables, as in `&[&USERS, &ORDERS]`, so that a release whose [types](self#types) or indexes do not fit
    /// the stored rows fails to start with [`Stopped::Incompatible`](crate::Stopped::Incompatible).
    ///
    /// A release with a new `VERSION` checks every row, as `migrate` would leave it, while a rollback is still possible.
    /// Any other start checks 1,000 rows of each table.
    ///
    /// The list must be complete. A stored table that it omits fails the start, so a renamed table does
    /// not read as empty. A write fails its command if its table is not listed, or if the row does not fit the listed types.
    const TABLES: &'static [&'static dyn AnyTable];

    /// Applies one command. It must be [deterministic](crate::App#determinism). A [panic](crate::App#panics) undoes it.
    ///
    /// # Errors
    /// Any error undoes the command's writes, and is returned to the proposer.
    fn apply(tx: &mut Tx, command: Self::Command) -> Result<Self::Reply, Self::Error>;

    /// See [`App::migrate`](crate::App::migrate).
    fn migrate(tx: &mut Tx, version: u32) {
        let _ = (tx, version);
    }

    /// See [`App::required_version`](crate::App::required_version).
    fn required_version(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }
}

/// Like [`TableApp`], with a [`Context`] for the time, random numbers, timers and events.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no commands for tables",
    note = "implement `quorate::tables::TableApp` for it, or `TableService` if it needs time, timers or events",
    note = "a state in memory starts with `start`"
)]
pub trait TableService: Sized + 'static {
    /// A request to change the tables.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command that succeeds.
    type Reply: Serialize + DeserializeOwned;
    /// The result of a command that is refused.
    type Error: Serialize + DeserializeOwned;
    /// What [subscribers](crate::Node::subscribe) receive.
    type Event: Clone + Send + 'static;

    /// See [`App::VERSION`](crate::App::VERSION).
    const VERSION: u32 = 1;

    /// See [`TableApp::TABLES`].
    const TABLES: &'static [&'static dyn AnyTable];

    /// Whether commands carry the time and a seed.
    #[doc(hidden)]
    const USES_CONTEXT: bool = true;

    /// Applies one command, which a client has proposed or a timer has held.
    ///
    /// # Errors
    /// Any error undoes the command's writes, timers and events, and is returned to the proposer. That of a timer is
    /// shown in the [status](crate::Status::problems), and the timer is done. So one that schedules itself again must
    /// return `Ok` to go on.
    fn apply(
        tx: &mut Tx,
        command: Self::Command,
        cx: &mut Context<Tables<Self>>,
    ) -> Result<Self::Reply, Self::Error>;

    /// See [`App::migrate`](crate::App::migrate).
    fn migrate(tx: &mut Tx, version: u32, cx: &mut Context<Tables<Self>>) {
        let _ = (tx, version, cx);
    }

    /// See [`App::required_version`](crate::App::required_version).
    fn required_version(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }
}

impl<A: TableApp> TableService for A {
    type Command = <A as TableApp>::Command;
    type Reply = <A as TableApp>::Reply;
    type Error = <A as TableApp>::Error;
    type Event = Infallible;

    const VERSION: u32 = <A as TableApp>::VERSION;
    const TABLES: &'static [&'static dyn AnyTable] = <A as TableApp>::TABLES;
    const USES_CONTEXT: bool = false;

    fn apply(
        tx: &mut Tx,
        command: <A as TableApp>::Command,
        _: &mut Context<Tables<Self>>,
    ) -> Result<<A as TableApp>::Reply, <A as TableApp>::Error> {
        <A as TableApp>::apply(tx, command)
    }

    fn migrate(tx: &mut Tx, version: u32, _: &mut Context<Tables<Self>>) {
        <A as TableApp>::migrate(tx, version);
    }

    fn required_version(command: &<A as TableApp>::Command) -> u32 {
        <A as TableApp>::required_version(command)
    }
}
