//! A Raft membership as a message.

use quorate_core::{Index, Membership, NodeId};

use crate::pb::command::RaftMembers;

impl RaftMembers {
    /// Converts a membership that was committed at `index`.
    #[must_use]
    pub fn of(index: Index, membership: &Membership) -> Self {
        let (voters, learners) = membership.members().into_iter().partition(|id| membership.is_voter(*id));
        let numbers = |ids: Vec<NodeId>| ids.into_iter().map(|id| id.0).collect();
        let next_id = membership.next_id().0;
        Self { index: index.0, voters: numbers(voters), learners: numbers(learners), next_id }
    }
}
