//! What surrounds a node: its network, directories and clock, backup files, and whoever asks for its health.
//!
//! | Module | Job |
//! | --- | --- |
//! | `environment` | The network, the disk and the clock as traits, which the simulator implements too |
//! | `state_dir` | The real directory of a state on disk, and the names of its files |
//! | `backup_file`, `partial` | Write and read one backup, under a temporary name until it is complete |
//! | `health` | The handle for health checks |

pub(crate) mod backup_file;
pub mod environment;
mod health;
pub(crate) mod partial;
pub(crate) mod state_dir;

pub(crate) use environment::{Clock, Disk, Environment, Handler, Network, Random, StateDir};
pub(crate) use health::Probe;
pub use health::{Health, Role, Status};
