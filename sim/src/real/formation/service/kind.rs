//! What differs between a service in memory and one with tables.

use std::{
    fmt::{self, Debug},
    sync::Arc,
};

use quorate::{
    Builder, CodecError, Node, Replicate, Typed,
    service::Service,
    simulation::{self, Observer},
    tables::{TableService, Tables},
};
use quorate_runtime_tokio::BoxFuture;

use super::{super::state_dir::Volatile, fuzz::Replica};

type Watcher<S> = Arc<dyn Observer<S>>;

pub(super) trait Kind<S: Typed>: Send + Sync {
    fn is_on_disk(&self) -> bool;
    fn start(&self, builder: Builder, watcher: Watcher<S>) -> BoxFuture<quorate::Result<Node<S>>>;
    /// Returns a replica at `version` that belongs to no node.
    fn replica(&self, version: u32, watcher: Watcher<S>) -> Box<dyn Replica>;
    /// Returns a copy of the state, to be printed later.
    fn copy(&self, state: &S::State) -> Box<dyn Debug + Send>;
    /// Checks that the state would survive a snapshot.
    fn check_snapshot(&self, state: &S::State) -> Result<(), CodecError>;
}

/// Holds the function that returns the initial state.
pub(super) struct InMemory<F>(pub(super) F);

impl<S: Service + Debug, F: Fn() -> S + Send + Sync> Kind<S> for InMemory<F> {
    fn is_on_disk(&self) -> bool {
        false
    }

    fn start(&self, builder: Builder, watcher: Watcher<S>) -> BoxFuture<quorate::Result<Node<S>>> {
        Box::pin(watched(builder, watcher).start(self.0()))
    }

    fn replica(&self, version: u32, watcher: Watcher<S>) -> Box<dyn Replica> {
        Box::new(simulation::machine(self.0(), version, watcher))
    }

    fn copy(&self, state: &S) -> Box<dyn Debug + Send> {
        Box::new(state.clone())
    }

    fn check_snapshot(&self, state: &S) -> Result<(), CodecError> {
        simulation::check_snapshot(state)
    }
}

pub(super) struct InTables;

impl<S: TableService> Kind<Tables<S>> for InTables {
    fn is_on_disk(&self) -> bool {
        true
    }

    fn start(
        &self,
        builder: Builder,
        watcher: Watcher<Tables<S>>,
    ) -> BoxFuture<quorate::Result<Node<Tables<S>>>> {
        Box::pin(watched(builder, watcher).start_tables())
    }

    fn replica(&self, version: u32, watcher: Watcher<Tables<S>>) -> Box<dyn Replica> {
        Box::new(simulation::tables(Arc::new(Volatile), version, watcher).expect("memory does not fail"))
    }

    fn copy(&self, view: &quorate::tables::View) -> Box<dyn Debug + Send> {
        Box::new(Printed(format!("{view:#?}")))
    }

    /// Each row was checked when it was written.
    fn check_snapshot(&self, _: &quorate::tables::View) -> Result<(), CodecError> {
        Ok(())
    }
}

/// A value as `{:#?}` has printed it.
struct Printed(String);

impl Debug for Printed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            f.write_str(&self.0)
        } else {
            self.0.lines().try_for_each(|line| f.write_str(line.trim()))
        }
    }
}

/// A real node would get over a panic, but a test must report it.
fn watched<S: Replicate>(builder: Builder, watcher: Watcher<S>) -> Builder {
    builder.hooks(|hooks| hooks.observe(watcher)).stop_on_panic(true)
}
