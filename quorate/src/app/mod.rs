//! DOC

mod engine;
mod managed;
mod service;
mod simple;

pub use engine::{Damaged, Engine, Export, OnDisk};
pub(crate) use managed::{Managed, Upkeep};
pub use service::Service;
pub use simple::App;
#[cfg(test)]
pub(crate) use simple::Nothing;
