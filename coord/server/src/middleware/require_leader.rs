//! etcd's require-leader metadata. A client that sets it prefers an immediate error to a node without a
//! leader, so that it can try another node.
//!
//! Streams may still be opened during an election. The clients of a leader that crashes reconnect at just that time,
//! and may treat the error as final: kube-apiserver ends its own clients' watches.

use std::{
    future::{Ready, ready},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::Either;
use http::{HeaderMap, HeaderName, Request, Response};
use quorate_coord_machine::Machine;
use quorate_runtime_tokio::{Leadership, Node};
use tokio::sync::watch;
use tonic::{Status, body::Body};
use tower_service::Service;

use crate::{context::leaderless, status::no_leader};

static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The streams that [end](crate::context::Context::stream_end) if no leader emerges.
const STREAMS: [&str; 3] =
    ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive", "/v3electionpb.Election/Observe"];

/// How long they are admitted after the loss of the leader. A stream that was ended is not admitted again.
const ELECTION: Duration = Duration::from_secs(2);

/// Whether the request requires a leader.
pub(crate) fn is_set(headers: &HeaderMap) -> bool {
    headers.get(&HAS_LEADER).is_some_and(|value| value == "true")
}

/// Fails with "no leader" unless the node knows one.
pub(crate) fn check(node: &Node<Machine>) -> Result<(), Status> {
    let leader = node.leadership().borrow().leader;
    leader.map(drop).ok_or_else(no_leader)
}

/// Middleware that refuses calls that require a leader while there is none.
#[derive(Clone, Debug)]
pub(crate) struct RequireLeader<S> {
    node: Node<Machine>,
    admits_streams: watch::Receiver<bool>,
    inner: S,
}

impl<S> RequireLeader<S> {
    pub(crate) fn new(node: Node<Machine>, inner: S) -> Self {
        let (sender, admits_streams) = watch::channel(false);
        let leadership = node.leadership();
        drop(tokio::spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = follow_elections(leadership, &sender) => {}
            }
        }));
        Self { node, admits_streams, inner }
    }

    fn is_admitted_stream(&self, path: &str) -> bool {
        STREAMS.contains(&path) && *self.admits_streams.borrow()
    }
}

/// Publishes whether the node has known a leader within [`ELECTION`], until it stops.
async fn follow_elections(mut leadership: watch::Receiver<Leadership>, admits_streams: &watch::Sender<bool>) {
    while leadership.has_changed().is_ok() && leadership.wait_for(|now| now.leader.is_some()).await.is_ok() {
        admits_streams.send_replace(true);
        leaderless(&mut leadership, ELECTION).await;
        admits_streams.send_replace(false);
    }
}

impl<S: Service<Request<B>, Response = Response<Body>>, B> Service<Request<B>> for RequireLeader<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        if is_set(request.headers())
            && !self.is_admitted_stream(request.uri().path())
            && let Err(status) = check(&self.node)
        {
            return Either::Right(ready(Ok(status.into_http())));
        }
        Either::Left(self.inner.call(request))
    }
}
