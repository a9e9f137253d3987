//! A replicated state in typed tables on disk, which can be larger than memory.
//!
//! ```
//! use quorate::tables::{Table, TableApp, Tx};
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
//! # Failures
//!
//! No call on a [`View`] or [`Tx`] returns an error. One that fails unwinds out of the command or read, and the result
//! is discarded. With `panic = "abort"` it returns no row instead, and the result is discarded too.
//!
//! | Cause | In a command | In a read |
//! | --- | --- | --- |
//! | The disk fails, or a checksum is wrong | The node [stops](crate::Stopped::Engine) | The node stops |
//! | A row does not decode as the table's type | It fails as if it had [panicked](crate::App#panics) | [`Error::Refused`](crate::Error::Refused) |
//! | A value would not [decode as itself](crate::App#encoding) | [`Error::Encode`](crate::Error::Encode), and no change | |
//!
//! A timer that writes such a value is dropped and [reported](crate::Status::problems), and a migration is not started.
//!
//! # Upgrades
//!
//! The rules for [versions](crate::App#upgrades) apply. A value type can get a field that has `#[serde(default)]`. For
//! any other change of a key or value type, use a table with a new name. The writes of one command or migration are
//! held in memory, so move a large table in batches, with a [timer](Context::schedule).

mod checked;
mod file;
mod key;
mod pace;
mod rows;
mod scan;
#[cfg(test)]
mod tests;
mod tx;
mod view;

use std::{convert::Infallible, fmt, marker::PhantomData};

use serde::{Serialize, de::DeserializeOwned};

use crate::state::{Context, OnDisk};

pub use key::{AsKey, Key, Prefix};
#[doc(hidden)]
pub use rows::Rows;
pub use scan::Scan;
pub use tx::Tx;
pub use view::View;

/// Marks the [`Node`](crate::Node) and the [`Context`] of a [`TableService`] or [`TableApp`].
pub type Tables<S> = OnDisk<Rows<S>>;

/// The name and the types of a table. It exists from its first row on.
pub struct Table<K, V> {
    name: &'static str,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K: Key, V: Serialize + DeserializeOwned> Table<K, V> {
    /// Defines a table. The name is stored with every row, so keep it short, and never change it.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { name, types: PhantomData }
    }
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for Table<K, V> {}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Table").field(&self.name).finish()
    }
}

/// The commands that change a set of tables: a [`TableService`] that needs no time, timers or events.
pub trait TableApp: 'static {
    /// A request to change the tables.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command that succeeds.
    type Reply: Serialize + DeserializeOwned;
    /// The result of a command that is refused.
    type Error: Serialize + DeserializeOwned;

    /// See [`App::VERSION`](crate::App::VERSION).
    const VERSION: u32 = 1;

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

    /// Whether commands carry the time and a seed.
    #[doc(hidden)]
    const USES_CONTEXT: bool = true;

    /// Applies one command, which a client has proposed or a timer has held.
    ///
    /// # Errors
    /// Any error undoes the command's writes, timers and events, and is returned to the proposer. That of a timer is
    /// discarded, so a timer that schedules itself again must return `Ok` to go on.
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
