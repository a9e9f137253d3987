//! Checks that the credits of the bank never change, once a client may rely on them.
//!
//! - `confirmed`: A state that has been confirmed is part of every later confirmed state.
//! - `shown`: What a sole node has shown is part of its every later state, unless its record has been lost since.

#[derive(Default)]
pub(crate) struct Credits {
    /// Those of the latest state that is known to be confirmed.
    confirmed: Vec<u64>,
    /// Those that a sole node has shown.
    shown: Vec<u64>,
    /// The second execution finds every mistake of this application, so its replay needs no record.
    pub(crate) needs_no_record: bool,
}

impl Credits {
    pub(crate) const fn is_any_confirmed(&self) -> bool {
        !self.confirmed.is_empty()
    }

    /// Checks the credits that a sole node has shown.
    pub(crate) fn check_shown(&mut self, credits: &[u64]) -> Result<(), String> {
        extend(&mut self.shown, credits)
    }

    pub(crate) fn check_confirmed(&mut self, credits: &[u64]) -> Result<(), String> {
        extend(&mut self.confirmed, credits)
    }

    /// Notes a power loss, after which a replay is only checked up to the last confirmation.
    pub(crate) fn lose_record(&mut self) {
        if !self.needs_no_record {
            self.shown.clear();
        }
    }

    /// Notes that the operator has chosen a state that may contradict earlier ones.
    pub(crate) fn forget(&mut self) {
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
