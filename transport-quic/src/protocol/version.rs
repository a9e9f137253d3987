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
pub const VERSION: u8 = 5;

/// The supported transport versions, oldest first. Version 2 adds bulk streams, version 3 a shared stream for
/// short requests, version 4 a dedicated stream for each long response to one, and version 5 the greeting
/// that detects lost state.
pub const KNOWN_VERSIONS: &[u8] = &[1, 2, 3, 4, 5];

/// The first version with bulk streams.
pub(crate) const BULK_SINCE: u8 = 2;

/// The first version in which short requests share a stream.
pub(crate) const CALLS_SINCE: u8 = 3;

/// The first version in which long responses to short requests get a dedicated stream.
pub(crate) const ANSWERS_SINCE: u8 = 4;

/// The first version in which a connection begins with greetings.
pub(crate) const GREETING_SINCE: u8 = 5;

/// The ALPN protocol of nodes without a common version, which connect only to report the mismatch.
const NONE_IN_COMMON: &[u8] = b"quorate/none";

/// The ALPN protocol of calls by address, which are versioned separately.
pub(crate) const CALL_PROTOCOL: &[u8] = b"quorate-call/1";

/// The TLS alert for no common ALPN protocol (RFC 9001, 8.1).
pub(crate) const NO_PROTOCOL: u8 = 120;

/// Returns the negotiated ALPN protocol.
pub(crate) fn negotiated(connection: &Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

/// The versions enabled on a node: at least one, newest first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Versions(Vec<u8>);

impl Versions {
    /// Returns `None` if the list is empty or includes an unknown version.
    pub(crate) fn new(enabled: &[u8]) -> Option<Self> {
        let known = !enabled.is_empty() && enabled.iter().all(|version| KNOWN_VERSIONS.contains(version));
        let mut versions = enabled.to_vec();
        versions.sort_unstable_by(|a, b| b.cmp(a));
        versions.dedup();
        known.then_some(Self(versions))
    }

    pub(crate) fn all() -> Self {
        Self(KNOWN_VERSIONS.iter().rev().copied().collect())
    }

    /// Returns whether `version` or a later one is enabled.
    pub(crate) fn reaches(&self, version: u8) -> bool {
        self.0.iter().any(|enabled| *enabled >= version)
    }

    /// Returns the ALPN protocols to offer and accept, in order of preference.
    pub(crate) fn protocols(&self) -> Vec<Vec<u8>> {
        self.0.iter().map(|&version| protocol(version)).chain([NONE_IN_COMMON.to_vec()]).collect()
    }

    /// Returns the negotiated version, or `None` if there is no common one.
    pub(crate) fn agreed(&self, connection: &Connection) -> Option<u8> {
        let agreed = negotiated(connection)?;
        self.0.iter().copied().find(|&version| protocol(version) == agreed)
    }

    /// Describes a failed handshake, adding an explanation where the TLS error is unclear.
    pub(crate) fn hint(&self, err: &ConnectionError) -> String {
        // Not even `quorate/none` is common, which version 1 lacked.
        let no_protocol = alert(err) == Some(NO_PROTOCOL);
        let err = explain(err);
        if no_protocol {
            format!("the peer supports none of the transport versions {self} that this node knows: {err}")
        } else {
            err
        }
    }

    /// Handles a version mismatch on the dialling side: sends this node's versions and returns the peer's
    /// reason.
    pub(crate) async fn report_mismatch(&self, connection: &Connection, max_wait: Duration) -> String {
        let reason = async {
            let mut stream = connection.open_uni().await.ok()?;
            stream.write_all(&[&MAGIC[..], &self.0].concat()).await.ok()?;
            stream.finish().ok()?;
            match connection.closed().await {
                ConnectionError::ApplicationClosed(close) => Some(quoted(&close.reason)),
                _ => None,
            }
        };
        let reason = timeout(max_wait, reason).await.ok().flatten();
        connection.close(Code::Version.number(), b"no transport version in common");
        reason.unwrap_or_else(|| {
            format!(
                "no transport version in common: this node knows {self}, and the peer did not \
                 report its versions"
            )
        })
    }

    /// Handles a version mismatch on the accepting side: reads the peer's versions, closes the connection and
    /// returns the reason.
    pub(crate) async fn refuse(
        &self,
        connection: &Connection,
        (me, peer): (NodeId, NodeId),
        max_wait: Duration,
    ) -> String {
        let received = async {
            let mut stream = connection.accept_uni().await.ok()?;
            let bytes = stream.read_to_end(MAGIC.len() + usize::from(u8::MAX)).await.ok()?;
            bytes.strip_prefix(&MAGIC).map(|versions| Self(versions.to_vec()))
        };
        let received = timeout(max_wait, received).await.ok().flatten();
        let theirs = received.map_or("others".into(), |versions| versions.to_string());
        let why =
            format!("no transport version in common: node {me} knows {self}, node {peer} knows {theirs}");
        connection.close(Code::Version.number(), why.as_bytes());
        why
    }
}

/// Lists the versions oldest first.
impl std::fmt::Display for Versions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.iter().rev()).finish()
    }
}

/// Returns the ALPN protocol name of a version.
fn protocol(version: u8) -> Vec<u8> {
    match version {
        // Version 1 predates the numeric suffix.
        1 => b"quorate".to_vec(),
        newer => format!("quorate/{newer}").into_bytes(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_known_and_offered_newest_first() {
        assert!(
            [VERSION, BULK_SINCE, CALLS_SINCE, ANSWERS_SINCE]
                .iter()
                .all(|known| KNOWN_VERSIONS.contains(known))
        );
        let both = Versions::new(&[1, 2, 1]).unwrap();
        assert_eq!(both.protocols(), [&b"quorate/2"[..], b"quorate", b"quorate/none"]);
        assert_eq!(both.to_string(), "[1, 2]");
        assert_eq!(Versions::new(&[]), None);
        assert_eq!(Versions::new(&[1, 9]), None);
    }
}
