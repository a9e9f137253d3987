//! Answers of a stream on their way to the client.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::Status;

/// What a stream tells: messages, each with `H` if it is a long one: what it takes among all of them.
#[derive(Debug)]
pub(in crate::server) struct ResponseStream<M, H> {
    responses: mpsc::Receiver<(Result<M, Status>, Option<H>)>,
    /// Of the one that is being sent: once it has been, the next one is asked for.
    held: Option<H>,
}

impl<M, H> ResponseStream<M, H> {
    pub(in crate::server) const fn new(responses: mpsc::Receiver<(Result<M, Status>, Option<H>)>) -> Self {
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
