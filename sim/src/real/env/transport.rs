//! A [`Transport`] over the simulated [`Network`].
//!
//! Every two started transports keep a connection, which begins with the runtime's handshake. Messages travel on
//! it in their wire encoding, and may be lost, duplicated, reordered or truncated. Forwarded requests and streams
//! are reliable until the connection breaks. When it does, the peer's process may be reported as ended, even if it
//! has not. While it is open, the peer may be reported as silent, whether it is or not.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{GroupId, Message, NodeId, wire};
use quorate_runtime_tokio::{BoxFuture, BoxStream, ForwardError, Inbound, Transport};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    sync::oneshot,
    time::timeout,
};

use super::{Flag, Network, Process, Run, lock, sleep};
use crate::{
    Count,
    rng::{Purpose, Rng},
};

/// The longest time between two reports that an open connection is silent, in µs.
const MAX_SUSPICION_INTERVAL: u64 = 40_000_000;

/// How long a silent connection lasts, and how long a handshake may take.
const IDLE: Duration = Duration::from_millis(1500);

/// The bytes that a stream carries at a time.
const WINDOW: usize = 32 << 10;

/// The chance that the loss of a connection is reported as the end of the peer's process: if it has ended, and if not.
const TRUE_REPORT_CHANCE: f64 = 0.8;
const FALSE_REPORT_CHANCE: f64 = 0.4;

/// The transports of all hosts.
pub(crate) struct Transports {
    run: Arc<Run>,
    network: Arc<Network>,
    pub(crate) gate: OnceLock<Arc<dyn Gate>>,
    state: Mutex<State>,
}

/// Restricts which transports connect, as address books and allow lists do.
pub(crate) trait Gate: Send + Sync {
    /// Lets the transports in two slots dial each other. Returns whether they may begin the handshake.
    fn dial(&self, a: usize, b: usize) -> BoxFuture<bool>;
    /// Waits until their open connection must close. The future is dropped if it closes for another reason.
    fn hold(&self, a: usize, b: usize) -> BoxFuture<()>;
}

struct State {
    /// The last transport started in each slot.
    ends: BTreeMap<usize, Arc<End>>,
    /// Each open connection twice, by local slot and remote node.
    connections: BTreeMap<(usize, NodeId), Side>,
    /// See [`Transports::remembers`]; by witness and node.
    witnessed: BTreeMap<(NodeId, NodeId), u64>,
    rng: Rng,
}

/// A started transport.
struct End {
    endpoint: Endpoint,
    inbound: Arc<dyn Inbound>,
}

/// A connection as one of its ends sees it.
#[derive(Clone)]
struct Side {
    local: Arc<End>,
    remote: Arc<End>,
    closed: Arc<Flag>,
}

/// The transport of one host.
#[derive(Clone)]
struct Endpoint {
    slot: usize,
    id: NodeId,
    process: Arc<Process>,
    shut_down: Arc<Flag>,
}

impl Endpoint {
    fn is_up(&self) -> bool {
        self.process.is_alive() && !self.shut_down.is_set()
    }

    async fn down(&self) {
        self.shut_down.unless(self.process.ended.wait()).await;
    }
}

impl Transports {
    pub(crate) fn new(run: &Arc<Run>, network: &Arc<Network>) -> Arc<Self> {
        let (ends, connections, witnessed) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let state = Mutex::new(State { ends, connections, witnessed, rng: run.rng(Purpose::Network) });
        Arc::new(Self { run: run.clone(), network: network.clone(), gate: OnceLock::new(), state })
    }

    /// Returns a transport for node `id`, which works while `process` runs in `slot`.
    pub(crate) fn of(
        self: &Arc<Self>,
        slot: usize,
        id: NodeId,
        process: &Arc<Process>,
    ) -> Arc<dyn Transport> {
        let endpoint = Endpoint { slot, id, process: process.clone(), shut_down: Arc::default() };
        Arc::new(Simulated { transports: self.clone(), endpoint })
    }

    /// Returns a time such that `witness` can tell the disk of `node` from any copy taken before it, or `None` if
    /// they have never met. Checkpoints count only if no group has the id 0, in whose name they are sent.
    pub(crate) fn remembers(&self, witness: NodeId, node: NodeId) -> Option<u64> {
        lock(&self.state).witnessed.get(&(witness, node)).copied()
    }

    fn witness(&self, witness: NodeId, node: NodeId, time: u64) {
        let mut state = lock(&self.state);
        let known = state.witnessed.entry((witness, node)).or_default();
        *known = time.max(*known);
    }

    /// Keeps two transports connected until one of them is down.
    async fn maintain(self: Arc<Self>, a: Arc<End>, b: Arc<End>) {
        let (one, other) = (&a.endpoint, &b.endpoint);
        while one.is_up() && other.is_up() {
            let dialled = match self.gate.get() {
                Some(gate) => timeout(IDLE, gate.dial(one.slot, other.slot)).await == Ok(true),
                None => true,
            };
            let handshake = async { tokio::join!(self.greet(&a, &b), self.greet(&b, &a)) };
            let admitted = dialled && timeout(IDLE, handshake).await == Ok((Some(()), Some(())));
            if admitted && one.is_up() && other.is_up() {
                let side = Side { local: a.clone(), remote: b.clone(), closed: Arc::default() };
                self.open(&side);
                let open = async {
                    tokio::select! {
                        biased;
                        () = self.lifetime(one, other) => {}
                        () = self.suspect(&side) => {}
                    }
                };
                side.closed.unless(open).await;
                self.close(&side);
            }
            let pause = lock(&self.state).rng.magnitude(10_000, 300_000);
            sleep(pause).await;
        }
    }

    /// Runs one direction of the handshake. Returns `Some` if `to` admits `from`.
    async fn greet(&self, from: &End, to: &End) -> Option<()> {
        let (sender, receiver) = (&from.endpoint, &to.endpoint);
        self.network.cross(receiver.slot, sender.slot).await;
        let greeting =
            from.inbound.handshake()?.greeting(receiver.id).await.ok().filter(|_| sender.is_up())?;
        self.network.cross(sender.slot, receiver.slot).await;
        let admitted = to.inbound.handshake().filter(|_| receiver.is_up())?.admit(sender.id, greeting).await;
        if let Err(why) = admitted {
            self.run.note(|| format!("n{} refuses n{}: {why}", receiver.id, sender.id));
            return None;
        }
        self.witness(receiver.id, sender.id, sender.process.started);
        Some(())
    }

    /// Waits until a connection is over for whichever end is left.
    async fn lifetime(&self, a: &Endpoint, b: &Endpoint) {
        let excluded = async {
            match self.gate.get() {
                Some(gate) => gate.hold(a.slot, b.slot).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = a.down() => {}
            () = b.down() => {}
            () = self.network.broken(a.slot, b.slot, IDLE) => return,
            () = excluded => return,
        }
        // The peer may notice only by the silence.
        let silent = lock(&self.state).rng.chance(0.5);
        sleep(if silent { IDLE.as_micros() as u64 } else { 5_000 }).await;
    }

    /// Reports an end of the connection as silent now and then, and takes that back. Never returns.
    async fn suspect(&self, side: &Side) {
        loop {
            let pause = lock(&self.state).rng.below(MAX_SUSPICION_INTERVAL);
            sleep(pause).await;
            let side = side.both()[lock(&self.state).rng.index(2)].clone();
            let local = &side.local.endpoint;
            let remote = &side.remote.endpoint;
            if !local.is_up() || self.run.calm.is_set() {
                continue;
            }

            self.run.note(|| format!("n{} reports that n{} is silent", local.id, remote.id));
            self.run.add_named("reports of a silent peer", 1);
            side.local.inbound.silent(remote.id);

            let silence = lock(&self.state).rng.magnitude(1_000, 500_000);
            sleep(silence).await;
            if local.is_up() && remote.is_up() {
                side.local.inbound.reachable(remote.id);
            }
        }
    }

    fn open(&self, side: &Side) {
        for side in side.both() {
            // A connection to the peer's previous process may still be open.
            let replaced = lock(&self.state).connections.get(&side.key()).cloned();
            replaced.inspect(|replaced| self.close(replaced));
        }
        self.run.note(|| format!("n{} and n{} connect", side.local.endpoint.id, side.remote.endpoint.id));
        for side in side.both() {
            lock(&self.state).connections.insert(side.key(), side.clone());
            side.local.inbound.reachable(side.remote.endpoint.id);
        }
    }

    fn close(&self, side: &Side) {
        if side.closed.is_set() {
            return;
        }
        side.closed.set();
        self.run.note(|| format!("n{} and n{} disconnect", side.local.endpoint.id, side.remote.endpoint.id));
        for side in side.both() {
            lock(&self.state).connections.remove(&side.key());
            if side.local.endpoint.is_up() {
                side.local.inbound.unreachable(side.remote.endpoint.id);
                self.maybe_report_end(&side);
            }
        }
    }

    fn maybe_report_end(&self, side: &Side) {
        let local = &side.local.endpoint;
        let remote = &side.remote.endpoint;
        let (chance, count) = match remote.is_up() {
            true => (FALSE_REPORT_CHANCE, "false reports of an ended process"),
            false => (TRUE_REPORT_CHANCE, "true reports of an ended process"),
        };
        if lock(&self.state).rng.chance(chance) {
            self.run.note(|| format!("n{} reports that n{} has ended", local.id, remote.id));
            self.run.add_named(count, 1);
            side.local.inbound.ended(remote.id);
        }
    }

    fn deliver(&self, side: &Side, group: GroupId, frame: &[u8], sent: Option<&Message>) {
        let (from, to) = (&side.local.endpoint, &side.remote.endpoint);
        if side.closed.is_set() || !to.is_up() {
            return;
        }
        let message = match (wire::decode(frame), sent) {
            (Ok(message), Some(sent)) if message == *sent => message,
            (Err(_), None) => return self.run.count(Count::Corrupted),
            (decoded, Some(sent)) => {
                return self.run.fail("wire", format!("{sent:?} is decoded as {decoded:?}"));
            }
            (Ok(message), None) => {
                return self.run.fail("wire", format!("a truncated frame is decoded as {message:?}"));
            }
        };
        self.run.note(|| format!("g{} n{} -> n{} {message:?}", group.0, from.id, to.id));
        if from.process.lost_state.is_set() {
            let what =
                format!("node {} has lost its state, but node {} accepts its {message:?}", from.id, to.id);
            self.run.fail("fence", what);
        }
        self.run.count(Count::Delivered);
        side.remote.inbound.receive(group, from.id, message);
    }

    /// Carries a request and its response. Returns `None` if the receiver is down.
    async fn exchange(
        &self,
        side: &Side,
        group: GroupId,
        request: Bytes,
    ) -> Option<Result<Bytes, ForwardError>> {
        let (from, to, sent) = (&side.local.endpoint, &side.remote.endpoint, self.run.now());
        self.network.cross(from.slot, to.slot).await;
        to.is_up().then_some(())?;
        let response = side.remote.inbound.forwarded(group, from.id, request).await;
        to.is_up().then_some(())?;
        if group == GroupId(0) && response.is_ok() && !to.process.io_failed.is_set() {
            self.witness(to.id, from.id, sent);
        }
        self.network.cross(to.slot, from.slot).await;
        Some(response)
    }

    /// Carries one direction of a stream until it ends.
    async fn pump(&self, side: &Side, mut source: ReadHalf<DuplexStream>, mut sink: WriteHalf<DuplexStream>) {
        let (from, to) = (&side.local.endpoint, &side.remote.endpoint);
        let mut buffer = vec![0; WINDOW];
        loop {
            let len = source.read(&mut buffer).await.unwrap_or(0);
            if !from.is_up() {
                return side.closed.wait().await;
            }
            self.network.cross(from.slot, to.slot).await;
            if len == 0 || sink.write_all(&buffer[..len]).await.is_err() {
                return drop(sink.shutdown().await);
            }
        }
    }
}

impl Side {
    fn key(&self) -> (usize, NodeId) {
        (self.local.endpoint.slot, self.remote.endpoint.id)
    }

    fn both(&self) -> [Self; 2] {
        [
            self.clone(),
            Self { local: self.remote.clone(), remote: self.local.clone(), closed: self.closed.clone() },
        ]
    }
}

struct Simulated {
    transports: Arc<Transports>,
    endpoint: Endpoint,
}

impl Simulated {
    fn connection(&self, to: NodeId) -> Option<Side> {
        let side = lock(&self.transports.state).connections.get(&(self.endpoint.slot, to)).cloned();
        // The slot's previous transport may have left the connection behind.
        side.filter(|side| self.endpoint.is_up() && side.local.endpoint.is_up())
    }
}

impl fmt::Debug for Simulated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Simulated({})", self.endpoint.id)
    }
}

fn not_connected<T: Send + 'static>(to: NodeId) -> BoxFuture<Result<T, ForwardError>> {
    Box::pin(async move { Err(ForwardError::NotDelivered { to, why: "not connected".to_owned() }) })
}

impl Transport for Simulated {
    fn start(&self, inbound: Arc<dyn Inbound>) {
        let end = Arc::new(End { endpoint: self.endpoint.clone(), inbound });
        let mut state = lock(&self.transports.state);
        for other in state.ends.values().filter(|other| other.endpoint.slot != self.endpoint.slot) {
            self.transports.run.spawn(self.transports.clone().maintain(end.clone(), other.clone()));
        }
        state.ends.insert(self.endpoint.slot, end);
    }

    fn send(&self, group: GroupId, to: NodeId, message: Message) {
        let Some(side) = self.connection(to) else { return };
        let Transports { run, network, .. } = &*self.transports;
        run.count(Count::Sent);
        network.datagram(self.endpoint.slot, side.remote.endpoint.slot, |delay, corruption| {
            let mut frame = Vec::new();
            wire::encode(&message).write_to(&mut frame);
            if let Some(random) = corruption {
                // A frame has no checksum: detecting changed bytes is the transport's job.
                frame.truncate((random % frame.len() as u64) as usize);
            }
            let (transports, side) = (self.transports.clone(), side.clone());
            let sent = corruption.is_none().then(|| message.clone());
            run.spawn(async move {
                sleep(delay).await;
                transports.deliver(&side, group, &frame, sent.as_ref());
            });
        });
    }

    fn forward(&self, group: GroupId, to: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        let Some(side) = self.connection(to) else { return not_connected(to) };
        let (transports, (respond, response)) = (self.transports.clone(), oneshot::channel());
        // A task of its own, because the request travels on even if the caller gives up.
        self.transports.run.spawn(async move {
            match side.closed.unless(transports.exchange(&side, group, request)).await.flatten() {
                Some(response) => drop(respond.send(response)),
                None => side.closed.wait().await,
            }
        });
        let lost = move |_| Err(ForwardError::Unknown { to, why: "the connection broke".to_owned() });
        Box::pin(async move { response.await.unwrap_or_else(lost) })
    }

    fn open(&self, group: GroupId, to: NodeId) -> BoxFuture<Result<BoxStream, ForwardError>> {
        let Some(side) = self.connection(to) else { return not_connected(to) };
        let ((mine, near), (theirs, far)) = (duplex(WINDOW), duplex(WINDOW));
        let transports = self.transports.clone();
        transports.run.note(|| format!("g{} n{} opens a stream to n{to}", group.0, self.endpoint.id));
        transports.run.count(Count::SnapshotsSent);
        self.transports.run.spawn(async move {
            let [out, back] = side.both();
            let carry = async {
                transports.network.cross(out.local.endpoint.slot, out.remote.endpoint.slot).await;
                if out.remote.endpoint.is_up() {
                    out.remote.inbound.opened(group, out.local.endpoint.id, Box::new(theirs));
                }
                let ((near_read, near_write), (far_read, far_write)) = (split(near), split(far));
                tokio::join!(
                    transports.pump(&out, near_read, far_write),
                    transports.pump(&back, far_read, near_write)
                );
            };
            if side.closed.unless(carry).await.is_none() {
                transports.run.count(Count::SnapshotsFailed);
            }
        });
        Box::pin(async move { Ok(Box::new(mine) as BoxStream) })
    }

    fn shutdown(&self) -> BoxFuture<()> {
        self.endpoint.shut_down.set();
        Box::pin(async {})
    }
}
