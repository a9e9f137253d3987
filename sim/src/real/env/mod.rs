//! The simulated machines: servers, their disks and clocks, the network between them, and the faults of all these. It
//! knows nothing of groups, clients or workloads.
//!
//! A [`Run`] is what all tasks of a seed share: virtual time, the random streams, the trace and the first violation. The
//! streams are numbered in the order in which tasks ask for them, so one more call of [`Run::rng`] changes every seed.
//!
//! A *slot* is the address of one [`Server`], and outlives the processes and node ids that run there.

#[cfg(feature = "embed")]
mod clock;
mod disk;
mod faults;
mod jobs;
mod network;
mod process;
mod run;
mod server;
mod transport;

#[cfg(feature = "embed")]
pub(super) use clock::{START, true_time};
#[cfg(feature = "embed")]
pub(super) use faults::Strike;
pub(super) use faults::{Fault, Nemesis};
pub(super) use jobs::SlowJobs;
pub(super) use network::Network;
pub(super) use process::{Exit, Process};
pub(super) use run::{Flag, Run, Traced, lock, sleep};
pub(super) use server::Server;
#[cfg(feature = "embed")]
pub(super) use transport::Gate;
pub(super) use transport::Transports;
