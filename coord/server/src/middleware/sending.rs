//! A response stream that holds each message's budget until the message is sent.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::Status;

/// A stream of responses. A large one comes with `H`, its share of the response budget.
#[derive(Debug)]
pub(crate) struct ResponseStream<M, H> {
    responses: mpsc::Receiver<(Result<M, Status>, Option<H>)>,
    /// The share of the message being sent. The next poll means that it has been sent.
    held: Option<H>,
}

impl<M, H> ResponseStream<M, H> {
    pub(crate) const fn new(responses: mpsc::Receiver<(Result<M, Status>, Option<H>)>) -> Self {
        Self { responses, held: None }
    }
}

impl<M, H: Unpin> Stream for ResponseStream<M, H> {
    type Item = Result<M, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.held = None;
        let Some((response, held)) = ready!(self.responses.poll_recv(context)) else {
            return Poll::Ready(None);
        };
        self.held = held;
        Poll::Ready(Some(response))
    }
}
