//! The run history: what a store remembers of its own runs and of its peers' runs.
//!
//! A run lasts from a host's start to its stop and has a random id. A node reveals a position in its history
//! only after that position is durable. So if a peer remembers a position that the node lacks, the node has
//! lost state.

use alloc::{collections::BTreeMap, format, vec::Vec};
use core::time::Duration;

use prost::Message as _;

use super::StateMismatch;
use crate::{NodeId, StateError, Store};

/// How many runs a store remembers. For older runs only the store's identity is compared.
const MAX_RUNS: usize = 256;

/// The run position [advances](History::checkpoint) this long after a commit. That of an idle node stays the same.
pub const CHECKPOINT_DELAY: Duration = Duration::from_secs(5);

/// A position in one store's history.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Position {
    /// The id of the store's first run.
    #[prost(fixed64, tag = "1")]
    store: u64,
    /// How many runs came before this one.
    #[prost(uint64, tag = "2")]
    number: u64,
    /// The run's random id. With a counter, a stale copy that restarts often enough would catch up.
    #[prost(fixed64, tag = "3")]
    pub(super) run: u64,
    /// Advances during a run, which exposes a copy that was taken while the node was running.
    #[prost(uint64, tag = "4")]
    pub(super) checkpoint: u64,
}

impl Position {
    /// Decodes a peer's position.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes).ok()
    }

    /// Encodes it for the peers.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

/// The state that a group started from: see [`Store::origin`](crate::Store::origin).
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Origin {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(fixed64, tag = "2")]
    fingerprint: u64,
}

/// Why a store must not be used again.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Fence {
    /// The peer that revealed the mismatch.
    #[prost(uint64, tag = "1")]
    witness: u64,
    /// Set for [`StateMismatch::Origin`].
    #[prost(bool, tag = "2")]
    origin: bool,
    /// Set for [`StateMismatch::IncompleteLeader`]. With neither flag, the reason is [`StateMismatch::Lost`].
    #[prost(bool, tag = "3")]
    incomplete_leader: bool,
}

/// What a store remembers of its own runs and of its peers' runs (decision 34). It is the store's
/// [metadata](Store::metadata), and **each change must be durable before anything that depends on it is sent**.
///
/// 1. At each start, [`load`](History::load) it and [`begin`](History::begin) a run.
/// 2. On each new connection, both nodes send their [`greeting`](History::greeting) and [`admit`](History::admit) the
///    other's. Step no message from a connection until that has succeeded.
/// 3. Once an entry has committed, [`confirm`](History::confirm) it.
/// 4. To also detect a copy of a running node, call [`checkpoint`](History::checkpoint) some seconds after a commit, and
///    send the new [`position`](History::position) to the peers, which [`advance`](History::advance) to it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct History {
    /// The last position of each run, oldest first.
    #[prost(message, repeated, tag = "1")]
    runs: Vec<Position>,
    /// The last position seen of each peer.
    #[prost(btree_map = "uint64, message", tag = "2")]
    peers: BTreeMap<u64, Position>,
    #[prost(message, optional, tag = "3")]
    origin: Option<Origin>,
    /// Whether this node has seen an entry commit, which means that a quorum shares its origin.
    #[prost(bool, tag = "4")]
    pub(super) confirmed: bool,
    #[prost(message, optional, tag = "5")]
    fence: Option<Fence>,
    /// The voters with which the cluster was created, if known. Only a [`Driver`](super::Driver) records them.
    #[prost(uint64, repeated, tag = "6")]
    pub(super) founders: Vec<u64>,
    /// The node that the store belongs to, or 0 if unknown. Only a [`Driver`](super::Driver) records it.
    #[prost(uint64, tag = "7")]
    pub(super) owner: u64,
}

impl History {
    /// Reads the history of `node` from its store.
    ///
    /// # Errors
    /// A [`StateMismatch`] if an earlier run has fenced the store, or another error if the history is damaged, or
    /// the store keeps no metadata.
    pub fn load(node: NodeId, store: &impl Store) -> Result<Self, StateError> {
        let bytes = store.metadata().ok_or(
            "it keeps no metadata, so a node that has lost its state could vote. Implement `Store::metadata`",
        )?;
        let mut history = Self::from_bytes(&bytes).map_err(|error| {
            format!(
                "its run history is damaged ({error}). Keep this data and replace the node under a new id"
            )
        })?;

        // The fence outlasts a restart. Otherwise a supervisor would restart the node until it met only peers that
        // do not remember it.
        if let Some(why) = history.fenced(node) {
            return Err(why.into());
        }

        let origin = store.origin().map(|(group, fingerprint)| Origin { group: group.0, fingerprint });
        history.origin = origin.or(history.origin);
        Ok(history)
    }

    /// Decodes a history or a greeting.
    ///
    /// # Errors
    /// If `bytes` is neither.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, StateError> {
        Self::decode(bytes).map_err(|error| format!("{error}").into())
    }

    /// Encodes it for [`Store::set_metadata`], or as a greeting.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// Notes that this node has seen an entry commit, so that a peer with another [origin](Store::origin) is fenced.
    /// This change needs no write of its own.
    pub const fn confirm(&mut self) {
        self.confirmed = true;
    }

    /// Appends `run`, a random number, unless it is already the current run.
    pub fn begin(&mut self, run: u64) {
        let position = match self.position() {
            Some(last) if last.run == run => return,
            Some(last) => {
                Position { store: last.store, number: last.number.saturating_add(1), run, checkpoint: 0 }
            }
            None => Position { store: run, number: 0, run, checkpoint: 0 },
        };
        self.runs.push(position);

        let excess = self.runs.len().saturating_sub(MAX_RUNS);
        self.runs.drain(..excess);
    }

    /// Returns the current position, once a run has begun.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        self.runs.last().copied()
    }

    /// Advances the position within the current run.
    pub fn checkpoint(&mut self) {
        if let Some(position) = self.runs.last_mut() {
            position.checkpoint = position.checkpoint.saturating_add(1);
        }
    }

    /// Records a position within a peer's admitted run. Positions may arrive late or out of order.
    pub fn advance(&mut self, peer: NodeId, position: Position) {
        let Some(seen) = self.peers.get_mut(&peer.0) else { return };
        if seen.run == position.run {
            seen.checkpoint = seen.checkpoint.max(position.checkpoint);
        }
    }

    /// Returns the peers that were ever admitted.
    #[must_use]
    pub fn peers(&self) -> Vec<NodeId> {
        self.peers.keys().copied().map(NodeId).collect()
    }

    /// Returns the last position that was seen of `peer`.
    #[doc(hidden)]
    #[must_use]
    pub fn seen(&self, peer: NodeId) -> Option<Position> {
        self.peers.get(&peer.0).copied()
    }

    /// Returns whether `run` is one of the runs that this history remembers of its own store.
    pub(super) fn has_run(&self, run: u64) -> bool {
        self.runs.iter().any(|own| own.run == run)
    }

    /// Returns the part of the history that `peer` checks.
    #[must_use]
    pub fn greeting(&self, peer: NodeId) -> Self {
        let mut greeting = self.clone();
        greeting.peers.retain(|id, _| *id == peer.0);
        greeting
    }

    /// Marks the store as unusable. The first reason is kept.
    pub fn fence(&mut self, why: StateMismatch) {
        let fence = match why {
            StateMismatch::Lost { witness, .. } => {
                Fence { witness: witness.0, origin: false, incomplete_leader: false }
            }
            StateMismatch::Origin { witness, .. } => {
                Fence { witness: witness.0, origin: true, incomplete_leader: false }
            }
            StateMismatch::IncompleteLeader { leader, .. } => {
                Fence { witness: leader.0, origin: false, incomplete_leader: true }
            }
        };
        self.fence.get_or_insert(fence);
    }

    /// Returns why `node`, the owner of this history, is fenced.
    #[must_use]
    pub fn fenced(&self, node: NodeId) -> Option<StateMismatch> {
        let Fence { witness, origin, incomplete_leader } = self.fence?;
        let witness = NodeId(witness);

        let why = if origin {
            StateMismatch::Origin { node, witness }
        } else if incomplete_leader {
            StateMismatch::IncompleteLeader { node, leader: witness }
        } else {
            StateMismatch::Lost { node, witness }
        };
        Some(why)
    }

    /// Checks a peer's greeting. Records the peer's position if both nodes are intact, and fences this node if
    /// it alone is at fault.
    ///
    /// # Errors
    /// If either node has lost state. Close the connection, and stop if this node is now [fenced](History::fenced).
    pub fn admit(&mut self, me: NodeId, peer: NodeId, theirs: &Self) -> Result<(), StateMismatch> {
        if let Some(why) = self.fenced(me).or_else(|| theirs.fenced(peer)) {
            return Err(why);
        }

        let current = theirs.position();
        let seen = self.seen(peer);
        let is_same_run = seen.map(|seen| seen.run) == current.map(|current| current.run);

        // The peer is checked first, so that a node that lost state cannot fence an intact one. Within one run it
        // is not checked, because its greeting may be older than a position that it has sent since.
        let has_peer_lost_state = !is_same_run && seen.is_some_and(|seen| !theirs.contains(seen));
        if has_peer_lost_state {
            return Err(StateMismatch::Lost { node: peer, witness: me });
        }

        let has_lost_state = theirs.seen(me).is_some_and(|seen| !self.contains(seen));
        if has_lost_state {
            let why = StateMismatch::Lost { node: me, witness: peer };
            self.fence(why);
            return Err(why);
        }

        self.compare_origins(me, peer, theirs)?;

        let Some(current) = current else { return Ok(()) };
        if is_same_run {
            self.advance(peer, current);
        } else {
            self.peers.insert(peer.0, current);
        }
        Ok(())
    }

    /// Checks that both stores started from the same state, because log matching cannot tell two backups apart.
    fn compare_origins(&mut self, me: NodeId, peer: NodeId, theirs: &Self) -> Result<(), StateMismatch> {
        let Some(own) = self.origin else {
            // A node that joins later inherits the cluster's origin.
            if theirs.confirmed {
                self.origin = theirs.origin;
            }
            return Ok(());
        };

        let is_conflict = theirs.origin.is_some_and(|other| other.group == own.group && other != own);
        if !is_conflict {
            return Ok(());
        }

        // This node is fenced only if a quorum is known to share the peer's origin, and none to share its own.
        let is_at_fault = theirs.confirmed && !self.confirmed;
        if !is_at_fault {
            return Err(StateMismatch::Origin { node: peer, witness: me });
        }

        let why = StateMismatch::Origin { node: me, witness: peer };
        self.fence(why);
        Err(why)
    }

    /// Returns whether this store has reached `seen`, a position that a peer remembers of it.
    fn contains(&self, seen: Position) -> bool {
        // Of a run that is too old to be remembered, only the store is compared. A wiped store has another id.
        let is_forgotten =
            self.runs.first().is_some_and(|own| own.store == seen.store && seen.number < own.number);
        if is_forgotten {
            return true;
        }

        // A copy that was taken during a run has that run's id, but an earlier position within it.
        self.runs.iter().any(|own| own.run == seen.run && own.checkpoint >= seen.checkpoint)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const B_LOST: Result<(), StateMismatch> = Err(StateMismatch::Lost { node: B, witness: A });

    fn after(history: &History, runs: impl IntoIterator<Item = u64>) -> History {
        let mut history = history.clone();
        runs.into_iter().for_each(|run| history.begin(run));
        history
    }

    fn new(run: u64) -> History {
        after(&History::default(), [run])
    }

    fn meet(a: &mut History, b: &mut History) -> [Result<(), StateMismatch>; 2] {
        let (from_a, from_b) = (a.greeting(B), b.greeting(A));
        [a.admit(A, B, &from_b), b.admit(B, A, &from_a)]
    }

    #[test]
    fn restarts_do_not_hide_a_loss_or_cause_a_false_alarm() {
        let (mut a, copy) = (new(1), new(2));
        let mut b = after(&copy, [3]);
        assert_eq!(meet(&mut a, &mut b), [Ok(()); 2]);
        for mut lost in [after(&copy, [4]), after(&copy, 4..260), new(4), after(&new(4), 5..1000)] {
            assert_eq!(meet(&mut a, &mut lost), [B_LOST; 2]);
            assert_eq!(meet(&mut new(9), &mut lost), [B_LOST; 2], "a stranger refuses it from now on");
        }
        let mut b = after(&b, 4..1000);
        assert_eq!((meet(&mut a, &mut b), b.runs.len()), ([Ok(()); 2], MAX_RUNS));
        assert_eq!(a.admit(A, B, &History::default()), B_LOST, "rolled back to a release without runs");
    }

    #[test]
    fn a_checkpoint_exposes_a_copy_from_the_same_run() {
        let (mut a, mut b) = (new(1), new(2));
        assert_eq!(meet(&mut a, &mut b), [Ok(()); 2]);
        let copy = b.clone();
        b.checkpoint();
        a.advance(B, b.position().unwrap());
        a.advance(B, copy.position().unwrap());
        assert_eq!(a.admit(A, B, &copy.greeting(A)), Ok(()), "a delayed greeting");
        assert_eq!(meet(&mut a, &mut after(&copy, [3])), [B_LOST; 2]);
        assert_eq!(meet(&mut a, &mut after(&b, [3])), [Ok(()); 2]);
    }

    #[test]
    fn a_wiped_node_cannot_fence_an_intact_one() {
        let (mut a, mut wiped) = (new(1), new(3));
        assert_eq!(meet(&mut a, &mut new(2)), [Ok(()); 2]);
        assert_eq!(meet(&mut new(4), &mut wiped), [Ok(()); 2]);
        assert_eq!((meet(&mut a, &mut wiped)[0], a.fenced(A)), (B_LOST, None));
    }

    #[test]
    fn the_origin_that_a_quorum_confirmed_wins() {
        let from = |group, fingerprint| History { origin: Some(Origin { group, fingerprint }), ..new(1) };
        let (mut a, mut b) = (from(0, 7), from(0, 8));
        assert!(meet(&mut a, &mut b).iter().all(Result::is_err));
        assert_eq!((a.fenced(A), b.fenced(B)), (None, None));
        a.confirmed = true;
        let odd = StateMismatch::Origin { node: B, witness: A };
        assert_eq!((meet(&mut a, &mut b), b.fenced(B)), ([Err(odd); 2], Some(odd)));
        assert_eq!(meet(&mut a.clone(), &mut from(1, 8)), [Ok(()); 2], "another group");
        let mut joined = new(5);
        assert_eq!((meet(&mut a, &mut joined), joined.origin), ([Ok(()); 2], a.origin));
    }

    #[test]
    fn the_encoding_is_stable() {
        let position = Position { store: 1, number: 2, run: 3, checkpoint: 4 };
        let history = History {
            runs: vec![position],
            peers: [(5, Position { number: 6, ..Position::default() })].into(),
            origin: Some(Origin { group: 7, fingerprint: 8 }),
            confirmed: true,
            fence: Some(Fence { witness: 9, origin: true, incomplete_leader: false }),
            founders: vec![10, 11],
            owner: 12,
        };
        let bytes = b"\x0a\x16\x09\x01\0\0\0\0\0\0\0\x10\x02\x19\x03\0\0\0\0\0\0\0\x20\x04\
            \x12\x06\x08\x05\x12\x02\x10\x06\x1a\x0b\x08\x07\x11\x08\0\0\0\0\0\0\0\x20\x01\x2a\x04\x08\x09\x10\x01\
            \x32\x02\x0a\x0b\x38\x0c";
        assert_eq!(history.encode_to_vec(), bytes);
    }
}
