//! The traits that an application implements.
//!
//! [`App`] is the simplest: a serde value with an `apply`. A [`Service`] also gets a [`Context`](crate::apply::Context), and
//! every `App` is one. An [`Engine`] keeps its state in a database. The [`tables`](crate::tables) are this crate's own
//! engine, for which a node does more: they are [`Managed`].

mod engine;
mod managed;
mod service;
mod simple;

pub use engine::{Damaged, Engine, Export, OnDisk};
pub(crate) use managed::{Maintenance, Managed};
pub use service::Service;
pub use simple::App;
#[cfg(test)]
pub(crate) use simple::Nothing;
