//! TCP with one thread per connection. A frame is a little-endian `u32` length and that many bytes, and a
//! request starts with its kind.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::mpsc::{Sender, SyncSender, channel, sync_channel},
    thread,
    time::Duration,
};

use bytes::{Buf, Bytes};
use quorate_core::{Message, NodeId, wire};
use quorate_storage_redb::RedbSnapshots;

use crate::{Result, node::Event, snapshots};

/// The sender's id and its greeting. The response is the receiver's greeting. Peers start each connection with this.
const HELLO: u8 = 4;
/// A Raft message. It has no response.
const MESSAGE: u8 = 0;
/// The offer of a [snapshot transfer](snapshots::send).
pub(crate) const SNAPSHOT: u8 = 1;
/// A session command. The response is a session reply.
pub(crate) const PROPOSE: u8 = 2;
/// The response is the total.
pub(crate) const READ: u8 = 3;

const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn connect(address: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    configure(&stream)?;
    Ok(stream)
}

fn configure(stream: &TcpStream) -> Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream.set_write_timeout(Some(TIMEOUT))?)
}

pub(crate) fn write_frame(stream: &mut TcpStream, parts: &[&[u8]]) -> Result<()> {
    let body = parts.concat();
    Ok(stream.write_all(&[&u32::try_from(body.len())?.to_le_bytes()[..], &body].concat())?)
}

pub(crate) fn read_frame(stream: &mut TcpStream) -> Result<Bytes> {
    let mut len = [0; 4];
    stream.read_exact(&mut len)?;
    let len = usize::try_from(u32::from_le_bytes(len))?;
    if len > wire::MAX_FRAME {
        return Err(format!("a frame of {len} bytes is too large").into());
    }
    let mut body = vec![0; len];
    stream.read_exact(&mut body)?;
    Ok(body.into())
}

/// What a thread needs to connect to one peer.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) events: SyncSender<Event>,
}

impl Dialer {
    /// Connects, and exchanges greetings. Fails if either node has lost state.
    pub(crate) fn connect(&self) -> Result<TcpStream> {
        let mut stream = connect(self.address)?;
        let greeting = ask(&self.events, |reply| Event::Greet(self.to, reply))?;
        write_frame(&mut stream, &[&[HELLO], &self.from.0.to_le_bytes(), &greeting])?;
        let theirs = read_frame(&mut stream)?;
        ask(&self.events, |reply| Event::Admit(self.to, theirs, reply))?;
        Ok(stream)
    }

    /// Starts a thread that sends messages. It drops those that it cannot send, as Raft allows.
    pub(crate) fn spawn_sender(self) -> SyncSender<Message> {
        let (queue, messages) = sync_channel::<Message>(256);
        thread::spawn(move || {
            let mut connection = None;
            for message in messages {
                let message = wire::encode(&message).into_bytes();
                connection = connection.or_else(|| self.connect().ok()).and_then(|mut stream| {
                    write_frame(&mut stream, &[&[MESSAGE], &message]).ok()?;
                    Some(stream)
                });
            }
        });
        queue
    }
}

/// Starts a thread that accepts connections from peers and clients.
pub(crate) fn listen(address: SocketAddr, events: SyncSender<Event>, store: RedbSnapshots) -> Result<()> {
    let listener =
        TcpListener::bind(address).map_err(|error| format!("cannot listen on {address}: {error}"))?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let (events, store) = (events.clone(), store.clone());
            // An error only closes the connection. Peers reconnect, and clients try another node.
            thread::spawn(move || serve(stream, &events, &store));
        }
    });
    Ok(())
}

fn serve(mut stream: TcpStream, events: &SyncSender<Event>, store: &RedbSnapshots) -> Result<()> {
    configure(&stream)?;
    let mut peer = None;
    loop {
        let mut frame = read_frame(&mut stream)?;
        match (frame.try_get_u8()?, peer) {
            (HELLO, None) => {
                let from = NodeId(frame.try_get_u64_le()?);
                // Even a peer that is refused gets the greeting, from which it learns why.
                write_frame(&mut stream, &[&ask(events, |reply| Event::Greet(from, reply))?])?;
                ask(events, |reply| Event::Admit(from, frame, reply))?;
                peer = Some(from);
            }
            (MESSAGE, Some(from)) => events.send(Event::Message(from, wire::decode(&frame)?))?,
            (SNAPSHOT, Some(from)) => {
                let message = snapshots::receive(store, frame, &mut stream)
                    .inspect_err(|error| eprintln!("cannot receive a snapshot from node {from}: {error}"))?;
                events.send(Event::Message(from, message))?;
                write_frame(&mut stream, &[])?;
            }
            (PROPOSE, _) => write_frame(&mut stream, &[&ask(events, |reply| Event::Propose(frame, reply))?])?,
            (READ, _) => write_frame(&mut stream, &[&ask(events, Event::Read)?])?,
            (kind, _) => return Err(format!("unexpected request kind {kind}").into()),
        }
    }
}

/// Passes a request to the event loop and waits for the reply.
fn ask(events: &SyncSender<Event>, request: impl FnOnce(Sender<Bytes>) -> Event) -> Result<Bytes> {
    let (reply, replied) = channel();
    events.send(request(reply))?;
    Ok(replied.recv_timeout(TIMEOUT)?)
}
