//! The life cycle of a connection.
//!
//! [`dial`] and [`accept`] establish it on the [`socket`]. [`link`] exchanges the [`greeting`] and then runs
//! its streams. [`probe`] and [`revalidate`] close it when the peer has exited or is no longer authorized.
//! [`claim`] identifies the nodes if their certificates do not. A [`call`] has a connection of its own.

pub(crate) mod accept;
pub(crate) mod call;
mod claim;
pub(crate) mod dial;
mod greeting;
mod link;
pub(crate) mod patience;
pub(crate) mod probe;
pub(crate) mod revalidate;
pub(crate) mod socket;
