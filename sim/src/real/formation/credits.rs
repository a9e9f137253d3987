//! Checks that the credits of a till never change, once a client may rely on them.
//!
//! - `confirmed`: A state that has been confirmed is part of every later confirmed state.
//! - `shown`: What a sole node has shown is part of its every later state, unless its record has been lost since.

use super::{
    hosts::{Running, World},
    till,
};
use crate::real::env::lock;

/// A counter of the workloads that run a till.
pub(super) const CONFIRMED: &str = "confirmed states checked";

#[derive(Default)]
pub(super) struct Credits {
    /// Those of the latest state that is known to be confirmed.
    confirmed: Vec<u64>,
    /// Those that a sole node has shown.
    shown: Vec<u64>,
    /// The second execution finds every mistake of this till, so its replay needs no record.
    pub(super) needs_no_record: bool,
}

impl Credits {
    pub(super) const fn is_any_confirmed(&self) -> bool {
        !self.confirmed.is_empty()
    }

    /// Notes a power loss, after which a replay is only checked up to the last confirmation.
    pub(super) fn lose_record(&mut self) {
        if !self.needs_no_record {
            self.shown.clear();
        }
    }

    /// Notes that the operator has chosen a state that may contradict earlier ones.
    pub(super) fn forget(&mut self) {
        self.confirmed.clear();
        self.shown.clear();
    }
}

/// Makes `credits` the `known` ones if they are more. Fails if they contradict those.
fn extend(known: &mut Vec<u64>, credits: &[u64]) -> Result<(), String> {
    if let Some(position) = known.iter().zip(credits).position(|(old, new)| old != new) {
        return Err(format!("credit {position} was {}, and is now {}", known[position], credits[position]));
    }
    known.extend(credits.iter().skip(known.len()));
    Ok(())
}

/// Reads a node's credits and checks them, if it is the only one.
pub(super) async fn read(world: &World, running: &Running) -> Option<Vec<u64>> {
    let credits = till::in_node(running).credits().await?;
    if world.hosts.len() == 1 {
        let verdict = extend(&mut lock(&world.credits).shown, &credits);
        verdict.unwrap_or_else(|what| world.run.fail("shown", format!("{}: {what}", running.key)));
    }
    Some(credits)
}

/// Checks `credits`, which the node has just shown, if it gets them confirmed. Returns them in that case.
pub(super) async fn confirm(world: &World, running: &Running, credits: Vec<u64>) -> Option<Vec<u64>> {
    let till = till::in_node(running);

    // The state may be corrupted or replaced meanwhile.
    let is_confirmed = till.is_confirmed().await && till.credits().await?.starts_with(&credits);
    if is_confirmed {
        world.run.add_named(CONFIRMED, 1);
        let verdict = extend(&mut lock(&world.credits).confirmed, &credits);
        verdict.unwrap_or_else(|what| world.run.fail("confirmed", format!("{}: {what}", running.key)));
    }
    is_confirmed.then_some(credits)
}

#[cfg(test)]
mod tests {
    use super::extend;

    #[test]
    fn detects_a_changed_credit() {
        let mut known = Vec::new();
        for credits in [&[100][..], &[100, 90, 90], &[100, 90]] {
            assert_eq!(extend(&mut known, credits), Ok(()));
        }
        assert!(extend(&mut known, &[100, 90, 100, 100]).unwrap_err().contains("credit 2"));
    }
}
