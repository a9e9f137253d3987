//! Client connections, with or without TLS, and the stream that yields them.

use std::{
    future::Future as _,
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::{
    FutureExt as _,
    future::BoxFuture,
    stream::{SelectAll, select_all},
};
use metrics::{Counter, counter};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{Sleep, sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tokio_stream::Stream;
use tokio_util::either::Either;
use tonic::transport::server::TcpConnectInfo;
use tracing::{debug, warn};

use super::{
    handshake::{self, Warnings},
    listener::{Accepted, Listener, Socket, Traffic, addresses},
};
use crate::{auth::Identity, metrics::names, middleware::response_budget::ResponseBudget};

/// The time limit for the TLS handshake, and again for receiving as many bytes as [`PREFACE`] has.
const HANDSHAKE: Duration = Duration::from_secs(10);

/// The HTTP/2 connection preface. An HTTP/1 request has its own time limit once it has started.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The delay before accepting again after an error, such as running out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A client's address and identity, which are added to every request as extensions.
#[derive(Clone)]
pub(crate) struct Peer {
    pub(crate) address: TcpConnectInfo,
    pub(crate) identity: Identity,
    pub(crate) encrypted: Encrypted,
    pub(crate) traffic: Traffic,
}

/// Whether a connection uses TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Encrypted(pub(crate) bool);

impl Peer {
    /// Adds the client's details to a request.
    pub(super) fn describe(self, extensions: &mut http::Extensions) {
        extensions.insert(self.address);
        extensions.insert(self.identity);
        extensions.insert(self.encrypted);
        extensions.insert(self.traffic);
    }
}

/// An established client connection.
pub(crate) struct Connection {
    io: Io,
    identity: Identity,
    traffic: Traffic,
    /// Until the preface has arrived: the number of missing bytes, and their deadline.
    preface: Option<(usize, Pin<Box<Sleep>>)>,
    /// Bytes consumed by protocol detection, which the next read returns again.
    replay: Bytes,
    /// Set whenever data arrives.
    activity: Arc<AtomicBool>,
    received: Counter,
    sent: Counter,
    /// Decides how long a write may be blocked.
    budget: Option<ResponseBudget>,
    /// If present, a write may be blocked without limit unless this is set.
    holds_budget: Option<Arc<AtomicBool>>,
    /// Present while a write is blocked.
    stalled: Option<BoxFuture<'static, ()>>,
    /// Counts against the connection limit.
    _permit: OwnedSemaphorePermit,
}

/// A plaintext socket on the left, or one with TLS on the right.
type Io = Either<Socket, Box<tokio_rustls::server::TlsStream<Socket>>>;

impl Connection {
    fn new(io: Io, identity: Identity, traffic: Traffic, permit: OwnedSemaphorePermit) -> Self {
        let preface = Some((PREFACE.len(), Box::pin(sleep(HANDSHAKE))));
        let (received, sent) =
            (counter!(names::CLIENT_RECEIVED_BYTES.name), counter!(names::CLIENT_SENT_BYTES.name));
        Self {
            io,
            identity,
            traffic,
            preface,
            replay: Bytes::new(),
            activity: Arc::default(),
            received,
            sent,
            budget: None,
            holds_budget: None,
            stalled: None,
            _permit: permit,
        }
    }

    async fn encrypt(
        socket: Socket,
        tls: TlsAcceptor,
        names_users: bool,
        traffic: Traffic,
        warnings: Arc<Warnings>,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<Self> {
        let tls = timeout(HANDSHAKE, handshake::accept(socket, tls, &warnings)).await??;
        let (socket, session) = tls.get_ref();
        // A client is asked for a certificate only if there is a CA to verify it with.
        let identity = match session.peer_certificates().and_then(<[_]>::first) {
            Some(certificate) => Identity::of_certificate(certificate, names_users),
            None => Identity::of_addresses(addresses(socket).as_ref()),
        };
        Ok(Self::new(Io::Right(Box::new(tls)), identity, traffic, permit))
    }

    pub(crate) fn peer(&self) -> Peer {
        let socket = match &self.io {
            Io::Left(socket) => socket,
            Io::Right(tls) => tls.get_ref().0,
        };
        Peer {
            address: addresses(socket).unwrap_or(TcpConnectInfo { local_addr: None, remote_addr: None }),
            identity: self.identity.clone(),
            encrypted: Encrypted(matches!(self.io, Io::Right(_))),
            traffic: self.traffic,
        }
    }

    /// Lets the client stay silent after it connects, as pooled Redis clients do.
    #[cfg(feature = "stream")]
    pub(crate) fn expect_no_preface(&mut self) {
        self.preface = None;
    }

    /// Returns whether the client starts with the HTTP/2 preface.
    pub(crate) async fn is_http2(&mut self) -> io::Result<bool> {
        let mut begun = BytesMut::with_capacity(PREFACE.len());
        while begun.len() < PREFACE.len() && PREFACE.starts_with(&begun) {
            let missing = PREFACE.len() - begun.len();
            if self.read_buf(&mut (&mut begun).limit(missing)).await? == 0 {
                break;
            }
        }
        self.replay = begun.freeze();
        Ok(self.replay == PREFACE[..])
    }

    /// Returns the flag that is set whenever data arrives. The caller clears it.
    pub(crate) fn activity(&self) -> Arc<AtomicBool> {
        self.activity.clone()
    }

    /// Lets the client stall, except while the returned flag is set. A watch or a download may be read slowly.
    pub(super) fn tolerate_stalls(&mut self) -> Arc<AtomicBool> {
        self.holds_budget.get_or_insert_default().clone()
    }

    /// Passes on the outcome of a write, or fails if writes have been blocked for too long.
    fn unless_stalled<T>(
        &mut self,
        written: Poll<io::Result<T>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        let (Poll::Pending, Some(budget)) = (&written, &self.budget) else { return written };
        if self.holds_budget.as_ref().is_some_and(|holds| !holds.load(Relaxed)) {
            return written;
        }
        ready!(self.stalled.get_or_insert_with(|| budget.stalled().boxed()).poll_unpin(cx));
        self.stalled = None;
        budget.report_stalled(self.peer().address.remote_addr);
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client does not read")))
    }

    fn count_sent(
        &mut self,
        written: Poll<io::Result<usize>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.unless_stalled(written, cx))?;
        self.stalled = None;
        self.sent.increment(written as u64);
        Poll::Ready(Ok(written))
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.replay.is_empty() {
            let len = self.replay.len().min(into.remaining());
            into.put_slice(&self.replay.split_to(len));
            return Poll::Ready(Ok(()));
        }
        let before = into.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, into);
        if into.filled().len() > before {
            self.activity.store(true, Relaxed);
            self.received.increment((into.filled().len() - before) as u64);
        }
        if let Some((missing, late)) = &mut self.preface {
            match missing.checked_sub(into.filled().len() - before) {
                None | Some(0) => self.preface = None,
                Some(_) if late.as_mut().poll(cx).is_ready() => {
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
                Some(left) => *missing = left,
            }
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.count_sent(written, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let io = Pin::new(&mut self.io);
        let written = match slices {
            // Typical for small responses. `send` goes straight to the socket; `writev` goes through the file
            // system layer.
            [one] => io.poll_write(cx, one),
            _ => io.poll_write_vectored(cx, slices),
        };
        self.count_sent(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.unless_stalled(flushed, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.io).poll_shutdown(cx);
        self.unless_stalled(closed, cx)
    }
}

/// The connections of all listeners, under one limit. A slow TLS handshake does not delay other clients.
pub(crate) struct Incoming {
    listeners: SelectAll<Accepted>,
    /// Whether TLS handshakes offer HTTP/2.
    http2: bool,
    /// Permits for further connections.
    free: Arc<Semaphore>,
    /// Whether the connection limit has been logged since a connection was last accepted.
    warned: bool,
    handshakes: JoinSet<io::Result<Connection>>,
    warnings: Arc<Warnings>,
    pause: Option<Pin<Box<Sleep>>>,
    budget: Option<ResponseBudget>,
}

impl Incoming {
    pub(crate) fn new(listeners: Vec<Listener>, most: usize) -> Self {
        Self {
            listeners: select_all(listeners.into_iter().map(|listener| listener.accept(Traffic::All))),
            http2: true,
            free: Arc::new(Semaphore::new(most)),
            warned: false,
            handshakes: JoinSet::new(),
            warnings: Arc::default(),
            pause: None,
            budget: None,
        }
    }

    /// Makes a write fail once its client has [stalled](ResponseBudget::stalled).
    pub(crate) fn closing_stalled(self, budget: &ResponseBudget) -> Self {
        Self { budget: Some(budget.clone()), ..self }
    }

    /// Stops offering HTTP/2 in TLS handshakes.
    pub(crate) fn http1_only(self) -> Self {
        Self { http2: false, ..self }
    }
}

impl Stream for Incoming {
    type Item = Connection;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Connection>> {
        loop {
            match self.handshakes.poll_join_next(cx) {
                Poll::Ready(Some(Ok(Ok(client)))) => {
                    return Poll::Ready(Some(Connection { budget: self.budget.clone(), ..client }));
                }
                Poll::Ready(Some(Ok(Err(error)))) => {
                    debug!(%error, "client TLS handshake failed");
                    continue;
                }
                Poll::Ready(Some(Err(error))) => {
                    warn!(%error, "TLS handshake task failed");
                    continue;
                }
                Poll::Ready(None) | Poll::Pending => {}
            }
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(cx));
                self.pause = None;
            }
            match ready!(Pin::new(&mut self.listeners).poll_next(cx)) {
                Some(Ok((socket, tls, traffic))) => {
                    let Ok(permit) = self.free.clone().try_acquire_owned() else {
                        if !std::mem::replace(&mut self.warned, true) {
                            warn!("client connection limit reached; closing new connections");
                        }
                        continue;
                    };
                    self.warned = false;
                    match tls {
                        None => {
                            let identity = Identity::of_addresses(addresses(&socket).as_ref());
                            let client = Connection::new(Io::Left(socket), identity, traffic, permit);
                            return Poll::Ready(Some(Connection { budget: self.budget.clone(), ..client }));
                        }
                        Some(tls) => {
                            let (acceptor, warnings) = (tls.acceptor(self.http2), self.warnings.clone());
                            let client = Connection::encrypt(
                                socket,
                                acceptor,
                                tls.names_users(),
                                traffic,
                                warnings,
                                permit,
                            );
                            self.handshakes.spawn(client);
                        }
                    }
                }
                // The client disconnected before it was accepted.
                Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Some(Err(error)) => {
                    warn!(%error, "failed to accept a client connection");
                    self.pause = Some(Box::pin(sleep(ACCEPT_BACKOFF)));
                }
                None => return Poll::Ready(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_transport_quic::crypto_provider;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    use rustls::{ClientConfig, RootCertStore, pki_types::PrivateKeyDer};
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpStream},
    };
    use tokio_rustls::TlsConnector;
    use tokio_stream::StreamExt as _;

    use super::*;
    use crate::{Tls, TlsFiles, TlsPolicy};

    #[tokio::test(start_paused = true)]
    async fn a_client_that_sends_no_preface_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut incoming = Incoming::new(vec![Listener::Tcp(listener, None)], 10);
        for (said, times_out) in
            [(&b""[..], true), (b"PRI * HTTP/2.0", true), (&[b'x'; PREFACE.len()], false)]
        {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(said).await.unwrap();
            let mut served = incoming.next().await.unwrap();
            let all = async {
                let mut buffer = Vec::new();
                served.read_to_end(&mut buffer).await.map(|_| buffer)
            };
            let read = timeout(HANDSHAKE * 3, all).await;
            if times_out {
                assert_eq!(read.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
            } else {
                assert!(read.is_err(), "it may be silent now: {read:?}");
            }
        }
    }

    #[tokio::test]
    async fn the_certificates_common_name_identifies_the_client() {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let issue = |name: Option<&str>| {
            let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
            params.distinguished_name.remove(DnType::CommonName);
            if let Some(name) = name {
                params.distinguished_name.push(DnType::CommonName, name);
            }
            let key = KeyPair::generate().unwrap();
            (params.signed_by(&key, &authority).unwrap(), key)
        };
        let dir = tempfile::tempdir().unwrap();
        let [cert, key, ca] = ["cert.pem", "key.pem", "ca.pem"].map(|name| dir.path().join(name));
        let own = issue(None);
        fs::write(&cert, own.0.pem()).unwrap();
        fs::write(&key, own.1.serialize_pem()).unwrap();
        fs::write(&ca, authority.pem()).unwrap();
        let files = TlsFiles { cert, key, client_ca: Some(ca) };

        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone()).unwrap();
        for (name, anonymous, user) in
            [(Some("ann"), false, Some("ann")), (None, false, None), (Some("ann"), true, None)]
        {
            let tls = Tls::load_with(&files, TlsPolicy { anonymous, tls12_suites: None }).unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let mut incoming = Incoming::new(vec![Listener::Tcp(listener, Some(tls))], 10);
            let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()));
            let config = config.with_safe_default_protocol_versions().unwrap();
            let (shown, key) = issue(name);
            let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
            let config = config.with_root_certificates(roots.clone());
            let config = config.with_client_auth_cert(vec![shown.der().clone()], key).unwrap();
            let client = TcpStream::connect(address).await.unwrap();
            let own = client.local_addr().unwrap();
            let client =
                TlsConnector::from(Arc::new(config)).connect("localhost".try_into().unwrap(), client);
            let (client, served) = tokio::join!(client, incoming.next());
            let Peer { address, identity: found, .. } = served.unwrap().peer();
            assert_eq!((found.name.as_deref(), address.remote_addr), (user, Some(own)));
            drop(client.unwrap());
        }
    }
}
