//! One connection at work: a stream out for each class, streams in, requests in; and the end of it, explained.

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
    peer::{Installed, Link, Peer},
    pki::advice,
    protocol::{
        code::{Cause, Code, quoted},
        framing::{ENVELOPE, HELLO, Kind, Packer, Parser, Violation, hello},
        stream_io::{BATCH, PIECES, priority, take_in},
        version::CALLS_SINCE,
    },
    rpc::{calls, forward},
    state::Shared,
};

/// Uses a new connection to `peer`, unless there is a better one, or it would not be made any more; says whether it does.
pub(crate) fn adopt(shared: &Arc<Shared>, peer: &Arc<Peer>, link: Link) -> bool {
    let Some(inbound) = shared.inbound() else {
        return false;
    };
    let link = Arc::new(link);
    let _told_in_order = peer.in_order();
    let installed = peer.install(shared.id, &link, &shared.limits);
    if installed == Installed::Not {
        link.connection.close(Code::Duplicate.number(), b"there is a connection already");
        debug!(peer = %peer.id, from = %link.connection.remote_address(), "a second connection is not needed");
        return false;
    }
    // What is asked for may have changed since its handshake. Then nothing is read from it: closed as it is, it would
    // still hand out what has arrived already.
    if !revalidate::check(shared, peer, &link) {
        peer.settle(&link);
        peer.uninstall(&link);
        return false;
    }
    info!(
        peer = %peer.id,
        address = %link.connection.remote_address(),
        version = link.version,
        "connected"
    );
    // If it takes the place of another, the node is told once that one has ended: until then, it may deliver.
    if installed == Installed::New {
        inbound.reachable(peer.id);
    }
    shared.tasks.spawn(run(shared.clone(), peer.clone(), link, inbound));
    true
}

/// The peer has broken the rules: closes the connection and says why, to the peer and in the log.
pub(crate) fn refuse(peer: &Peer, link: &Link, violation: &Violation) {
    peer.violations.add(1);
    peer.mark_steady(false);
    peer.warn(
        &link.connection.remote_address(),
        "closing the connection to a peer that breaks the rules",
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
        if link.version >= CALLS_SINCE {
            let (peer, link) = (peer.clone(), link.clone());
            tasks.spawn(async move {
                if let Err(violation) = calls::run(&peer, &link, longest).await {
                    refuse(&peer, &link, &violation);
                }
                link.calls.end();
            });
        }
    }
    if shared.limits.probe {
        tasks.spawn(probe::watch(peer.clone(), link.clone(), shared.limits.keep_alive));
    }
    let why = tokio::select! {
        why = link.connection.closed() => why,
        () = peer.forgotten.cancelled() => {
            // There was no room for its account while it connected.
            link.connection.close(Code::Abandoned.number(), b"connect again");
            link.connection.closed().await
        }
    };
    tasks.shutdown().await;
    link.calls.end();
    // These end by themselves, for the connection has. Nothing may come by it once the node is told that it is lost.
    while incoming.join_next().await.is_some() {}
    peer.settle(&link);
    explain(&peer, &link, &why);
    let _told_in_order = peer.in_order();
    let was_in_use = peer.uninstall(&link);
    if was_in_use && is_closed_with(&why, Code::NotAllowed) {
        peer.mark_disallows(true);
    }
    inbound.unreachable(peer.id);
    // The peer has dialled again: what was under way to it is lost all the same, and it may have been restarted. Whoever keeps
    // silent because of what the peer knew must hear of it.
    if peer.link().is_some() {
        inbound.reachable(peer.id);
    }
}

async fn write(peer: &Peer, link: &Link, class: Class) -> Result<(), WriteError> {
    let lane = peer.lane(class);
    let kind = Kind::Messages(class);
    let mut stream = link.connection.open_uni().await?;
    stream.set_priority(priority(kind))?;
    stream.write_all(&hello(link.version, kind)).await?;
    let mut batch = Vec::new();
    let mut packer = Packer::default();
    loop {
        lane.queue.take(BATCH, &mut batch).await;
        let mut sent = 0;
        for (group, message) in batch.drain(..) {
            if packer.push(group, &message) {
                sent += 1;
            } else {
                lane.counters.dropped.add(1);
                let longest = format!("it is longer than {} bytes", wire::MAX_FRAME);
                peer.warn(&link.connection.remote_address(), "dropping a message to the peer", &longest);
            }
        }
        let bytes = packer.bytes() as u64;
        stream.write_all_chunks(packer.pieces()).await?;
        packer.clear();
        lane.counters.sent.add(sent);
        lane.counters.sent_bytes.add(bytes);
    }
}

/// Takes in one-way streams: messages, and answers of up to `longest` bytes.
async fn accept_messages(peer: Arc<Peer>, link: Arc<Link>, inbound: Arc<dyn Inbound>, longest: usize) {
    let mut readers = JoinSet::new();
    // The peer can have as many streams open as the connection's configuration allows.
    while let Ok(stream) = link.connection.accept_uni().await {
        let (peer, link, inbound) = (peer.clone(), link.clone(), inbound.clone());
        readers.spawn(async move {
            if let Err(violation) = read(stream, &peer, &link, &*inbound, longest).await {
                refuse(&peer, &link, &violation);
            }
        });
        while readers.try_join_next().is_some() {}
    }
    // What had come by then is delivered; unless this node has closed the connection, and wants nothing more of it.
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
    let mut lane = None;
    let mut pieces: [Bytes; PIECES] = array::from_fn(|_| Bytes::new());
    while take_in(&mut stream, &mut pieces, &mut parser).await? {
        let counters = match lane {
            Some(counters) => counters,
            None => match parser.hello(link.version)? {
                Some(Kind::Messages(class)) => {
                    // Whoever opens such a stream has let this node in, and may have nothing to say on it for long.
                    peer.mark_disallows(false);
                    *lane.insert(&peer.lane(class).counters)
                }
                Some(Kind::Answer) => {
                    parser.allow(1 + calls::LONGEST_ANSWER);
                    return calls::hear(peer, link, stream, parser, longest).await;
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
            peer.mark_steady(true);
            inbound.receive(group, peer.id, message);
        }
    }
    Ok(())
}

/// Takes in two-way streams, as many at a time as the connection's configuration allows: requests, and what is long.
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
        Some(Kind::Calls) if !link.is_called.swap(true, Relaxed) => {
            calls::serve(shared, peer, link, send, recv, inbound).await
        }
        Some(other @ (Kind::Messages(_) | Kind::Calls | Kind::Answer | Kind::Greeting)) => {
            Err(Violation::Kind { found: other.code() })
        }
        // The peer has gone away, or says nothing.
        None => {
            let _already_closed = send.reset(Code::Abandoned.number());
            Ok(())
        }
    }
}

/// Reads the hello of a stream, and nothing behind it; `None` if the stream is let go of before.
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

/// Says why a connection has ended.
fn explain(peer: &Peer, link: &Link, why: &ConnectionError) {
    let from = &link.connection.remote_address();
    match (Cause::of(why), why) {
        (Cause::Us, _) => peer.warn(from, "the connection broke", why),
        (Cause::Peer, ConnectionError::ApplicationClosed(close)) => {
            peer.warn(from, "the peer refuses this node", &quoted(&close.reason));
        }
        // Its TLS doesn't like this node's certificate: that is learnt only after the own side of the handshake.
        (Cause::Peer, _) => peer.warn(from, "the peer refuses this node", &advice::explain(why)),
        // Whoever closed it has said why.
        (Cause::Nobody, ConnectionError::LocallyClosed) => {}
        (Cause::Nobody, ConnectionError::Reset) => info!(peer = %peer.id, %from, "the peer was restarted"),
        (Cause::Nobody, ConnectionError::TimedOut) => {
            info!(peer = %peer.id, %from, "the peer is not heard any more");
        }
        (Cause::Nobody, _) if is_closed_with(why, Code::Shutdown) => {
            info!(peer = %peer.id, %from, "the peer stops");
        }
        (Cause::Nobody, ConnectionError::ApplicationClosed(close))
            if Code::from_number(close.error_code) == Some(Code::Certificate) =>
        {
            info!(peer = %peer.id, %from, "the peer wants to see a certificate again: {}", quoted(&close.reason));
        }
        (Cause::Nobody, _) => debug!(peer = %peer.id, %from, "the peer uses another connection"),
    }
}

/// Has the peer closed it with this code?
fn is_closed_with(why: &ConnectionError, code: Code) -> bool {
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
        peer::pending::Lost,
        pki::{Ca, Identity},
        protocol::version::{KNOWN_VERSIONS, Versions},
        tls::Credentials,
    };

    const CLUSTER: ClusterId = ClusterId(0xabc);
    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    /// What the node is told. It takes its time over messages.
    #[derive(Default)]
    struct Inbox(Mutex<Vec<&'static str>>);

    impl Inbox {
        fn told(&self, what: &'static str) {
            self.0.lock().unwrap().push(what);
        }
    }

    impl Inbound for Inbox {
        fn receive(&self, _group: GroupId, _from: NodeId, _message: Message) {
            std::thread::sleep(Duration::from_millis(50));
            self.told("a message");
        }

        fn unreachable(&self, _peer: NodeId) {
            self.told("lost");
        }

        fn reachable(&self, _peer: NodeId) {
            self.told("made");
        }

        fn forwarded(&self, _: GroupId, to: NodeId, _: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
            Box::pin(async move { Err(ForwardError::Busy { to, why: "nobody asks".into() }) })
        }
    }

    /// A connection that the other node has dialled, as both see it: past its handshake, and not in use yet.
    async fn dialled(identity: impl Fn(NodeId) -> Identity) -> (Connection, Connection) {
        let (limits, versions) = (Limits::default(), Versions::new(KNOWN_VERSIONS).unwrap());
        let [mine, other] =
            [ME, OTHER].map(|id| Credentials::new(&identity(id), (CLUSTER, id), &limits, &versions).unwrap());
        let listens = Endpoint::server(mine.1, (Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let dials = Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let at = listens.local_addr().unwrap();
        let dialling = dials.connect_with(other.0.client, at, &node_name(CLUSTER, ME)).unwrap();
        let (here, there) = tokio::join!(async { listens.accept().await.unwrap().await }, dialling);
        (here.unwrap(), there.unwrap())
    }

    /// Sends so many messages; returns when all of them are there.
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
    async fn nothing_is_taken_from_a_connection_that_would_not_be_made_any_more_once_it_is() {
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
            let version = node.shared.versions.agreed(&here).unwrap();

            // A message has arrived with the connection, whole.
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
    async fn that_a_peer_is_lost_is_told_after_its_last_words() {
        let ca = Ca::generate(CLUSTER).unwrap();
        let identity = |id| ca.issue(id).unwrap().identity().unwrap();
        let node = QuicTransport::bind(Options::new((Ipv4Addr::LOCALHOST, 0).into(), identity(ME))).unwrap();
        let inbox = Arc::new(Inbox::default());
        node.start(inbox.clone());
        let shared = &node.shared;
        let peer = shared.peer_or_new(OTHER, None).unwrap();
        let mut connections = Vec::new();
        // The second takes the place of the first, and then the peer stops.
        for _ in 0..2 {
            let (here, there) = dialled(identity).await;
            let version = shared.versions.agreed(&here).unwrap();
            assert!(adopt(shared, &peer, Link::new(here, OTHER, version, &shared.limits)));
            send(&there, version, 3).await;
            connections.push(there);
        }
        connections[1].close(Code::Shutdown.number(), b"");
        peer.disconnected().await;
        node.shutdown().await;
        assert_eq!(Arc::strong_count(&inbox), 1, "nobody is left who could deliver anything");
        let told = inbox.0.lock().unwrap();
        let messages = told.iter().filter(|what| **what == "a message").count();
        assert!(messages >= 3 && told.last() == Some(&"lost"), "{told:?}");
    }

    #[tokio::test]
    async fn what_is_asked_as_the_connection_ends_was_not_delivered() {
        let ca = Ca::generate(CLUSTER).unwrap();
        let limits = Limits::default();
        let longest = limits.answer_bytes;
        // Which of its sides a task looks at first is chance.
        for _ in 0..16 {
            let (here, there) = dialled(|id| ca.issue(id).unwrap().identity().unwrap()).await;
            let peer = Arc::new(Peer::new(OTHER, None, &limits));
            let link = Arc::new(Link::new(here, OTHER, CALLS_SINCE, &limits));
            let until = tokio::time::Instant::now() + limits.forward_timeout;
            let running = tokio::spawn({
                let link = link.clone();
                async move { calls::run(&peer, &link, longest).await }
            });
            let sent = tokio::spawn({
                let link = link.clone();
                async move { link.calls.ask(GroupId(7), "a".into(), until).await }
            });
            let _stream = there.accept_bi().await.unwrap();
            let mut late = std::pin::pin!(link.calls.ask(GroupId(7), "b".into(), until));
            tokio::select! {
                biased;
                _ = &mut late => unreachable!("nobody answers"),
                () = std::future::ready(()) => {}
            }
            link.connection.close(Code::Shutdown.number(), b"");
            running.await.unwrap().unwrap();
            link.calls.end();
            assert_eq!((sent.await.unwrap(), late.await), (Err(Lost::Sent), Err(Lost::NotSent)));
        }
    }
}
