//! Integration tests of the `quorate` crate.
#![cfg(feature = "node")]

mod app;
mod bank;
mod cluster;
mod divergence;
mod identity;
mod propose;
mod released;
mod shapes;
mod single;
mod support;
mod upgrade;
mod values;
