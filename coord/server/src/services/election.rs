//! The election service.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_coord_api::{
    end_of_prefix,
    pb::{
        etcdserverpb::PutRequest,
        mvccpb::{KeyValue, event::EventType},
        v3electionpb::{
            CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
            ProclaimResponse, ResignRequest, ResignResponse, election_server::Election,
        },
    },
};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, async_trait};

use super::wait_queue::prefix;
use crate::{
    auth::caller::Caller,
    context::Context,
    middleware::{response_budget::ResponsePermit, sending::ResponseStream},
    status::{stopped, timed_out},
};

/// How long a leader update waits for the response budget. After that the stream ends, so that the client can
/// continue on another node.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// The channel to an election observer.
type Out = mpsc::Sender<(Result<LeaderResponse, Status>, Option<ResponsePermit>)>;

/// etcd's error messages.
const NO_LEADER: &str = "election: no leader";
const NOT_LEADER: &str = "election: not leader";
const NO_KEY: &str = "\"leader\" field must be provided";
/// Modelled on etcd's message for locks. etcd's elections do not detect an expired session.
const EXPIRED: &str = "election: session is expired";

#[async_trait]
impl Election for Context {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let caller = self.caller(&request);
        let CampaignRequest { name, lease, value } = request.into_inner();
        let prefix = prefix(&name);
        let mut waiter = self.enqueue(&caller, &prefix, lease, value.clone()).await?;
        if waiter.previous.as_ref().is_some_and(|previous| previous.value != value) {
            waiter.written =
                self.put_value(&caller, &waiter.key, waiter.revision, waiter.lease, value).await?;
        }
        let header =
            self.wait_until_first(&prefix, &mut waiter).await?.ok_or_else(|| Status::unknown(EXPIRED))?;
        let key = waiter.key.clone();
        let leader = LeaderKey { name, key, rev: waiter.revision, lease: waiter.lease };
        Ok(Response::new(CampaignResponse { header: Some(header), leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let caller = self.caller(&request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(|| Status::unknown(NO_KEY))?;
        let revision = self.put_value(&caller, &leader.key, leader.rev, leader.lease, value).await?;
        Ok(Response::new(ProclaimResponse { header: Some(self.header(revision)) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let caller = self.caller(&request);
        let found = self.first(&caller, &prefix(&request.into_inner().name)).await?;
        let kv = found.kvs.into_iter().next().ok_or_else(|| Status::unknown(NO_LEADER))?;
        self.response_budget.admit(LeaderResponse { header: self.fill(found.header), kv: Some(kv) }).await
    }

    type ObserveStream = ResponseStream<LeaderResponse, ResponsePermit>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let (over, caller) = (self.stream_end(request.metadata()), self.caller(&request));
        let prefix = prefix(&request.into_inner().name);
        let context = self.clone();
        let (out, responses) = mpsc::channel(1);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = out.closed() => {}
                status = over => { let _gone = out.send((Err(status), None)).await; }
                failed = context.send_leaders(&caller, &prefix, &out) => if let Err(status) = failed {
                    let _gone = out.send((Err(status), None)).await;
                },
            }
        });
        Ok(Response::new(ResponseStream::new(responses)))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let caller = self.caller(&request);
        let leader = request.into_inner().leader.ok_or_else(|| Status::unknown(NO_KEY))?;
        let revision = self.leave(&caller, leader.key, leader.rev).await?;
        Ok(Response::new(ResignResponse { header: Some(self.header(revision)) }))
    }
}

impl Context {
    /// Sets the value of a leader or candidate, provided that its key still exists.
    async fn put_value(
        &self,
        caller: &Caller,
        key: &Bytes,
        revision: i64,
        lease: i64,
        value: Bytes,
    ) -> Result<i64, Status> {
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let txn = self.if_key_exists(caller, key, revision, put.into()).await?;
        if !txn.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }
        Ok(txn.revision())
    }

    /// Sends each leader and each of its proclamations, in order, until the client disconnects.
    async fn send_leaders(&self, caller: &Caller, prefix: &Bytes, out: &Out) -> Result<(), Status> {
        let (mut last_sent, mut permitted_at) = (0, 0);
        loop {
            let found = self.first(caller, prefix).await?;
            let revision = found.header.map_or(0, |header| header.revision);
            let next = revision.saturating_add(1);
            let Some(leader) = found.kvs.into_iter().next() else {
                // Wait for the first candidate.
                self.watches.follow(prefix, &end_of_prefix(prefix), next).await.next().await;
                continue;
            };
            let key = leader.key.clone();
            // The current leader may have written its value under the previous leader, so its revision can be
            // lower than `last_sent`. Reads never go back in time, so only an equal revision is a duplicate.
            if leader.mod_revision != last_sent {
                last_sent = leader.mod_revision;
                self.send_leader(revision, leader, out).await?;
            }
            let mut follower = self.watches.follow(&key, &Bytes::new(), next).await;
            'leads: while let Some(events) = follower.next().await {
                let permissions = self.watches.permissions_revision();
                if permissions > permitted_at {
                    self.first(caller, prefix).await?;
                    permitted_at = permissions;
                }
                for event in events {
                    let Some(kv) = event.kv.as_ref() else { continue };
                    if event.r#type() == EventType::Delete {
                        break 'leads;
                    }
                    last_sent = kv.mod_revision;
                    self.send_leader(last_sent, kv.clone(), out).await?;
                }
            }
        }
    }

    async fn send_leader(&self, revision: i64, kv: KeyValue, out: &Out) -> Result<(), Status> {
        let leader = LeaderResponse { header: Some(self.header(revision)), kv: Some(kv) };
        let held = self.watches.response_budget.hold(leader.encoded_len(), SEND_TIMEOUT).await;
        let held = held.map_err(|_full| timed_out())?;
        out.send((Ok(leader), held)).await.map_err(|_gone| stopped())
    }
}
