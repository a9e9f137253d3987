//! Runs nodes of the `quorate` crate on the harness. They form their cluster and manage its membership themselves.
//!
//! A [`World`](world::World) has one *host* for each server: an address, a peer list, a release and a data directory. A
//! workload draws a [`Plan`](plan::Plan), creates the world, and gives it a [`Deployment`](deployment::Deployment), which
//! starts the workload's application from a `quorate::Builder`. Nothing here knows any application.
//!
//! [`host`] is the life of one process. Its builder leads the node to a simulated [`disk`], [`state_dir`] and [`port`].
//! When the node stops, [`stops`] requires that an injected fault explains it.
//!
//! Besides the faults of the harness, [`faults`] loses data directories and moves hosts, [`buffers`] makes queues tiny, and
//! [`rollout`] changes releases. In the recovery, the [`operator`] does only what the nodes cannot do themselves.

pub(crate) mod buffers;
pub(crate) mod deployment;
pub(crate) mod disk;
pub(crate) mod faults;
pub(crate) mod host;
pub(crate) mod node;
pub(crate) mod operator;
pub(crate) mod plan;
pub(crate) mod port;
pub(crate) mod rollout;
pub(crate) mod state_dir;
pub(crate) mod stops;
pub(crate) mod world;
