//! State machines for simulated nodes, the client operations on them, and checkers for the replies.
//!
//! - A state machine that answers queries implements [`Replicated`], as the built-in [`Keyed`] registers and counters do.
//!   [`Builder::state_machine`](crate::Builder::state_machine) does not need that.
//! - A [`Workload`] generates client operations.
//! - Each reply is checked against the order of the log; by [`search()`], which does not use the log; and by the user's
//!   [`Checker`].

mod builtin;
mod client;
mod codec;
#[cfg(feature = "coord")]
pub(crate) mod coord;
pub mod counter;
pub(crate) mod custom;
mod extensions;
mod history;
mod keyed;
#[cfg(feature = "coord")]
mod leases;
mod list;
mod machine;
#[cfg(feature = "coord")]
mod messaging;
mod oracle;
mod random;
pub mod register;
mod request;
mod search;
pub(crate) mod sessions;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub(crate) mod user;
mod witness;

use bytes::Bytes;

pub use history::Completed;
pub use keyed::{Keyed, Object, query};
pub use machine::{Replica, Replicated, State};
pub use random::Random;
pub use search::{Bounds, Opinion, search};

pub(crate) use builtin::Service;
pub(crate) use client::Client;
pub(crate) use extensions::{Auditor, BackgroundTask, Extensions, StatefulClients};
pub(crate) use history::History;
pub(crate) use machine::{Machines, machines};
pub(crate) use oracle::SessionOracle;
pub(crate) use request::{Answer, Request};
pub(crate) use sessions::Sessions;
pub(crate) use witness::{Anomaly, Witness};

#[cfg(test)]
use {
    keyed::{MALFORMED, command},
    machine::replica,
    sessions::AHEAD,
};

/// The built-in workloads that run on both stacks.
pub const NAMES: &[&str] = Service::NAMES;

/// A client operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// A command, to be replicated.
    Write(Bytes),
    /// A query, to be answered from the state.
    Read(Bytes),
}

/// A generator of client operations.
pub trait Workload: Send + Sync {
    /// Returns the next operation of a client, numbered from 0. It must depend only on the arguments.
    fn next(&self, client: usize, rng: &mut Random) -> Op;
}

impl<F: Fn(usize, &mut Random) -> Op + Send + Sync> Workload for F {
    fn next(&self, client: usize, rng: &mut Random) -> Op {
        self(client, rng)
    }
}

/// A user-defined check of client replies. Closures that take a [`Completed`] implement it.
pub trait Checker: Send {
    /// Checks an operation that has been answered.
    ///
    /// # Errors
    /// A returned message is reported as a violation of `user`.
    fn answered(&mut self, completed: &Completed) -> Result<(), String>;

    /// Checks the whole history and the converged state at the end of a run.
    ///
    /// # Errors
    /// A returned message is reported as a violation of `user`.
    fn after(&mut self, _history: &[Completed], _state: &dyn Replica) -> Result<(), String> {
        Ok(())
    }
}

impl<F: FnMut(&Completed) -> Result<(), String> + Send> Checker for F {
    fn answered(&mut self, completed: &Completed) -> Result<(), String> {
        self(completed)
    }
}
