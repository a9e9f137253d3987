//! Moves a state in memory to tables.

use bytes::Bytes;

use super::{
    Replay,
    replay::new_replica,
    scratch::{self, Scratch},
};
use crate::{
    app::Service,
    codec::{
        decode, encode,
        markers::{FAILED_STEP, FAILURE},
    },
    env::state_dir::Contents,
    error::{Error, Result},
    once::REPLY_NOT_KEPT,
    tables::{TableService, Tables, Tx},
};

impl<S: Service> Replay<S> {
    /// Returns empty tables with the clock, the pending timers and the idempotency keys of this state. Fill them with
    /// [`write`](Replay::write), and write a backup from which the release with tables starts.
    ///
    /// ```no_run
    /// # use std::collections::BTreeMap;
    /// # use quorate::{history::{History, Moment}, tables::{AnyTable, Table, TableApp, Tx}};
    /// # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
    /// # struct Bank { accounts: BTreeMap<String, u64> }
    /// # impl quorate::App for Bank { type Command = (); type Reply = (); fn apply(&mut self, (): ()) {} }
    /// # struct TableBank;
    /// # impl TableApp for TableBank {
    /// #     type Command = (); type Reply = (); type Error = ();
    /// #     const TABLES: &[&dyn AnyTable] = &[&Table::<String, u64>::new("accounts")];
    /// #     fn apply(_: &mut Tx, (): ()) -> Result<(), ()> { Ok(()) }
    /// # }
    /// # fn convert() -> quorate::Result<()> {
    /// const ACCOUNTS: Table<String, u64> = Table::new("accounts");
    ///
    /// let old = History::open("last.backup")?.replay(Bank::default())?;
    /// let mut new = old.to_tables::<TableBank>()?;
    /// new.write(|tx| {
    ///     for (name, balance) in &old.state().accounts {
    ///         tx.insert(ACCOUNTS, name, balance);
    ///     }
    /// })?;
    /// new.write_backup("tables.backup")?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The tables have the version `T::VERSION`, and no migration runs. A key keeps its reply if that decodes as
    /// `Result<T::Reply, T::Error>` or as `T::Reply`. Otherwise a repeat of its command gets [`Error::Reply`], and is still
    /// not applied again. For an outbox, see [`OutboxTable::copy_from`](crate::outbox::OutboxTable::copy_from).
    ///
    /// # Errors
    /// [`Error::Replay`] if the command of a pending timer does not decode as `T::Command`.
    pub fn to_tables<T: TableService>(&self) -> Result<Replay<Tables<T>>> {
        self.check_chosen()?;

        let scratch = Scratch::new(Contents::Tables)?;
        let mut replica = new_replica(false, |sinks| {
            scratch::open(scratch.state_dir(), &[], &scratch::open_tables::<T>, sinks)
        })?;
        replica.succeed(&self.replica, self.at.last);

        let timing = self.replica.machine().executor.timing.clone();
        let adopted = replica.machine_mut().adopt(timing, reply_for_tables::<T>);
        adopted.map_err(|error| {
            Error::Replay(format!("the release with tables cannot take this state over: {error}"))
        })?;

        Ok(Replay::detached(replica, Some(scratch), self.at.clone(), self.cluster))
    }
}

impl<T: TableService> Replay<Tables<T>> {
    /// Changes the tables, after which the replay cannot move on. The writes of one call are held in memory, so fill large
    /// tables with several.
    ///
    /// # Errors
    /// [`Error::Replay`] if a write would [fail a command](crate::tables#failures). None of this call's is then kept.
    pub fn write<R>(&mut self, write: impl FnOnce(&mut Tx) -> R) -> Result<R> {
        self.check_chosen()?;
        self.detach();
        self.replica.leave_history(self.at.last);

        let written = self.replica.machine_mut().change(|rows| rows.write(write));
        let result = written.map_err(|error| Error::Replay(format!("nothing was written: {error}")))?;

        self.checkpoint()?;
        Ok(result)
    }
}

/// Converts the reply that an idempotency key has kept to the `Result` that tables reply with.
fn reply_for_tables<T: TableService>(reply: &[u8]) -> Bytes {
    let has_no_value = matches!(reply, [FAILED_STEP | FAILURE, ..]);
    if has_no_value || decode::<Result<T::Reply, T::Error>>(reply).is_ok() {
        return Bytes::copy_from_slice(reply);
    }

    let wrapped = decode::<T::Reply>(reply).and_then(|reply| encode(&Ok::<_, T::Error>(reply)));
    wrapped.unwrap_or(Bytes::from_static(REPLY_NOT_KEPT))
}
