//! Tests of sessions and of the linearizability checkers.

mod brute;
mod by_log;
mod histories;
mod sessions;
