//! Service discovery.

use http::{Request, Response, StatusCode};
use tonic::body::Body;

use super::{context::Context, http::pages::text};

/// The default prefix of the keys that hold service instances.
pub(crate) const SERVICE_PREFIX: &str = "services/";

/// The path of Prometheus's HTTP service discovery.
pub(super) const PROMETHEUS_PATH: &str = "/discovery/prometheus";

/// The sockets and settings of the DNS listener.
#[derive(Debug)]
pub(crate) struct Dns {}

impl Dns {
    /// Answers queries until shutdown begins.
    pub(super) async fn serve(self, context: Context) {
        context.stopping().await;
    }
}

/// Serves [`PROMETHEUS_PATH`].
pub(super) async fn prometheus(_context: &Context, _request: Request<Body>) -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// Answers arbitrary input as a DNS query.
#[cfg(feature = "fuzz")]
pub(crate) fn fuzz(_bytes: &[u8]) {}
