//! Configuration: options, limits and peer addresses.

pub(crate) mod address;
pub(crate) mod limits;
pub(crate) mod options;
