//! The check `deposits`: within a cluster, no acknowledged deposit is lost or doubled, and no refused one is applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

/// What the clients have been told.
#[derive(Default)]
pub(crate) struct Deposits {
    count: u64,
    /// The deposits that were acknowledged or read, by cluster and position.
    known: BTreeMap<u64, BTreeMap<usize, u64>>,
    refused: BTreeSet<u64>,
}

impl Deposits {
    /// Returns the number of a new deposit.
    pub(crate) const fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    /// Returns the fewest deposits that `cluster` can have.
    pub(crate) fn len(&self, cluster: u64) -> usize {
        self.known.get(&cluster).and_then(BTreeMap::last_key_value).map_or(0, |(last, _)| last + 1)
    }

    /// Notes that `cluster` was restored from a backup that has at least these deposits.
    pub(crate) fn restored(&mut self, cluster: u64, deposits: &[u64]) {
        self.known.insert(cluster, deposits.iter().copied().enumerate().collect());
    }

    /// Checks that a deposit was acknowledged with `position`. The cluster had at least `least` when it was made.
    pub(crate) fn acknowledged(
        &mut self,
        cluster: u64,
        deposit: u64,
        position: usize,
        least: usize,
    ) -> Result<(), String> {
        if position < least {
            return Err(format!("a deposit gets position {position}, after {least} others"));
        }
        self.record(cluster, position, deposit)
    }

    /// Checks a deposit whose `error` says that it is not applied.
    pub(crate) fn refused(&mut self, deposit: u64, error: &dyn Display) -> Result<(), String> {
        if self.known.values().flatten().any(|(_, known)| *known == deposit) {
            return Err(format!("deposit {deposit} is applied, and fails with: {error}"));
        }
        self.refused.insert(deposit);
        Ok(())
    }

    /// Checks the result of a read. The cluster had at least `least` deposits when it began.
    pub(crate) fn read(&mut self, cluster: u64, deposits: &[u64], least: usize) -> Result<(), String> {
        if deposits.len() < least {
            return Err(format!("a read finds {} deposits, after {least} were made", deposits.len()));
        }
        deposits
            .iter()
            .enumerate()
            .try_for_each(|(position, deposit)| self.record(cluster, position, *deposit))
    }

    fn record(&mut self, cluster: u64, position: usize, deposit: u64) -> Result<(), String> {
        let known = self.known.entry(cluster).or_default();
        match known.insert(position, deposit) {
            Some(before) if before == deposit => Ok(()),
            Some(before) => Err(format!("deposit {before} is lost: {deposit} has its position {position}")),
            None if self.refused.contains(&deposit) => {
                Err(format!("deposit {deposit} was refused, and is applied"))
            }
            None if known.values().filter(|other| **other == deposit).count() > 1 => {
                Err(format!("deposit {deposit} is applied twice"))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Deposits;

    #[test]
    fn detects_lost_duplicated_and_refused_deposits() {
        let record = |cluster, position, deposit| {
            let mut ledger = Deposits { refused: [9].into(), ..Deposits::default() };
            ledger.record(1, 0, 7)?;
            ledger.record(cluster, position, deposit)
        };
        assert_eq!([record(1, 0, 7), record(1, 1, 8), record(2, 0, 8)], [Ok(()), Ok(()), Ok(())]);
        for (position, deposit, why) in [(0, 8, "lost"), (1, 7, "twice"), (1, 9, "refused")] {
            assert!(record(1, position, deposit).unwrap_err().contains(why));
        }
    }
}
