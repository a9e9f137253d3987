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

/// The connections of one listener, each with the listener's TLS configuration.
pub(super) type Accepted = BoxStream<'static, io::Result<(Socket, Option<Tls>)>>;

/// A listening socket and its TLS configuration, if any.
#[derive(Debug)]
#[doc(hidden)]
pub enum Listener {
    Tcp(TcpListener, Option<Tls>),
    Unix(UnixListener, Option<Tls>),
    /// Receives the server's ends of connections in memory.
    InProcess(mpsc::Receiver<DuplexStream>),
}

impl Listener {
    pub(super) fn accept(self) -> Accepted {
        match self {
            Self::Tcp(listener, tls) => TcpIncoming::from(listener)
                .with_nodelay(Some(true))
                .with_keepalive(Some(KEEPALIVE))
                .map(move |stream| Ok((Either::Left(limit_unsent(stream?)), tls.clone())))
                .boxed(),
            Self::Unix(listener, tls) => UnixListenerStream::new(listener)
                .map(move |stream| Ok((Either::Right(Either::Left(stream?)), tls.clone())))
                .boxed(),
            Self::InProcess(streams) => ReceiverStream::new(streams)
                .map(|stream| Ok((Either::Right(Either::Right(stream)), None)))
                .boxed(),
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
pub(super) fn addresses(socket: &Socket) -> TcpConnectInfo {
    match socket {
        Either::Left(tcp) => tcp.connect_info(),
        Either::Right(_) => TcpConnectInfo { local_addr: None, remote_addr: None },
    }
}
