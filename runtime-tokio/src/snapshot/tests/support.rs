//! Test nodes that only store snapshots, connected by streams with injectable faults.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    task::{Context, Poll},
    time::Duration,
};

use quorate_core::{
    Body, GroupId, Index, LogId, Membership, Message, NodeId, Snapshot, SnapshotInfo, SnapshotReader as _,
    SnapshotWriter as _, Snapshots, Store as _, Term,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    runtime::Handle,
};

use crate::{
    MemoryStore,
    exec::serial::Runner,
    snapshot::{
        erased::AnySnapshots,
        progress::SnapshotCounts,
        scheduler::SnapshotScheduler,
        transfer::{
            frame::SnapshotHeader,
            outgoing::{Connector, OutgoingSnapshot},
            receive::Recipient,
            serve::{ServeContext, serve},
        },
    },
    telemetry::metrics::Meter,
    transport::{BoxFuture, BoxStream, ForwardError},
    types::config::SnapshotLimits,
};

pub(super) const GROUP: GroupId = GroupId(0);
pub(super) const OTHER: GroupId = GroupId(1);
pub(super) const TERM: Term = Term(5);
pub(super) const CHUNK: usize = 4 << 10;
/// Not a multiple of a chunk.
pub(super) const SIZE: usize = 40_000;

/// Small chunks, nothing throttled, synced at each chunk.
pub(super) fn limits() -> SnapshotLimits {
    SnapshotLimits {
        take_rate: None,
        send_rate: None,
        receive_rate: None,
        chunk_bytes: CHUNK,
        sync_bytes: CHUNK as u64,
        ..SnapshotLimits::default()
    }
}

/// Like [`limits`], with a rate at which a snapshot of [`SIZE`] takes about 5 s to receive.
pub(super) fn throttled() -> SnapshotLimits {
    SnapshotLimits { receive_rate: std::num::NonZeroU64::new(8 << 10), ..limits() }
}

/// Nodes 1 to 4, each with two groups.
pub(super) struct World {
    pub(super) stores: BTreeMap<NodeId, MemoryStore>,
    pub(super) recorders: BTreeMap<(NodeId, GroupId), Arc<Recorder>>,
    pub(super) schedulers: BTreeMap<NodeId, Arc<SnapshotScheduler>>,
    locals: Mutex<BTreeMap<(NodeId, GroupId), Arc<ServeContext>>>,
    faults: Mutex<BTreeMap<(NodeId, NodeId), VecDeque<Fault>>>,
    /// Streams opened, in order.
    pub(super) opened: Mutex<Vec<(NodeId, NodeId)>>,
}

/// What is wrong with a stream.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Nothing,
    /// It can't be opened.
    Refused,
    /// The stream breaks after this many bytes from the side that opened it.
    CutThere(usize),
    /// The stream breaks after this many bytes in the reverse direction.
    CutBack(usize),
    /// This bit of what the opener sends is flipped.
    Flip(usize),
    /// The other end never reads.
    Deaf,
}

/// What a core was told.
pub(super) struct Recorder {
    store: MemoryStore,
    group: GroupId,
    pub(super) applied: AtomicU64,
    pub(super) delivered: Mutex<Vec<(NodeId, Message)>>,
}

impl Recipient for Recorder {
    fn applied(&self) -> Index {
        Index(self.applied.load(SeqCst))
    }

    fn deliver(&self, from: NodeId, message: Message) {
        let Body::InstallSnapshot { snapshot } = &message.body else { panic!("{message:?}") };
        let staged = listed(&self.store, self.group).iter().any(|info| info.snapshot == **snapshot);
        assert!(staged || self.applied() >= snapshot.last.index, "told before it was published");
        self.delivered.lock().unwrap().push((from, message));
    }
}

impl World {
    pub(super) fn new(limits: &SnapshotLimits) -> Arc<Self> {
        Self::with(limits, |_, store| Arc::new(store.snapshots()))
    }

    /// With stores that are wrapped into something.
    pub(super) fn with(
        limits: &SnapshotLimits,
        wrap: impl Fn(NodeId, &MemoryStore) -> Arc<dyn AnySnapshots>,
    ) -> Arc<Self> {
        let ids = || (1..=4).map(NodeId);
        let store = || MemoryStore::new(membership()).with_group(OTHER, membership());
        let stores: BTreeMap<_, _> = ids().map(|id| (id, store())).collect();
        let places = || ids().flat_map(|id| [(id, GROUP), (id, OTHER)]);
        let recorder = |(id, group): (NodeId, GroupId)| {
            let recorder = Recorder {
                store: stores[&id].clone(),
                group,
                applied: AtomicU64::new(0),
                delivered: Mutex::default(),
            };
            ((id, group), Arc::new(recorder))
        };
        let world = Arc::new(Self {
            recorders: places().map(recorder).collect(),
            schedulers: ids()
                .map(|id| (id, SnapshotScheduler::new(limits.clone(), Runner::Threads(Handle::current()))))
                .collect(),
            stores,
            locals: Mutex::default(),
            faults: Mutex::default(),
            opened: Mutex::default(),
        });
        for (id, group) in places() {
            let local = ServeContext {
                scheduler: world.schedulers[&id].clone(),
                meter: Arc::new(Meter::off()),
                id,
                group,
                store: wrap(id, &world.stores[&id]),
                recipient: world.recorders[&(id, group)].clone(),
                connector: world.connector(id, group),
            };
            world.locals.lock().unwrap().insert((id, group), Arc::new(local));
        }
        world
    }

    pub(super) fn connector(self: &Arc<Self>, id: NodeId, group: GroupId) -> Arc<dyn Connector> {
        Arc::new(TestConnector { world: Arc::downgrade(self), id, group })
    }

    pub(super) fn local(&self, id: NodeId, group: GroupId) -> Arc<ServeContext> {
        self.locals.lock().unwrap()[&(id, group)].clone()
    }

    /// The next streams from one node to another have these flaws; those after them none.
    pub(super) fn inject(&self, from: u64, to: u64, faults: impl IntoIterator<Item = Fault>) {
        self.faults.lock().unwrap().entry((NodeId(from), NodeId(to))).or_default().extend(faults);
    }

    /// Opens a stream, and lets the other serve it.
    pub(super) fn open(&self, from: NodeId, to: NodeId, group: GroupId) -> Result<BoxStream, ForwardError> {
        self.opened.lock().unwrap().push((from, to));
        let fault = self.faults.lock().unwrap().get_mut(&(from, to)).and_then(VecDeque::pop_front);
        let (mine, theirs) = tokio::io::duplex(8 << 10);
        match fault.unwrap_or(Fault::Nothing) {
            Fault::Refused => Err(ForwardError::NotDelivered { to, why: "no way".into() }),
            Fault::Deaf => {
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_secs(86_400)).await;
                    drop(theirs);
                });
                Ok(Box::new(mine))
            }
            fault => {
                let local = self.local(to, group);
                tokio::spawn(async move { serve(&local, from, Box::new(theirs)).await });
                Ok(Box::new(Flawed { inner: mine, fault, sent: 0, heard: 0 }))
            }
        }
    }

    /// Node 1 leads, and sends what it has at `last` to `to`.
    pub(super) fn outgoing(
        self: &Arc<Self>,
        to: u64,
        group: GroupId,
        header: &SnapshotHeader,
        helpers: &[u64],
    ) -> OutgoingSnapshot {
        OutgoingSnapshot {
            may_send_own: true,
            is_urgent: Arc::default(),
            scheduler: self.schedulers[&NodeId(1)].clone(),
            meter: Arc::new(Meter::off()),
            id: NodeId(1),
            group,
            store: self.local(NodeId(1), group).store.clone(),
            connector: self.connector(NodeId(1), group),
            to: NodeId(to),
            message: header.message(),
            least: Index(50),
            helpers: helpers.iter().copied().map(NodeId).collect(),
        }
    }

    pub(super) fn delivered(&self, id: u64, group: GroupId) -> Vec<(NodeId, Message)> {
        self.recorders[&(NodeId(id), group)].delivered.lock().unwrap().clone()
    }

    pub(super) fn counts(&self, id: u64) -> SnapshotCounts {
        self.schedulers[&NodeId(id)].tracker.counts()
    }

    pub(super) fn has(&self, id: u64, group: GroupId) -> Vec<SnapshotInfo> {
        listed(&self.stores[&NodeId(id)], group)
    }

    /// The bytes of one.
    pub(super) fn bytes(&self, id: u64, group: GroupId, last: LogId) -> Vec<u8> {
        let mut reader =
            Snapshots::open(&self.stores[&NodeId(id)].snapshots(), group, last).unwrap().unwrap();
        let mut bytes = vec![0; usize::try_from(reader.info().bytes).unwrap()];
        assert_eq!(reader.read_at(0, &mut bytes).unwrap(), bytes.len());
        bytes
    }

    /// Puts a snapshot into a node's store, as taken there.
    pub(super) fn publish(&self, id: u64, group: GroupId, index: u64, bytes: &[u8]) -> SnapshotHeader {
        let mut writer =
            Snapshots::take(&self.stores[&NodeId(id)].snapshots(), group, &snapshot(index)).unwrap();
        writer.write(bytes).unwrap();
        let info = writer.publish().unwrap();
        SnapshotHeader { term: TERM, info }
    }

    /// Waits until node 2 has staged at least `bytes`.
    pub(super) async fn until_received(&self, bytes: u64) {
        while self.counts(2).received_bytes < bytes {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Nothing is going on any more, anywhere.
    pub(super) async fn idle(&self) {
        while self.schedulers.values().any(|scheduler| !scheduler.tracker.progress().is_empty()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

struct TestConnector {
    world: std::sync::Weak<World>,
    id: NodeId,
    group: GroupId,
}

impl Connector for TestConnector {
    fn open(&self, to: NodeId) -> BoxFuture<Result<BoxStream, ForwardError>> {
        let world = self.world.upgrade().unwrap();
        let (id, group) = (self.id, self.group);
        Box::pin(async move { world.open(id, to, group) })
    }
}

pub(super) fn membership() -> Membership {
    Membership::of_voters((1..=4).map(NodeId))
}

pub(super) fn snapshot(index: u64) -> Snapshot {
    Snapshot { last: LogId::new(Term(3), Index(index)), membership: membership() }
}

pub(super) fn listed(store: &MemoryStore, group: GroupId) -> Vec<SnapshotInfo> {
    Snapshots::list(&store.snapshots(), group).unwrap()
}

/// Bytes that are nowhere the same.
pub(super) fn state(len: usize, seed: u64) -> Vec<u8> {
    let mut x = seed | 1;
    let mut next = || {
        x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        u8::try_from(x >> 56).unwrap()
    };
    (0..len).map(|_| next()).collect()
}

struct Flawed {
    inner: tokio::io::DuplexStream,
    fault: Fault,
    sent: usize,
    heard: usize,
}

fn broken() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, "cut")
}

impl AsyncRead for Flawed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let most = match self.fault {
            Fault::CutBack(most) => most - self.heard,
            Fault::CutThere(most) if self.sent >= most => 0,
            _ => usize::MAX,
        };
        if most == 0 {
            return Poll::Ready(Err(broken()));
        }
        let mut bytes = vec![0; buf.remaining().min(most)];
        let mut part = ReadBuf::new(&mut bytes);
        let polled = Pin::new(&mut self.inner).poll_read(cx, &mut part);
        self.heard += part.filled().len();
        buf.put_slice(part.filled());
        polled
    }
}

impl AsyncWrite for Flawed {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut out = buf.to_vec();
        match self.fault {
            Fault::CutThere(most) => out.truncate(most - self.sent),
            Fault::Flip(bit) => {
                if let Some(at) = (bit / 8).checked_sub(self.sent)
                    && let Some(byte) = out.get_mut(at)
                {
                    *byte ^= 1 << (bit % 8);
                }
            }
            _ => {}
        }
        if out.is_empty() {
            return Poll::Ready(Err(broken()));
        }
        let polled = Pin::new(&mut self.inner).poll_write(cx, &out);
        if let Poll::Ready(Ok(written)) = &polled {
            self.sent += written;
        }
        polled
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
