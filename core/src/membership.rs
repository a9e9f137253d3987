//! Cluster membership, which the paper calls the configuration. It is stored as a log entry and takes effect
//! as soon as it is appended (paper §6, dissertation 4).

use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use prost::Message as _;

use crate::NodeId;

/// The voters and learners of a group. During joint consensus there are two sets of voters (paper §6).
///
/// Each list is sorted and has no duplicates, and there is at least one voter. No node is both a voter and a
/// learner, except an outgoing voter that is being demoted. Node ids are never reused, so `next_id` only
/// grows. [`Membership::change`] computes the next membership.
#[doc(alias("configuration", "ConfState"))]
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "MembershipParts", into = "MembershipParts"))]
pub struct Membership {
    voters: Box<[NodeId]>,
    next_id: NodeId,
    /// `None` if empty, to save memory: a process may host tens of thousands of groups, most with only three
    /// voters.
    more: Option<Box<More>>,
}

/// The fields that are empty in most memberships.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct More {
    outgoing: Vec<NodeId>,
    learners: Vec<NodeId>,
    joining: Vec<NodeId>,
    held: bool,
}

/// The unvalidated fields of a [`Membership`], from a caller, the network or a disk.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct MembershipParts {
    /// The voters; during joint consensus, the incoming voters (Cnew).
    pub voters: Vec<NodeId>,
    /// During joint consensus, the outgoing voters (Cold); otherwise empty.
    pub outgoing: Vec<NodeId>,
    /// The members that receive the log but do not vote (dissertation 4.2.1).
    pub learners: Vec<NodeId>,
    /// The learners that the leader promotes once they have caught up.
    pub joining: Vec<NodeId>,
    /// No id at or above this was ever used. 0 stands for one above the largest id listed.
    pub next_id: NodeId,
    /// The joint membership lasts until a caller asks to leave it.
    pub held: bool,
}

/// The reason why a membership is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MembershipError {
    /// There are no voters.
    #[error("a membership needs at least one voter")]
    NoVoters,
    /// A node id is 0.
    #[error("0 is not a node id; ids begin at 1")]
    ZeroId,
    /// A node is both a voter and a learner.
    #[error("node {0} is both a voter and a learner")]
    VoterAndLearner(NodeId),
    /// A joining node is not a learner.
    #[error("node {0} is marked for promotion but is not a learner")]
    JoiningNoLearner(NodeId),
    /// The membership is held but not joint.
    #[error("only a joint membership can be held")]
    HeldNotJoint,
    /// An id is at or above the high-water mark.
    #[error("node {id} is not below next_id {next_id}")]
    NextId {
        /// The id found.
        id: NodeId,
        /// The high-water mark.
        next_id: NodeId,
    },
    /// The bytes cannot be decoded.
    #[error("cannot decode the membership: {0}")]
    Decode(&'static str),
    /// The format version is unknown.
    #[error("unknown membership format {0}; this version knows 1")]
    Version(u32),
}

impl Membership {
    /// The format version that [`Membership::encode`] writes.
    pub const VERSION: u32 = 1;

    /// Returns a membership of these voters. The invalid ids 0 and `u64::MAX` are skipped. If no id remains,
    /// node 1 is the only voter, because a membership always has one.
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Self {
        let is_valid = |id: &NodeId| id.0 > 0 && id.0 < u64::MAX;
        let mut voters: Vec<NodeId> = voters.into_iter().filter(is_valid).collect();
        if voters.is_empty() {
            voters.push(NodeId(1));
        }
        voters.sort_unstable();
        voters.dedup();

        let largest = voters.last().map_or(1, |id| id.0);
        let next_id = NodeId(largest.saturating_add(1));
        Self { voters: voters.into(), next_id, more: None }
    }

    /// Returns the voters; during joint consensus, the incoming voters.
    #[must_use]
    pub fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// Returns the outgoing voters during joint consensus; otherwise empty.
    #[must_use]
    pub fn outgoing(&self) -> &[NodeId] {
        self.more.as_ref().map_or(&[], |more| &more.outgoing)
    }

    /// Returns the members that receive the log but do not vote.
    #[must_use]
    pub fn learners(&self) -> &[NodeId] {
        self.more.as_ref().map_or(&[], |more| &more.learners)
    }

    /// Returns the learners that become voters once they have caught up (dissertation 4.2.1).
    #[must_use]
    pub fn joining(&self) -> &[NodeId] {
        self.more.as_ref().map_or(&[], |more| &more.joining)
    }

    /// Returns whether this joint membership lasts until
    /// [`MembershipChange::leave`](crate::MembershipChange::leave) ends it.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.more.as_ref().is_some_and(|more| more.held)
    }

    /// Returns the lowest id that a new node may have.
    #[must_use]
    pub const fn next_id(&self) -> NodeId {
        self.next_id
    }

    /// Returns whether this is a joint membership.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing().is_empty()
    }

    /// Returns whether `id` is a voter in either set.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        // A linear search, because clusters are small.
        self.voters.contains(&id) || self.outgoing().contains(&id)
    }

    /// Returns whether `id` is a voter or a learner.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.learners().binary_search(&id).is_ok()
    }

    /// Returns all members, sorted and without duplicates.
    #[must_use]
    pub fn members(&self) -> Vec<NodeId> {
        let mut all: Vec<NodeId> =
            self.voters.iter().chain(self.outgoing()).chain(self.learners()).copied().collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Encodes the membership, with its format version, as the payload of an entry.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        Bytes::from(self.record().encode_to_vec())
    }

    pub(crate) fn record(&self) -> MembershipRecord {
        let ids = |ids: &[NodeId]| ids.iter().map(|id| id.0).collect();
        MembershipRecord {
            version: Self::VERSION,
            voters: ids(&self.voters),
            outgoing: ids(self.outgoing()),
            learners: ids(self.learners()),
            next_id: self.next_id.0,
            joining: ids(self.joining()),
            held: self.is_held(),
        }
    }

    /// Decodes and validates the payload of a membership entry.
    ///
    /// # Errors
    /// If the bytes are malformed, have an unknown version, or describe an invalid membership.
    pub fn decode(bytes: &[u8]) -> Result<Self, MembershipError> {
        let record =
            MembershipRecord::decode(bytes).map_err(|_| MembershipError::Decode("not a protobuf message"))?;
        Self::of_record(record)
    }

    pub(crate) fn of_record(record: MembershipRecord) -> Result<Self, MembershipError> {
        if record.version != Self::VERSION {
            return Err(MembershipError::Version(record.version));
        }

        let ids = |ids: Vec<u64>| ids.into_iter().map(NodeId).collect();
        Self::try_from(MembershipParts {
            voters: ids(record.voters),
            outgoing: ids(record.outgoing),
            learners: ids(record.learners),
            joining: ids(record.joining),
            next_id: NodeId(record.next_id),
            held: record.held,
        })
    }
}

impl TryFrom<MembershipParts> for Membership {
    type Error = MembershipError;

    fn try_from(parts: MembershipParts) -> Result<Self, MembershipError> {
        let MembershipParts { mut voters, mut outgoing, mut learners, mut joining, mut next_id, held } =
            parts;

        // The checks below rely on sorted lists.
        for ids in [&mut voters, &mut outgoing, &mut learners, &mut joining] {
            ids.sort_unstable();
            ids.dedup();
            if ids.first() == Some(&NodeId(0)) {
                return Err(MembershipError::ZeroId);
            }
        }

        if voters.is_empty() {
            return Err(MembershipError::NoVoters);
        }
        // `outgoing` is exempt: a demoted voter is a learner that votes until the joint membership ends.
        if let Some(id) = learners.iter().find(|id| voters.binary_search(id).is_ok()) {
            return Err(MembershipError::VoterAndLearner(*id));
        }
        if let Some(id) = joining.iter().find(|id| learners.binary_search(id).is_err()) {
            return Err(MembershipError::JoiningNoLearner(*id));
        }
        let is_joint = !outgoing.is_empty();
        if held && !is_joint {
            return Err(MembershipError::HeldNotJoint);
        }

        // `next_id` must be above every member, or an id could be reused. 0 asks for the lowest such value.
        let lists = [&voters, &outgoing, &learners];
        let largest = lists.iter().filter_map(|ids| ids.last()).max().copied().unwrap_or_default();
        if next_id == NodeId(0) {
            next_id = NodeId(largest.0.saturating_add(1));
        }
        if largest >= next_id {
            return Err(MembershipError::NextId { id: largest, next_id });
        }

        let more = More { outgoing, learners, joining, held };
        let more = if more == More::default() { None } else { Some(Box::new(more)) };
        Ok(Self { voters: voters.into(), next_id, more })
    }
}

impl From<Membership> for MembershipParts {
    fn from(membership: Membership) -> Self {
        let Membership { voters, next_id, more } = membership;
        let More { outgoing, learners, joining, held } = more.map(|more| *more).unwrap_or_default();
        Self { voters: voters.into(), outgoing, learners, joining, next_id, held }
    }
}

/// Hashes like [`MembershipParts`]. Recordings contain digests of this, so it must not depend on the
/// representation.
impl Hash for Membership {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let lists = (self.voters(), self.outgoing(), self.learners(), self.joining());
        (lists, self.next_id, self.is_held()).hash(state);
    }
}

/// `quorate.v1.Membership` of `proto/quorate.proto`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct MembershipRecord {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(uint64, repeated, tag = "2")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    outgoing: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    learners: Vec<u64>,
    #[prost(uint64, tag = "5")]
    next_id: u64,
    #[prost(uint64, repeated, tag = "6")]
    joining: Vec<u64>,
    #[prost(bool, tag = "7")]
    held: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    fn parts(voters: &[u64], outgoing: &[u64], learners: &[u64]) -> MembershipParts {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        MembershipParts {
            voters: ids(voters),
            outgoing: ids(outgoing),
            learners: ids(learners),
            ..MembershipParts::default()
        }
    }

    #[test]
    fn round_trips_sorted_and_deduplicated() {
        let membership = Membership::try_from(parts(&[3, 1, 3], &[2, 1], &[2, 9])).unwrap();
        assert_eq!(membership.voters(), &[NodeId(1), NodeId(3)]);
        assert!(membership.is_joint() && membership.is_voter(NodeId(2)) && !membership.is_voter(NodeId(9)));
        assert_eq!(membership.members(), vec![NodeId(1), NodeId(2), NodeId(3), NodeId(9)]);
        assert_eq!(membership.next_id(), NodeId(10));
        assert_eq!(Membership::decode(&membership.encode()), Ok(membership));
    }

    #[test]
    fn of_voters_skips_reserved_ids() {
        let of = |ids: &[u64]| Membership::of_voters(ids.iter().copied().map(NodeId));
        assert_eq!(of(&[0, 2, u64::MAX]).voters(), [NodeId(2)]);
        assert_eq!(of(&[u64::MAX]).voters(), [NodeId(1)]);
    }

    #[test]
    fn rejects_invalid_memberships() {
        let refused = |p: MembershipParts| Membership::try_from(p).unwrap_err();
        assert_eq!(refused(parts(&[], &[1], &[])), MembershipError::NoVoters);
        assert_eq!(refused(parts(&[0], &[], &[])), MembershipError::ZeroId);
        assert_eq!(refused(parts(&[1, 2], &[], &[2])), MembershipError::VoterAndLearner(NodeId(2)));
        let reused = MembershipParts { next_id: NodeId(2), ..parts(&[1, 2], &[], &[]) };
        assert_eq!(refused(reused), MembershipError::NextId { id: NodeId(2), next_id: NodeId(2) });
        let joining = MembershipParts { joining: alloc::vec![NodeId(1)], ..parts(&[1, 2], &[], &[3]) };
        assert_eq!(refused(joining), MembershipError::JoiningNoLearner(NodeId(1)));
        let held = MembershipParts { held: true, ..parts(&[1, 2], &[], &[]) };
        assert_eq!(refused(held), MembershipError::HeldNotJoint);
        assert!(Membership::decode(b"\xFF\xFF").is_err());
        assert_eq!(Membership::decode(&[]), Err(MembershipError::Version(0)));
    }
}
