//! Non-blocking TCP. A node dials each peer that it sends to, and accepts connections from peers and clients.
//!
//! A frame is a little-endian `u32` length and that many bytes, of which the first says what the rest is.

use std::{
    collections::{BTreeMap, HashMap},
    io::{self, ErrorKind, Read, Write},
    mem,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bytes::{Buf, BytesMut};
use mio::{
    Events, Interest, Poll, Token, Waker,
    net::{TcpListener, TcpStream},
};
use quorate_core::{
    NodeId,
    driver::{Input, Packet},
};

use crate::{
    Result,
    protocol::{Request, Response},
};

const PACKET: u8 = 0;
pub(crate) const TEXT: u8 = 1;

/// A connection is closed once this much waits to be sent on it.
const MAX_UNSENT: usize = 2 * Packet::MAX_BYTES;

const WAKER: Token = Token(0);
const LISTENER: Token = Token(1);

/// A client's connection.
#[derive(Clone, Copy)]
pub(crate) struct Client(Token);

pub(crate) enum Incoming {
    /// A packet or a connection event.
    Peer(Input),
    Request(Client, Request),
}

pub(crate) struct Net {
    poll: Poll,
    events: Events,
    waker: Arc<Waker>,
    listener: TcpListener,
    addresses: BTreeMap<NodeId, SocketAddr>,
    connections: HashMap<Token, Connection>,
    /// The connection to each peer that this node has dialed.
    dialed: HashMap<NodeId, Token>,
    last_token: Token,
    /// The connections that have got something to send since the last wait.
    unflushed: Vec<Token>,
    incoming: Vec<Incoming>,
    scratch: Vec<u8>,
}

struct Connection {
    stream: TcpStream,
    received: BytesMut,
    unsent: Vec<u8>,
}

impl Net {
    pub(crate) fn listen(address: SocketAddr, addresses: BTreeMap<NodeId, SocketAddr>) -> Result<Self> {
        let poll = Poll::new()?;
        let mut listener =
            TcpListener::bind(address).map_err(|error| format!("cannot listen on {address}: {error}"))?;
        poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;

        Ok(Self {
            waker: Arc::new(Waker::new(poll.registry(), WAKER)?),
            poll,
            events: Events::with_capacity(256),
            listener,
            addresses,
            connections: HashMap::new(),
            dialed: HashMap::new(),
            last_token: LISTENER,
            unflushed: Vec::new(),
            incoming: Vec::new(),
            scratch: vec![0; 64 << 10],
        })
    }

    /// Returns a handle with which another thread can end a [`Net::wait`].
    pub(crate) fn waker(&self) -> Arc<Waker> {
        self.waker.clone()
    }

    /// Queues a packet, or drops it if the peer cannot be dialed.
    pub(crate) fn send(&mut self, to: NodeId, packet: &Packet) {
        match self.dial(to) {
            Ok(token) => self.queue(token, PACKET, |out| packet.encode(out)),
            Err(error) => self.report_loss(to, &error),
        }
    }

    pub(crate) fn respond(&mut self, Client(token): Client, response: &Response) {
        self.queue(token, TEXT, |out| out.extend(response.to_string().bytes()));
    }

    /// Sends what is queued, and waits for up to `timeout`. Returns everything that has arrived.
    pub(crate) fn wait(&mut self, timeout: Option<Duration>) -> Result<Vec<Incoming>> {
        for token in mem::take(&mut self.unflushed) {
            self.flush(token).unwrap_or_else(|error| self.close(token, &error));
        }

        let timeout = if self.incoming.is_empty() { timeout } else { Some(Duration::ZERO) };
        match self.poll.poll(&mut self.events, timeout) {
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error.into()),
            _ => {}
        }

        for token in self.events.iter().map(mio::event::Event::token).collect::<Vec<_>>() {
            match token {
                WAKER => {}
                LISTENER => self.accept()?,
                _ => {
                    let result = self.receive(token).and_then(|()| self.flush(token));
                    result.unwrap_or_else(|error| self.close(token, &error));
                }
            }
        }
        Ok(mem::take(&mut self.incoming))
    }

    // ---- connections ----

    fn dial(&mut self, peer: NodeId) -> io::Result<Token> {
        if let Some(token) = self.dialed.get(&peer) {
            return Ok(*token);
        }

        let address = self.addresses.get(&peer).ok_or(ErrorKind::AddrNotAvailable)?;
        let token = self.add(TcpStream::connect(*address)?)?;
        self.dialed.insert(peer, token);
        Ok(token)
    }

    fn accept(&mut self) -> io::Result<()> {
        while let Ok((stream, _)) = self.listener.accept() {
            self.add(stream)?;
        }
        Ok(())
    }

    fn add(&mut self, mut stream: TcpStream) -> io::Result<Token> {
        self.last_token.0 += 1;
        let token = self.last_token;

        // This fails only if the connection has already been reset, which the first read reports.
        let _reset = stream.set_nodelay(true);
        self.poll.registry().register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        self.connections.insert(token, Connection { stream, received: BytesMut::new(), unsent: Vec::new() });
        Ok(token)
    }

    fn close(&mut self, token: Token, error: &io::Error) {
        self.connections.remove(&token);
        if let Some(peer) = self.dialed.iter().find_map(|(peer, dialed)| (*dialed == token).then_some(*peer))
        {
            self.dialed.remove(&peer);
            self.report_loss(peer, error);
        }
    }

    /// A refused connection means that the peer's process has ended, which makes failover fast.
    fn report_loss(&mut self, peer: NodeId, error: &io::Error) {
        self.incoming.push(Incoming::Peer(match error.kind() {
            ErrorKind::ConnectionRefused => Input::ConnectionRefused { peer },
            _ => Input::Disconnected { peer },
        }));
    }

    // ---- frames ----

    fn queue(&mut self, token: Token, kind: u8, encode: impl FnOnce(&mut Vec<u8>)) {
        let Some(connection) = self.connections.get_mut(&token) else { return };
        if connection.unsent.len() > MAX_UNSENT {
            return self.close(token, &ErrorKind::TimedOut.into());
        }

        // Anything older is waiting for the socket to become writable.
        if connection.unsent.is_empty() {
            self.unflushed.push(token);
        }
        write_frame(&mut connection.unsent, kind, encode);
    }

    fn flush(&mut self, token: Token) -> io::Result<()> {
        let Some(Connection { stream, unsent, .. }) = self.connections.get_mut(&token) else { return Ok(()) };
        while !unsent.is_empty()
            && let Some(written) = unless_blocked(stream.write(unsent))?
        {
            unsent.drain(..written);
        }
        Ok(())
    }

    fn receive(&mut self, token: Token) -> io::Result<()> {
        while let Some(connection) = self.connections.get_mut(&token)
            && let Some(len) = unless_blocked(connection.stream.read(&mut self.scratch))?
        {
            if len == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            connection.received.extend_from_slice(&self.scratch[..len]);

            let frames: Vec<_> = std::iter::from_fn(|| take_frame(&mut connection.received).transpose())
                .collect::<io::Result<_>>()?;
            frames.iter().try_for_each(|frame| self.dispatch(token, frame))?;
        }
        Ok(())
    }

    fn dispatch(&mut self, token: Token, frame: &[u8]) -> io::Result<()> {
        match frame {
            [PACKET, bytes @ ..] => {
                let packet = Packet::decode(bytes).map_err(io::Error::other)?;
                self.incoming.push(Incoming::Peer(Input::Receive(packet)));
            }
            [TEXT, line @ ..] => match Request::parse(&String::from_utf8_lossy(line)) {
                Ok(request) => self.incoming.push(Incoming::Request(Client(token), request)),
                Err(error) => self.respond(Client(token), &Response::Failed(error.to_string())),
            },
            _ => return Err(ErrorKind::InvalidData.into()),
        }
        Ok(())
    }
}

pub(crate) fn write_frame(out: &mut Vec<u8>, kind: u8, encode: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend([0, 0, 0, 0, kind]);
    encode(out);

    let len = u32::try_from(out.len() - start - 4).expect("no frame has 4 GiB");
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
}

/// Takes the first frame from `received`, if it is complete.
pub(crate) fn take_frame(received: &mut BytesMut) -> io::Result<Option<BytesMut>> {
    let Some(len) = received.first_chunk().map(|len| u32::from_le_bytes(*len) as usize) else {
        return Ok(None);
    };
    if len > 1 + Packet::MAX_BYTES {
        return Err(ErrorKind::InvalidData.into());
    }
    if received.len() < 4 + len {
        return Ok(None);
    }

    received.advance(4);
    Ok(Some(received.split_to(len)))
}

/// Returns `None` if the socket is not ready, or still connecting.
fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::NotConnected) => Ok(None),
        result => result.map(Some),
    }
}
