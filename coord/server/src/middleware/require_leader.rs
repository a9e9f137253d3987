//! etcd's require-leader metadata. A client that sets it prefers an immediate error to a node without a
//! leader, so that it can try another node.
//!
//! An election must fail no request, because clients may treat the error as final: kube-apiserver ends its own clients'
//! watches. So a stream is opened during one, and any other call waits for its outcome.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::{BoxFuture, Either};
use http::{HeaderMap, HeaderName, Request, Response};
use quorate_coord_machine::Machine;
use quorate_runtime_tokio::{Leadership, Node};
use tokio::sync::watch;
use tonic::{Status, body::Body};
use tower_service::Service;

use crate::{context::leaderless, status::no_leader};

static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The streams that end by themselves if no leader emerges.
const STREAMS: [&str; 3] =
    ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive", "/v3electionpb.Election/Observe"];

/// How long an election may take, from the loss of the leader. A stream that was
/// [ended](crate::context::Context::stream_end) for lack of one is not admitted again.
const ELECTION: Duration = Duration::from_secs(2);

/// Whether the request requires a leader.
pub(crate) fn is_set(headers: &HeaderMap) -> bool {
    headers.get(&HAS_LEADER).is_some_and(|value| value == "true")
}

/// Tells whether the node knows a leader, or has only just lost it.
#[derive(Clone, Debug)]
pub(crate) struct LeaderCheck {
    node: Node<Machine>,
    had_leader: watch::Receiver<bool>,
}

impl LeaderCheck {
    pub(crate) fn start(node: Node<Machine>) -> Self {
        let (sender, had_leader) = watch::channel(false);
        let leadership = node.leadership();
        drop(tokio::spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = follow_elections(leadership, &sender) => {}
            }
        }));
        Self { node, had_leader }
    }

    /// Returns once the node knows a leader. Fails with "no leader" unless that is by the end of an election.
    ///
    /// A write must wait here: once it is proposed, its outcome can no longer be called a refusal.
    pub(crate) async fn wait(&self) -> Result<(), Status> {
        let mut leadership = self.node.leadership();
        let mut had_leader = self.had_leader.clone();
        tokio::select! {
            biased;
            found = leadership.wait_for(|now| now.leader.is_some()) => found.map(drop).map_err(|_| no_leader()),
            _ = had_leader.wait_for(|had_leader| !had_leader) => Err(no_leader()),
        }
    }

    fn admits_at_once(&self, path: &str) -> bool {
        let is_admitted_stream = STREAMS.contains(&path) && *self.had_leader.borrow();
        is_admitted_stream || self.node.leadership().borrow().leader.is_some()
    }
}

/// Publishes whether the node has known a leader within [`ELECTION`], until it stops.
async fn follow_elections(mut leadership: watch::Receiver<Leadership>, had_leader: &watch::Sender<bool>) {
    while leadership.has_changed().is_ok() && leadership.wait_for(|now| now.leader.is_some()).await.is_ok() {
        had_leader.send_replace(true);
        leaderless(&mut leadership, ELECTION).await;
        had_leader.send_replace(false);
    }
}

/// Middleware that refuses calls that require a leader while there is none.
#[derive(Clone, Debug)]
pub(crate) struct RequireLeader<S> {
    leader: LeaderCheck,
    inner: S,
}

impl<S> RequireLeader<S> {
    pub(crate) const fn new(leader: LeaderCheck, inner: S) -> Self {
        Self { leader, inner }
    }
}

impl<S, B> Service<Request<B>> for RequireLeader<S>
where
    S: Service<Request<B>, Response = Response<Body>, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        if !is_set(request.headers()) || self.leader.admits_at_once(request.uri().path()) {
            return Either::Left(self.inner.call(request));
        }

        // The handler does nothing until it is polled.
        let response = self.inner.call(request);
        let leader = self.leader.clone();
        Either::Right(Box::pin(async move {
            match leader.wait().await {
                Ok(()) => response.await,
                Err(status) => Ok(status.into_http()),
            }
        }))
    }
}
