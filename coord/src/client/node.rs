//! One node, and the connections to it that all requests share.

use std::{
    future::{Ready, ready},
    io,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use hyper_util::rt::TokioIo;
use tokio::{
    net::{TcpStream, lookup_host},
    sync::Mutex,
    time::timeout,
};
use tonic::{
    codegen::{Service, http::Uri},
    transport::Channel,
};

use super::{Endpoint, Error, Result, Tls, error::root};
use crate::{executor::ConnectionExecutor, tls_advice::explain};

/// How long a connection may take to come about.
const CONNECT: Duration = Duration::from_secs(2);

/// A node that says nothing for so long while something is asked of it is asked whether it is still there; etcd takes it ill if
/// that is done more often than every 5 s.
const SILENCE: Duration = Duration::from_secs(10);

/// And then has so long to answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// How much of the answers may be on its way, for each stream and for the connection: a watch that has much to tell must not
/// hold up the others.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

#[derive(Debug)]
pub(super) struct Node {
    pub(super) endpoint: Endpoint,
    transport: tonic::transport::Endpoint,
    /// One for each [`Lane`].
    lanes: [Mutex<State>; 2],
}

/// Which connection a request takes. A node has only so many requests of a connection under way, and more wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    /// For whatever may wait for its turn.
    Ordinary,
    /// For what keeps leases alive, and for watches: a program that is busy must not lose its locks by that.
    Urgent,
}

#[derive(Debug)]
enum State {
    New,
    Up(Connection),
    Down { since: Instant, why: String },
}

/// A connection. Unlike tonic's channels it is not made again when it ends: what was not sent then comes back, and is known not to
/// have been sent.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub(super) channel: Channel,
    lane: Lane,
    made: Instant,
}

impl Node {
    pub(super) fn new(endpoint: Endpoint, tls: Option<&Tls>) -> Result<Self> {
        let wrong = |error: &dyn std::error::Error| {
            Error::Configuration(format!("{endpoint}: {}", explain(&root(error))))
        };
        let mut transport = tonic::transport::Endpoint::from_shared(endpoint.to_string())
            .map_err(|error| wrong(&error))?
            .http2_keep_alive_interval(SILENCE)
            .keep_alive_timeout(PATIENCE)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        if endpoint.is_tls() {
            let config = tls.map_or_else(|| Tls::new().config(), Tls::config)?;
            transport = transport.tls_config(config).map_err(|error| wrong(&error))?;
        }
        Ok(Self { endpoint, transport, lanes: [State::New, State::New].map(Mutex::new) })
    }

    fn state(&self, lane: Lane) -> &Mutex<State> {
        let [ordinary, urgent] = &self.lanes;
        match lane {
            Lane::Ordinary => ordinary,
            Lane::Urgent => urgent,
        }
    }

    /// The connection, made if there is none. All who wait for it share the outcome.
    pub(super) async fn connection(&self, lane: Lane) -> Result<Connection, String> {
        let arrived = Instant::now();
        let mut state = self.state(lane).lock().await;
        match &*state {
            State::Up(connection) => return Ok(connection.clone()),
            State::Down { since, why } if *since >= arrived => return Err(why.clone()),
            State::New | State::Down { .. } => {}
        }
        match timeout(CONNECT, self.connect()).await.unwrap_or_else(|_| Err("no connection in time".into())) {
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

    /// This connection is not to be used any more.
    pub(super) async fn forget(&self, connection: &Connection) {
        let mut state = self.state(connection.lane).lock().await;
        if matches!(&*state, State::Up(current) if current.made == connection.made) {
            *state = State::New;
        }
    }

    /// A name may have several addresses, of which the first is that of a machine which says nothing: each has its share of the time.
    async fn reach(&self) -> io::Result<TcpStream> {
        let addresses = lookup_host((self.endpoint.host(), self.endpoint.port())).await?.collect::<Vec<_>>();
        let share = CONNECT / u32::try_from(addresses.len()).unwrap_or(u32::MAX).max(1);
        let mut last = io::Error::new(io::ErrorKind::NotFound, "its name has no address");
        for address in addresses {
            match timeout(share, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last = error,
                Err(_elapsed) => last = io::ErrorKind::TimedOut.into(),
            }
        }
        Err(last)
    }

    async fn connect(&self) -> Result<Channel, String> {
        let stream = self.reach().await.map_err(|error| error.to_string())?;
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        let (executor, run) = ConnectionExecutor::new();
        tokio::spawn(run);
        let transport = self.transport.clone().executor(executor);
        transport.connect_with_connector(Once(Some(stream))).await.map_err(|error| {
            let why = root(&error);
            // What rustls says of a server that answers without TLS.
            if why.contains("InvalidContentType") {
                "it doesn't speak TLS: is it http://?".into()
            } else {
                explain(&why)
            }
        })
    }
}

/// Gives a channel its connection, once.
struct Once(Option<TcpStream>);

impl Service<Uri> for Once {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let ended = || io::Error::new(io::ErrorKind::NotConnected, "the connection has ended");
        ready(self.0.take().map(TokioIo::new).ok_or_else(ended))
    }
}
