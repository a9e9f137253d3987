//! The inputs of a watch stream other than events: the client's requests, the progress timer and the stream's end.
//!
//! They are rare, but a stream is woken for every event. So they have their own waker, and are polled only after it
//! has fired.

use std::{
    future::{Future, poll_fn},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::{Context, Poll, Wake, Waker, ready},
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, task::AtomicWaker};
use quorate_coord_api::pb::etcdserverpb::WatchRequest;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tonic::{Status, Streaming};

pub(super) enum Input {
    Request(WatchRequest),
    /// The periodic progress notification is due.
    Report,
    /// The stream must end, with this status unless the client has disconnected.
    End(Option<Status>),
}

pub(super) struct Inputs {
    /// `None` once the client has closed its side. It may keep reading.
    requests: Option<Streaming<WatchRequest>>,
    /// The next request or its error, if it has been read ahead.
    peeked: Option<Input>,
    reports: Interval,
    end: BoxFuture<'static, Option<Status>>,
    signal: Arc<Signal>,
}

/// Records that an input may be ready, and wakes the stream.
struct Signal {
    is_set: AtomicBool,
    stream: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, SeqCst);
        self.stream.wake();
    }
}

impl Inputs {
    pub(super) fn new(
        requests: Streaming<WatchRequest>,
        report_every: Duration,
        end: impl Future<Output = Option<Status>> + Send + 'static,
    ) -> Self {
        let mut reports = interval_at(Instant::now() + report_every, report_every);
        reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let signal = Arc::new(Signal { is_set: AtomicBool::new(true), stream: AtomicWaker::new() });
        Self { requests: Some(requests), peeked: None, reports, end: end.boxed(), signal }
    }

    /// Waits for the stream's end alone. Call this only before the first call of [`Self::next`].
    pub(super) async fn end(&mut self) -> Option<Status> {
        (&mut self.end).await
    }

    /// Waits for the next input. Cancel-safe.
    pub(super) async fn next(&mut self) -> Input {
        poll_fn(|context| {
            self.signal.stream.register(context.waker());
            if !self.signal.is_set.swap(false, SeqCst) {
                return Poll::Pending;
            }
            let input = ready!(self.poll_all());
            // The others may be ready too.
            self.signal.is_set.store(true, SeqCst);
            Poll::Ready(input)
        })
        .await
    }

    /// Returns whether a request is waiting.
    pub(super) fn has_request(&mut self) -> bool {
        self.read_ahead();
        self.signal.is_set.store(true, SeqCst);
        self.peeked.is_some()
    }

    fn poll_all(&mut self) -> Poll<Input> {
        let waker = Waker::from(self.signal.clone());
        let context = &mut Context::from_waker(&waker);
        if let Poll::Ready(status) = self.end.poll_unpin(context) {
            return Poll::Ready(Input::End(status));
        }
        if self.reports.poll_tick(context).is_ready() {
            return Poll::Ready(Input::Report);
        }
        self.read_ahead();
        self.peeked.take().map_or(Poll::Pending, Poll::Ready)
    }

    fn read_ahead(&mut self) {
        let Some(requests) = self.requests.as_mut().filter(|_| self.peeked.is_none()) else { return };
        match requests.poll_next_unpin(&mut Context::from_waker(&self.signal.clone().into())) {
            Poll::Ready(Some(Ok(request))) => self.peeked = Some(Input::Request(request)),
            Poll::Ready(Some(Err(status))) => self.peeked = Some(Input::End(Some(status))),
            Poll::Ready(None) => self.requests = None,
            Poll::Pending => {}
        }
    }
}
