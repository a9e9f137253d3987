//! A transport through which a test makes reports, or alters what the node receives and sends.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use quorate_core::{GroupId, Message, NodeId};
use quorate_runtime_tokio::{BoxFuture, BoxStream, ForwardError, Inbound, Transport};

pub(crate) struct Tap {
    pub(crate) wrap_inbound: fn(Arc<dyn Inbound>) -> Arc<dyn Inbound>,
    pub(crate) wrap_stream: Arc<dyn Fn(BoxStream) -> BoxStream + Send + Sync>,
    inner: Arc<dyn Transport>,
    pub(crate) inbound: OnceLock<Arc<dyn Inbound>>,
    /// Whether a probe finds the peer's process ended.
    pub(crate) confirms: AtomicBool,
}

impl Tap {
    pub(crate) fn new(inner: Arc<dyn Transport>) -> Self {
        let (inbound, confirms) = Default::default();
        Self { inner, inbound, confirms, wrap_inbound: |it| it, wrap_stream: Arc::new(|it| it) }
    }

    pub(crate) fn report(&self, peer: NodeId) {
        let inbound = self.inbound.get().unwrap();
        inbound.unreachable(peer);
        inbound.ended(peer);
    }
}

impl fmt::Debug for Tap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl Transport for Tap {
    fn start(&self, inbound: Arc<dyn Inbound>) {
        self.inner.start(self.inbound.get_or_init(|| (self.wrap_inbound)(inbound)).clone());
    }

    fn send(&self, group: GroupId, to: NodeId, message: Message) {
        self.inner.send(group, to, message);
    }

    fn forward(&self, group: GroupId, to: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        self.inner.forward(group, to, request)
    }

    fn open(&self, group: GroupId, to: NodeId) -> BoxFuture<Result<BoxStream, ForwardError>> {
        let (opening, wrap) = (self.inner.open(group, to), self.wrap_stream.clone());
        Box::pin(async move { Ok(wrap(opening.await?)) })
    }

    fn probe(&self, peer: NodeId) {
        if self.confirms.load(Relaxed) {
            self.report(peer);
        }
    }

    fn shutdown(&self) -> BoxFuture<()> {
        self.inner.shutdown()
    }
}
