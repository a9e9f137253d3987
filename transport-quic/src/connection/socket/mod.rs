//! Sets up UDP sockets and their QUIC endpoints, with stateless resets that work across restarts.

#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux reports bounces"))]
pub(crate) mod bounces;
#[cfg(target_os = "linux")]
mod linux;

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use quinn::{
    AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, ServerConfig, TokioRuntime,
};
use ring::{
    hmac,
    rand::{SecureRandom as _, SystemRandom},
};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tracing::{debug, warn};

use self::bounces::Bounces;
use crate::{pki::keys::Keys, tls::DATAGRAM};

/// Opens the sockets of one node: its listen port, and temporary ports to dial from.
pub(crate) struct Sockets {
    /// The listen address, with the assigned port.
    pub(crate) local: SocketAddr,
    /// The smaller of the two buffers that the operating system granted to the listen port.
    pub(crate) buffer: usize,
    pub(crate) bounces: Arc<Bounces>,
    config: EndpointConfig,
}

impl Sockets {
    /// Binds `listen` and starts to serve it. Must be called within a tokio runtime.
    pub(crate) fn listen(
        listen: SocketAddr,
        wanted: usize,
        keys: &Keys,
        server: ServerConfig,
    ) -> io::Result<(Self, Endpoint, Arc<dyn AsyncUdpSocket>)> {
        let socket = bind(listen, wanted)?;
        let (local, buffer) = (socket.local_addr()?, granted_buffer(&socket)?);
        if buffer < wanted {
            warn!(
                address = %local,
                "the UDP buffers have {buffer} bytes instead of {wanted}, so bursts can lose packets; {}",
                buffer_advice(wanted)
            );
        }
        let sockets = Self { local, buffer, bounces: Arc::default(), config: endpoint_config(keys) };
        let (endpoint, socket) = sockets.serve(socket, Some(server))?;
        Ok((sockets, endpoint, socket))
    }

    /// Opens an endpoint that dials from an unused port, and closes with its last connection.
    ///
    /// A NAT or firewall tracks UDP flows by their addresses and ports. Each retry from the listen port refreshes the
    /// same entry, so a stale one would swallow the packets forever.
    pub(crate) fn fresh_port(&self) -> io::Result<Endpoint> {
        let mut any_port = self.local;
        any_port.set_port(0);
        Ok(self.serve(bind(any_port, self.buffer)?, None)?.0)
    }

    fn serve(
        &self,
        socket: UdpSocket,
        server: Option<ServerConfig>,
    ) -> io::Result<(Endpoint, Arc<dyn AsyncUdpSocket>)> {
        #[cfg(target_os = "linux")]
        let socket = linux::wrap(socket, self.bounces.clone(), server.is_some())?;
        #[cfg(not(target_os = "linux"))]
        let socket = quinn::Runtime::wrap_udp_socket(&TokioRuntime, socket)?;
        let (config, runtime) = (self.config.clone(), Arc::new(TokioRuntime));
        Ok((Endpoint::new_with_abstract_socket(config, server, socket.clone(), runtime)?, socket))
    }
}

fn granted_buffer(socket: &UdpSocket) -> io::Result<usize> {
    let socket = SockRef::from(socket);
    let reported = socket.recv_buffer_size()?.min(socket.send_buffer_size()?);
    // Linux doubles the size to allow for its own overhead.
    Ok(if cfg!(target_os = "linux") { reported / 2 } else { reported })
}

fn buffer_advice(wanted: usize) -> String {
    if cfg!(target_os = "linux") {
        format!(
            "on the host, run `sysctl -w net.core.rmem_max={wanted} net.core.wmem_max={wanted}` and restart"
        )
    } else {
        "raise the system's limit on socket buffers and restart".into()
    }
}

fn bind(listen: SocketAddr, buffer: usize) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, Some(Protocol::UDP))?;
    if listen.is_ipv6() && listen.ip().is_unspecified() {
        // Request dual-stack regardless of the system default, and fall back to IPv6 only.
        let _best_effort = socket.set_only_v6(false);
    }
    size_buffers(&socket, buffer);
    socket.bind(&listen.into())?;
    Ok(socket.into())
}

/// Enlarges the socket buffers: one loopback burst overruns Linux's default of 208 KiB. Linux caps an
/// excessive request; other systems reject it, so retry with less.
fn size_buffers(socket: &Socket, wanted: usize) {
    const ENOUGH: usize = 128 << 10;
    let request = |set: &dyn Fn(usize) -> io::Result<()>| {
        let mut size = wanted;
        while let Err(err) = set(size) {
            debug!("can't set the UDP buffer size to {size} bytes: {err}");
            size /= 2;
            if size < ENOUGH {
                break;
            }
        }
    };
    request(&|size| socket.set_recv_buffer_size(size));
    request(&|size| socket.set_send_buffer_size(size));
}

/// Derives the reset key from the private key, so that a restarted node can reset old connections immediately
/// (RFC 9000, 10.3). The peer would otherwise wait for a timeout.
fn endpoint_config(keys: &Keys) -> EndpointConfig {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, keys.key.secret_der());
    let derived = hmac::sign(&secret, b"quorate stateless reset");
    let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())));
    // This cannot fail, because the size is above 1,200.
    let _valid = config.max_udp_payload_size(DATAGRAM);
    config.cid_generator(|| Box::new(RandomIds(SystemRandom::new())));
    config
}

/// Generates purely random connection ids. quinn's default ids are recognized only by the process that made
/// them, and packets with other ids are ignored, so no reset would be sent after a restart.
struct RandomIds(SystemRandom);

impl RandomIds {
    const LEN: usize = 8;
}

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; Self::LEN];
        self.0.fill(&mut id).expect("the system has given randomness to the TLS keys before");
        ConnectionId::new(&id)
    }

    fn cid_len(&self) -> usize {
        Self::LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
