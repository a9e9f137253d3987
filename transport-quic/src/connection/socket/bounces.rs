//! Tells a connection when its packets bounce, that is, cause an ICMP "port unreachable" error.
//!
//! ICMP is not authenticated. An error counts only if it quotes a connection id that was recently sent to that address,
//! which someone who can't see the traffic would have to guess.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::Notify;

use super::RandomIds;
use crate::config::address::canonical;

type ConnectionId = [u8; RandomIds::LEN];

/// How much of a packet an error must quote: the first byte and the connection id.
pub(super) const QUOTED: usize = 1 + RandomIds::LEN;

/// The ids that are remembered per address. Calls to the same address have their own.
const RECENT_IDS: usize = 4;

/// The addresses that are watched for bounces.
#[derive(Debug, Default)]
pub(crate) struct Bounces(Mutex<Vec<Watched>>);

#[derive(Debug)]
struct Watched {
    address: (IpAddr, u16),
    /// The newest is first.
    ids: Vec<ConnectionId>,
    bounced: Arc<Notify>,
}

impl Bounces {
    /// Returns a signal for bounces from `address`. The watch ends when the signal is dropped.
    pub(crate) fn watch(&self, address: SocketAddr) -> Arc<Notify> {
        let bounced = Arc::new(Notify::new());
        let mut watched = self.lock();
        watched.retain(|watched| Arc::strong_count(&watched.bounced) > 1);
        watched.push(Watched { address: canonical(address), ids: Vec::new(), bounced: bounced.clone() });
        bounced
    }

    /// Records a packet that is about to be sent.
    pub(super) fn sending(&self, to: SocketAddr, packet: &[u8]) {
        let (to, Some(id)) = (canonical(to), connection_id(packet)) else { return };
        for watched in self.lock().iter_mut().filter(|watched| watched.address == to) {
            if !watched.ids.contains(&id) {
                watched.ids.truncate(RECENT_IDS - 1);
                watched.ids.insert(0, id);
            }
        }
    }

    /// Reports an error that quotes the start of a packet for `to`.
    pub(super) fn bounced(&self, to: SocketAddr, quoted: &[u8]) {
        let (to, Some(id)) = (canonical(to), connection_id(quoted)) else { return };
        for watched in self.lock().iter().filter(|watched| watched.address == to) {
            if watched.ids.contains(&id) {
                watched.bounced.notify_one();
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Watched>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the destination id of a packet with a short header (RFC 9000, 17.3). Only handshakes have long headers.
fn connection_id(packet: &[u8]) -> Option<ConnectionId> {
    const LONG_HEADER: u8 = 0x80;
    let (first, rest) = packet.split_first()?;
    rest.first_chunk().copied().filter(|_| first & LONG_HEADER == 0)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn bounce_must_quote_an_id_sent_to_that_address() {
        let [peer, mapped, other] =
            ["192.0.2.1:7000", "[::ffff:192.0.2.1]:7000", "192.0.2.1:7001"].map(|text| text.parse().unwrap());
        let bounces = Bounces::default();
        let signal = bounces.watch(peer);
        let counts = |to, quoted: &[u8]| {
            bounces.bounced(to, quoted);
            signal.notified().now_or_never().is_some()
        };
        bounces.sending(mapped, b"\x40abcdefgh and more");
        bounces.sending(other, b"\x4012345678 and more");
        assert!(!counts(peer, b"\x4012345678"));
        assert!(!counts(other, b"\x40abcdefgh"));
        assert!(!counts(peer, b"\x40abcdefg"));
        assert!(!counts(peer, b"\xc0abcdefgh"));
        assert!(counts(peer, b"\x40abcdefgh"));

        drop(signal);
        bounces.watch(other);
        assert_eq!(bounces.lock().len(), 1);
    }
}
