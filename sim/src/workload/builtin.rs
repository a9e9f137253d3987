//! The built-in workloads, by name.

use std::sync::Arc;

use super::{
    Extensions, Workload,
    counter::{Counter, CounterLoad},
    history::Completed,
    keyed::Keyed,
    list::{List, ListLoad},
    machine::{Machines, Replicated, machines},
    register::{Register, RegisterLoad},
    search::{Bounds, Opinion, search},
    sessions::Sessions,
    user::UserMachine,
};

/// A linearizability checker for a history of the plain state machine. It does not use the log.
pub(crate) type Search = fn(&[Completed], &Bounds) -> Opinion;

/// A state machine together with its workload.
#[derive(Clone)]
pub(crate) struct Service {
    /// The name that selects the service.
    pub(crate) name: &'static str,
    /// Generates the client operations.
    pub(crate) workload: Arc<dyn Workload>,
    /// Creates the state machine without sessions, which takes the workload's commands directly.
    pub(crate) plain: Machines,
    /// Creates the state machine with sessions, which takes the commands wrapped in
    /// [`Request`](super::Request)s.
    pub(crate) with_sessions: Machines,
    /// The linearizability checker for its histories, if it has one.
    pub(crate) search: Option<Search>,
    /// Stateful clients, background tasks and an auditor. Sessions are disabled if this is set.
    pub(crate) extensions: Option<Extensions>,
    /// The state machine that the nodes run instead of `plain` and `with_sessions`.
    pub(crate) user: Option<UserMachine>,
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Default for Service {
    fn default() -> Self {
        Self::counters()
    }
}

impl Service {
    /// The names of the built-in services in this build.
    pub(crate) const NAMES: &[&str] = &[
        "register",
        "counter",
        "append-list",
        #[cfg(feature = "coord")]
        "coord",
        #[cfg(feature = "coord")]
        "leases",
        #[cfg(feature = "coord")]
        "messaging",
    ];

    /// The name of the service that a [`Builder`](crate::Builder) creates.
    pub(crate) const USER: &str = "user";

    /// The session limit, low enough that some sessions expire in a run.
    pub(crate) const SESSIONS: u32 = 16;

    /// Returns the built-in service with this name.
    #[must_use]
    pub(crate) fn named(name: &str) -> Option<Self> {
        let (keys, reads) = (5, 0.3);
        match name {
            "register" => {
                let service = Self::new("register", RegisterLoad { keys, reads }, Keyed::<Register>::default);
                Some(service.searched(search::<Register>))
            }
            "counter" => Some(Self::counters()),
            "append-list" => {
                let service = Self::new("append-list", ListLoad { keys, reads }, Keyed::<List>::default);
                Some(service.searched(search::<List>))
            }
            #[cfg(feature = "coord")]
            "coord" => {
                let load = super::coord::CoordLoad { keys: keys.into(), reads };
                Some(Self::new("coord", load, super::coord::Coord::default))
            }
            #[cfg(feature = "coord")]
            "leases" => Some(super::leases::service(keys.into(), reads)),
            #[cfg(feature = "coord")]
            "messaging" => Some(super::messaging::service(keys.into(), reads)),
            _ => None,
        }
    }

    /// Returns the default service.
    fn counters() -> Self {
        let (keys, reads) = (5, 0.3);
        let service = Self::new("counter", CounterLoad { keys, reads }, Keyed::<Counter>::default);
        service.searched(search::<Counter>)
    }

    /// Creates a service from a workload and a state machine factory.
    pub(crate) fn new<M: Replicated>(
        name: &'static str,
        workload: impl Workload + 'static,
        machine: impl Fn() -> M + Clone + Send + Sync + 'static,
    ) -> Self {
        let plain = machines(machine.clone());
        let with_sessions = machines(move || Sessions::new(machine(), Self::SESSIONS));
        Self {
            name,
            workload: Arc::new(workload),
            plain,
            with_sessions,
            search: None,
            extensions: None,
            user: None,
        }
    }

    /// Adds a linearizability checker.
    #[must_use]
    pub(crate) fn searched(self, search: Search) -> Self {
        Self { search: Some(search), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_name_resolves_to_a_service() {
        for name in Service::NAMES {
            let service = Service::named(name).unwrap();
            assert_eq!(service.name, *name);
            assert_eq!((service.plain)().digest(), (service.plain)().digest());
            assert_ne!((service.plain)().digest(), (service.with_sessions)().digest());
        }
        assert!(Service::named("toaster").is_none());
    }
}
