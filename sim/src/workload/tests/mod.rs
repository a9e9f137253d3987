//! Tests of sessions and of the linearizability checkers.

mod brute;
mod histories;
mod sessions;
