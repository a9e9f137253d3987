//! etcd's require-leader metadata. A client that sets it prefers an immediate error to a node without a
//! leader, so that it can try another node.
//!
//! Calls are still admitted during an election, which must fail no request. Clients may treat the error as final:
//! kube-apiserver ends its own clients' watches.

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

/// How long calls are admitted after the loss of the leader. A stream that was [ended](crate::context::Context::stream_end)
/// for lack of one is not admitted again.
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

    /// Fails with "no leader" unless the node knows one, or an election has just begun.
    pub(crate) fn check(&self) -> Result<(), Status> {
        let is_admitted = *self.had_leader.borrow() || self.node.leadership().borrow().leader.is_some();
        is_admitted.then_some(()).ok_or_else(no_leader)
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

impl<S: Service<Request<B>, Response = Response<Body>>, B> Service<Request<B>> for RequireLeader<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        if is_set(request.headers())
            && let Err(status) = self.leader.check()
        {
            return Either::Right(ready(Ok(status.into_http())));
        }
        Either::Left(self.inner.call(request))
    }
}
