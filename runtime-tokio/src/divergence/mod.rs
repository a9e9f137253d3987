//! Detects replicas that have applied the same entries and have different states.
//!
//! Each replica hashes its state after every Nth entry ([`Stride`]), if its state machine provides a hash,
//! and sends a [`Report`] to all other members. Detection therefore works on every node, whoever leads. A
//! report repeats the latest hashes, so a lost report does not hide the first index that differs.
//!
//! | where | what happens |
//! | --- | --- |
//! | the apply worker | calls `state_hash` at [`Stride::next`] and passes the hash on |
//! | [`DivergenceDetector`] | calls [`Comparison::own`], then sends [`Comparison::to_send`] to each peer, one report at a time |
//! | `request::inbound` | passes incoming reports to [`DivergenceDetector::take`] |
//!
//! It cannot detect differences in state that is not hashed, or an error in a snapshot from which all
//! replicas were restored.

mod detector;
#[cfg(test)]
mod tests;
mod wire;

use std::{collections::BTreeMap, fmt, num::NonZeroU64};

use quorate_core::{Incarnation, Index, NodeId};

pub(crate) use detector::{DivergenceDetector, Findings};
pub(crate) use wire::{Report, accepted};

/// Hashes kept per replica. A replica that lags further is not compared.
const KEPT: usize = 256;

/// Hashes included in each report.
const REPEATED: usize = 16;

/// The hashing interval: replicas hash their states at multiples of N.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Stride(NonZeroU64);

impl Stride {
    /// Hashes every `every` entries.
    pub(crate) const fn new(every: NonZeroU64) -> Self {
        Self(every)
    }

    /// Returns the first index at or after `from` at which applying must pause for a hash.
    pub(crate) const fn next(self, from: Index) -> Index {
        let remainder = from.0 % self.0.get();
        if remainder == 0 { from } else { from.plus(self.0.get() - remainder) }
    }
}

/// Where a replica's state came from. Hashes from different origins are unrelated, and later origins compare
/// greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) struct Origin {
    /// The replica's incarnation.
    pub(crate) incarnation: Incarnation,
    /// The index of the snapshot that it was restored from, or 0.
    pub(crate) restored: Index,
}

/// Two replicas have different states after applying the same entries. See
/// [`Builder::compare_state_every`](crate::Builder::compare_state_every).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Divergence {
    /// The replica that differs from this one.
    pub node: NodeId,
    /// The last index at which their states are known to match, or 0 if there is none. If they started from
    /// the same state, they diverged after this entry.
    pub last_equal: Index,
    /// The first index at which their states are known to differ. They diverged at or before this entry.
    pub first_different: Index,
    /// This replica's state hash at that index.
    pub ours: u64,
    /// The other replica's state hash at that index.
    pub theirs: u64,
    /// The replicas whose reported hashes, at that index or later, differ from those of a majority of
    /// members. Empty until a majority is known, or if there is none.
    pub minority: Vec<NodeId>,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, last_equal, first_different, ours, theirs, minority } = self;
        write!(
            f,
            "the state diverged from node {node}'s after entry {last_equal} and by entry {first_different} \
             (local hash {ours:016x}, peer hash {theirs:016x})"
        )?;

        match minority.as_slice() {
            [] => Ok(()),
            [one] => write!(f, "; only node {one} differs from the majority"),
            several => write!(f, "; nodes {several:?} differ from the majority"),
        }
    }
}

/// How this replica's state compares with the others'. Each field is the highest index with that result since the
/// node started or restored a snapshot, or 0. See [`Node::agreement`](crate::Node::agreement).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Agreement {
    /// A majority of the members, including this one, had the same hash.
    pub confirmed: Index,
    /// At least one member had another hash.
    pub disputed: Index,
    /// A majority of the members had the same hash, and this one had another.
    pub outvoted: Index,
}

/// One replica's record of its own and its peers' hashes. Each hash costs a few comparisons.
#[derive(Debug)]
pub(crate) struct Comparison {
    me: NodeId,
    own: Replica,
    peers: BTreeMap<NodeId, Replica>,
    /// At most one per peer, kept until the node stops.
    divergences: Vec<Divergence>,
    agreement: Agreement,
}

/// What is known of one replica's state.
#[derive(Default, Debug)]
struct Replica {
    origin: Origin,
    /// The replica's latest hashes, by index.
    hashes: BTreeMap<Index, u64>,
    /// For a peer, the last index at which it matched this replica.
    last_equal: Index,
    /// For a peer, whether its divergence was reported.
    is_reported: bool,
}

impl Comparison {
    /// Creates the comparison for replica `me`, whose state comes from `origin`, with the other `members`.
    pub(crate) fn new(me: NodeId, origin: Origin, members: impl IntoIterator<Item = NodeId>) -> Self {
        let own = Replica { origin, ..Replica::default() };
        let agreement = Agreement::default();
        let mut comparison = Self { me, own, peers: BTreeMap::new(), divergences: Vec::new(), agreement };
        comparison.members(members);
        comparison
    }

    /// Updates the members. Reports from other nodes are ignored.
    pub(crate) fn members(&mut self, members: impl IntoIterator<Item = NodeId>) {
        let mut previous = std::mem::take(&mut self.peers);
        for id in members {
            if id != self.me {
                let replica = previous.remove(&id).unwrap_or_default();
                self.peers.insert(id, replica);
            }
        }
    }

    /// Resets this replica's history after a restore from a snapshot. It may then diverge again.
    pub(crate) fn restored(&mut self, to: Index) {
        let origin = Origin { restored: to, ..self.own.origin };
        self.own = Replica { origin, ..Replica::default() };
        self.agreement = Agreement::default();

        for peer in self.peers.values_mut() {
            peer.last_equal = Index(0);
            peer.is_reported = false;
        }
    }

    /// Records the local `hash` at `index`. Returns the divergences that this reveals.
    pub(crate) fn own(&mut self, index: Index, hash: u64) -> Vec<Divergence> {
        self.own.record(index, hash);
        self.update_agreement(index);

        let peers: Vec<_> = self.peers.keys().copied().collect();
        let mut found = Vec::new();
        for peer in peers {
            if let Some(at) = self.compare(peer, index) {
                found.push(at);
            }
        }

        self.update_minorities();
        found.into_iter().map(|at| self.divergences[at].clone()).collect()
    }

    /// Returns the report to send to all peers after [`Comparison::own`].
    pub(crate) fn to_send(&self) -> Report {
        let skip = self.own.hashes.len().saturating_sub(REPEATED);
        let hashes = self.own.hashes.iter().skip(skip).map(|(index, hash)| (*index, *hash)).collect();
        Report { origin: self.own.origin, hashes }
    }

    /// Records a peer's report, and returns any new divergence. Each is returned once, until one of the two
    /// replicas has a new origin.
    pub(crate) fn report(&mut self, node: NodeId, report: &Report) -> Option<Divergence> {
        let peer = self.peers.get_mut(&node)?;
        if report.origin < peer.origin {
            // A delayed report from an earlier origin.
            return None;
        }
        if report.origin > peer.origin {
            *peer = Replica { origin: report.origin, ..Replica::default() };
        }

        let mut found = None;
        for &(index, hash) in &report.hashes {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.record(index, hash);
            }
            self.update_agreement(index);

            let divergence = self.compare(node, index);
            found = found.or(divergence);
        }

        // A third replica's report may show which of two is wrong.
        self.update_minorities();
        found.map(|at| self.divergences[at].clone())
    }

    /// Returns all divergences found since the node started, with their latest details.
    pub(crate) fn divergences(&self) -> &[Divergence] {
        &self.divergences
    }

    pub(crate) const fn agreement(&self) -> Agreement {
        self.agreement
    }

    /// Counts the hashes at `index`, and updates the agreement.
    fn update_agreement(&mut self, index: Index) {
        let Some(ours) = self.own.hashes.get(&index) else { return };
        let theirs = self.peers.values().filter_map(|peer| peer.hashes.get(&index));
        let hashes: Vec<&u64> = theirs.chain([ours]).collect();

        let members = self.peers.len() + 1;
        let has_majority = |hash: &u64| hashes.iter().filter(|other| **other == hash).count() * 2 > members;

        let Agreement { confirmed, disputed, outvoted } = &mut self.agreement;
        if hashes.iter().any(|hash| *hash != ours) {
            *disputed = index.max(*disputed);
        }
        if has_majority(ours) {
            *confirmed = index.max(*confirmed);
        } else if hashes.iter().any(|hash| has_majority(hash)) {
            *outvoted = index.max(*outvoted);
        }
    }

    /// Compares with `node` at `index`, and returns the position in `divergences` of any new divergence.
    fn compare(&mut self, node: NodeId, index: Index) -> Option<usize> {
        let ours = *self.own.hashes.get(&index)?;
        let peer = self.peers.get_mut(&node)?;
        let theirs = *peer.hashes.get(&index)?;

        if ours == theirs {
            peer.last_equal = peer.last_equal.max(index);
            return None;
        }
        if peer.is_reported {
            return None;
        }
        peer.is_reported = true;

        // A match at this index or a later one does not show when this difference began.
        let last_equal = if peer.last_equal < index { peer.last_equal } else { Index(0) };
        let divergence =
            Divergence { node, last_equal, first_different: index, ours, theirs, minority: Vec::new() };

        self.divergences.retain(|earlier| earlier.node != node);
        self.divergences.push(divergence);
        Some(self.divergences.len() - 1)
    }

    /// Determines the minority of each divergence that has none yet.
    fn update_minorities(&mut self) {
        for at in 0..self.divergences.len() {
            let divergence = &self.divergences[at];
            if divergence.minority.is_empty()
                && let Some(minority) = self.find_minority(divergence)
            {
                self.divergences[at].minority = minority;
            }
        }
    }

    /// Returns the minority at the first index where the two replicas differ and a majority is known.
    fn find_minority(&self, divergence: &Divergence) -> Option<Vec<NodeId>> {
        let Divergence { node, first_different, ours, theirs, .. } = *divergence;
        // A node that has been removed has no vote.
        let peer = self.peers.get(&node)?;

        // The first differing hashes are remembered even after they leave the history.
        if let Some(minority) = self.minority_at(first_different, ours, node, theirs) {
            return Some(minority);
        }

        // Other replicas may have no hash at exactly that index.
        for (&index, &ours) in self.own.hashes.range(first_different..) {
            if let Some(&theirs) = peer.hashes.get(&index)
                && theirs != ours
                && let Some(minority) = self.minority_at(index, ours, node, theirs)
            {
                return Some(minority);
            }
        }
        None
    }

    /// Returns the replicas that differ from the majority at `index`, where this one has the hash `ours` and `node`
    /// has `theirs`. Returns `None` if no hash is known to have a majority.
    fn minority_at(&self, index: Index, ours: u64, node: NodeId, theirs: u64) -> Option<Vec<NodeId>> {
        let mut hashes = BTreeMap::from([(self.me, ours)]);
        for (&id, peer) in &self.peers {
            if let Some(&hash) = peer.hashes.get(&index) {
                hashes.insert(id, hash);
            }
        }
        hashes.insert(node, theirs);

        let members = self.peers.len() + 1;
        let has_majority = |hash: &u64| hashes.values().filter(|other| *other == hash).count() * 2 > members;
        let majority = hashes.values().copied().find(has_majority)?;

        let minority = hashes.iter().filter(|(_, hash)| **hash != majority);
        Some(minority.map(|(id, _)| *id).collect())
    }
}

impl Replica {
    /// Adds a hash, and drops the oldest beyond [`KEPT`].
    fn record(&mut self, index: Index, hash: u64) {
        self.hashes.insert(index, hash);
        while self.hashes.len() > KEPT {
            self.hashes.pop_first();
        }
    }
}
