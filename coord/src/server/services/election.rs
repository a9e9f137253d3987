//! The election service.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, async_trait};

use super::wait_queue::{end, line};
use crate::{
    pb::{
        etcdserverpb::{PutRequest, request_op},
        mvccpb::{KeyValue, event::EventType},
        v3electionpb::{
            CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
            ProclaimResponse, ResignRequest, ResignResponse, election_server::Election,
        },
    },
    server::{
        auth::caller::Caller,
        context::Context,
        middleware::{response_budget::Held, sending::Sending},
        status::{stopped, timed_out},
    },
};

/// How long what a leader says waits for other long answers to be sent. Then the stream ends, for its client to go on elsewhere.
const PATIENCE: Duration = Duration::from_secs(10);

/// The way to whoever observes an election.
type Out = mpsc::Sender<(Result<LeaderResponse, Status>, Option<Held>)>;

/// As etcd says it.
const NO_LEADER: &str = "election: no leader";
const NOT_LEADER: &str = "election: not leader";
const NO_KEY: &str = "\"leader\" field must be provided";
/// As etcd says it of locks: its elections don't notice.
const EXPIRED: &str = "election: session is expired";

#[async_trait]
impl Election for Context {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let caller = self.caller(&request);
        let CampaignRequest { name, lease, value } = request.into_inner();
        let line = line(&name);
        let mut place = self.enter(&caller, &line, lease, value.clone()).await?;
        if place.was.as_ref().is_some_and(|was| was.value != value) {
            place.written = self.say(&caller, &place.key, place.revision, place.lease, value).await?;
        }
        let header = self.turn(&line, &mut place).await?.ok_or_else(|| Status::unknown(EXPIRED))?;
        let key = place.key.clone();
        let leader = LeaderKey { name, key, rev: place.revision, lease: place.lease };
        Ok(Response::new(CampaignResponse { header: Some(header), leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let caller = self.caller(&request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(|| Status::unknown(NO_KEY))?;
        let revision = self.say(&caller, &leader.key, leader.rev, leader.lease, value).await?;
        Ok(Response::new(ProclaimResponse { header: Some(self.header(revision)) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let caller = self.caller(&request);
        let found = self.first(&caller, &line(&request.into_inner().name)).await?;
        let kv = found.kvs.into_iter().next().ok_or_else(|| Status::unknown(NO_LEADER))?;
        self.answers.admit(LeaderResponse { header: self.fill(found.header), kv: Some(kv) }).await
    }

    type ObserveStream = Sending<LeaderResponse, Held>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let (over, caller) = (self.stream_end(request.metadata()), self.caller(&request));
        let line = line(&request.into_inner().name);
        let context = self.clone();
        let (out, responses) = mpsc::channel(1);
        tokio::spawn(async move {
            tokio::select! {
                () = out.closed() => {}
                status = over => { let _gone = out.send((Err(status), None)).await; }
                failed = context.tell_leaders(&caller, &line, &out) => if let Err(status) = failed {
                    let _gone = out.send((Err(status), None)).await;
                },
            }
        });
        Ok(Response::new(Sending::new(responses)))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let caller = self.caller(&request);
        let leader = request.into_inner().leader.ok_or_else(|| Status::unknown(NO_KEY))?;
        let revision = self.leave(&caller, leader.key, leader.rev).await?;
        Ok(Response::new(ResignResponse { header: Some(self.header(revision)) }))
    }
}

impl Context {
    /// What a leader, or who wants to be one, has to say; only while its key is there.
    async fn say(
        &self,
        caller: &Caller,
        key: &Bytes,
        revision: i64,
        lease: i64,
        value: Bytes,
    ) -> Result<i64, Status> {
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let said = self.while_there(caller, key, revision, request_op::Request::RequestPut(put)).await?;
        if !said.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }
        Ok(said.header.map_or(0, |header| header.revision))
    }

    /// Tells each leader and all that it says, in order, until the client is gone.
    async fn tell_leaders(&self, caller: &Caller, line: &Bytes, out: &Out) -> Result<(), Status> {
        let mut told = 0;
        loop {
            let found = self.first(caller, line).await?;
            let revision = found.header.map_or(0, |header| header.revision);
            let next = revision.saturating_add(1);
            let Some(leader) = found.kvs.into_iter().next() else {
                // Whoever comes first.
                self.watches.follow(line, &end(line), next).await.next().await;
                continue;
            };
            let key = leader.key.clone();
            // Whoever leads now may have spoken last when the one before still led, and so before what was told last. No read goes back behind
            // an earlier one: only that very word was told already.
            if leader.mod_revision != told {
                told = leader.mod_revision;
                self.tell_leader(revision, leader, out).await?;
            }
            let mut follower = self.watches.follow(&key, &Bytes::new(), next).await;
            'leads: while let Some(events) = follower.next().await {
                for event in events {
                    let Some(kv) = event.kv.as_ref() else { continue };
                    if event.r#type() == EventType::Delete {
                        break 'leads;
                    }
                    told = kv.mod_revision;
                    self.tell_leader(told, kv.clone(), out).await?;
                }
            }
        }
    }

    async fn tell_leader(&self, revision: i64, kv: KeyValue, out: &Out) -> Result<(), Status> {
        let leader = LeaderResponse { header: Some(self.header(revision)), kv: Some(kv) };
        let held = self.watches.answers.hold(leader.encoded_len(), PATIENCE).await;
        let held = held.map_err(|_full| timed_out())?;
        out.send((Ok(leader), held)).await.map_err(|_gone| stopped())
    }
}
