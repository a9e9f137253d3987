//! [`Managed`]: what a node does for its own tables, and not for an application's [`Engine`](crate::engine::Engine).

#![allow(
    unreachable_pub,
    missing_debug_implementations,
    reason = "`Engine` needs these items, but does not export them"
)]

use std::sync::Arc;

use quorate_core::StateError;

use crate::{
    apply::{Check, Settings},
    env::{Flag, space::Usage},
    once::KeyStore,
};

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
    fn maintenance(&self, is_space_low: bool) -> Option<Maintenance>;

    /// Builds the indexes that a recovery has left out.
    fn rebuild_indexes(&mut self) -> Result<(), StateError>;

    /// Checks the release against a scratch copy of the state.
    ///
    /// # Errors
    /// A [`Stopped`](crate::Stopped) if the release must not run, or any error of the engine.
    fn check(&mut self, check: Check, is_cancelled: Arc<Flag>) -> Result<(), StateError>;
}

/// It returns a description of damage that no command or read has met yet.
pub type Maintenance = Box<dyn FnOnce() -> Result<Option<String>, StateError> + Send>;
