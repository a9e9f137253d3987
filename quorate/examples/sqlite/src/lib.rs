//! A replicated bank in SQLite, as an example of an [`Engine`].
//!
//! ```no_run
//! use quorate_example_sqlite::{Bank, Deposit};
//!
//! # async fn example() -> Result<(), quorate::engine::StateError> {
//! let node = quorate::builder("data").start_engine(Bank::open).await?;
//! node.propose(Deposit("ada".into(), 10)).await?;
//! let balance = node.read(|bank| bank.balance("ada")).await??;
//! # Ok(())
//! # }
//! ```
//!
//! SQLite has no page checksums. It reports a damaged structure, but not a changed value.

use std::{
    io::BufRead,
    path::{Path, PathBuf},
};

use quorate::{
    engine::{Damaged, Engine, Export, OnDisk, PendingCheckpoint, StateError},
    service::Context,
};
use rusqlite::{Connection, ErrorCode, OptionalExtension as _};
use serde::{Deserialize, Serialize};

/// A transaction is always open, so that nothing becomes durable between checkpoints.
const SCHEMA: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, balance INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS checkpoint (id INTEGER PRIMARY KEY, hash INTEGER NOT NULL, data BLOB NOT NULL);
    BEGIN;";

/// Adds an amount to an account, or takes it out if it is negative.
#[derive(Debug, Serialize, Deserialize)]
pub struct Deposit(pub String, pub i64);

/// The accounts.
#[derive(Debug)]
pub struct Bank {
    db: Connection,
    path: PathBuf,
    /// The sum of the rows' hashes.
    hash: i64,
}

impl Bank {
    /// Opens or creates the database in `dir`.
    ///
    /// # Errors
    /// If SQLite fails.
    pub fn open(dir: &Path) -> Result<Self, StateError> {
        let path = dir.join("bank.sqlite");
        let db = Connection::open(&path).map_err(failure)?;
        db.execute_batch(SCHEMA).map_err(failure)?;
        let hash =
            db.query_row("SELECT hash FROM checkpoint", [], |row| row.get(0)).optional().map_err(failure)?;
        Ok(Self { db, path, hash: hash.unwrap_or(0) })
    }

    /// Returns the balance of an account, if it exists.
    ///
    /// # Errors
    /// If SQLite fails.
    pub fn balance(&self, name: &str) -> Result<Option<i64>, StateError> {
        self.check_transaction()?;
        let mut select =
            self.db.prepare_cached("SELECT balance FROM accounts WHERE name = ?").map_err(failure)?;
        select.query_row([name], |row| row.get(0)).optional().map_err(failure)
    }

    /// After an I/O error, even in a read, SQLite rolls the transaction back.
    fn check_transaction(&self) -> Result<(), StateError> {
        if self.db.is_autocommit() {
            Err("SQLite has rolled back the latest commands".into())
        } else {
            Ok(())
        }
    }

    fn set(&mut self, name: &str, old: Option<i64>, new: i64) -> rusqlite::Result<()> {
        let hash = |balance: i64| i64::from(crc32c::crc32c(format!("{name} {balance}").as_bytes()));
        self.hash = self.hash.wrapping_sub(old.map_or(0, hash)).wrapping_add(hash(new));
        self.db.prepare_cached("REPLACE INTO accounts VALUES (?, ?)")?.execute((name, new)).map(drop)
    }
}

impl Engine for Bank {
    type Command = Deposit;
    /// The new balance, or `None` if it would be out of range.
    type Reply = Option<i64>;
    /// The name of an account that has changed.
    type Event = String;
    type View = Self;

    fn apply(
        &mut self,
        Deposit(name, amount): Deposit,
        cx: &mut Context<OnDisk<Self>>,
    ) -> Result<Option<i64>, StateError> {
        let old = self.balance(&name)?;
        let Some(new) = old.unwrap_or(0).checked_add(amount).filter(|new| *new >= 0) else { return Ok(None) };
        self.set(&name, old, new).map_err(failure)?;
        cx.emit(name);
        Ok(Some(new))
    }

    fn view(&self) -> &Self {
        self
    }

    fn state_hash(&self) -> u64 {
        self.hash.cast_unsigned()
    }

    fn checkpoint(&mut self, data: Vec<u8>) -> Result<PendingCheckpoint, StateError> {
        self.check_transaction()?;
        self.db.execute("REPLACE INTO checkpoint VALUES (0, ?, ?)", (self.hash, data)).map_err(failure)?;
        self.db.execute_batch("COMMIT; BEGIN").map_err(failure)?;
        Ok(Box::new(|| Ok(())))
    }

    fn checkpoint_data(&self) -> Result<Option<Vec<u8>>, StateError> {
        self.db.query_row("SELECT data FROM checkpoint", [], |row| row.get(0)).optional().map_err(failure)
    }

    /// Everything has just been committed, so a second connection sees it. Its first read fixes what it sees.
    fn export(&self) -> Result<Export, StateError> {
        let reader = Connection::open(&self.path).map_err(failure)?;
        reader.execute_batch("BEGIN").map_err(failure)?;
        reader.query_row("SELECT id FROM checkpoint", [], |_| Ok(())).map_err(failure)?;
        Ok(Box::new(move |out| {
            let mut select = reader.prepare("SELECT name, balance FROM accounts").map_err(failure)?;
            for row in select.query_map([], |row| <(String, i64)>::try_from(row)).map_err(failure)? {
                writeln!(out, "{}", serde_json::to_string(&row.map_err(failure)?)?)?;
            }
            Ok(())
        }))
    }

    fn import(&mut self, from: &mut dyn BufRead) -> Result<(), StateError> {
        self.db.execute_batch("DELETE FROM accounts").map_err(failure)?;
        self.hash = 0;
        for line in from.lines() {
            let (name, balance): (String, i64) = serde_json::from_str(&line?)?;
            self.set(&name, None, balance).map_err(failure)?;
        }
        Ok(())
    }
}

/// Tells damage from other errors, so that the node replaces a damaged database.
fn failure(error: rusqlite::Error) -> StateError {
    match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => Damaged(error.to_string()).into(),
        _ => error.into(),
    }
}
