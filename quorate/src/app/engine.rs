//! [`Engine`]: a replicated state in a database.

use std::{
    io::{BufRead, Write},
    marker::PhantomData,
    sync::Arc,
};

use quorate_core::{PendingCheckpoint, StateError};
use serde::{Serialize, de::DeserializeOwned};

use super::managed::Managed;
use crate::{apply::Context, env::Flag};

/// Writes a point-in-time copy of a state, on another thread. See [`Engine::export`].
pub type Export = Box<dyn Fn(&mut dyn Write) -> Result<(), StateError> + Send>;

/// A database, and the commands that change it.
///
/// **Changes become durable only in a [checkpoint](Engine::checkpoint)**, about once a second. Keep one transaction
/// open in between. After a crash, the node applies the commands since the last checkpoint again. If the database rolls
/// that transaction back by itself, as SQLite does after an I/O error in a read, every later call must fail.
///
/// Any error stops the node, and no proposer sees it: other replicas may not have had it. Report an invalid command in
/// the reply. The rules for [determinism](crate::App#determinism) and [upgrades](crate::App#upgrades) apply.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a replicated database",
    note = "implement `quorate::engine::Engine` for it",
    note = "`quorate::tables` keeps a state on disk without a database of your own"
)]
pub trait Engine: Sized + Send + 'static {
    /// A request to change the state.
    type Command: Serialize + DeserializeOwned;
    /// The result that the proposer of a command receives.
    type Reply: Serialize + DeserializeOwned;
    /// What [subscribers](crate::Node::subscribe) receive.
    type Event: Clone + Send + 'static;
    /// What a [read](crate::Node::read) sees. It must not let a reader change the state.
    type View: Send + 'static;

    /// See [`App::VERSION`](crate::App::VERSION).
    const VERSION: u32 = 1;

    /// Whether commands carry the time and a seed.
    #[doc(hidden)]
    const USES_CONTEXT: bool = true;

    /// Applies one command, which a client has proposed or a timer has held.
    ///
    /// # Errors
    /// If the database fails.
    fn apply(
        &mut self,
        command: Self::Command,
        cx: &mut Context<OnDisk<Self>>,
    ) -> Result<Self::Reply, StateError>;

    /// Undoes what the last call of [`Engine::apply`] did before it panicked, for example by returning to a savepoint.
    /// Returns whether it could, so that [only that command fails](crate::App#panics). By default the node stops.
    ///
    /// # Errors
    /// If the database fails.
    fn roll_back(&mut self) -> Result<bool, StateError> {
        Ok(false)
    }

    /// Like [`App::migrate`](crate::App::migrate).
    ///
    /// # Errors
    /// If the database fails.
    fn migrate(&mut self, version: u32, cx: &mut Context<OnDisk<Self>>) -> Result<(), StateError> {
        let _ = (version, cx);
        Ok(())
    }

    /// See [`App::required_version`](crate::App::required_version).
    fn required_version(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// See [`App::frees_space`](crate::App::frees_space).
    fn frees_space(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// Returns the current state, including the changes since the last checkpoint. Commands wait while it is read.
    fn view(&self) -> &Self::View;

    /// Returns a view that later commands do not change. If there is one, reads use it on another thread, and
    /// commands do not wait. The default is `None`.
    fn detach(&self) -> Option<Self::View> {
        None
    }

    /// Returns a hash of the state, by which replicas detect that they differ. Maintain it incrementally, for example
    /// as the sum of the rows' hashes. A constant turns the detection off.
    fn state_hash(&self) -> u64;

    /// Commits all changes so far together with `data`, atomically and durably. The work can be done at once, or in the
    /// result, which runs on another thread while further commands are applied. No other checkpoint or import begins
    /// until the result has run or been dropped.
    ///
    /// `data` holds the position in the log, the client sessions, the members, the timers and the idempotency keys.
    ///
    /// # Errors
    /// If the database fails.
    fn checkpoint(&mut self, data: Vec<u8>) -> Result<PendingCheckpoint, StateError>;

    /// Returns the `data` of the last checkpoint, if there has been one. It is called when the database is opened.
    ///
    /// # Errors
    /// If the database fails.
    fn checkpoint_data(&self) -> Result<Option<Vec<u8>>, StateError>;

    /// Captures the current state, for a backup or a peer. No command has been applied since the last call of
    /// [`Engine::checkpoint`]. Commands wait, so leave the copying to the result.
    ///
    /// # Errors
    /// If the database fails.
    fn export(&self) -> Result<Export, StateError>;

    /// Replaces the state with an [export](Engine::export) of this or an earlier release. It need not be atomic or
    /// durable: if the node stops before the next checkpoint, it empties the directory and imports again.
    ///
    /// # Errors
    /// If the data cannot be read, or the database fails.
    fn import(&mut self, from: &mut dyn BufRead) -> Result<(), StateError>;

    /// Returns a copy on which a migration can be tried. It gets no checkpoint, and is then dropped.
    #[doc(hidden)]
    fn scratch(&self) -> Option<Self> {
        None
    }

    /// Runs a read, and returns the error that has made its result invalid, if any.
    #[doc(hidden)]
    fn run_read<R>(view: &Self::View, read: impl FnOnce(&Self::View) -> R) -> Result<R, StateError> {
        Ok(read(view))
    }

    /// Makes the calls on a detached view fail once the flag is set.
    #[doc(hidden)]
    fn cancel_with(_view: &mut Self::View, _is_cancelled: Arc<Flag>) {}

    #[doc(hidden)]
    fn managed(&self) -> Option<&dyn Managed> {
        None
    }

    #[doc(hidden)]
    fn managed_mut(&mut self) -> Option<&mut dyn Managed> {
        None
    }
}

/// The error of an [`Engine`] whose files are corrupt, with a description. When the node next opens them, it moves them
/// to `state.damaged`, and gets the state from its log or from a peer.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Damaged(pub String);

/// Marks the [`Node`](crate::Node) of an [`Engine`].
#[derive(Debug)]
pub struct OnDisk<E>(PhantomData<fn(E)>);
