//! The check `version`: a cluster has one initial state, and migrates it once, at one position.

use std::collections::BTreeMap;

/// What a read of the bank returns.
#[derive(Default)]
pub(crate) struct Statement {
    /// The slot of the host that supplied the initial state.
    pub(crate) founder: usize,
    /// The numbers of all deposits, in order.
    pub(crate) deposits: Vec<u64>,
    /// The number of deposits at each migration.
    pub(crate) migrations: Vec<usize>,
    /// The number of deposits since the first migration.
    pub(crate) later: usize,
}

/// What reads have shown of each cluster.
#[derive(Default)]
pub(crate) struct Migrations {
    founders: BTreeMap<u64, usize>,
    /// The number of deposits at the switch.
    switches: BTreeMap<u64, usize>,
}

impl Migrations {
    /// Returns the number of clusters that are known to have switched.
    pub(crate) fn switched(&self) -> usize {
        self.switches.len()
    }

    pub(crate) fn has_switched(&self, cluster: u64) -> bool {
        self.switches.contains_key(&cluster)
    }

    /// Checks the result of a read. `had_switched` is what was known when it began.
    pub(crate) fn check(
        &mut self,
        cluster: u64,
        state: &Statement,
        had_switched: bool,
    ) -> Result<(), String> {
        let founder = *self.founders.entry(cluster).or_insert(state.founder);
        if founder != state.founder {
            return Err(format!(
                "a read finds the initial state of slot {}, after that of slot {founder}",
                state.founder
            ));
        }
        let deposits = state.deposits.len();
        match state.migrations[..] {
            [] if had_switched || self.switches.get(&cluster).is_some_and(|at| deposits > *at) => {
                Err("a read finds version 1 after the switch".to_owned())
            }
            [] => Ok(()),
            [at] if *self.switches.entry(cluster).or_insert(at) == at && at + state.later == deposits => {
                Ok(())
            }
            _ => Err(format!(
                "a read finds migrations after {:?} of {deposits} deposits, and {} later ones; the switch was after {:?}",
                state.migrations,
                state.later,
                self.switches.get(&cluster)
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_wrong_initial_state_or_migration() {
        let state = |founder, migrations: &[usize], later| Statement {
            founder,
            deposits: vec![7, 8, 9],
            migrations: migrations.into(),
            later,
        };
        let check = |state: Statement| {
            let mut migrations = Migrations { founders: [(1, 0)].into(), switches: [(1, 2)].into() };
            migrations.check(1, &state, false)
        };
        assert_eq!(check(state(0, &[2], 1)), Ok(()));
        for wrong in
            [state(1, &[2], 1), state(0, &[], 0), state(0, &[3], 0), state(0, &[2], 0), state(0, &[2, 2], 1)]
        {
            assert!(check(wrong).is_err());
        }
    }
}
