//! Splits a streamed request body into JSON messages.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::BytesMut;
use http_body::Body as _;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tokio_stream::Stream;
use tonic::{Status, body::Body};

use super::json;
use crate::middleware::intake::PendingMessage;

/// Yields each message in a body as soon as it is complete. Ends with the body.
pub(super) struct Requests {
    body: Body,
    objects: Objects,
    message: MessageDescriptor,
    pending: PendingMessage,
    /// Whether a message has been received.
    begun: bool,
}

impl Requests {
    pub(super) fn new(body: Body, message: MessageDescriptor, pending: PendingMessage) -> Self {
        Self { body, objects: Objects::default(), message, pending, begun: false }
    }

    /// Fails the stream because a message is too large or too late. Frees the partial message at once, since
    /// the responses may continue for a long time.
    fn refuse(&mut self, refused: Status) -> Poll<Option<Result<DynamicMessage, Status>>> {
        self.objects = Objects::default();
        self.pending.end();
        Poll::Ready(Some(Err(refused)))
    }
}

impl Stream for Requests {
    type Item = Result<DynamicMessage, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(object) = self.objects.next() {
                self.begun = true;
                self.pending.end();
                return Poll::Ready(Some(json::first(&object, &self.message)));
            }
            let come = self.objects.text.len();
            if let Err(too_long) = self.pending.check(come) {
                return self.refuse(too_long);
            }
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
                // A client may be idle between messages.
                if self.begun && !self.objects.any {
                    self.objects = Objects::default();
                    return Poll::Pending;
                }
                let refused = std::task::ready!(self.pending.poll_refused(come, context));
                return self.refuse(refused);
            };
            match frame {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.objects.text.extend_from_slice(&data);
                    }
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(Status::cancelled(error.to_string())))),
                None if !self.objects.any => return Poll::Ready(None),
                None => {
                    // Parsing the remainder produces the error.
                    let rest = std::mem::take(&mut self.objects).text;
                    return Poll::Ready(Some(json::first(&rest, &self.message)));
                }
            }
        }
    }
}

/// Finds the ends of JSON objects. Scans each byte once, however the input is chunked.
#[derive(Debug, Default)]
struct Objects {
    text: BytesMut,
    /// The number of bytes scanned.
    seen: usize,
    /// Whether anything but whitespace has been seen.
    any: bool,
    /// The number of open brackets.
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Objects {
    /// Returns the next complete object, including any text before it.
    fn next(&mut self) -> Option<BytesMut> {
        while let Some(byte) = self.text.get(self.seen).copied() {
            self.seen += 1;
            self.any |= !byte.is_ascii_whitespace();
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' if self.in_string => self.escaped = true,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => {
                    self.depth = self.depth.saturating_sub(1);
                    if self.depth == 0 {
                        let object = self.text.split_to(self.seen);
                        (self.seen, self.any) = (0, false);
                        return Some(object);
                    }
                }
                _ => {}
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_split_regardless_of_chunk_boundaries() {
        let parts = [r#"{"a":"}{\"]","b":[{}]}"#, "\n[]", r#" {"c":"\\"}"#];
        let text = parts.concat() + " {";
        for size in 1..text.len() {
            let (mut objects, mut found) = (Objects::default(), Vec::new());
            for chunk in text.as_bytes().chunks(size) {
                objects.text.extend_from_slice(chunk);
                while let Some(object) = objects.next() {
                    found.push(object);
                }
            }
            assert_eq!(found, parts, "in pieces of {size}");
            assert_eq!(&*objects.text, b" {");
            assert!(objects.any);
        }
    }
}
