//! A gRPC codec for messages that are known only by their descriptor.

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

/// A received message that has not been decoded yet, because decoding a large one is slow.
#[derive(Debug)]
pub(super) struct RawMessage {
    message: MessageDescriptor,
    bytes: Bytes,
}

impl RawMessage {
    pub(super) const fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn read(self) -> Result<DynamicMessage, Status> {
        DynamicMessage::decode(self.message, self.bytes)
            .map_err(|error| Status::internal(format!("quorate: {error}")))
    }
}

/// The codec for a method with this response type.
#[derive(Clone, Debug)]
pub(super) struct Dynamic(pub(super) MessageDescriptor);

impl Codec for Dynamic {
    type Encode = DynamicMessage;
    type Decode = RawMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode(buffer).map_err(|error| Status::internal(format!("quorate: {error}")))
    }
}

impl Decoder for Dynamic {
    type Item = RawMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<RawMessage>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        Ok(Some(RawMessage { message: self.0.clone(), bytes }))
    }
}
