//! The web console at `/ui`.

use http::{Request, Response, StatusCode};
use tonic::body::Body;

use super::pages::{Pages, text};

/// Serves `/ui` and every path below it.
pub(in crate::server) async fn answer(_pages: &Pages, _request: Request<Body>) -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}
