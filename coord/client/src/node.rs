//! The connections to one node, shared by all requests.

use std::{
    future::{Ready, ready},
    io,
    task::{Context, Poll},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use quorate_coord_api::support::{executor::ConnectionExecutor, system::is_simulated, tls_advice::explain};
use tokio::{
    io::DuplexStream,
    net::{TcpStream, lookup_host},
    sync::Mutex,
    time::{Instant, timeout},
};
use tokio_util::either::Either;
use tonic::{
    codegen::{Service, http::Uri},
    transport::Channel,
};

use super::{
    Endpoint, Error, Options, Result, Tls,
    error::root,
    options::{Dialer, IN_PROCESS},
};

/// Timeout for establishing a connection.
const CONNECT: Duration = Duration::from_secs(2);

/// Send an HTTP/2 ping after this much silence while requests are in flight. etcd does not tolerate pings
/// more often than every 5 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for the response to a ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Flow-control windows for each stream and for the connection, sized so that a busy watch does not block
/// other streams.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

type Socket = Either<TcpStream, DuplexStream>;

#[derive(Debug)]
pub(super) struct Node {
    pub(super) endpoint: Endpoint,
    transport: tonic::transport::Endpoint,
    dialer: Option<Dialer>,
    /// One for each [`Lane`].
    lanes: [Mutex<State>; 2],
}

/// Selects the connection for a request. A node limits the concurrent requests on a connection and queues the
/// rest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    /// For requests that can be queued.
    Ordinary,
    /// For lease renewals and watches, so that a busy program does not lose its locks.
    Urgent,
}

#[derive(Debug)]
enum State {
    New,
    Up(Connection),
    Down { since: Instant, why: String },
}

/// A single connection. Unlike a normal tonic channel it never reconnects, so a request on a closed
/// connection fails and is known not to have been sent.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub(super) channel: Channel,
    lane: Lane,
    made: Instant,
}

impl Node {
    pub(super) fn new(endpoint: Endpoint, options: &Options) -> Result<Self> {
        if options.tls.is_some() && !endpoint.is_tls() {
            return Err(Error::Configuration(format!(
                "{endpoint} has no TLS, but a certificate or another endpoint asks for it: use https://"
            )));
        }

        let wrong = |error: &dyn std::error::Error| {
            Error::Configuration(format!("{endpoint}: {}", explain(&root(error))))
        };
        let mut transport = tonic::transport::Endpoint::from_shared(endpoint.to_string())
            .map_err(|error| wrong(&error))?
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        if is_simulated() {
            // h2 forgets a reset stream by the real clock.
            transport = transport.http2_reset_stream_duration(Duration::MAX);
        }
        if endpoint.is_tls() {
            let config = options.tls.as_ref().map_or_else(|| Tls::new().config(), Tls::config)?;
            transport = transport.tls_config(config).map_err(|error| wrong(&error))?;
        }
        let dialer = options.dialer.clone().filter(|_| endpoint.host() == IN_PROCESS);
        Ok(Self { endpoint, transport, dialer, lanes: [State::New, State::New].map(Mutex::new) })
    }

    fn state(&self, lane: Lane) -> &Mutex<State> {
        let [ordinary, urgent] = &self.lanes;
        match lane {
            Lane::Ordinary => ordinary,
            Lane::Urgent => urgent,
        }
    }

    /// Returns the connection, connecting if needed. Concurrent callers share one attempt.
    pub(super) async fn connection(&self, lane: Lane) -> Result<Connection, String> {
        let arrived = Instant::now();
        let mut state = self.state(lane).lock().await;
        match &*state {
            State::Up(connection) => return Ok(connection.clone()),
            State::Down { since, why } if *since >= arrived => return Err(why.clone()),
            State::New | State::Down { .. } => {}
        }
        match timeout(CONNECT, self.connect()).await.unwrap_or_else(|_| Err("connection timed out".into())) {
            Ok(channel) => {
                let connection = Connection { channel, lane, made: Instant::now() };
                *state = State::Up(connection.clone());
                Ok(connection)
            }
            Err(why) => {
                *state = State::Down { since: Instant::now(), why: why.clone() };
                Err(why)
            }
        }
    }

    /// Discards `connection`, unless it has already been replaced.
    pub(super) async fn forget(&self, connection: &Connection) {
        let mut state = self.state(connection.lane).lock().await;
        if matches!(&*state, State::Up(current) if current.made == connection.made) {
            *state = State::New;
        }
    }

    /// Tries each resolved address with an equal share of the timeout, since the first may not respond at
    /// all.
    async fn reach(&self) -> io::Result<TcpStream> {
        let addresses = lookup_host((self.endpoint.host(), self.endpoint.port())).await?.collect::<Vec<_>>();
        let share = CONNECT / u32::try_from(addresses.len()).unwrap_or(u32::MAX).max(1);
        let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
        for address in addresses {
            match timeout(share, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last = error,
                Err(_elapsed) => last = io::ErrorKind::TimedOut.into(),
            }
        }
        Err(last)
    }

    async fn socket(&self) -> io::Result<Socket> {
        let Some(Dialer(dial)) = &self.dialer else {
            let stream = self.reach().await?;
            stream.set_nodelay(true)?;
            return Ok(Either::Left(stream));
        };
        dial(self.endpoint.port()).await.map(Either::Right)
    }

    async fn connect(&self) -> Result<Channel, String> {
        let stream = self.socket().await.map_err(|error| error.to_string())?;
        let (executor, run) = ConnectionExecutor::new();
        tokio::spawn(run);
        let transport = self.transport.clone().executor(executor);
        transport.connect_with_connector(Once(Some(stream))).await.map_err(|error| {
            let why = root(&error);
            // rustls reports this when the server responds in plaintext.
            if why.contains("InvalidContentType") {
                "the server does not use TLS: try http://".into()
            } else {
                explain(&why)
            }
        })
    }
}

/// A connector that yields an existing socket once.
struct Once(Option<Socket>);

impl Service<Uri> for Once {
    type Response = TokioIo<Socket>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let ended = || io::Error::new(io::ErrorKind::NotConnected, "the connection is closed");
        ready(self.0.take().map(TokioIo::new).ok_or_else(ended))
    }
}
