//! Lists and changes the members of a node's cluster.

use quorate_core::NodeId;

use super::AnyNode;
use crate::{
    error::{Result, Stopped},
    formation::address::Address,
};

/// One entry of [`Node::members`](crate::Node::members).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct MemberInfo {
    /// The id that the cluster assigned. A node that replaces itself gets a new one.
    pub id: NodeId,
    /// See [`Builder::name`](crate::Builder::name). Empty until the member has started.
    pub name: String,
    /// Where peers reach the member, as `host:port`.
    pub address: Option<String>,
    /// `false` for a learner or a standby.
    pub is_voter: bool,
    /// Whether it has no vote now, and gets one [when a voter is missing](crate::Builder::voters).
    pub is_standby: bool,
    /// Whether it is a standby that has been silent for 30 election timeouts.
    pub is_absent: bool,
    /// The [`VERSION`](crate::App::VERSION) that the member last started with, or `None` until it has started.
    pub version: Option<u32>,
}

impl AnyNode {
    pub(super) async fn members(&self) -> Result<Vec<MemberInfo>> {
        let client = &self.running.member.client;
        let read = async {
            let list = client.read(|registry| registry.member_list().clone()).await?;
            let status = client.node.status().await.map_err(Stopped::Runtime)?;
            Ok((list, status.raft.membership))
        };
        let (list, membership) = match read.await {
            Ok(read) => read,
            Err(error) => return Err(self.explain(error).await),
        };

        let members = list.members.iter().map(|record| {
            let id = NodeId(record.id);
            let is_voter = membership.is_voter(id);
            MemberInfo {
                id,
                name: record.name.clone(),
                address: Address::all_of(record).next().map(|address| address.host_port().to_owned()),
                is_voter,
                is_standby: list.standbys.contains(&record.id) && !is_voter,
                is_absent: list.absent.contains(&record.id),
                version: (record.app_version > 0).then_some(record.app_version),
            }
        });
        Ok(members.collect())
    }

    pub(super) async fn remove_member(&self, id: NodeId) -> Result<()> {
        self.explained(self.shared.context.operations.remove_member(id)).await
    }

    pub(super) async fn add_learner(&self, address: &str) -> Result<NodeId> {
        self.explained(self.shared.context.operations.add_learner(address)).await
    }

    pub(super) async fn promote(&self, id: NodeId) -> Result<()> {
        self.explained(self.shared.context.operations.promote(id)).await
    }
}
