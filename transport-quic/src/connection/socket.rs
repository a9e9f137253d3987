//! Sets up the UDP socket and the QUIC endpoint, with stateless resets that work across restarts.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use quinn::{
    AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, Runtime as _,
    ServerConfig, TokioRuntime,
};
use ring::{
    hmac,
    rand::{SecureRandom as _, SystemRandom},
};
use socket2::{Domain, Protocol, Socket, Type};
use tracing::debug;

use crate::{pki::keys::Keys, tls::DATAGRAM};

/// Binds `listen` and starts to serve it. Must be called within a tokio runtime.
pub(crate) fn open(
    listen: SocketAddr,
    buffer: usize,
    keys: &Keys,
    server: ServerConfig,
) -> io::Result<(Endpoint, Arc<dyn AsyncUdpSocket>)> {
    let socket = TokioRuntime.wrap_udp_socket(bind(listen, buffer)?)?;
    let (config, runtime) = (endpoint_config(keys), Arc::new(TokioRuntime));
    Ok((Endpoint::new_with_abstract_socket(config, Some(server), socket.clone(), runtime)?, socket))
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
