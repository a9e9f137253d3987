//! The cluster service: lists and changes members.
//!
//! Any node accepts a change. The request is replicated, and the leader carries it out (decision 19).

use std::time::Duration;

use quorate_coord_api::pb::{
    command::{
        MemberRecord, MembersChange, MembersReply, MembershipWish, members_change::Change,
        membership_wish::Kind,
    },
    etcdserverpb::{
        Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
        MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
        MemberUpdateRequest, MemberUpdateResponse, cluster_server::Cluster,
    },
};
use quorate_coord_machine::{Command, KvError, Response as Applied};
use quorate_core::NodeId;
use quorate_transport_quic::PeerAddress;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status, async_trait};

use crate::{
    auth::caller::Caller,
    context::{Context, Recency},
    status::{mismatch, of_request, stopped, timed_out},
};

/// How long the client waits for a change before its outcome is reported as unknown. The change is still
/// carried out as soon as possible.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait while another change is in progress.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Limits on the number and length of a member's URLs.
const MAX_URLS: usize = 16;
const MAX_URL_BYTES: usize = 1024;

#[async_trait]
impl Cluster for Context {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        self.require_user(&request).await?;
        let members = self.members(!request.into_inner().linearizable).await?;
        Ok(Response::new(MemberListResponse { header: Some(self.header(0)), members }))
    }

    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        self.require_root(&request).await?;
        let caller = self.caller(&request);
        let MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        check_urls(&peer_ur_ls)?;
        let kind = if is_learner { Kind::AddLearner } else { Kind::Add };
        let id = self.request_change(&caller, kind, 0, peer_ur_ls).await?;
        let members = self.members_after(true).await?;
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(Response::new(MemberAddResponse { header: Some(self.header(0)), member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        self.require_root(&request).await?;
        let caller = self.caller(&request);
        self.request_change(&caller, Kind::Remove, request.into_inner().id, Vec::new()).await?;
        let members = self.members_after(true).await?;
        Ok(Response::new(MemberRemoveResponse { header: Some(self.header(0)), members }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        self.require_root(&request).await?;
        let caller = self.caller(&request);
        let MemberUpdateRequest { id, peer_ur_ls: peer_urls } = request.into_inner();
        check_urls(&peer_urls)?;
        let moved = Change::Moved(MemberRecord { id, peer_urls, ..MemberRecord::default() });
        timeout(CHANGE_TIMEOUT, self.change_members(&caller, &moved)).await.map_err(|_| timed_out())??;
        // The leader has applied the update, but this node may not have yet.
        let members = self.members_after(false).await?;
        Ok(Response::new(MemberUpdateResponse { header: Some(self.header(0)), members }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        self.require_root(&request).await?;
        let caller = self.caller(&request);
        self.request_change(&caller, Kind::Promote, request.into_inner().id, Vec::new()).await?;
        let members = self.members_after(true).await?;
        Ok(Response::new(MemberPromoteResponse { header: Some(self.header(0)), members }))
    }
}

impl Context {
    /// Lists the members from the replicated state, or from this node's configuration if the state has none
    /// yet. Learner status comes from the Raft membership.
    async fn members(&self, stale: bool) -> Result<Vec<Member>, Status> {
        let recency = if stale { Recency::Diagnostic } else { Recency::Linearizable };
        let state = self.read(recency, |machine| Ok(machine.members().clone())).await?;
        let raft = self.node.status().await.map_err(|_| stopped())?.raft.membership;
        let is_learner = |id| raft.contains(NodeId(id)) && !raft.is_voter(NodeId(id));
        if state.cluster == self.cluster.id {
            let member = |MemberRecord { id, name, peer_urls, client_urls, .. }| Member {
                id,
                name,
                peer_ur_ls: peer_urls,
                client_ur_ls: client_urls,
                is_learner: is_learner(id),
            };
            return Ok(state.members.into_iter().map(member).collect());
        }
        let member = |member: &crate::Member| Member {
            id: member.id,
            name: member.name.clone(),
            peer_ur_ls: member.peer_urls.clone(),
            client_ur_ls: member.client_urls.clone(),
            is_learner: is_learner(member.id),
        };
        Ok(self.cluster.members.iter().map(member).collect())
    }

    /// Lists the members after a change. Any error becomes a timeout, because the change has been made.
    async fn members_after(&self, stale: bool) -> Result<Vec<Member>, Status> {
        self.members(stale).await.map_err(|_| timed_out())
    }

    /// Requests a membership change, waits for it to complete, and returns the id of the affected member.
    async fn request_change(
        &self,
        caller: &Caller,
        kind: Kind,
        id: u64,
        peer_urls: Vec<String>,
    ) -> Result<u64, Status> {
        let wish = Change::Wish(MembershipWish { number: 0, kind: kind.into(), id, peer_urls });
        let done = async {
            let MembersReply { number, id } = self.change_members(caller, &wish).await?;
            // The change is in the log and may still take effect, so an unknown outcome is a timeout.
            let outcome = quorate::members::outcome(&self.node, number).await.ok_or_else(timed_out)?;
            outcome.map_err(|error| of_request(&error.into()))?;
            Ok(id)
        };
        timeout(CHANGE_TIMEOUT, done).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Replicates a change. Retries while another is in progress, since a refused attempt has no effect.
    async fn change_members(&self, caller: &Caller, change: &Change) -> Result<MembersReply, Status> {
        loop {
            let change = MembersChange {
                cluster: self.cluster.id,
                term: 0,
                change: Some(change.clone()),
                protocol: quorate_coord_machine::OLDEST_VERSION,
                beginning: None,
            };
            match self.reply_as(caller, Command::Members(change)).await?.result {
                Ok(Applied::Members(reply)) => return Ok(reply),
                Ok(_) => return Err(mismatch()),
                Err(KvError::MembersBusy) => sleep(RETRY_INTERVAL).await,
                Err(error) => return Err(of_request(&error)),
            }
        }
    }
}

/// Validates peer URLs. As in etcd, the form is `http://HOST:PORT`, without a path.
fn check_urls(urls: &[String]) -> Result<(), Status> {
    let good = |url: &String| {
        let (scheme, place) = url.split_once("://").unwrap_or_default();
        url.len() <= MAX_URL_BYTES
            && matches!(scheme, "http" | "https" | "quic")
            && place.parse::<PeerAddress>().is_ok()
    };
    let all = (1..=MAX_URLS).contains(&urls.len()) && urls.iter().all(good);
    if all { Ok(()) } else { Err(of_request(&KvError::BadMemberUrls)) }
}

#[cfg(test)]
mod tests {
    use super::check_urls;

    #[test]
    fn only_valid_peer_urls_are_accepted() {
        let check = |urls: &[&str]| check_urls(&urls.iter().map(ToString::to_string).collect::<Vec<_>>());
        for good in ["http://127.0.0.1:2380", "https://[::1]:1", "quic://node-4.example:2380"] {
            assert!(check(&[good]).is_ok(), "{good}");
        }
        check(&[]).unwrap_err();
        for bad in ["", "127.0.0.1:2380", "http://a", "http://a:1/path", "ftp://a:1", "http://a:0"] {
            let error = check(&["http://a:1", bad]).unwrap_err();
            assert_eq!(error.message(), "etcdserver: given member URLs are invalid", "{bad}");
        }
    }
}
