//! Adaptive batching: decides when proposals and reads wait in the inbox for a larger batch.
//!
//! A batch's fixed cost equals that of about a hundred commands, so few large batches are best. Requests are
//! held only while they could not make progress anyway. See
//! `docs/decisions/0021-adaptive-batching.md`.

use quorate_core::ENTRY_HEADER;
use tokio::task::yield_now;

use crate::{
    exec::clock::Clock,
    request::hold::{Backlog, Hold, HoldProposals},
};

/// Proposals wait for the previous commit only while a commit takes at most this many local writes.
const MAX_WRITES_PER_COMMIT: u64 = 4;

/// Bounds on yielding to callers before a batch. The time limit, in µs, keeps heartbeats on schedule.
const MAX_YIELDS: usize = 3;
const MAX_YIELD_TIME: u64 = 1_000;

/// What the node has in progress.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Pipeline {
    pub(super) is_leader: bool,
    /// The log has entries that are not durable yet. Compaction does not count: it keeps the store busy for
    /// long periods.
    pub(super) appending: bool,
    /// Some proposals are not committed yet.
    pub(super) committing: bool,
    /// A read index request is outstanding.
    pub(super) reading: bool,
}

/// Recent latencies and batch sizes.
#[derive(Default, Debug)]
pub(super) struct Batching {
    /// The moving average of local write latency, in µs.
    write: u64,
    /// The moving average of the time from proposing to committing, in µs.
    commit: u64,
    /// The sizes of the latest batches.
    last: Backlog,
}

impl Batching {
    pub(super) fn wrote(&mut self, took: u64) {
        // When several receipts arrive together, only the first has a latency.
        if took > 0 {
            update_average(&mut self.write, took);
        }
    }

    pub(super) fn committed(&mut self, took: u64) {
        update_average(&mut self.commit, took);
    }

    pub(super) const fn proposed(&mut self, count: usize) {
        self.last.proposals = count;
    }

    pub(super) const fn read(&mut self, count: usize) {
        self.last.reads = count;
    }

    /// Decides which requests stay in the inbox.
    ///
    /// While the leader's store is appending, neither it nor the followers' stores could start on another
    /// proposal, and any number of proposals cost one write and one message per follower. New proposals cannot
    /// commit before earlier ones, so they also wait for that commit unless it is slow. One read index request
    /// serves all reads that arrived since the previous request was sent.
    pub(super) const fn hold(&self, pipeline: Pipeline) -> Hold {
        let proposals = match pipeline {
            Pipeline { is_leader: true, appending: true, .. } => HoldProposals::UntilReleased,
            Pipeline { is_leader: true, committing: true, .. } if self.waits_for_commit() => {
                HoldProposals::UntilFull
            }
            _ => HoldProposals::No,
        };
        Hold { proposals, reads: pipeline.reading }
    }

    /// Yields to other tasks for as long as that grows the batch. Callers that were answered together send their
    /// next requests at about the same time, but not all at once.
    pub(super) async fn yield_to_callers(&self, clock: Clock, backlog: impl Fn() -> Backlog) {
        let mut waiting = backlog();
        let began = clock.now();

        for _ in 0..MAX_YIELDS {
            if !self.expects_more(waiting) {
                return;
            }
            yield_now().await;

            let before = waiting;
            waiting = backlog();
            if waiting == before || clock.now().since(began) > MAX_YIELD_TIME {
                return;
            }
        }
    }

    /// Returns whether proposals wait for the previous commit. On a high-latency network they do not, because
    /// several batches must be in flight at once.
    const fn waits_for_commit(&self) -> bool {
        self.commit <= self.write.saturating_mul(MAX_WRITES_PER_COMMIT)
    }

    /// Returns whether some requests are waiting, but fewer than the last batch had.
    fn expects_more(&self, waiting: Backlog) -> bool {
        let Backlog { proposals, reads } = self.last;
        (1..proposals).contains(&waiting.proposals) || (1..reads).contains(&waiting.reads)
    }
}

/// Returns how many of `commands` fit into a batch of `max_bytes`, but at least one.
pub(super) fn batch_len(commands: &[impl AsRef<[u8]>], max_bytes: usize) -> usize {
    let mut bytes = 0;
    for (len, command) in commands.iter().enumerate() {
        bytes += ENTRY_HEADER + command.as_ref().len();
        if bytes > max_bytes {
            return len.max(1);
        }
    }
    commands.len().max(1)
}

/// Updates a moving average, in which the new sample has a weight of 1/8. Zero means that there is no sample yet.
fn update_average(average: &mut u64, new: u64) {
    *average = if *average == 0 { new } else { average.saturating_mul(7).saturating_add(new) / 8 };
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMITTING: Pipeline =
        Pipeline { is_leader: true, appending: false, committing: true, reading: false };

    #[test]
    fn only_a_busy_leader_holds_proposals() {
        let held = |pipeline| Batching::default().hold(pipeline).proposals;
        assert_eq!(held(Pipeline { appending: true, ..COMMITTING }), HoldProposals::UntilReleased);
        assert_eq!(held(COMMITTING), HoldProposals::UntilFull);
        assert_eq!(held(Pipeline { committing: false, ..COMMITTING }), HoldProposals::No);
        assert_eq!(held(Pipeline { is_leader: false, appending: true, ..COMMITTING }), HoldProposals::No);
    }

    #[test]
    fn any_node_holds_reads_behind_a_read_index_request() {
        let held = |reading| Batching::default().hold(Pipeline { reading, ..Pipeline::default() }).reads;
        assert_eq!([held(false), held(true)], [false, true]);
    }

    #[test]
    fn proposals_do_not_wait_for_distant_followers() {
        let mut batching = Batching::default();
        let waits = |batching: &Batching| batching.hold(COMMITTING).proposals == HoldProposals::UntilFull;
        for (write, commit, expected) in [(300, 700, true), (300, 50_000, false), (20_000, 50_000, true)] {
            for _ in 0..50 {
                batching.wrote(write);
                batching.committed(commit);
            }
            assert_eq!(waits(&batching), expected, "{write} µs, {commit} µs");
        }
        batching.committed(1_000_000);
        assert!(!waits(&batching), "one very slow commit is enough");
    }

    #[test]
    fn expects_more_only_below_the_last_batch_size() {
        let mut batching = Batching::default();
        for ((proposed, read), (proposals, reads), expected) in [
            ((1, 1), (1, 1), false),
            ((9, 0), (0, 3), false),
            ((9, 0), (1, 0), true),
            ((0, 9), (3, 8), true),
            ((9, 9), (9, 10), false),
        ] {
            batching.proposed(proposed);
            batching.read(read);
            let waiting = Backlog { proposals, reads };
            assert_eq!(batching.expects_more(waiting), expected, "{waiting:?} after {batching:?}");
        }
    }

    #[test]
    fn a_batch_respects_the_byte_limit_but_is_never_empty() {
        let (commands, each) = ([[0_u8; 10]; 3], ENTRY_HEADER + 10);
        assert_eq!([1, 2 * each - 1, 2 * each, 9 * each].map(|max| batch_len(&commands, max)), [1, 1, 2, 3]);
    }
}
