//! Runs one connection: writes a stream per message class, serves incoming streams, and logs why it ended.

use std::{
    array,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use bytes::Bytes;
use quinn::{ConnectionError, ReadExactError, RecvStream, SendStream, WriteError};
use quorate_core::{Class, wire};
use quorate_runtime_tokio::Inbound;
use tokio::{task::JoinSet, time::timeout};
use tracing::{debug, info};

use crate::{
    bulk,
    connection::{greeting, probe, revalidate},
    listener::SHUTTING_DOWN,
    peer::{Installed, Link, Peer},
    protocol::{
        code::{Cause, Code, quoted},
        framing::{ENVELOPE, HELLO, Kind, Packer, Parser, Violation, hello},
        stream_io::{BATCH, PIECES, priority, read_into},
    },
    rpc::{calls, forward},
    state::Shared,
};

/// Starts using a new connection to `peer`. Returns `false` if an existing connection takes precedence or the
/// peer is no longer authorized.
pub(crate) fn adopt(shared: &Arc<Shared>, peer: &Arc<Peer>, link: Link) -> bool {
    // Makes a concurrent shutdown wait for the task that is spawned below.
    let _running = shared.tasks.token();
    let Some(inbound) = shared.inbound() else {
        return false;
    };
    let link = Arc::new(link);
    let _notifications = peer.lock_notifications();
    let installed = peer.install(shared.id, &link, &shared.limits);
    if installed == Installed::Rejected {
        link.connection.close(Code::Duplicate.number(), b"duplicate connection");
        debug!(peer = %peer.id, from = %link.connection.remote_address(), "closing a duplicate connection");
        return false;
    }
    // Authorization may have changed since the handshake. If so, do not read at all: even a closed connection
    // yields the data that has already arrived.
    if !revalidate::check(shared, peer, &link) {
        peer.record_closed(&link);
        peer.uninstall(&link);
        return false;
    }
    info!(
        peer = %peer.id,
        address = %link.connection.remote_address(),
        version = link.version,
        "connected"
    );
    // For a replacement, notify the node only after the old connection has ended, since it may deliver until
    // then.
    if installed == Installed::New {
        inbound.reachable(peer.id);
    }
    shared.tasks.spawn(run(shared.clone(), peer.clone(), link, inbound));
    true
}

/// Closes the connection after a protocol violation, and reports the reason to the peer and the log.
pub(crate) fn refuse(peer: &Peer, link: &Link, violation: &Violation) {
    peer.violations.add(1);
    peer.set_healthy(false);
    peer.warn(
        &link.connection.remote_address(),
        "closing the connection after a protocol violation",
        violation,
    );
    link.connection.close(violation.code().number(), violation.to_string().as_bytes());
}

async fn run(shared: Arc<Shared>, peer: Arc<Peer>, link: Arc<Link>, inbound: Arc<dyn Inbound>) {
    let (mut incoming, mut tasks) = (JoinSet::new(), JoinSet::new());
    if greeting::admit(&shared, &peer, &link, inbound.handshake()).await {
        for class in [Class::Control, Class::Append] {
            let (peer, link) = (peer.clone(), link.clone());
            tasks.spawn(async move {
                if let Err(err) = write(&peer, &link, class).await {
                    debug!(peer = %peer.id, ?class, "no longer writing: {err}");
                }
            });
        }
        let longest = shared.limits.answer_bytes;
        incoming.spawn(accept_messages(peer.clone(), link.clone(), inbound.clone(), longest));
        incoming.spawn(accept_streams(shared.clone(), peer.clone(), link.clone(), inbound.clone()));
        let (peer, link) = (peer.clone(), link.clone());
        tasks.spawn(async move {
            if let Err(violation) = calls::run(&peer, &link, longest).await {
                refuse(&peer, &link, &violation);
            }
            link.calls.end();
        });
    }
    if shared.limits.probe {
        tasks.spawn(probe::watch(shared.clone(), peer.clone(), link.clone(), inbound.clone()));
    }
    let why = tokio::select! {
        why = link.connection.closed() => why,
        () = shared.stop.cancelled() => {
            link.connection.close(Code::Shutdown.number(), SHUTTING_DOWN);
            link.connection.closed().await
        }
        () = peer.evicted.cancelled() => {
            // The peer's table entry was evicted while it was connecting.
            link.connection.close(Code::Abandoned.number(), b"connect again");
            link.connection.closed().await
        }
    };
    tasks.shutdown().await;
    link.calls.end();
    // These tasks end with the connection. Wait for them: nothing may be delivered after `unreachable`.
    while incoming.join_next().await.is_some() {}
    peer.record_closed(&link);
    explain(&shared, &peer, &link, &why);
    let _notifications = peer.lock_notifications();
    let was_in_use = peer.uninstall(&link);
    if was_in_use && is_closed_with(&why, Code::NotAllowed) {
        peer.mark_disallows(true);
    }
    inbound.unreachable(peer.id);
    // The peer has reconnected, but messages in flight were lost and it may have restarted. Report both
    // events, so that groups that quiesced based on the peer's state wake up.
    if peer.link().is_some() {
        inbound.reachable(peer.id);
    } else if has_peer_ended(&link, &why) {
        inbound.ended(peer.id);
    }
}

/// Returns whether the connection ended with the peer's process or transport, rather than with the path to it.
fn has_peer_ended(link: &Link, why: &ConnectionError) -> bool {
    link.peer_ended.load(Relaxed) || is_closed_with(why, Code::Shutdown)
}

async fn write(peer: &Peer, link: &Link, class: Class) -> Result<(), WriteError> {
    let outbox = peer.outbox(class);
    let kind = Kind::Messages(class);
    let mut stream = link.connection.open_uni().await?;
    stream.set_priority(priority(kind))?;
    stream.write_all(&hello(link.version, kind)).await?;
    let mut batch = Vec::new();
    let mut packer = Packer::default();
    loop {
        outbox.queue.take(BATCH, &mut batch).await;
        let mut sent = 0;
        for (group, message) in batch.drain(..) {
            if packer.push(group, &message) {
                sent += 1;
            } else {
                outbox.counters.dropped.add(1);
                let longest = format!("it is longer than {} bytes", wire::MAX_FRAME);
                peer.warn(&link.connection.remote_address(), "dropping a message to the peer", &longest);
            }
        }
        let bytes = packer.bytes() as u64;
        stream.write_all_chunks(packer.pieces()).await?;
        link.written.notify_one();
        packer.clear();
        outbox.counters.sent.add(sent);
        outbox.counters.sent_bytes.add(bytes);
    }
}

/// Accepts unidirectional streams: messages, and responses of up to `longest` bytes.
async fn accept_messages(peer: Arc<Peer>, link: Arc<Link>, inbound: Arc<dyn Inbound>, longest: usize) {
    let mut readers = JoinSet::new();
    // The connection's configuration bounds the number of open streams.
    while let Ok(stream) = link.connection.accept_uni().await {
        let (peer, link, inbound) = (peer.clone(), link.clone(), inbound.clone());
        readers.spawn(async move {
            if let Err(violation) = read(stream, &peer, &link, &*inbound, longest).await {
                refuse(&peer, &link, &violation);
            }
        });
        while readers.try_join_next().is_some() {}
    }
    // Deliver what has already arrived, unless this node closed the connection.
    if link.connection.close_reason() == Some(ConnectionError::LocallyClosed) {
        readers.abort_all();
    }
    while readers.join_next().await.is_some() {}
}

async fn read(
    mut stream: RecvStream,
    peer: &Peer,
    link: &Link,
    inbound: &dyn Inbound,
    longest: usize,
) -> Result<(), Violation> {
    let mut parser = Parser::new(wire::MAX_FRAME);
    let mut outbox = None;
    let mut pieces: [Bytes; PIECES] = array::from_fn(|_| Bytes::new());
    while read_into(&mut stream, &mut pieces, &mut parser).await? {
        let counters = match outbox {
            Some(counters) => counters,
            None => match parser.hello(link.version)? {
                Some(Kind::Messages(class)) => {
                    // Opening this stream shows that the peer allows this node; the first message may come
                    // much later.
                    peer.mark_disallows(false);
                    *outbox.insert(&peer.outbox(class).counters)
                }
                Some(Kind::Answer) => {
                    parser.allow(1 + calls::MAX_RPC_BYTES);
                    return calls::read_responses(peer, link, stream, parser, longest).await;
                }
                Some(other @ (Kind::Forward | Kind::Bulk | Kind::Calls | Kind::Greeting)) => {
                    return Err(Violation::Kind { found: other.code() });
                }
                None => continue,
            },
        };
        while let Some((group, body)) = parser.next()? {
            let message = wire::decode(body)?;
            counters.received.add(1);
            counters.received_bytes.add((ENVELOPE + body.len()) as u64);
            peer.set_healthy(true);
            inbound.receive(group, peer.id, message);
        }
    }
    Ok(())
}

/// Accepts bidirectional streams (requests and bulk transfers), as many at a time as the configuration
/// allows.
async fn accept_streams(shared: Arc<Shared>, peer: Arc<Peer>, link: Arc<Link>, inbound: Arc<dyn Inbound>) {
    let mut serving = JoinSet::new();
    while let Ok((send, recv)) = link.connection.accept_bi().await {
        let (shared, peer) = (shared.clone(), peer.clone());
        let (link, inbound) = (link.clone(), inbound.clone());
        serving.spawn(async move {
            if let Err(violation) = serve(&shared, &peer, &link, send, recv, &*inbound).await {
                refuse(&peer, &link, &violation);
            }
        });
        while serving.try_join_next().is_some() {}
    }
    serving.shutdown().await;
}

async fn serve(
    shared: &Shared,
    peer: &Arc<Peer>,
    link: &Link,
    mut send: SendStream,
    mut recv: RecvStream,
    inbound: &dyn Inbound,
) -> Result<(), Violation> {
    let kind = timeout(shared.limits.forward_timeout, read_hello(&mut recv, link.version));
    match kind.await.unwrap_or(Ok(None))? {
        Some(Kind::Forward) => forward::serve(shared, peer, send, recv, inbound).await,
        Some(Kind::Bulk) => bulk::serve(shared, peer, link, send, recv, inbound).await,
        Some(Kind::Calls) if !link.has_calls_stream.swap(true, Relaxed) => {
            calls::serve(shared, peer, link, send, recv, inbound).await
        }
        Some(other @ (Kind::Messages(_) | Kind::Calls | Kind::Answer | Kind::Greeting)) => {
            Err(Violation::Kind { found: other.code() })
        }
        // The peer is gone or silent.
        None => {
            let _already_closed = send.reset(Code::Abandoned.number());
            Ok(())
        }
    }
}

/// Reads exactly the hello of a stream. Returns `None` if the stream is abandoned first.
async fn read_hello(recv: &mut RecvStream, version: u8) -> Result<Option<Kind>, Violation> {
    let mut parser = Parser::new(0);
    for read in 0..HELLO {
        let mut byte = [0];
        match recv.read_exact(&mut byte).await {
            Ok(()) => parser.push(&byte),
            Err(ReadExactError::FinishedEarly(_)) => {
                return Err(Violation::Hello { missing: HELLO - read });
            }
            Err(ReadExactError::ReadError(_)) => return Ok(None),
        }
        if let Some(kind) = parser.hello(version)? {
            return Ok(Some(kind));
        }
    }
    Ok(None)
}

/// Logs why a connection ended.
pub(super) fn explain(shared: &Shared, peer: &Peer, link: &Link, why: &ConnectionError) {
    let from = &link.connection.remote_address();
    match (Cause::of(why), why) {
        (Cause::Us, _) => peer.warn(from, "the connection broke", why),
        (Cause::Peer, ConnectionError::ApplicationClosed(close)) => {
            peer.warn(from, "the peer refuses this node", &quoted(&close.reason));
        }
        // The peer's TLS rejected this node's certificate, which shows only after the local handshake
        // completes.
        (Cause::Peer, _) => peer.warn(from, "the peer refuses this node", &shared.listener.explain(why)),
        // The code that closed it has logged the reason.
        (Cause::Nobody, ConnectionError::LocallyClosed) => {}
        (Cause::Nobody, ConnectionError::Reset) => info!(peer = %peer.id, %from, "the peer was restarted"),
        (Cause::Nobody, ConnectionError::TimedOut) => {
            info!(peer = %peer.id, %from, "the connection to the peer timed out");
        }
        (Cause::Nobody, _) if is_closed_with(why, Code::Shutdown) => {
            info!(peer = %peer.id, %from, "the peer is shutting down");
        }
        (Cause::Nobody, ConnectionError::ApplicationClosed(close))
            if Code::from_number(close.error_code) == Some(Code::Certificate) =>
        {
            info!(peer = %peer.id, %from, "the peer requires a new handshake: {}", quoted(&close.reason));
        }
        (Cause::Nobody, _) => debug!(peer = %peer.id, %from, "the peer uses another connection"),
    }
}

/// Returns whether the peer closed the connection with this code.
pub(super) fn is_closed_with(why: &ConnectionError, code: Code) -> bool {
    matches!(why, ConnectionError::ApplicationClosed(close) if close.error_code == code.number())
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, net::Ipv4Addr, sync::Mutex, time::Duration};

    use quinn::{Connection, Endpoint};
    use quorate_core::{Body, GroupId, Index, Message, NodeId, Term};
    use quorate_runtime_tokio::{BoxFuture, ForwardError, Transport as _};

    use super::*;
    use crate::{
        ClusterId, Limits, Options, QuicTransport, node_name,
        peer::pending::CallError,
        pki::{Ca, Identity},
        protocol::version::{self, VERSION},
        tls::Tls,
    };

    const CLUSTER: ClusterId = ClusterId(0xabc);
    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    /// Records the events delivered to the node. Handles messages slowly.
    #[derive(Default)]
    struct Inbox(Mutex<Vec<&'static str>>);

    impl Inbox {
        fn record(&self, what: &'static str) {
            self.0.lock().unwrap().push(what);
        }
    }

    /// A handshake that admits every peer.
    struct Welcoming;

    impl quorate_runtime_tokio::Handshake for Welcoming {
        fn greeting(&self, _: NodeId) -> BoxFuture<Result<Bytes, quorate_core::StateError>> {
            Box::pin(async { Ok(Bytes::new()) })
        }

        fn admit(&self, _: NodeId, _: Bytes) -> BoxFuture<Result<(), quorate_core::StateError>> {
            Box::pin(async { Ok(()) })
        }
    }

    impl Inbound for Inbox {
        fn handshake(&self) -> Option<Arc<dyn quorate_runtime_tokio::Handshake>> {
            Some(Arc::new(Welcoming))
        }

        fn receive(&self, _group: GroupId, _from: NodeId, _message: Message) {
            std::thread::sleep(Duration::from_millis(50));
            self.record("a message");
        }

        fn unreachable(&self, _peer: NodeId) {
            self.record("lost");
        }

        fn reachable(&self, _peer: NodeId) {
            self.record("made");
        }

        fn forwarded(&self, _: GroupId, to: NodeId, _: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
            Box::pin(async move { Err(ForwardError::Busy { to, why: "nobody asks".into() }) })
        }
    }

    /// Returns both ends of a connection dialled by the other node, after the handshake and before use.
    async fn dialled(identity: impl Fn(NodeId) -> Identity) -> (Connection, Connection) {
        let limits = Limits::default();
        let [mine, other] =
            [ME, OTHER].map(|id| Tls::for_node(&identity(id), (CLUSTER, id), &limits).unwrap());
        let listens = Endpoint::server(mine.1, (Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let dials = Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let at = listens.local_addr().unwrap();
        let config = other.0.client(&at.into(), version::protocols()).unwrap();
        let dialling = dials.connect_with(config, at, &node_name(CLUSTER, ME)).unwrap();
        let (here, there) = tokio::join!(async { listens.accept().await.unwrap().await }, dialling);
        (here.unwrap(), there.unwrap())
    }

    /// Sends `count` messages and waits until they are acknowledged.
    async fn send(there: &Connection, version: u8, count: u64) {
        let mut packer = Packer::default();
        for round in 1..=count {
            let body = Body::Heartbeat { commit: Index(0), round, quiesce: false };
            assert!(packer.push(GroupId(7), &Message { term: Term(1), body }));
        }
        let mut greeting = there.open_uni().await.unwrap();
        greeting.write_all(&hello(version, Kind::Greeting)).await.unwrap();
        greeting.finish().unwrap();
        let mut stream = there.open_uni().await.unwrap();
        stream.write_all(&hello(version, Kind::Messages(Class::Control))).await.unwrap();
        stream.write_all_chunks(packer.pieces()).await.unwrap();
        stream.finish().unwrap();
        assert_eq!(stream.stopped().await, Ok(None), "all of it is acknowledged");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn nothing_is_delivered_if_authorization_ends_after_the_handshake() {
        let [ca, new] = [(); 2].map(|()| Ca::generate(CLUSTER).unwrap());
        let identity = |id| ca.issue(id).unwrap().identity().unwrap();
        let disallow: &dyn Fn(&QuicTransport) = &|node| node.set_allowed(Some(BTreeSet::new()));
        let distrust: &dyn Fn(&QuicTransport) =
            &|node| node.set_identity(&new.issue(ME).unwrap().identity().unwrap()).unwrap();
        for (change, code) in [(disallow, Code::NotAllowed), (distrust, Code::Certificate)] {
            let node =
                QuicTransport::bind(Options::new((Ipv4Addr::LOCALHOST, 0).into(), identity(ME))).unwrap();
            let inbox = Arc::new(Inbox::default());
            node.start(inbox.clone());
            let (here, there) = dialled(identity).await;
            let version = version::agreed(&here).unwrap();

            // A complete message has already arrived on the connection.
            send(&there, version, 1).await;

            let shared = &node.shared;
            let peer = shared.peer_or_new(OTHER, None).unwrap();
            change(&node);
            assert!(!adopt(shared, &peer, Link::new(here, OTHER, version, &shared.limits)));
            assert!(peer.link().is_none());
            match there.closed().await {
                ConnectionError::ApplicationClosed(close) => assert_eq!(close.error_code, code.number()),
                other => panic!("{other}"),
            }
            node.shutdown().await;
            assert_eq!(*inbox.0.lock().unwrap(), [""; 0]);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unreachable_is_reported_after_the_last_message() {
        let ca = Ca::generate(CLUSTER).unwrap();
        let identity = |id| ca.issue(id).unwrap().identity().unwrap();
        let node = QuicTransport::bind(Options::new((Ipv4Addr::LOCALHOST, 0).into(), identity(ME))).unwrap();
        let inbox = Arc::new(Inbox::default());
        node.start(inbox.clone());
        let shared = &node.shared;
        let peer = shared.peer_or_new(OTHER, None).unwrap();
        let mut connections = Vec::new();
        // The second connection replaces the first, and then the peer shuts down.
        for _ in 0..2 {
            let (here, there) = dialled(identity).await;
            let version = version::agreed(&here).unwrap();
            assert!(adopt(shared, &peer, Link::new(here, OTHER, version, &shared.limits)));
            send(&there, version, 3).await;
            connections.push(there);
        }
        connections[1].close(Code::Shutdown.number(), b"");
        peer.disconnected().await;
        node.shutdown().await;
        assert_eq!(Arc::strong_count(&inbox), 1, "nobody is left who could deliver anything");
        let events = inbox.0.lock().unwrap();
        let messages = events.iter().filter(|what| **what == "a message").count();
        assert!(messages >= 3 && events.last() == Some(&"lost"), "{events:?}");
    }

    #[tokio::test]
    async fn a_request_queued_at_close_is_not_delivered() {
        let ca = Ca::generate(CLUSTER).unwrap();
        let limits = Limits::default();
        let longest = limits.answer_bytes;
        // Repeat, because `select!` polls its branches in random order.
        for _ in 0..16 {
            let (here, there) = dialled(|id| ca.issue(id).unwrap().identity().unwrap()).await;
            let peer = Arc::new(Peer::new(OTHER, None, &limits));
            let link = Arc::new(Link::new(here, OTHER, VERSION, &limits));
            let until = tokio::time::Instant::now() + limits.forward_timeout;
            let running = tokio::spawn({
                let link = link.clone();
                async move { calls::run(&peer, &link, longest).await }
            });
            let sent = tokio::spawn({
                let link = link.clone();
                async move { link.calls.call(GroupId(7), "a".into(), until).await }
            });
            let _stream = there.accept_bi().await.unwrap();
            let mut late = std::pin::pin!(link.calls.call(GroupId(7), "b".into(), until));
            tokio::select! {
                biased;
                _ = &mut late => unreachable!("nobody answers"),
                () = std::future::ready(()) => {}
            }
            link.connection.close(Code::Shutdown.number(), b"");
            running.await.unwrap().unwrap();
            link.calls.end();
            assert_eq!((sent.await.unwrap(), late.await), (Err(CallError::Sent), Err(CallError::NotSent)));
        }
    }
}
