//! Errors, settings and status types that every layer uses. This module depends on no other.

pub(crate) mod config;
pub(crate) mod consistency;
pub(crate) mod error;
pub(crate) mod machine;
pub(crate) mod reply;
pub(crate) mod status;
#[cfg(test)]
pub(crate) mod testing;
