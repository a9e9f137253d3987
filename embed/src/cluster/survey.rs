//! Asks other nodes what Raft's messages do not tell: their wall clocks and their commit indexes.

use std::{fmt, sync::Arc};

use quorate_core::{Index, NodeId};

use super::{
    address::Address,
    presence::{Phase, Presence},
    protocol::{self, Caller, Request, Status},
};
use crate::members::Record;

/// Asks the other nodes. Not a stable interface.
#[derive(Clone)]
pub struct Survey(pub(super) Arc<Presence>);

impl fmt::Debug for Survey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Survey")
    }
}

impl Survey {
    /// Returns this node's time in µs since the Unix epoch.
    #[must_use]
    pub fn own_wall_time(&self) -> u64 {
        self.0.wall_time()
    }

    /// Returns how many other members this node is connected to.
    #[must_use]
    pub fn connected_members(&self) -> usize {
        self.connected(|_| true).len()
    }

    /// Returns whether this node knows of no other.
    pub(crate) fn is_alone(&self) -> bool {
        self.0.contacts().is_empty()
    }

    /// Returns the times that other nodes report, in µs since the Unix epoch, the latest first.
    pub async fn wall_times(&self) -> Vec<u64> {
        let mut addresses = self.connected(|_| true);
        if addresses.is_empty() {
            // The peers of a restored or recovered node have clocks before they are members.
            addresses.extend(self.0.contacts());
        }
        let statuses = self.ask(addresses).await;
        let mut times: Vec<u64> =
            statuses.iter().map(|status| status.wall_time).filter(|time| *time > 0).collect();
        times.sort_by(|a, b| b.cmp(a));
        times
    }

    /// Returns the commit index that another member reports.
    pub(crate) async fn commit_of(&self, member: NodeId) -> Option<Index> {
        let statuses = self.ask(self.connected(|id| id == member.0)).await;
        statuses.first().map(|status| Index(status.commit)).filter(|commit| commit.0 > 0)
    }

    /// Returns a random number from the node's environment.
    pub(crate) fn random(&self) -> u64 {
        self.0.random()
    }

    /// Returns the addresses of the chosen members, unless a call to them would only time out.
    fn connected(&self, is_chosen: impl Fn(u64) -> bool) -> Vec<Address> {
        let Phase::Member(Some(sponsor)) = self.0.lock().phase.clone() else { return Vec::new() };
        let state = self.0.state();
        let members = state.others().filter(|member| is_chosen(member.id) && sponsor.is_connected(member.id));
        let address =
            |member: &Record| Address::all_of(member).find(|address| self.0.may_contact(member.id, address));
        members.filter_map(address).collect()
    }

    async fn ask(&self, addresses: Vec<Address>) -> Vec<Status> {
        let Some(network) = &self.0.environment.network else { return Vec::new() };
        let requests = addresses.into_iter().map(|address| (address, Request::Probe(Caller::default())));
        let answers = protocol::ask_all(network, requests.collect()).await;
        // An alias in the peer list can lead a node to itself.
        let own = self.0.settings.address();
        answers
            .into_iter()
            .filter_map(|(_, status)| status.ok())
            .filter(|status| status.address != own)
            .collect()
    }
}
