//! Integration tests of the `quorate` crate.
#![cfg(feature = "testing")]

mod admin;
mod app;
mod backup;
mod bank;
mod calendar;
mod cluster;
mod context;
mod diary;
mod divergence;
mod events;
mod full_disk;
mod health;
mod identity;
mod large_state;
mod leader;
mod once;
mod outbox;
mod panics;
mod process;
mod propose;
mod release_checks;
mod released;
mod scheduler;
mod seats;
mod shapes;
mod signatures;
mod simulation;
mod single;
mod standbys;
mod supervision;
mod support;
mod tables;
mod upgrade;
mod values;
mod wall_clock;
