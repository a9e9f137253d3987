//! Integration tests of the `quorate` crate.
#![cfg(feature = "node")]

mod app;
