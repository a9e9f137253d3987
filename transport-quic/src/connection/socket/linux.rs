//! A UDP socket for quinn that also reads ICMP errors, which Linux queues for a socket with `IP_RECVERR`.

use std::{
    fmt,
    io::{self, IoSliceMut},
    net::{SocketAddr, SocketAddrV4, SocketAddrV6},
    os::fd::AsRawFd as _,
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::socket::{ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt, sockopt},
};
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit, UdpSocketState},
};
use quorate_runtime_tokio::BoxFuture;
use tokio::{
    io::Interest,
    net::UdpSocket,
    time::{Sleep, sleep},
};

use super::bounces::{Bounces, QUOTED};

/// The pause when the send buffer is full. After an ICMP error, tokio reports the socket as writable forever, so
/// waiting for that would spin.
const FULL_PAUSE: Duration = Duration::from_millis(1);

/// Prepares `socket` for quinn. Without `coalesce` (GRO), quinn allocates far smaller receive buffers for it.
pub(super) fn wrap(
    socket: std::net::UdpSocket,
    bounces: Arc<Bounces>,
    coalesce: bool,
) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    let state = UdpSocketState::new((&socket).into())?;
    let coalesces = coalesce || setsockopt(&socket, sockopt::UdpGroSegment, &false).is_err();
    // A dual-stack socket needs both options. Where they are not supported, only probes find a closed port.
    let _best_effort = setsockopt(&socket, sockopt::Ipv4RecvErr, &true);
    let _best_effort = setsockopt(&socket, sockopt::Ipv6RecvErr, &true);
    let io = Arc::new(UdpSocket::from_std(socket)?);
    let errors = Mutex::new(Box::pin(read_errors(io.clone(), bounces.clone())) as BoxFuture<()>);
    Ok(Arc::new(Socket { io, state, coalesces, bounces, errors, full: AtomicBool::new(false) }))
}

struct Socket {
    io: Arc<UdpSocket>,
    state: UdpSocketState,
    coalesces: bool,
    bounces: Arc<Bounces>,
    /// Polled by the receiver. A task of its own would keep the port bound after the socket is dropped.
    errors: Mutex<BoxFuture<()>>,
    /// Whether a send has found the buffer full.
    full: AtomicBool,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller { socket: self, pause: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.bounces.sending(transmit.destination, transmit.contents);
        let sent = match self.state.try_send((&*self.io).into(), transmit) {
            // An ICMP error also fails the next send, whatever its destination. `send` logs and drops other errors.
            Err(err) if err.kind() != io::ErrorKind::WouldBlock => {
                self.state.send((&*self.io).into(), transmit)
            }
            sent => sent,
        };
        sent.inspect_err(|_would_block| self.full.store(true, Relaxed))
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let _never_ready = self.errors.lock().unwrap_or_else(PoisonError::into_inner).as_mut().poll(context);
        loop {
            ready!(self.io.poll_recv_ready(context))?;
            // An ICMP error can also fail one receive.
            let receive = || self.state.recv((&*self.io).into(), buffers, meta);
            if let Ok(count) = self.io.try_io(Interest::READABLE, receive) {
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        if self.coalesces { self.state.gro_segments() } else { 1 }
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.io.fmt(f)
    }
}

/// Delays a connection's next send while the buffer is full.
#[derive(Debug)]
struct Poller {
    socket: Arc<Socket>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl UdpPoller for Poller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.pause.is_none() && self.socket.full.swap(false, Relaxed) {
            self.pause = Some(Box::pin(sleep(FULL_PAUSE)));
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(context));
        }
        self.pause = None;
        Poll::Ready(Ok(()))
    }
}

/// Empties the error queue, which shares its space with incoming datagrams. Never completes.
async fn read_errors(io: Arc<UdpSocket>, bounces: Arc<Bounces>) {
    while io.async_io(Interest::ERROR, || read_error(&io, &bounces)).await.is_ok() {}
    // The runtime is shutting down.
    std::future::pending::<()>().await;
}

fn read_error(io: &UdpSocket, bounces: &Bounces) -> io::Result<()> {
    let (mut quoted, mut control) = ([0; QUOTED], vec![0; 512]);
    let mut buffers = [IoSliceMut::new(&mut quoted)];
    let flags = MsgFlags::MSG_ERRQUEUE | MsgFlags::MSG_DONTWAIT;
    let error = recvmsg::<SockaddrStorage>(io.as_raw_fd(), &mut buffers, Some(&mut control), flags)?;
    let is_port_closed = error.cmsgs().into_iter().flatten().any(|message| match message {
        ControlMessageOwned::Ipv4RecvErr(details, _) | ControlMessageOwned::Ipv6RecvErr(details, _) => {
            details.ee_errno == Errno::ECONNREFUSED as u32
        }
        _ => false,
    });
    let to = error.address.as_ref().and_then(socket_address);
    if let Some(to) = to.filter(|_| is_port_closed && error.bytes >= QUOTED) {
        bounces.bounced(to, &quoted);
    }
    Ok(())
}

fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| SocketAddrV4::from(*v4).into());
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| SocketAddrV6::from(*v6).into()))
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::timeout;

    use super::*;

    const PACKET: &[u8] = b"\x40abcdefgh and more";
    const PATIENCE: Duration = Duration::from_secs(60);

    fn bind(address: &str) -> std::net::UdpSocket {
        std::net::UdpSocket::bind(address).unwrap()
    }

    #[tokio::test]
    async fn a_bounce_is_reported_and_costs_no_other_packet() {
        let bounces = Arc::new(Bounces::default());
        let socket = wrap(bind("127.0.0.1:0"), bounces.clone(), true).unwrap();
        let alive = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let closed = bind("127.0.0.1:0").local_addr().unwrap();
        let bounced = bounces.watch(closed);
        for destination in [closed, alive.local_addr().unwrap()] {
            let transmit =
                Transmit { destination, ecn: None, contents: PACKET, segment_size: None, src_ip: None };
            socket.try_send(&transmit).unwrap();
        }
        let mut buffer = [0; 64];
        assert_eq!(timeout(PATIENCE, alive.recv(&mut buffer)).await.unwrap().unwrap(), PACKET.len());

        let (mut buffers, mut meta) = ([IoSliceMut::new(&mut buffer)], [RecvMeta::default()]);
        tokio::select! {
            received = poll_fn(|context| socket.poll_recv(context, &mut buffers, &mut meta)) => panic!("{received:?}"),
            reported = timeout(PATIENCE, bounced.notified()) => reported.unwrap(),
        }
    }
}
