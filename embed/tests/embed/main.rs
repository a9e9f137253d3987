//! Integration tests of the `quorate` crate.
#![cfg(feature = "node")]

mod app;
mod bank;
mod cluster;
mod single;
mod support;
