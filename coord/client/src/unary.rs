//! Sends a unary gRPC request as bytes, so that tonic's code is compiled once instead of once per method.

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_core::future::BoxFuture;
use prost::Message;
use tonic::{
    Request, Response, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
    transport::Channel,
};

/// Calls the method at `path`, such as `/etcdserverpb.KV/Put`.
pub(super) async fn call<A: Message + Default>(
    channel: Channel,
    path: &'static str,
    request: Request<impl Message>,
) -> Result<Response<A>, Status> {
    let request = request.map(|message| message.encode_to_vec());
    let (metadata, bytes, extensions) = call_encoded(channel, path, request).await?.into_parts();
    let answer = A::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::from_parts(metadata, answer, extensions))
}

fn call_encoded(
    channel: Channel,
    path: &'static str,
    request: Request<Vec<u8>>,
) -> BoxFuture<'static, Result<Response<Bytes>, Status>> {
    Box::pin(async move {
        // The request determines the response size, so do not limit it.
        let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
        grpc.unary(request, PathAndQuery::from_static(path), Encoded).await
    })
}

/// The codec of messages that are encoded already.
struct Encoded;

impl Codec for Encoded {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(input.copy_to_bytes(input.remaining())))
    }
}
