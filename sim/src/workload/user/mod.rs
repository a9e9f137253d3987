//! A user's [`StateMachine`], and the checks of its contract. Nothing here depends on the simulated cluster.
//!
//! - [`UserMachine`] is the type-erased form of what the builder was given.
//! - [`Guarded`] calls one instance, and turns its panics and errors into violations.
//! - [`Reference`] applies the committed log and is never snapshotted. Replicas are compared with it.
//! - [`Probes`] are replicas that each differ from the reference in one way, which identifies a faulty method.

mod boxed;
mod guarded;
mod probes;
mod reference;
pub(crate) mod text;

use std::{any::Any, fmt::Debug, sync::Arc};

use bytes::Bytes;
use quorate_core::{
    StateMachine,
    sessions::{Limits, Reply, Sessions},
};

pub(crate) use boxed::Boxed;
pub(crate) use guarded::{Guarded, guard, write_snapshot};
pub(crate) use probes::Probes;
pub(crate) use reference::Reference;

/// Returns a diff if two state machines are not equal.
type Compare = fn(&dyn Any, &dyn Any) -> Option<String>;

/// The type-erased state machine of a simulation.
#[derive(Clone)]
pub(crate) struct UserMachine {
    new: Arc<dyn Fn() -> Boxed + Send + Sync>,
    compare: Option<Compare>,
    reopen: Option<Arc<dyn Fn(Boxed) -> Boxed + Send + Sync>>,
    /// Decodes a reply, as a node that forwarded the command does.
    decode: fn(Bytes) -> Result<(), String>,
    /// Commands and replies are those of [`Sessions`].
    sessions: bool,
}

impl UserMachine {
    pub(crate) fn new<M: StateMachine>(new: impl Fn() -> M + Send + Sync + 'static) -> Self {
        Self {
            new: Arc::new(move || Boxed::new(new())),
            compare: None,
            reopen: None,
            decode: |reply| M::Reply::try_from(reply).map(drop).map_err(|error| error.to_string()),
            sessions: false,
        }
    }

    /// Enables comparison with `==`. `M` must be the type passed to [`UserMachine::new`].
    pub(crate) fn compared<M: PartialEq + Debug + 'static>(self) -> Self {
        let compare: Compare = |expected, found| {
            let (expected, found) = (expected.downcast_ref::<M>(), found.downcast_ref::<M>());
            let (expected, found) = expected.zip(found).expect("the builder tracks the machine's type");
            (expected != found).then(|| text::diff(&format!("{expected:#?}"), &format!("{found:#?}")))
        };
        Self { compare: Some(compare), ..self }
    }

    /// Sets how an instance restarts from its own storage. `M` must be the type passed to
    /// [`UserMachine::new`].
    pub(crate) fn reopened<M: StateMachine>(self, reopen: impl Fn(M) -> M + Send + Sync + 'static) -> Self {
        let reopen = move |old: Boxed| {
            Boxed::new(reopen(*old.into_inner().downcast().expect("the builder tracks the machine's type")))
        };
        Self { reopen: Some(Arc::new(reopen)), ..self }
    }

    /// Wraps every instance in [`Sessions`], which supports only in-memory state machines.
    pub(crate) fn with_sessions(self, limits: Limits) -> Self {
        let inner = Arc::clone(&self.new);
        let new = move || Boxed::new(Sessions::new(inner(), limits).unwrap_or_else(|why| panic!("{why}")));
        Self { new: Arc::new(new), reopen: None, sessions: true, ..self }
    }

    /// Returns what `old` finds in its own storage after a crash.
    #[cfg(feature = "real")]
    pub(crate) fn reopen(&self, old: Boxed) -> Boxed {
        self.reopen.as_ref().map_or_else(|| self.create(), |reopen| reopen(old))
    }

    /// Returns a diff if states are compared and these two differ.
    #[cfg(feature = "real")]
    pub(crate) fn diff(&self, expected: &Boxed, found: &Boxed) -> Option<String> {
        self.compare?(expected.inner(), found.inner())
    }

    /// Returns a state machine in its initial state.
    pub(crate) fn create(&self) -> Boxed {
        (self.new)()
    }

    /// Returns whether instances restart from their own storage.
    pub(crate) const fn is_durable(&self) -> bool {
        self.reopen.is_some()
    }

    /// Returns the user's own reply within `reply`, unless the session table answered instead.
    fn own_reply(&self, reply: &Bytes) -> Option<Bytes> {
        if !self.sessions {
            return Some(reply.clone());
        }
        let Ok(Reply::Applied(inner)) = Reply::try_from(reply.clone()) else { return None };
        Some(inner)
    }
}
