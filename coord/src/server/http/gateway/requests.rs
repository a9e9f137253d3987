//! Requests that come one after the other in one body.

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
use crate::server::middleware::intake::PendingMessage;

/// The messages in a body, each as soon as it is whole. It ends with the body.
pub(super) struct Requests {
    body: Body,
    objects: Objects,
    message: MessageDescriptor,
    pending: PendingMessage,
    /// Has one come?
    begun: bool,
}

impl Requests {
    pub(super) fn new(body: Body, message: MessageDescriptor, pending: PendingMessage) -> Self {
        Self { body, objects: Objects::default(), message, pending, begun: false }
    }

    /// They end, for one is too long or too late. What has come of it takes no more room, however long the answers go on.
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
                // Between two of them a client may take its time.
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
                    // What is left says why it is no message.
                    let rest = std::mem::take(&mut self.objects).text;
                    return Poll::Ready(Some(json::first(&rest, &self.message)));
                }
            }
        }
    }
}

/// Finds where objects end, looking at each byte once, however small the pieces are in which they come.
#[derive(Debug, Default)]
struct Objects {
    text: BytesMut,
    /// How much of it was looked at.
    seen: usize,
    /// Was there anything but space?
    any: bool,
    /// How many brackets are open.
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Objects {
    /// The next one, once it is whole, with what stands before it.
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
    fn objects_are_found_however_they_are_cut() {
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
