//! Runs the node's [`Handshake`] on a new connection, before anything else is read from it.

use std::{error::Error, sync::Arc};

use bytes::Bytes;
use quinn::{ReadToEndError, SendStream};
use quorate_runtime_tokio::Handshake;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::{
    peer::{Link, Peer},
    protocol::{
        code::Code,
        framing::{HELLO, Kind, hello},
    },
    state::Shared,
};

/// The size limit of a greeting, as [`Handshake::greeting`] states it.
const MAX_GREETING: usize = 64 << 10;

type BoxError = Box<dyn Error + Send + Sync>;

/// Exchanges greetings and returns whether the connection may be used. If not, it is closed.
pub(crate) async fn admit(
    shared: &Shared,
    peer: &Peer,
    link: &Link,
    node: Option<Arc<dyn Handshake>>,
) -> bool {
    // A peer that refuses this node closes the connection. Its greeting still has to be checked, because that
    // is how this node learns that it lost state.
    let abandoned = async {
        link.connection.closed().await;
        sleep(shared.limits.dial_timeout).await;
    };
    let mut sent = None;
    let verdict = tokio::select! {
        verdict = exchange(peer, link, node.as_deref(), &mut sent) => verdict,
        () = abandoned => return false,
        () = shared.stop.cancelled() => return false,
    };
    let Err(why) = verdict else { return true };
    if let Some(stream) = sent {
        let _delivered = timeout(shared.limits.dial_timeout, stream.stopped()).await;
    }
    // Closing again would replace the reason for which it was closed.
    if link.connection.close_reason().is_none() {
        debug!(peer = %peer.id, "handshake failed: {why}");
        peer.set_healthy(false);
        // The first sentence is the cause. The node logs the remedy.
        let why = why.to_string();
        link.connection.close(Code::State.number(), why.split(". ").next().unwrap_or_default().as_bytes());
    }
    false
}

async fn exchange(
    peer: &Peer,
    link: &Link,
    node: Option<&dyn Handshake>,
    sent: &mut Option<SendStream>,
) -> Result<(), BoxError> {
    let node = node.ok_or("this node has stopped")?;
    *sent = send(link, node.greeting(peer.id).await?).await;
    node.admit(peer.id, receive(link).await?).await
}

async fn send(link: &Link, greeting: Bytes) -> Option<SendStream> {
    let mut stream = link.connection.open_uni().await.ok()?;
    stream.write_all(&[&hello(link.version, Kind::Greeting)[..], &greeting].concat()).await.ok()?;
    stream.finish().ok()?;
    Some(stream)
}

async fn receive(link: &Link) -> Result<Bytes, BoxError> {
    let bytes = match link.connection.accept_uni().await?.read_to_end(HELLO + MAX_GREETING).await {
        Err(ReadToEndError::TooLong) => Err(format!("the greeting is longer than {MAX_GREETING} bytes"))?,
        read => read?,
    };
    let greeting = bytes.strip_prefix(&hello(link.version, Kind::Greeting));
    Ok(Bytes::copy_from_slice(greeting.ok_or("the first stream is not a greeting")?))
}
