//! A [`StateMachine`](quorate_core::StateMachine) and an [`Adapter`](crate::apply::Adapter) for each kind of state.
//!
//! They leave the steps of an entry to [`apply`](crate::apply), and add what depends on where the state lives: snapshots,
//! reads, and how a failed step is undone.
//!
//! | Module | Runs |
//! | --- | --- |
//! | `memory` | An [`App`](crate::App) or a [`Service`](crate::service::Service) |
//! | `disk` | An [`Engine`](crate::engine::Engine), such as the tables |
//! | `plain` | A hand-written state machine, which does its own encoding |

mod disk;
mod memory;
mod plain;

pub use disk::DiskMachine;
pub(crate) use disk::{DamagedPage, Rejected, checkpoint_position, is_damage};
pub use memory::Machine;
pub use plain::Plain;
