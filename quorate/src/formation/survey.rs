//! Asks other nodes what Raft's messages do not tell: their wall clocks and their commit indexes.

use std::{fmt, sync::Arc, time::Duration};

use quorate_core::{Index, NodeId};
use quorate_transport_quic::Credentials;
use tokio::{task::JoinSet, time::Instant};

use super::{
    address::Address,
    local_node::{LocalNode, Phase, Sponsor},
    protocol::{self, Caller, Request, Status},
};
use crate::members::Record;

/// Asks the other nodes. Not a stable interface.
#[derive(Clone)]
pub struct Survey(pub(super) Arc<LocalNode>);

/// A node's status, and when it arrived.
pub(super) struct Reply {
    pub(super) status: Status,
    pub(super) arrived: Instant,
}

impl fmt::Debug for Survey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Survey")
    }
}

impl Survey {
    /// Returns how many other members this node is connected to.
    pub(super) fn connected_members(&self) -> usize {
        self.connected(|id, address| self.0.may_contact(id, address)).len()
    }

    /// Returns whether this node is a quorum by itself. A node that has no peer port is treated as one.
    pub(super) fn is_sole_voter(&self) -> bool {
        self.0.environment.network.is_none() || self.sponsor().is_some_and(|sponsor| sponsor.is_sole_voter())
    }

    /// Returns the answers of the nodes that can confirm the time.
    pub(super) async fn ask_for_time(&self, is_retry: bool) -> Vec<Reply> {
        // A node that has moved avoids unlisted members. After a failed survey, it also asks those that have connected
        // to it. The probe is anonymous, so even if this node is a copy, it cannot harm the original.
        let mut addresses = self.connected(|id, address| is_retry || self.0.may_contact(id, address));
        if addresses.is_empty() {
            // A restored or recovered node has no other members yet, but its listed peers can tell the time.
            addresses.extend(self.0.contacts());
        }

        // A peer that is listed under two names has only one clock.
        let mut answers = self.ask(addresses).await;
        answers.sort_by(|a, b| a.status.address.cmp(&b.status.address));
        answers.dedup_by(|a, b| a.status.address == b.status.address);
        answers
    }

    /// Returns the commit index that another member reports.
    pub(crate) async fn commit_of(&self, member: NodeId) -> Option<Index> {
        let addresses = self.connected(|id, address| id == member.0 && self.0.may_contact(id, address));
        let replies = self.ask(addresses).await;

        // 0 means that the member has not reported one.
        let commit = replies.first()?.status.commit;
        (commit > 0).then_some(Index(commit))
    }

    /// Returns what this node's clock says, which may be wrong.
    pub(crate) fn wall_time(&self) -> Duration {
        self.0.environment.clock.wall()
    }

    /// Replaces the credentials with which this node calls and is called.
    pub(crate) fn set_credentials(&self, credentials: &Credentials) -> Result<(), String> {
        match &self.0.environment.network {
            Some(network) => network.set_credentials(credentials),
            None => Ok(()),
        }
    }

    /// Returns a random number from the node's environment.
    pub(crate) fn random(&self) -> u64 {
        self.0.random()
    }

    /// Returns the first chosen address of each connected member. A call to any other member would only time out.
    fn connected(&self, is_chosen: impl Fn(u64, &Address) -> bool) -> Vec<Address> {
        let Some(sponsor) = self.sponsor() else { return Vec::new() };
        let state = self.0.state();

        let members = state.others().filter(|member| sponsor.is_connected(member.id));
        let address = |member: &Record| Address::all_of(member).find(|address| is_chosen(member.id, address));
        members.filter_map(address).collect()
    }

    fn sponsor(&self) -> Option<Arc<dyn Sponsor>> {
        let Phase::Member(sponsor) = &self.0.lock().phase else { return None };
        sponsor.clone()
    }

    /// Probes `addresses` anonymously, and returns the replies of the other nodes that answer.
    async fn ask(&self, addresses: Vec<Address>) -> Vec<Reply> {
        let Some(network) = &self.0.environment.network else { return Vec::new() };
        let mut calls = JoinSet::new();
        for address in addresses {
            let network = network.clone();
            calls.spawn(async move {
                let status = protocol::ask(&*network, &address, Request::Probe(Caller::default())).await;
                status.map(|status| Reply { status, arrived: Instant::now() })
            });
        }

        // An alias in the peer list can lead a node to itself.
        let own = self.0.settings.address();
        let replies = calls.join_all().await.into_iter().flatten();
        replies.filter(|reply| reply.status.address != own).collect()
    }
}
