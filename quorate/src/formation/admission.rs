//! Admits a node to the cluster, in place of any member that has its address. Runs on any member.

use std::sync::Arc;

use quorate_core::{Membership, NodeId};
use quorate_runtime_tokio::BoxFuture;
use tokio::{sync::Mutex, time::timeout};
use tracing::info;

use super::{
    address::Address,
    local_node::Sponsor,
    protocol::{self, Caller, JOIN_TIMEOUT, Join, Refusal, Request, Welcome},
};
use crate::{
    env::Network,
    members::{
        Change, Kind, Link, MemberList, PeerControl, Record,
        control::{
            Client,
            view::{View, Views},
            without_address,
        },
    },
};

/// The [`Sponsor`] of a running member.
pub(super) struct Admission {
    pub(super) client: Client,
    pub(super) network: Arc<dyn Network>,
    pub(super) transport: Arc<dyn PeerControl>,
    pub(super) views: Views,
    /// The members that this node knew when it started, and its own record.
    pub(super) known: Vec<Record>,
    /// Held while a node is being admitted.
    pub(super) turn: Mutex<()>,
}

impl Sponsor for Admission {
    fn has_leader(&self) -> bool {
        self.client.leader().is_some()
    }

    fn is_sole_voter(&self) -> bool {
        let is_alone = |view: &Arc<View>| {
            view.raft.voters() == [self.client.node.id()] && view.raft.outgoing().is_empty()
        };
        self.views.borrow().as_ref().is_some_and(is_alone)
    }

    fn commit(&self) -> u64 {
        self.client.node.progress().borrow().commit.0
    }

    fn raft_status(&self) -> BoxFuture<Option<quorate_core::Status>> {
        let node = self.client.node.clone();
        Box::pin(async move { Some(node.status().await.ok()?.raft) })
    }

    fn is_connected(&self, id: u64) -> bool {
        self.transport.links().contains(&(NodeId(id), Link::Up))
    }

    fn was_removed(&self, id: u64, address: &Address) -> bool {
        let is_gone =
            |view: &Arc<View>| view.current && is_gone(&view.list, self.client.cluster, id, address);
        self.views.borrow().as_ref().is_some_and(is_gone)
    }

    fn confirm_removal(&self, id: u64, address: Address) -> BoxFuture<Option<bool>> {
        let client = self.client.clone();
        let cluster = client.cluster;
        Box::pin(async move {
            client.read(move |registry| is_gone(registry.member_list(), cluster, id, &address)).await.ok()
        })
    }

    fn admit(self: Arc<Self>, join: Join) -> BoxFuture<Result<Welcome, Refusal>> {
        Box::pin(async move {
            let _turn = self.turn.try_lock().map_err(|_| "it is admitting another node")?;
            let admitted = timeout(JOIN_TIMEOUT, self.run(join)).await;
            admitted.map_err(|_| "the membership change timed out")?
        })
    }
}

/// Returns whether member `id` was removed, and no member has `address`.
fn is_gone(list: &MemberList, cluster: u64, id: u64, address: &Address) -> bool {
    list.was_removed(cluster, id) && !list.members.iter().any(|member| address.belongs_to(member))
}

impl Admission {
    async fn run(&self, join: Join) -> Result<Welcome, Refusal> {
        let client = &self.client;
        let record = join.record.filter(|record| record.protocol > 0).ok_or("the request has no record")?;
        let address = Address::all_of(&record).next().ok_or("the request has no address")?;
        if join.cluster != client.cluster {
            return Err("it belongs to another cluster".into());
        }

        let list = self.read_list_for_joiner(record.clone()).await?;
        let membership = client.node.status().await?.raft.membership;

        // A member may be removed only if the caller is what now runs at its address. The list was read before
        // this check, so a delayed request cannot remove the member that the caller has since become.
        let probed = protocol::ask(&*self.network, &address, Request::Probe(Caller::default())).await;
        let found =
            probed.map_err(|why| format!("it cannot reach the advertised address {address}: {why}"))?;
        if join.attempt == 0 || found.attempt != join.attempt {
            return Err(format!("another node is running at the advertised address {address}").into());
        }

        let id = self.reserve_id(&list, &membership, &record, &address, join.former_id).await?;

        // Only one claim of an id can succeed, so no two stores get the same id.
        client.propose(0, Change::Claim(Record { id: id.0, ..record })).await?;
        info!(node = %client.node.id(), "admitted node {id} at {address}");

        self.welcome(id).await
    }

    /// Reads the member list linearizably, and checks that the cluster can admit a node with this `record`.
    async fn read_list_for_joiner(&self, record: Record) -> Result<MemberList, Refusal> {
        let read = self.client.read(move |registry| {
            let list = registry.member_list();
            if record.protocol < list.protocol() {
                return Err(
                    "the cluster's data needs a newer release of quorate than this node's; upgrade it".into(),
                );
            }
            registry.check_joiner(&record).map(|()| list.clone())
        });
        let list = read.await?.map_err(|why| Refusal { why, is_final: true })?;

        let is_initialized =
            self.client.is_initialized(&list) && without_address(&list, &self.known).is_none();
        if !is_initialized {
            return Err("the member list is being initialized".into());
        }
        Ok(list)
    }

    /// Returns an unclaimed id for the node at `address`, and removes any other member that has this address.
    async fn reserve_id(
        &self,
        list: &MemberList,
        membership: &Membership,
        record: &Record,
        address: &Address,
        former_id: u64,
    ) -> Result<NodeId, Refusal> {
        let client = &self.client;
        let own_id = client.node.id();

        // After `Kind::Add`, Raft would promote the node once it has caught up, even if it should take over another member's
        // vote or be a standby (decision 56).
        let mut kind = Kind::Join;

        let mut reserved = None;
        let holders: Vec<&Record> = list.members.iter().filter(|member| address.belongs_to(member)).collect();
        for holder in &holders {
            let id = NodeId(holder.id);

            // A member that has just moved may not have published its new address yet.
            if id == own_id || self.is_connected(id.0) {
                return Err(format!("node {id} was last at {address}, and is still connected").into());
            }

            // The successor of a learner that was never meant to vote does not vote either.
            let may_become_voter = membership.joining().contains(&id)
                || list.joining.contains(&id.0)
                || list.standbys.contains(&id.0);
            if membership.learners().contains(&id) && !may_become_voter {
                kind = Kind::AddLearner;
            }

            // The node takes an id that was added for its address, if no store has used it. A missing record does not
            // prove that for a founder, which is a voter from the start and may have voted without publishing one.
            // A founder that has lost its vote since is a standby.
            let may_have_voted = membership.is_voter(id) || list.standbys.contains(&id.0);
            let is_unused = holder.protocol == 0 && !may_have_voted && holder.id != former_id;
            if is_unused && reserved.is_none() {
                reserved = Some(id);
                continue;
            }

            // A learner is replaced in one change. After a separate removal, an interrupted attempt would
            // leave no trace that the node must not vote.
            let is_only_learner = kind == Kind::AddLearner && holders.len() == 1;
            if is_only_learner {
                info!(node = %own_id, "replacing node {id}, because the learner at {address} has lost its state");
                let urls = holder.peer_urls.iter().filter(|url| Address::parse(url).as_ref() == Ok(address));
                let successor = client.request(kind, holder.id, urls.cloned().collect()).await?;
                reserved = Some(successor);
            } else {
                info!(node = %own_id, "removing node {id}, because the node at {address} has lost its state");
                client.request(Kind::Remove, holder.id, Vec::new()).await?;
            }
        }

        match reserved {
            Some(id) => Ok(id),
            None => Ok(client.request(kind, 0, record.peer_urls.clone()).await?),
        }
    }

    /// Returns what the new member `id` needs to create its store and to find the others.
    async fn welcome(&self, id: NodeId) -> Result<Welcome, Refusal> {
        let node = &self.client.node;
        let mut members = self.client.inspect(|registry| registry.member_list().members.clone()).await?;

        // This node may have started with a new address that it has not published yet.
        if let Some(own) = self.known.iter().find(|known| known.id == node.id().0) {
            for member in members.iter_mut().filter(|member| member.id == own.id) {
                member.clone_from(own);
            }
        }

        let membership = node.status().await?.raft.membership;
        let voters = membership.voters().iter().filter(|voter| **voter != id).map(|voter| voter.0).collect();
        Ok(Welcome { id: id.0, voters, members, ..Welcome::default() })
    }
}
