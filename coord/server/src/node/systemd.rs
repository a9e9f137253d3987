//! Readiness notification for systemd's `Type=notify`, as described in sd_notify(3).

use std::{
    convert::Infallible,
    env,
    ffi::OsStr,
    io,
    os::unix::net::{SocketAddr, UnixDatagram},
    time::Duration,
};

use tokio::time::sleep;
use tracing::warn;

const EXTEND_EVERY: Duration = Duration::from_secs(3);

/// Sends `state`, such as `READY=1`, if a service manager has asked for it.
pub(super) fn notify(state: &str) {
    let Some(socket) = env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) else { return };
    if let Err(error) = send(&socket, state) {
        warn!(%error, socket = %socket.display(), "can't send {state} to the service manager");
    }
}

/// Keeps the service manager from timing out the start, for as long as this is polled. A node may wait for its peers
/// or catch up for any length of time, and restarting it would not help.
pub(super) async fn extend_timeout() -> Infallible {
    loop {
        sleep(EXTEND_EVERY).await;
        notify("EXTEND_TIMEOUT_USEC=60000000");
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<usize> {
    let address = match socket.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name),
        _ => SocketAddr::from_pathname(socket),
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_nonblocking(true)?;
    sender.send_to_addr(state.as_bytes(), &address?)
}
