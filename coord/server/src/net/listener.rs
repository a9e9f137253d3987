//! Listening sockets: TCP or Unix, each with or without TLS.

use std::{io, time::Duration};

use futures_util::{StreamExt as _, stream::BoxStream};
use tokio::{
    io::DuplexStream,
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    sync::mpsc,
};
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tokio_util::either::Either;
use tonic::transport::server::{Connected as _, TcpConnectInfo, TcpIncoming};

use super::tls::Tls;

/// The idle time before TCP keepalive probes start, so that dead connections do not accumulate.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// An accepted connection.
pub(super) type Socket = Either<TcpStream, Either<UnixStream, DuplexStream>>;

/// The connections of one listener, each with the listener's TLS configuration and what it serves.
pub(super) type Accepted = BoxStream<'static, io::Result<(Socket, Option<Tls>, Traffic)>>;

/// A listening socket and its TLS configuration, if any.
#[derive(Debug)]
#[doc(hidden)]
pub enum Listener {
    Tcp(TcpListener, Option<Tls>),
    Unix(UnixListener, Option<Tls>),
    /// Receives the server's ends of connections in memory.
    InProcess(mpsc::Receiver<DuplexStream>),
    /// A listener that serves only one kind of request.
    Only(Traffic, Box<Self>),
}

/// The requests that a client listener serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub enum Traffic {
    All,
    Grpc,
    /// The JSON gateway, the console and the status pages.
    Http,
}

impl Listener {
    pub(super) fn accept(self, traffic: Traffic) -> Accepted {
        match self {
            Self::Tcp(listener, tls) => TcpIncoming::from(listener)
                .with_nodelay(Some(true))
                .with_keepalive(Some(KEEPALIVE))
                .map(move |stream| Ok((Either::Left(limit_unsent(stream?)), tls.clone(), traffic)))
                .boxed(),
            Self::Unix(listener, tls) => UnixListenerStream::new(listener)
                .map(move |stream| Ok((Either::Right(Either::Left(stream?)), tls.clone(), traffic)))
                .boxed(),
            Self::InProcess(streams) => ReceiverStream::new(streams)
                .map(move |stream| Ok((Either::Right(Either::Right(stream)), None, traffic)))
                .boxed(),
            Self::Only(traffic, listener) => listener.accept(traffic),
        }
    }
}

/// Keeps the kernel from taking megabytes for a client that does not read. That memory would be outside every
/// budget, and a slow reader would look stalled until much of it has drained.
fn limit_unsent(stream: TcpStream) -> TcpStream {
    #[cfg(target_os = "linux")]
    let _best_effort = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(128 << 10);
    stream
}

/// Returns the addresses of a connection. Only TCP has any.
pub(super) fn addresses(socket: &Socket) -> Option<TcpConnectInfo> {
    match socket {
        Either::Left(tcp) => Some(tcp.connect_info()),
        Either::Right(_) => None,
    }
}
