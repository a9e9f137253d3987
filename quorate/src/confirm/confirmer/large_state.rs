//! Decides when a follower takes a snapshot of a large state, and whose snapshot the leader may store (decision 59).

use std::time::Duration;

use quorate_core::NodeId;

use super::{Confirmer, View};

/// A state counts as large once its snapshot has this size. Cloning it then takes about as long as a slow commit.
pub(super) const LARGE_STATE_BYTES: u64 = 16 << 20;

/// About how fast a state is cloned, verified and written, at the default rate for snapshots.
const BYTES_PER_SECOND: u64 = 16 << 20;

/// Returns the time that each follower gets for a snapshot of `bytes`.
pub(super) const fn turn_length(bytes: u64) -> Duration {
    // Rounded, because the members must agree on it although their snapshots differ a little in size.
    Duration::from_secs(bytes.div_ceil(BYTES_PER_SECOND).next_power_of_two())
}

impl Confirmer {
    /// Returns the time until this node's next turn. The followers' turns follow each other on the wall clock, so a wrong
    /// clock only lets two of them overlap.
    pub(super) fn time_until_turn(&self, length: Duration) -> Duration {
        let count = self.shared.findings().count.clone();
        let leader = self.node.raft.leadership().borrow().leader;
        let mut followers = count.voters;
        followers.retain(|id| Some(NodeId(*id)) != leader);
        followers.sort_unstable();

        // No commit waits for a learner.
        let Some(rank) = followers.iter().position(|id| *id == self.node.raft.id().0) else {
            return Duration::ZERO;
        };
        time_until_turn(self.survey.wall_time(), length, rank, followers.len())
    }

    fn abstains(&self) -> bool {
        self.shared.hashed().is_off
    }

    /// Returns the other members whose snapshot this node may store without restoring it.
    pub(super) async fn snapshot_sources(&self) -> Vec<NodeId> {
        // A hand-written state machine has no version, so nothing shows that it can read another's snapshot.
        if !self.node.kind.is_typed() {
            return Vec::new();
        }

        let confirmed = self.shared.findings().count.confirmed.clone();

        // If most voters abstain, nothing shows that they have the state that this node has hashed.
        if confirmed.hash.is_none() && !self.abstains() {
            return Vec::new();
        }

        // If this release could not read another's snapshot, that would only show at the next start.
        let mut sources =
            self.replica.read_regardless(View::members_on_this_release).await.unwrap_or_default();
        sources.retain(|id| *id != self.node.raft.id() && confirmed.members.contains(&id.0));
        sources
    }
}

/// Returns the time from `now` to the start of turn `rank`, if `count` turns of this `length` repeat.
fn time_until_turn(now: Duration, length: Duration, rank: usize, count: usize) -> Duration {
    if count == 1 {
        return Duration::ZERO;
    }

    let round = length.as_millis() * count as u128;
    let start = length.as_millis() * rank as u128;
    let millis = (start + round - now.as_millis() % round) % round;
    Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_grows_with_the_snapshot_in_steps() {
        let seconds = [0, 16 << 20, 100_000_000, 110_000_000, 400 << 20].map(|it| turn_length(it).as_secs());
        assert_eq!(seconds, [1, 1, 8, 8, 32]);
    }

    #[test]
    fn each_follower_waits_for_the_start_of_its_own_turn() {
        let wait = |now, rank, count| {
            time_until_turn(Duration::from_secs(now), Duration::from_secs(8), rank, count).as_secs()
        };
        assert_eq!([wait(32, 0, 2), wait(32, 1, 2)], [0, 8]);
        assert_eq!([wait(33, 0, 2), wait(33, 1, 2)], [15, 7]);
        assert_eq!(wait(33, 0, 1), 0);
    }
}
