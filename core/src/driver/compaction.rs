//! [`Compaction`]: removes the log behind a snapshot, a piece at a time, and keeps what peers still need.

use alloc::{collections::BTreeMap, vec::Vec};
use core::mem::take;

use super::{SnapshotRules, SnapshotSchedule};
use crate::{Event, Index, Input, Mode, NodeId, Raft, Rebase, SendId, Write, WriteSeq};

/// Tracks the log's size and the snapshot transfers that depend on the log.
///
/// `T` is the caller's state of one transfer. It is dropped when the core no longer waits for that transfer.
#[derive(Debug)]
pub struct Compaction<T> {
    /// The log's size, and the newest snapshot.
    pub log: SnapshotSchedule,
    sends: BTreeMap<SendId, Sending<T>>,
    /// Peers that have received a snapshot. The log that they need is kept until they catch up.
    catching_up: BTreeMap<NodeId, CatchUp>,
    /// More of the log may be ready for compaction.
    is_check_due: bool,
    /// The outstanding compaction write. The next piece waits for it, because the store would merge the two into one
    /// long commit.
    compacting: Option<WriteSeq>,
}

/// A transfer in progress.
#[derive(Debug)]
struct Sending<T> {
    to: NodeId,
    /// The lowest index at which the sent snapshot may end. The log after it must be kept.
    from: Index,
    state: T,
}

/// The progress of a peer that replays the log after a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct CatchUp {
    /// The index that it has reached.
    at: Index,
    /// The commit index when its snapshot arrived. Until it gets there, the next snapshot must not remove the entries
    /// that it is replaying, or it would need a second transfer.
    until: Index,
}

impl<T> Compaction<T> {
    /// Starts with a check, because the node may have stopped in the middle of a compaction.
    #[must_use]
    pub const fn new(log: SnapshotSchedule) -> Self {
        Self {
            log,
            sends: BTreeMap::new(),
            catching_up: BTreeMap::new(),
            is_check_due: true,
            compacting: None,
        }
    }

    // ---- the core's progress ----

    /// Records that a write was sent to the store.
    #[inline]
    pub fn writing(&mut self, write: &Write) {
        if matches!(write.rebase.as_deref(), Some(Rebase::Compact(_))) {
            self.compacting = Some(write.seq());
        }
    }

    /// Records that all writes up to `seq` are durable. Returns whether the next piece may be removed now.
    #[inline]
    pub fn durable(&mut self, seq: WriteSeq) -> bool {
        let has_ended = self.compacting.is_some_and(|write| write <= seq);
        if has_ended {
            self.compacting = None;
            self.is_check_due = true;
        }
        has_ended
    }

    /// Records an event of the core.
    pub fn event(&mut self, event: &Event, commit: Index) {
        match event {
            Event::Compacted { base } => self.log.compacted(base.index),
            Event::Installed { last } => self.log.installed(last.index, 0),
            // Transfers belong to one term of leadership.
            Event::Role { .. } => {
                self.catching_up.clear();
                self.cancel_sends(|_| true);
            }
            // The core will start a new transfer if the peer needs one.
            Event::Peer { id, mode: Mode::Probe } => self.cancel_sends(|to| to == *id),
            // The peer has the snapshot. Its acknowledgement can arrive before the transfer ends.
            Event::Peer { id, mode: Mode::Replicate } => {
                if let Some(sending) = self.sends.values().find(|sending| sending.to == *id) {
                    self.catching_up.insert(*id, CatchUp { at: sending.from, until: commit });
                }
                self.cancel_sends(|to| to == *id);
            }
            Event::Membership { membership, .. } => self.cancel_sends(|to| !membership.contains(to)),
            Event::Peer { mode: Mode::Snapshot, .. }
            | Event::Leader { .. }
            | Event::Truncated { .. }
            | Event::Transfer { .. }
            | Event::Asleep
            | Event::Awake
            | Event::Stopped => {}
        }
    }

    // ---- transfers ----

    /// Records the start of a transfer whose snapshot ends at `from` or later.
    pub fn sending(&mut self, id: SendId, to: NodeId, from: Index, state: T) {
        self.sends.insert(id, Sending { to, from, state });
    }

    /// Records the end of a transfer. `arrived` is the last index of the snapshot that the peer now has.
    pub fn sent(&mut self, id: SendId, arrived: Option<Index>, commit: Index) {
        let ended = self.sends.remove(&id);
        if let Some(sending) = ended
            && let Some(at) = arrived
        {
            self.catching_up.insert(sending.to, CatchUp { at, until: commit });
        }
        self.is_check_due = true;
    }

    /// Drops the transfers to the peers that `is_cancelled` selects.
    pub fn cancel_sends(&mut self, is_cancelled: impl Fn(NodeId) -> bool) {
        let before = self.sends.len();
        self.sends.retain(|_, sending| !is_cancelled(sending.to));
        self.is_check_due |= self.sends.len() < before;
    }

    /// Returns the state of each transfer in progress.
    pub(super) fn sends(&mut self) -> impl Iterator<Item = &mut T> {
        self.sends.values_mut().map(|sending| &mut sending.state)
    }

    /// Returns whether a transfer is in progress.
    #[must_use]
    pub fn is_sending(&self) -> bool {
        !self.sends.is_empty()
    }

    /// Returns whether a peer is receiving a snapshot, or replaying the log after one.
    #[must_use]
    pub fn is_holding_log(&self) -> bool {
        self.is_sending() || !self.catching_up.is_empty()
    }

    // ---- compacting ----

    /// Makes the next [`Compaction::take_check`] return `true`.
    pub const fn check_again(&mut self) {
        self.is_check_due = true;
    }

    /// Returns whether something has changed that may allow more compaction, and clears that flag.
    pub fn take_check(&mut self, raft: &Raft, rules: &SnapshotRules) -> bool {
        let was_due = take(&mut self.is_check_due);
        was_due || self.has_follower_caught_up(raft, rules)
    }

    /// Returns whether a piece may be removed now, if the state machine would restart from `applied` or later.
    pub fn is_ready(&mut self, applied: Index) -> bool {
        let has_snapshot = self.log.snapshot() != Index(0);
        if self.compacting.is_some() || !has_snapshot {
            return false;
        }

        // The snapshot was taken before the state machine reported its progress. Retry after the report.
        if self.log.snapshot() > applied {
            self.is_check_due = true;
            return false;
        }
        true
    }

    /// Returns the indexes after which the log is needed by peers that are receiving a snapshot or catching up.
    pub fn needed(&mut self, raft: &Raft, rules: &SnapshotRules) -> Vec<Index> {
        self.update_catching_up(raft, rules);

        let sends = self.sends.values().map(|sending| sending.from);
        let replays = self.catching_up.values().map(|catch_up| catch_up.at);
        sends.chain(replays).collect()
    }

    /// Records the progress of the peers that are catching up, and forgets those that no longer need the log held.
    fn update_catching_up(&mut self, raft: &Raft, rules: &SnapshotRules) {
        let base = rules.base(&self.log, None);
        self.catching_up.retain(|id, catch_up| {
            let Some(peer) = raft.progress().find(|peer| peer.id == *id) else { return false };

            // Until the core replicates to the peer, the match index may not include the snapshot.
            catch_up.at = match peer.mode {
                Mode::Replicate => peer.match_index,
                Mode::Probe | Mode::Snapshot => peer.match_index.max(catch_up.at),
            };
            catch_up.at < base.max(catch_up.until)
        });
    }

    /// Returns the input that tells the core of the newest snapshot and removes the next piece of the log.
    pub fn next_piece(&mut self, rules: &SnapshotRules, needed: Vec<Index>) -> Input {
        let log = &mut self.log;
        let target = rules.base(log, needed);
        let piece = rules.next_piece(log, target);
        log.cutting(piece.is_some());

        let base = piece.unwrap_or(log.base());
        Input::Compact { snapshot: log.snapshot(), keep: log.snapshot().since(base) }
    }

    /// Returns whether a follower that received a snapshot no longer needs the entries that were kept for it.
    fn has_follower_caught_up(&self, raft: &Raft, rules: &SnapshotRules) -> bool {
        if self.catching_up.is_empty() {
            return false;
        }

        raft.progress().any(|peer| {
            let Some(catch_up) = self.catching_up.get(&peer.id) else { return false };
            let base = rules.base(&self.log, None);
            peer.match_index >= base.max(catch_up.until)
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::{Action, Body, Config, Incarnation, Instant, Membership, Message, Recovered};

    /// A transfer to node 2 is in progress, and needs the log after index 100.
    fn sending() -> Compaction<()> {
        let mut compaction = Compaction::new(SnapshotSchedule::new(Index(0), Index(0), 0, Index(0)));
        compaction.sending(SendId::default(), NodeId(2), Index(100), ());
        compaction
    }

    /// Otherwise the same iteration would compact the entries that the peer needs next.
    #[test]
    fn keeps_the_log_for_a_peer_that_acknowledges_before_the_transfer_ends() {
        let catching_up = |mode| {
            let mut compaction = sending();
            compaction.event(&Event::Peer { id: NodeId(2), mode }, Index(150));
            assert!(!compaction.is_sending(), "nobody waits for the transfer");
            compaction.catching_up
        };
        assert_eq!(
            catching_up(Mode::Replicate),
            BTreeMap::from([(NodeId(2), CatchUp { at: Index(100), until: Index(150) })])
        );
        assert_eq!(catching_up(Mode::Probe), BTreeMap::new());
    }

    #[test]
    fn keeps_the_entries_after_a_delivered_snapshot() {
        let membership = Membership::of_voters([NodeId(1), NodeId(2)]);
        let recovered = Recovered::fresh(Incarnation(1), membership);
        let mut raft = Raft::new(Config::new(NodeId(1)), recovered, Instant(0)).unwrap();
        let reply = |term, body| Input::Receive { from: NodeId(2), message: Message { term, body } };

        raft.step(Instant(0), Input::Campaign).unwrap();
        while let Some(action) = raft.poll() {
            let input = if let Action::Write(write) = action {
                Input::Persisted(write.into_receipt())
            } else if let Action::Send { message: Message { term, body: Body::PreVote { id, .. } }, .. } =
                action
            {
                reply(term, Body::PreVoteReply { id, granted: true })
            } else if let Action::Send {
                message: Message { term, body: Body::Vote { commit, .. } }, ..
            } = action
            {
                reply(term, Body::VoteReply { granted: true, commit })
            } else {
                continue;
            };
            raft.step(Instant(0), input).unwrap();
        }

        for (arrived, needed) in [(100, vec![Index(100)]), (150, vec![])] {
            let mut compaction = sending();
            compaction.sent(SendId::default(), Some(Index(arrived)), Index(150));
            assert_eq!(compaction.needed(&raft, &SnapshotRules::default()), needed);
        }
    }
}
