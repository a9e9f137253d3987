//! A user's state machine on the real stack.

use quorate_sim::{Count, Stack};

use super::{Bug, DURABLE, HASHED, PLAIN, bank, finds};

#[test]
fn correct_machines_pass() {
    for bank in [
        bank(None, HASHED).compare_states(),
        bank(None, DURABLE).reopen(super::Ledger::reopen).sessions(false),
    ] {
        let summary = bank.stack(Stack::Real).seeds(0..3).run().unwrap();
        assert!(summary.counts[Count::Acknowledged] > 0 && summary.counts[Count::Crashes] > 0, "{summary:?}");
    }
}

#[test]
fn faulty_machines_fail() {
    let real = |bug, features| bank(bug, features).stack(Stack::Real).sessions(false);
    finds(real(Bug::FreezeOmitsFees, HASHED), "P1", &["restores a snapshot"]);
    finds(real(Bug::UnheardSkipsFees, PLAIN).compare_states(), "S6", &["differs", "fees"]);
    finds(real(Bug::AppliedIsBehind, DURABLE).reopen(super::Ledger::reopen).compare_states(), "S6", &[]);
    let failure = finds(real(Bug::ApplyPanics, PLAIN), "panic", &["too large"]);
    assert!(failure.schedule().is_none() && failure.trace().iter().any(|line| line.contains("too large")));
    assert!(real(Bug::ApplyPanics, PLAIN).fuzz(b"input").unwrap_err().to_string().contains("model stack"));
}
