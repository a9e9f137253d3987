//! DOC

mod disk;
mod memory;
mod plain;

pub use disk::DiskMachine;
pub(crate) use disk::{DamagedPage, Rejected, checkpoint_position, is_damage};
pub use memory::Machine;
pub use plain::Plain;
