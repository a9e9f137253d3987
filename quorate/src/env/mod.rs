//! A node's environment: its network, directories, clock, backup files and health handle.
//!
//! | Module | Job |
//! | --- | --- |
//! | `environment` | The network, the disk and the clock as traits, which the simulator implements too |
//! | `machine` | What a node gives to a new state machine, and the kinds of those |
//! | `flag` | A boolean that threads share |
//! | `floor` | Keeps the numbers that a state issues above those of earlier timelines |
//! | `random` | The real source of random numbers |
//! | `state_dir` | The real directory of a state on disk, and the names of its files |
//! | `backup_file`, `partial` | Write and read one backup, under a temporary name until it is complete |
//! | `reload` | Loads a secret or certificates again when their files change |
//! | `space` | The free space of a disk, and the reserve file |
//! | `health`, `range`, `admin` | The handle for health checks, what it says of an archive, and the messages of operators |
//! | `build`, `replay_note` | The identity of the executable, and the file that says where a replay has died |
//! | `skip_file`, `notes` | What an operator, or the previous run, has left for a start |

pub(crate) mod admin;
pub(crate) mod backup_file;
pub(crate) mod build;
pub mod environment;
mod flag;
mod floor;
mod health;
mod machine;
pub(crate) mod notes;
pub(crate) mod partial;
mod random;
mod range;
mod reload;
pub(crate) mod replay_note;
pub(crate) mod skip_file;
pub(crate) mod space;
pub(crate) mod state_dir;

use std::pin::Pin;

pub(crate) use environment::{Clock, Disk, Environment, Handler, Network, Random, StateDir};
pub(crate) use flag::Flag;
pub(crate) use floor::{Floor, next_id};
pub(crate) use health::Probe;
pub use health::{Health, Role, Status};
pub(crate) use machine::{Kind, MachineContext};
pub(crate) use random::SystemRandom;
pub use range::Range;
pub use reload::{Reload, Reloader};

/// A future that a function without type parameters has boxed. It is compiled once, in this crate, whereas an
/// `async fn` is compiled again in each crate that awaits it.
pub(crate) type BoxedFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
