//! Services that are built on first use.

use std::{
    convert::Infallible,
    fmt::Display,
    pin::Pin,
    sync::{Arc, LazyLock},
    task::{Context, Poll},
};

use http::{Request, Response};
use tonic::{Status, body::Body, server::NamedService};
use tower_service::Service;

/// A lazily built service. If building it fails, every call returns the error.
pub(crate) struct LazyService<S, E, M>(Arc<LazyLock<Result<S, E>, M>>);

impl<S, E, M: FnOnce() -> Result<S, E>> LazyService<S, E, M> {
    pub(crate) fn new(make: M) -> Self {
        Self(Arc::new(LazyLock::new(make)))
    }
}

impl<S, E, M> Clone for LazyService<S, E, M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: NamedService, E, M> NamedService for LazyService<S, E, M> {
    const NAME: &str = S::NAME;
}

impl<S, E, M> Service<Request<Body>> for LazyService<S, E, M>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static> + Clone,
    E: Display,
    M: FnOnce() -> Result<S, E>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    /// Always ready, like every tonic service.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match &**self.0 {
            Ok(service) => Box::pin(service.clone().call(request)),
            Err(error) => {
                let status = Status::internal(format!("quorate: failed to initialize the service: {error}"));
                Box::pin(async move { Ok(status.into_http()) })
            }
        }
    }
}
