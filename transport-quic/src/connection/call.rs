//! Calls by address: one request and one response on a connection of their own.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use quinn::{
    ClientConfig, Connection, ConnectionError, Endpoint, ReadToEndError, RecvStream, SendStream,
    TransportErrorCode,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    config::address::{Lookups, PeerAddress, Resolver, reachable},
    connection::revalidate,
    listener::{Handler, Listener},
    protocol::{
        code::{Cause, Code, alert, quoted},
        version::{CALL_PROTOCOL, NO_PROTOCOL},
    },
};

/// The size limit of a request or response.
const MAX_BYTES: usize = 64 << 10;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a call waits for an answer at the listen port before it also dials from a fresh one.
const FRESH_PORT_DELAY: Duration = Duration::from_millis(500);

/// The pause before redialling a node that has too many handshakes in progress.
const CROWDED_PAUSE: Duration = Duration::from_millis(25);

/// TLS requires a server name, but calls do not use it.
const SERVER_NAME: &str = "call.quorate.internal";

/// The error returned by [`PeerPort::call`](crate::PeerPort::call).
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No node answers at the address, or the node is busy or has no handler yet. The request was not
    /// processed.
    #[error("{why}")]
    Unreachable {
        /// The address and the cause.
        why: String,
    },
    /// One side rejected the other's certificate, usually because the secrets or authorities differ.
    #[error("{why}")]
    Untrusted {
        /// The address, the cause and the remedy.
        why: String,
    },
    /// The call failed for another reason. The request may have been processed.
    #[error("{why}")]
    Failed {
        /// The address and the cause.
        why: String,
    },
}

pub(crate) async fn call(
    listener: Arc<Listener>,
    address: PeerAddress,
    request: Bytes,
) -> Result<Bytes, CallError> {
    let closed = failed(&address, "this node's port is closed");
    // A task owns the connection, so that a future that is no longer polled cannot keep the socket open.
    let exchange =
        listener.stop.clone().run_until_cancelled_owned(exchange(listener.clone(), address, request));
    let task = AbortOnDropHandle::new(listener.tasks.spawn_on(exchange, &listener.runtime));
    task.await.ok().flatten().unwrap_or(Err(closed))
}

async fn exchange(listener: Arc<Listener>, address: PeerAddress, request: Bytes) -> Result<Bytes, CallError> {
    if request.len() > MAX_BYTES {
        return Err(failed(&address, &too_long("request", request.len())));
    }
    let connection = connect(&listener, &address).await?;
    let response = async {
        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        write(&mut send, &request).await?;
        read(&mut recv).await.ok()
    };
    tokio::select! {
        response = response => response.ok_or_else(|| match connection.close_reason() {
            Some(err) => classify(&listener, &address, &err),
            None => failed(&address, "the node sent no valid response"),
        }),
        why = revalidate::distrusted(&listener, &connection, true) => {
            Err(CallError::Untrusted { why: format!("this node no longer trusts {address}: {why}") })
        }
    }
}

/// Dials all socket addresses of `address` at once and returns the first connection.
async fn connect(listener: &Listener, address: &PeerAddress) -> Result<Connection, CallError> {
    let found = Lookups::default().resolve(address, &Resolver::default(), LOOKUP_TIMEOUT).await;
    let found = found.map_err(|err| unreachable(address, &err.to_string()))?;
    let candidates = reachable(found, listener.sockets.local);
    if candidates.is_empty() {
        let why = format!("it has no address of the same IP version as {}", listener.sockets.local);
        return Err(unreachable(address, &why));
    }
    let endpoint =
        listener.endpoint().clone().ok_or_else(|| failed(address, "this node's port is closed"))?;
    let config = listener.tls().client(address, vec![CALL_PROTOCOL.to_vec()]);
    let config = config.map_err(|err| failed(address, &err.to_string()))?;
    let (endpoint, config) = (&endpoint, &config);
    let attempt = |to| async move {
        tokio::select! {
            dialled = dial(listener, endpoint, config, address, to) => dialled,
            Some(connection) = dial_from_fresh_port(listener, config, address, to) => Ok(connection),
        }
    };
    let mut attempts: FuturesUnordered<_> = candidates.into_iter().map(attempt).collect();
    let until = Instant::now() + CONNECT_TIMEOUT;
    let mut error = unreachable(address, "no answer; check that the node runs and that UDP is not blocked");
    while let Ok(Some(attempt)) = timeout_at(until, attempts.next()).await {
        match attempt {
            Ok(connection) => return Ok(connection),
            Err(_) if matches!(error, CallError::Untrusted { .. }) => {}
            Err(err) => error = err,
        }
    }
    Err(error)
}

async fn dial_from_fresh_port(
    listener: &Listener,
    config: &ClientConfig,
    address: &PeerAddress,
    to: SocketAddr,
) -> Option<Connection> {
    sleep(FRESH_PORT_DELAY).await;
    dial(listener, &listener.sockets.fresh_port().ok()?, config, address, to).await.ok()
}

async fn dial(
    listener: &Listener,
    endpoint: &Endpoint,
    config: &ClientConfig,
    address: &PeerAddress,
    to: SocketAddr,
) -> Result<Connection, CallError> {
    loop {
        let connecting = endpoint.connect_with(config.clone(), to, SERVER_NAME);
        match connecting.map_err(|err| unreachable(address, &err.to_string()))?.await {
            Ok(connection) => return Ok(connection),
            Err(ConnectionError::ConnectionClosed(close))
                if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
            {
                sleep(CROWDED_PAUSE).await;
            }
            Err(err) if Cause::of(&err) == Cause::Nobody => {
                return Err(unreachable(address, &listener.explain(&err)));
            }
            Err(err) => return Err(classify(listener, address, &err)),
        }
    }
}

fn classify(listener: &Listener, address: &PeerAddress, err: &ConnectionError) -> CallError {
    let untrusted = |why: &str| CallError::Untrusted {
        why: match Cause::of(err) {
            Cause::Us => format!("this node does not trust {address}: {why}"),
            Cause::Peer | Cause::Nobody => format!("{address} does not trust this node: {why}"),
        },
    };
    match (alert(err), err) {
        (Some(NO_PROTOCOL), _) => {
            failed(address, "the node does not answer calls, because it uses per-node certificates")
        }
        (Some(_), _) => untrusted(&listener.explain(err)),
        (None, ConnectionError::ApplicationClosed(close)) => match Code::from_number(close.error_code) {
            Some(Code::Busy) => unreachable(address, &quoted(&close.reason)),
            Some(Code::Certificate) => untrusted(&quoted(&close.reason)),
            _ if close.reason.is_empty() => failed(address, "the node abandoned the call"),
            _ => failed(address, &quoted(&close.reason)),
        },
        (None, _) => failed(address, &listener.explain(err)),
    }
}

fn unreachable(address: &PeerAddress, why: &str) -> CallError {
    CallError::Unreachable { why: format!("can't reach {address}: {why}") }
}

fn failed(address: &PeerAddress, why: &str) -> CallError {
    CallError::Failed { why: format!("the call to {address} failed: {why}") }
}

fn too_long(what: &str, length: usize) -> String {
    format!("the {what} has {length} bytes, and the limit is {MAX_BYTES}")
}

/// Answers the call on an accepted connection.
pub(crate) async fn serve(listener: &Listener, connection: &Connection) {
    let Some(handler) = listener.handler() else {
        return connection.close(Code::Busy.number(), b"the node does not answer calls yet");
    };
    let Ok(_permit) = listener.calls.try_acquire() else {
        return connection.close(Code::Busy.number(), b"the node is answering too many calls");
    };
    let max_wait = listener.limits.forward_timeout;
    // Let the handler finish short work even if the caller is gone, but do not let it keep the permit.
    let abandoned = async {
        connection.closed().await;
        sleep(max_wait).await;
    };
    let (code, why) = tokio::select! {
        // Trust is checked first, because it may have changed since the handshake.
        biased;
        () = listener.stop.cancelled() => return,
        why = revalidate::distrusted(listener, connection, false) => (Code::Certificate, why),
        () = abandoned => return,
        answered = answer(connection, handler, max_wait) => match answered {
            Ok(()) => return,
            Err(why) => (Code::Frame, why),
        },
    };
    connection.close(code.number(), why.as_bytes());
}

async fn answer(connection: &Connection, handler: Handler, max_wait: Duration) -> Result<(), String> {
    let request = async {
        let (send, mut recv) = connection.accept_bi().await.map_err(|err| err.to_string())?;
        Ok::<_, String>((send, read(&mut recv).await?))
    };
    let (mut send, request) = timeout(max_wait, request).await.map_err(|_| "the request timed out")??;
    let response = handler(request).await;
    if response.len() > MAX_BYTES {
        // Close before `send` is dropped, so that the caller sees the reason instead of an empty stream.
        connection.close(Code::Frame.number(), too_long("response", response.len()).as_bytes());
        return Ok(());
    }
    // Closing discards undelivered data, so leave it to the caller.
    let delivered = async {
        write(&mut send, &response).await?;
        Some(connection.closed().await)
    };
    timeout(max_wait, delivered).await.map(drop).map_err(|_| "the response timed out".into())
}

/// Writes a message after its length. A dropped stream ends cleanly, so only the length reveals truncation.
async fn write(stream: &mut SendStream, message: &[u8]) -> Option<()> {
    let length = u32::try_from(message.len()).ok()?;
    stream.write_all(&[&length.to_le_bytes(), message].concat()).await.ok()?;
    stream.finish().ok()
}

async fn read(stream: &mut RecvStream) -> Result<Bytes, String> {
    const PREFIX: usize = size_of::<u32>();
    let bytes = stream.read_to_end(PREFIX + MAX_BYTES).await.map_err(|err| match err {
        ReadToEndError::TooLong => format!("the message is longer than {MAX_BYTES} bytes"),
        ReadToEndError::Read(err) => err.to_string(),
    })?;
    match bytes.split_first_chunk() {
        Some((length, message)) if u32::from_le_bytes(*length) as usize == message.len() => {
            Ok(Bytes::from(bytes).slice(PREFIX..))
        }
        _ => Err("the message does not have its declared length".into()),
    }
}
