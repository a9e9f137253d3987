//! Encodes a large gRPC response in its turn. tonic would do so on the thread that sends it, and stall other requests.

use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture, stream};
use http::{Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use tonic::{Status, body::Body};
use tower_service::Service;

use super::response_budget::ResponsePermit;

/// Middleware that encodes the responses that hold budget, and reduces their share to the encoded size.
#[derive(Clone, Debug)]
pub(crate) struct EncodeInTurn<S>(pub(crate) S);

impl<S, B> Service<Request<B>> for EncodeInTurn<S>
where
    S: Service<Request<B>, Response = Response<Body>, Future: Send + 'static, Error: Send>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let response = self.0.call(request);
        Box::pin(async move { Ok(encode(response.await?).await.unwrap_or_else(Status::into_http)) })
    }
}

async fn encode(response: Response<Body>) -> Result<Response<Body>, Status> {
    let Some(permit) = response.extensions().get::<ResponsePermit>().cloned() else { return Ok(response) };
    let (head, mut body) = response.into_parts();
    // Only a unary response has a permit, so its frames are ready.
    let frames = move || Vec::from_iter(std::iter::from_fn(|| body.frame().now_or_never().flatten()));
    let frames = permit.in_turn(frames).await?;
    permit.resize(frames.iter().flatten().filter_map(|frame| frame.data_ref()).map(Bytes::len).sum());
    Ok(Response::from_parts(head, Body::new(StreamBody::new(stream::iter(frames)))))
}
