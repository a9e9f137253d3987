//! Fast path for uncompressed `Range`, `Put`, `DeleteRange` and `Txn`, which are most of the traffic.
//!
//! Serves them directly on h2, because the router, codec and middleware cost more than the handlers. See
//! decision 29.

use std::{
    future::{Future, poll_fn},
    pin::{Pin, pin},
    sync::Arc,
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::{RecvStream, server::SendResponse};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use http_body::Body;
use prost::Message;
use quorate_coord_api::support::system::spawn_blocking;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use super::http2::{RequestBody, send, unless_reset};
use crate::{
    auth::{Identity, caller::Caller},
    context::Context,
    http::gateway::OFFLOAD_BYTES,
    middleware::{
        intake::{HEAD, Intake},
        observe::{ObserveLayer, RequestContext, next_chunk},
        require_leader,
        response_budget::{MIN_COUNTED_BYTES, ResponsePermit},
    },
};

/// The handler of fast path requests.
#[derive(Debug)]
pub(crate) struct KvFastPath {
    context: Context,
    intake: Intake,
    observe: ObserveLayer,
}

/// The header that names a message's compression.
static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// A method that the fast path serves.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Method {
    Range,
    Put,
    DeleteRange,
    Txn,
}

/// An encoded gRPC message. A large one holds response budget until it is sent.
struct Reply {
    message: Bytes,
    held: Option<ResponsePermit>,
}

impl Reply {
    async fn send(mut self, respond: &mut SendResponse<Bytes>) -> Result<(), h2::Error> {
        let mut head = Response::new(());
        *head.headers_mut() = HeaderMap::with_capacity(1);
        head.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        let mut sends = respond.send_response(head, false)?;
        if self.message.len() < MIN_COUNTED_BYTES {
            // A message this small may as well wait in h2's buffer.
            sends.send_data(self.message, false)?;
        } else {
            while !self.message.is_empty() {
                send(&mut sends, next_chunk(&mut self.message), false, self.held.as_ref()).await?;
            }
        }
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
        sends.send_trailers(trailers)
    }
}

impl KvFastPath {
    pub(crate) const fn new(context: Context, intake: Intake, observe: ObserveLayer) -> Self {
        Self { context, intake, observe }
    }

    /// Returns the method if the request qualifies for the fast path.
    pub(crate) fn method<B>(request: &Request<B>) -> Option<Method> {
        let method = match request.uri().path() {
            "/etcdserverpb.KV/Range" => Method::Range,
            "/etcdserverpb.KV/Put" => Method::Put,
            "/etcdserverpb.KV/DeleteRange" => Method::DeleteRange,
            "/etcdserverpb.KV/Txn" => Method::Txn,
            _ => return None,
        };
        let headers = request.headers();
        let kind = headers.get(header::CONTENT_TYPE)?.as_bytes();
        let plain = matches!(kind, b"application/grpc" | b"application/grpc+proto");
        (plain && request.method() == http::Method::POST && !headers.contains_key(&ENCODING))
            .then_some(method)
    }

    /// Serves a request. This is one flat future, because a future that wraps another reserves space for it
    /// twice.
    pub(crate) fn answer(
        self: Arc<Self>,
        method: Method,
        client: &Identity,
        request: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
    ) -> impl Future<Output = Result<(), h2::Error>> + Send + use<> {
        let caller = Caller::new(request.headers(), client.clone());
        let (mut call, request_context) = self.observe.begin(request.uri().path(), request.headers());
        let needs_leader = require_leader::is_set(request.headers());
        let body = request.into_body();
        async move {
            let answer = async {
                if needs_leader {
                    self.context.leader_check.wait().await?;
                }
                let (body, context, caller) = (self.read(body).await?, &self.context, &caller);
                // Boxed because these futures are large and differ in size. Those of `Range` and `Put` just
                // fit glibc's small bins, which end at 1,000 bytes.
                let reply = match method {
                    Method::Range => reply(Box::pin(context.range_for(caller, decode(body)?)).await?),
                    Method::Put => reply(Box::pin(context.put_for(caller, decode(body)?)).await?),
                    Method::DeleteRange => {
                        reply(Box::pin(context.delete_range_for(caller, decode(body)?)).await?)
                    }
                    Method::Txn => reply(Box::pin(context.txn_for(caller, decode(body)?)).await?),
                };
                match reply {
                    Encoding::Done(reply) => Ok(reply),
                    Encoding::Offloaded(reply) => {
                        reply.await.map_err(|error| Status::internal(format!("quorate: {error}")))
                    }
                }
            };
            let answer = pin!(answer);
            let answer = pin!(RequestContext::run(request_context, answer));
            let answer = unless_reset(answer, |context| respond.poll_reset(context)).await?.flatten();
            let code = match answer {
                Ok(reply) => {
                    reply.send(&mut respond).await?;
                    Code::Ok
                }
                Err(status) => {
                    let code = status.code();
                    respond.send_response(status.into_http(), true)?;
                    code
                }
            };
            // Until this point the call can still be cancelled.
            call.ends(code);
            Ok(())
        }
    }

    /// Reads the single message of a request.
    async fn read(&self, body: RecvStream) -> Result<Bytes, Status> {
        let mut body = self.intake.unary(RequestBody(body));
        let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await else {
            return Err(Status::internal("quorate: the request has no message"));
        };
        let mut message = frame?.into_data().unwrap_or_default();
        if message.first() != Some(&0) {
            return Err(Status::internal("quorate: the message is compressed, but grpc-encoding is not set"));
        }
        message.advance(HEAD);
        Ok(message)
    }
}

fn decode<M: Message + Default>(request: Bytes) -> Result<M, Status> {
    M::decode(request).map_err(|error| Status::internal(error.to_string()))
}

/// A response that has been or is being encoded.
enum Encoding {
    Done(Reply),
    /// Being encoded on a blocking thread.
    Offloaded(JoinHandle<Reply>),
}

/// Encodes a response. A large one is offloaded, because it would stall this thread, and with it the
/// heartbeats of a single-threaded runtime.
fn reply(answer: tonic::Response<impl Message + 'static>) -> Encoding {
    let len = answer.get_ref().encoded_len();
    if len < OFFLOAD_BYTES {
        Encoding::Done(write(answer, len))
    } else {
        Encoding::Offloaded(spawn_blocking(move || write(answer, len)))
    }
}

fn write(answer: tonic::Response<impl Message>, len: usize) -> Reply {
    let (_metadata, answer, mut extensions) = answer.into_parts();
    let mut message = BytesMut::with_capacity(HEAD + len);
    message.put_u8(0);
    message.put_u32(len as u32);
    answer.encode_raw(&mut message);
    Reply { message: message.freeze(), held: extensions.remove() }
}

#[cfg(test)]
mod tests {
    use quorate_coord_api::pb::{
        etcdserverpb::{PutRequest, RangeRequest, RangeResponse},
        mvccpb::KeyValue,
    };

    use super::*;

    /// glibc's largest small allocation. Before serving a larger one, it consolidates its fast bins.
    const SMALL_ALLOCATION: usize = 1_000;

    #[tokio::test]
    async fn a_large_response_is_encoded_on_another_thread() {
        let of = |bytes: usize| {
            let value = KeyValue { value: vec![7; bytes].into(), ..KeyValue::default() };
            tonic::Response::new(RangeResponse { kvs: vec![value], ..RangeResponse::default() })
        };
        assert!(matches!(reply(of(OFFLOAD_BYTES / 2)), Encoding::Done(_)));
        let Encoding::Offloaded(written) = reply(of(OFFLOAD_BYTES)) else { panic!("it was written here") };
        let written = written.await.unwrap().message;
        assert_eq!(written.len(), HEAD + of(OFFLOAD_BYTES).get_ref().encoded_len());
    }

    #[tokio::test]
    async fn request_futures_are_small_allocations() {
        let context = Context::alone().await;
        let caller = Caller::new(&HeaderMap::new(), Identity::default());
        let sizes = [
            size_of_val(&context.range_for(&caller, RangeRequest::default())),
            size_of_val(&context.put_for(&caller, PutRequest::default())),
        ];
        assert!(sizes.iter().all(|size| *size <= SMALL_ALLOCATION), "{sizes:?}");
        context.node.shutdown().await;
    }
}
