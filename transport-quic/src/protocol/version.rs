//! Transport version negotiation. Nodes use the newest common version, chosen by ALPN so that TLS prevents
//! downgrade attacks.

use std::time::Duration;

use quinn::{Connection, ConnectionError, crypto::rustls::HandshakeData};
use quorate_core::NodeId;
use tokio::time::timeout;

use crate::{
    pki::advice::explain,
    protocol::{
        code::{Code, alert, quoted},
        framing::MAGIC,
    },
};

/// The newest supported transport version.
pub const VERSION: u8 = 6;

/// The supported versions, newest first. A release that can run beside the previous one also lists that one's.
const KNOWN: &[u8] = &[VERSION];

/// The ALPN protocol of nodes without a common version, which connect only to report the mismatch.
const NONE_IN_COMMON: &[u8] = b"quorate/none";

/// What to do about such a mismatch.
const ADVICE: &str =
    "These releases cannot run beside each other: stop all nodes of the older one, and upgrade them";

/// The ALPN protocol of calls by address, which are versioned separately.
pub(crate) const CALL_PROTOCOL: &[u8] = b"quorate-call/1";

/// The TLS alert for no common ALPN protocol (RFC 9001, 8.1).
pub(crate) const NO_PROTOCOL: u8 = 120;

/// Returns the negotiated ALPN protocol.
pub(crate) fn negotiated(connection: &Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

/// Returns the ALPN protocols to offer and accept, in order of preference.
pub(crate) fn protocols() -> Vec<Vec<u8>> {
    KNOWN.iter().map(|&version| protocol(version)).chain([NONE_IN_COMMON.to_vec()]).collect()
}

/// Returns the negotiated version, or `None` if there is no common one.
pub(crate) fn agreed(connection: &Connection) -> Option<u8> {
    let agreed = negotiated(connection)?;
    KNOWN.iter().copied().find(|&version| protocol(version) == agreed)
}

/// Describes a failed handshake, adding an explanation where the TLS error is unclear.
pub(crate) fn hint(err: &ConnectionError) -> String {
    let no_protocol = alert(err) == Some(NO_PROTOCOL);
    let err = explain(err);
    if no_protocol {
        format!("the peer supports none of the transport versions {KNOWN:?} that this node knows: {err}")
    } else {
        err
    }
}

/// Handles a version mismatch on the dialling side: sends this node's versions and returns the peer's reason.
pub(crate) async fn report_mismatch(connection: &Connection, max_wait: Duration) -> String {
    let reason = async {
        let mut stream = connection.open_uni().await.ok()?;
        stream.write_all(&[&MAGIC[..], KNOWN].concat()).await.ok()?;
        stream.finish().ok()?;
        match connection.closed().await {
            ConnectionError::ApplicationClosed(close) => Some(quoted(&close.reason)),
            _ => None,
        }
    };
    let reason = timeout(max_wait, reason).await.ok().flatten();
    connection.close(Code::Version.number(), b"no transport version in common");

    let reason =
        reason.unwrap_or_else(|| format!("no transport version in common: this node knows {KNOWN:?}"));
    if reason.contains(ADVICE) { reason } else { format!("{reason}. {ADVICE}") }
}

/// Handles a version mismatch on the accepting side: reads the peer's versions, closes the connection and returns the
/// reason.
pub(crate) async fn refuse(
    connection: &Connection,
    (me, peer): (NodeId, NodeId),
    max_wait: Duration,
) -> String {
    let received = async {
        let mut stream = connection.accept_uni().await.ok()?;
        let bytes = stream.read_to_end(MAGIC.len() + usize::from(u8::MAX)).await.ok()?;
        bytes.strip_prefix(&MAGIC).map(|versions| format!("{versions:?}"))
    };
    let theirs = timeout(max_wait, received).await.ok().flatten().unwrap_or_else(|| "others".into());

    let why = format!(
        "no transport version in common: node {me} knows {KNOWN:?}, node {peer} knows {theirs}. {ADVICE}"
    );
    connection.close(Code::Version.number(), why.as_bytes());
    why
}

/// Returns the ALPN protocol name of a version.
fn protocol(version: u8) -> Vec<u8> {
    format!("quorate/{version}").into_bytes()
}
