//! The user-supplied parts of a run, which cannot be serialized: state machine, workload and checker.

use std::{fmt, sync::Arc};

use crate::workload::{Checker, Service, user::UserMachine};

/// Creates a checker for each run.
pub(crate) type Checkers = Arc<dyn Fn() -> Box<dyn Checker> + Send + Sync>;

/// The user-supplied parts of a run. Each is optional.
#[derive(Clone, Default)]
pub(crate) struct Custom {
    pub(crate) service: Option<Service>,
    /// Whether clients use sessions. The user's state machine never sees the session headers.
    pub(crate) sessions: Option<bool>,
    pub(crate) checker: Option<Checkers>,
    pub(crate) stack: crate::Stack,
    /// A service of the `quorate` crate, which takes the place of all the above.
    #[cfg(feature = "embed")]
    pub(crate) application: Option<crate::real::Application>,
    /// The log starts at index 1, no fault aims at a race and no node runs a driver, whatever the seed.
    pub(crate) basic: bool,
    /// The run reproduces a schedule whose nodes run no driver.
    pub(crate) undriven: bool,
}

impl fmt::Debug for Custom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Custom").field("service", &self.service).finish_non_exhaustive()
    }
}

impl Custom {
    /// Returns the state machine that was passed to `Builder::state_machine`.
    pub(crate) fn user(&self) -> Option<&UserMachine> {
        self.service.as_ref()?.user.as_ref()
    }

    /// Returns the user's service if it has this name, and otherwise the built-in one.
    pub(crate) fn service(&self, name: &str) -> Option<Service> {
        self.service.clone().filter(|own| own.name == name).or_else(|| Service::named(name))
    }
}
