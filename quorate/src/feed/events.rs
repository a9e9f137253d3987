//! [`Events`]: a subscription to what a replica emits.

use std::{
    fmt,
    future::poll_fn,
    pin::Pin,
    task::{self, Poll, ready},
};

use futures_core::Stream;
use quorate_core::Index;
use quorate_runtime_tokio::BoxFuture;
use tokio::sync::broadcast::{self, Receiver, error::RecvError};

/// An event with the index of its log entry, or a gap.
type Published<E> = Result<(Index, E), Gap>;

/// The replica's end of the channel. It is the only strong one, so the subscriptions end with the replica.
pub(crate) type Publisher<E> = broadcast::Sender<Published<E>>;

/// The node's end of the channel, from which it subscribes.
pub(crate) type Topic<E> = broadcast::WeakSender<Published<E>>;

type Received<E> = (Option<Result<E, Gap>>, Receiver<Published<E>>);

/// The events of one replica in the order of the log, from [`Node::subscribe`](crate::Node::subscribe). Also a
/// [`Stream`]. It ends once the node has stopped.
#[must_use = "a subscription does nothing unless it is read"]
pub struct Events<E> {
    /// `None` after the end.
    receiving: Option<BoxFuture<Received<E>>>,
    /// The events of entries up to this one are skipped.
    after: Index,
}

/// Some events were missed. The subscription continues with later ones.
///
/// To get a complete view again, call [`Node::subscribe_from`](crate::Node::subscribe_from).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Gap {
    /// The subscriber fell behind by more than [`Builder::event_buffer`](crate::Builder::event_buffer).
    #[error("events were missed, because the subscriber was too slow; read the state again")]
    Lagged,
    /// The node fell behind its cluster and received a snapshot in place of the commands, or its state was in doubt.
    #[error("events may have been missed, because the node has restored a snapshot; read the state again")]
    Snapshot,
}

impl<E: Clone + Send + 'static> Events<E> {
    pub(crate) fn of(topic: &Topic<E>, after: Index) -> Self {
        // Without a publisher, the replica is gone and the subscription has already ended.
        let receiving = topic.upgrade().map(|publisher| receive(publisher.subscribe(), after));
        Self { receiving, after }
    }

    /// Waits for the next event or gap. Returns `None` once the node has stopped. Cancelling the call loses nothing.
    pub async fn next(&mut self) -> Option<Result<E, Gap>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

fn receive<E: Clone + Send + 'static>(
    mut receiver: Receiver<Published<E>>,
    after: Index,
) -> BoxFuture<Received<E>> {
    Box::pin(async move {
        let item = loop {
            match receiver.recv().await {
                Ok(Ok((index, _))) if index <= after => {}
                Ok(Ok((_, event))) => break Some(Ok(event)),
                Ok(Err(gap)) => break Some(Err(gap)),
                Err(RecvError::Lagged(_)) => break Some(Err(Gap::Lagged)),
                Err(RecvError::Closed) => break None,
            }
        };
        (item, receiver)
    })
}

impl<E: Clone + Send + 'static> Stream for Events<E> {
    type Item = Result<E, Gap>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(receiving) = &mut self.receiving else { return Poll::Ready(None) };
        let (item, receiver) = ready!(receiving.as_mut().poll(cx));

        let has_ended = item.is_none();
        self.receiving = if has_ended { None } else { Some(receive(receiver, self.after)) };
        Poll::Ready(item)
    }
}

impl<E> fmt::Debug for Events<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").finish_non_exhaustive()
    }
}
