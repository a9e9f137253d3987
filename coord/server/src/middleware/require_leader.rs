//! etcd's require-leader metadata. A client that sets it prefers an immediate error to a node without a
//! leader, so that it can try another node.

use std::{
    future::{Ready, ready},
    task::{Context, Poll},
};

use futures_util::future::Either;
use http::{HeaderMap, HeaderName, Request, Response};
use quorate_coord_machine::Machine;
use quorate_runtime_tokio::Node;
use tonic::{Status, body::Body};
use tower_service::Service;

use crate::status::no_leader;

static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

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
    inner: S,
}

impl<S> RequireLeader<S> {
    pub(crate) const fn new(node: Node<Machine>, inner: S) -> Self {
        Self { node, inner }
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
            && let Err(status) = check(&self.node)
        {
            return Either::Right(ready(Ok(status.into_http())));
        }
        Either::Left(self.inner.call(request))
    }
}
