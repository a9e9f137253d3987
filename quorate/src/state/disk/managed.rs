//! [`Managed`]: what a node does for its own tables, and not for an application's [`Engine`](crate::engine::Engine).

#![allow(
    unreachable_pub,
    missing_debug_implementations,
    reason = "`Engine` needs these items, but does not export them"
)]

use std::sync::Arc;

use quorate_core::StateError;

pub(crate) use crate::env::space::Usage;
use crate::state::{Flag, Floor, Repeat, keys::KeyStore};

/// An engine that implements this can also be replaced while it is damaged, so its node need not stop.
pub trait Managed {
    /// Passes on what the log has established so far.
    fn configure(&mut self, settings: Settings);

    /// Announces the encoded command that [`apply`](crate::engine::Engine::apply) gets next.
    fn begin_step(&mut self, command: &[u8], is_timer: bool);

    /// Returns the idempotency keys.
    fn keys(&mut self) -> &mut dyn KeyStore;

    /// See [`StateMachine::is_tidy`](quorate_core::StateMachine::is_tidy).
    fn is_tidy(&self) -> bool;
    fn tidy(&mut self);

    fn usage(&self) -> Usage;

    /// Returns the work to do about once a second, on another thread.
    fn upkeep(&self, is_space_low: bool) -> Option<Upkeep>;

    /// Builds the indexes that a recovery has left out.
    fn rebuild_indexes(&mut self) -> Result<(), StateError>;

    /// Checks the release against a scratch copy of the state.
    ///
    /// # Errors
    /// A [`Stopped`](crate::Stopped) if the release must not run, or any error of the engine.
    fn check(&mut self, check: Check, is_cancelled: Arc<Flag>) -> Result<(), StateError>;
}

/// It returns a description of damage that no command or read has met yet.
pub type Upkeep = Box<dyn FnOnce() -> Result<Option<String>, StateError> + Send>;

#[derive(Clone, Copy)]
pub struct Settings {
    pub(crate) version: u32,
    /// Whether the entries follow the [`legacy`](crate::legacy) rules of a log without confirmations.
    pub(crate) is_legacy: bool,
    /// Whether a timer that fails is dropped, and its command is not hashed, as in the entries of all earlier releases.
    pub(crate) has_legacy_timers: bool,
    /// Whether a voter's disk is nearly full.
    pub(crate) is_out_of_space: bool,
    pub(crate) floor: Floor,
    pub(crate) repeats: Repeat,
    /// Whether the steps' outcomes are hashed, for the record of a sole voter.
    pub(crate) hashes_outcomes: bool,
    /// The operator has said that this release need not reproduce the steps so far.
    pub(crate) has_other_past: bool,
}

#[derive(Clone, Copy)]
pub enum Check {
    /// Applies the last commands again.
    RecentSteps,
    /// Compares the declared indexes with the stored ones.
    Indexes,
    /// Reads rows as the types that the release declares.
    SomeRows,
    AllRows,
}
