//! The life cycle of a connection.
//!
//! [`dial`] and [`accept`] establish it on the [`socket`]. [`link`] exchanges the [`greeting`] and then runs
//! its streams. [`probe`] and [`revalidate`] close it when the peer has exited or is no longer authorized.

pub(crate) mod accept;
pub(crate) mod dial;
mod greeting;
mod link;
mod probe;
pub(crate) mod revalidate;
pub(crate) mod socket;
