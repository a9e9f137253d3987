//! Which build the members share. Only a node that runs it shows a step before that is settled.
//!
//! The fields belong to [`Verdicts`], because a step of a shared build fails only if it has failed on that build.

use super::verdicts::Verdicts;
use crate::codec::Step;

/// What a member announces in place of its build before it stops. Nobody knows which one it will return with.
pub(crate) const STOPPING: u64 = 1;

/// A build that has been the shared one. The tags are part of the snapshot format.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Shared {
    #[prost(fixed64, tag = "1")]
    build: u64,
    /// The entry at which it has ceased to be, if it has.
    #[prost(uint64, optional, tag = "2")]
    pub(super) until: Option<u64>,
    #[prost(uint64, tag = "3")]
    since: u64,
}

impl Verdicts {
    /// Returns the shared build, and the entry from which it has been that.
    pub(crate) fn shared_build(&self) -> Option<(u64, u64)> {
        let current = self.shared.last().filter(|shared| shared.until.is_none())?;
        Some((current.build, current.since))
    }

    pub(crate) fn is_shared(&self, build: u64) -> bool {
        self.shared_build().is_some_and(|(shared, _)| shared == build)
    }

    /// Returns the builds that may have shown `step`. A later one has, by showing the state that follows from it.
    pub(super) fn builds_since(&self, step: Step) -> impl Iterator<Item = u64> {
        let since = self.shared.iter().filter(move |it| it.until.is_none_or(|until| until > step.index));
        since.map(|shared| shared.build)
    }

    /// Follows a change of the announced builds or of the `voters`, in the entry at `index`.
    pub(super) fn follow_builds(&mut self, voters: &[u64], index: u64) {
        let first = self.builds.values().copied().next().filter(|build| *build != STOPPING);
        let common = first.filter(|first| self.builds.values().all(|build| build == first));

        // A minority could not tell what its build does at a step, if the others return with another one.
        let announced = voters.iter().filter(|voter| self.builds.contains_key(voter)).count();
        self.share(common.filter(|_| announced * 2 > voters.len()), index);
    }

    /// Makes `build` the shared one from `index` on, in place of any other.
    pub(crate) fn share(&mut self, build: Option<u64>, index: u64) {
        if self.shared_build().map(|(shared, _)| shared) == build {
            return;
        }

        self.shared.retain(|shared| Some(shared.build) != build);
        for shared in &mut self.shared {
            shared.until.get_or_insert(index);
        }
        self.shared.extend(build.map(|build| Shared { build, until: None, since: index }));
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Count, STOPPING};

    #[test]
    fn a_build_is_shared_while_a_majority_has_announced_it_and_nobody_another() {
        let mut count = Count::default();
        count.set_members(1, &[1, 2, 3], &[]);

        let announcements = [
            (1, Some(7), None),
            (2, Some(7), Some(7)),
            (3, Some(STOPPING), None),
            (3, None, Some(7)),
            (3, Some(8), None),
            (2, Some(8), None),
            (1, None, Some(8)),
        ];
        for (index, (node, build, expected)) in (2..).zip(announcements) {
            count.announce(index, node, build);
            assert_eq!(count.verdicts.shared_build().map(|(build, _)| build), expected, "at {index}");
        }
    }
}
