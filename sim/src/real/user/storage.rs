//! What differs between a service in memory and one with tables.

use std::{
    fmt::{self, Debug},
    sync::Arc,
};

use quorate::{
    Builder, Node, Typed,
    service::Service,
    simulation::{self, Observer},
    tables::{TableService, Tables, View},
};
use quorate_runtime_tokio::BoxFuture;

use super::fuzz::Replica;
use crate::real::{checks::journal::StateCopy, nodes::state_dir::Volatile};

type SharedObserver<S> = Arc<dyn Observer<S>>;

pub(super) trait Storage<S: Typed>: Send + Sync {
    fn is_on_disk(&self) -> bool;
    fn start(&self, builder: Builder, observer: SharedObserver<S>) -> BoxFuture<quorate::Result<Node<S>>>;
    /// Returns a replica at `version` that belongs to no node.
    fn replica(&self, version: u32, observer: SharedObserver<S>) -> Box<dyn Replica>;
    fn copy(&self, state: &S::State) -> Box<dyn StateCopy>;
    /// Hashes a state whose service has turned its own hash off.
    fn fallback_hash(&self, state: &S::State) -> Option<u64>;
}

/// Holds the function that returns the initial state.
pub(super) struct InMemory<F>(pub(super) F);

impl<S: Service + Debug, F: Fn() -> S + Send + Sync> Storage<S> for InMemory<F> {
    fn is_on_disk(&self) -> bool {
        false
    }

    fn start(&self, builder: Builder, observer: SharedObserver<S>) -> BoxFuture<quorate::Result<Node<S>>> {
        Box::pin(builder.hooks(|hooks| hooks.observe(observer)).start(self.0()))
    }

    fn replica(&self, version: u32, observer: SharedObserver<S>) -> Box<dyn Replica> {
        Box::new(simulation::machine(self.0(), version, observer))
    }

    fn copy(&self, state: &S) -> Box<dyn StateCopy> {
        Box::new(state.clone())
    }

    /// The reason may be that the state serializes a `HashMap` as a list.
    fn fallback_hash(&self, state: &S) -> Option<u64> {
        simulation::unordered_hash(state)
    }
}

impl<S: Service + Debug> StateCopy for S {
    fn check_snapshot(&self) -> Result<(), String> {
        let restored =
            simulation::check_snapshot(self).and_then(|()| quorate::decode::<S>(&quorate::encode(self)?));
        if restored.map_err(|error| error.to_string())?.state_hash() == self.state_hash() {
            return Ok(());
        }
        Err("it has another `state_hash` once it is decoded. Hash only what is serialized, in a fixed order"
            .to_owned())
    }
}

pub(super) struct InTables;

impl<S: TableService> Storage<Tables<S>> for InTables {
    fn is_on_disk(&self) -> bool {
        true
    }

    fn start(
        &self,
        builder: Builder,
        observer: SharedObserver<Tables<S>>,
    ) -> BoxFuture<quorate::Result<Node<Tables<S>>>> {
        Box::pin(builder.hooks(|hooks| hooks.observe(observer)).start_tables())
    }

    fn replica(&self, version: u32, observer: SharedObserver<Tables<S>>) -> Box<dyn Replica> {
        Box::new(simulation::tables(Arc::new(Volatile), version, observer).expect("memory does not fail"))
    }

    fn copy(&self, view: &View) -> Box<dyn StateCopy> {
        Box::new(Printed { on_one_line: format!("{view:?}"), in_lines: format!("{view:#?}") })
    }

    /// Tables always have a hash.
    fn fallback_hash(&self, _: &View) -> Option<u64> {
        None
    }
}

/// A value as `{:?}` and `{:#?}` have printed it.
struct Printed {
    on_one_line: String,
    in_lines: String,
}

impl Debug for Printed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if f.alternate() { &self.in_lines } else { &self.on_one_line })
    }
}

impl StateCopy for Printed {
    /// Each row was checked when it was written.
    fn check_snapshot(&self) -> Result<(), String> {
        Ok(())
    }
}
