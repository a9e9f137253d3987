//! QUIC transport for quorate: [`QuicTransport`] carries messages between the nodes of a cluster.
//!
//! Every connection uses mutual TLS 1.3; there is no plaintext mode. There are two ways to set a node up, and
//! all nodes of a cluster must use the same one:
//!
//! | Start with | Certificates | Use it if |
//! | --- | --- | --- |
//! | [`QuicTransport::bind`] | One per node id | Ids are assigned in advance, and no node may impersonate another |
//! | [`PeerPort::bind`] | Derived from a [`Secret`], or one per host | Nodes call each other by address to agree on their ids |
//!
//! # Per-node certificates
//! A certificate identifies one node of one cluster: its only DNS name is [`node_name`]`(cluster, node)`, and
//! it is signed by an authority listed in the [`Identity`](pki::Identity). The dialling side accepts only the
//! node it dialled. The listening side accepts any node of its own cluster, or only those on the
//! [allow-list](Options::allow). Messages carry no sender: everything on a connection is attributed to the
//! authenticated node. A refused node receives the reason, which is also logged, subject to a rate limit.
//! [`pki`] provides a certificate authority for development.
//!
//! The [certificate, key and authorities](QuicTransport::set_identity) and the
//! [allow-list](QuicTransport::set_allowed) can change without a restart. Connections that fail the new rules
//! are closed, as are those whose certificate has expired. Both nodes then redial immediately with their
//! current certificates.
//!
//! # Shared secrets and host certificates
//! The [`Credentials`] of a [`PeerPort`] prove only that a node belongs to the deployment. Any holder can
//! call any node and claim any node id, so the allow-list keeps out removed nodes but not attackers.
//!
//! | Credentials | Authority | A listening peer needs | A dialling peer needs |
//! | --- | --- | --- | --- |
//! | [`Credentials::from_secrets`] | Derived from each secret | A certificate of one of them | The same |
//! | [`Credentials::load`] | Your own | A certificate for the dialled host name or IP address | A certificate for both `serverAuth` and `clientAuth`, with any name |
//!
//! To rotate a secret, give every node `[old, new]`, then `[new, old]`, and then `[new]`, by restarting it or
//! with [`PeerPort::set_credentials`]. Finish each step on all nodes before the next. No handshake fails
//! meanwhile. In the last step, connections that date from before the second are closed and redialled
//! immediately, because the old secret authenticated them.
//!
//! The authority of a secret has an Ed25519 key whose seed is HKDF-SHA256 of the secret, with the salt
//! `quorate` and the info `peer authority ed25519 v1`. Its common name is `quorate authority` followed by a
//! space and the first 8 bytes of the public key in hexadecimal.
//!
//! The dialling side sends the TLS server name `from-<its id>.node-<expected id>.<cluster>.quorate.internal`.
//! The listening side closes the connection with code 3 if the cluster or the expected id is not its own.
//! Otherwise it confirms with an empty unidirectional stream, before its greeting. The dialling side uses the
//! connection only after that.
//!
//! A [call](PeerPort::call) has a connection of its own, with the ALPN protocol `quorate-call/1` and one
//! bidirectional stream. Each direction carries a 4-byte little-endian length and a message of up to 64 KiB.
//! A node that has no handler or is answering 64 calls closes the connection with code 8.
//!
//! # Peer addresses
//! The [address book](Options::peers) maps each peer to a socket address or a host name. A name is resolved
//! at every attempt, and its addresses are tried in turn. The book can be [changed](QuicTransport::set_peer)
//! at run time, which does not affect working connections. A node of the cluster that is not in the book can
//! still connect from any address and receive replies. IPv4 and IPv6 are supported; a node that listens on
//! `[::]` uses both, in both directions.
//!
//! # Connections
//! Two nodes share one connection, which either may dial. If both dial at once, the connection dialled by the
//! lower id is kept. While disconnected, both redial with jittered exponential backoff of up to one second. Every
//! third unanswered attempt comes from a fresh port, in case a NAT or firewall has a stale entry for the listen port.
//!
//! The loss of a peer is detected as follows:
//!
//! | Event | Detected by | Delay |
//! | --- | --- | --- |
//! | Graceful shutdown | The peer closes the connection | None |
//! | The process exits but its host is up | The host reports the port as closed, if the peer is known to listen there ([`Limits::probe`]) | On Linux, 10 ms and two round trips after the next packet to the peer. Elsewhere, up to three quarters of [`Limits::keep_alive`] after it |
//! | Restart | A stateless reset in reply to a packet of the old connection, or a new connection from the peer | None |
//! | The host or network fails, or the process is suspended | Six unanswered pings ([`Limits::probe`]), and then the idle timeout | About 180 ms and 14 round trips after the next packet to the peer |
//!
//! The first two events are also reported as [`Inbound::ended`](quorate_runtime_tokio::Inbound::ended), and the last as
//! [`Inbound::silent`](quorate_runtime_tokio::Inbound::silent). If a silent peer answers after all, the transport waits
//! twice that long next time. That extra patience halves every ten minutes.
//!
//! The stateless reset key is derived from the private key at startup. After a restart with a different
//! private key, only the other mechanisms apply. [`Credentials::from_secrets`] always generates a new key.
//!
//! # Versions
//! Two nodes use the newest transport version that both support. It is negotiated by ALPN, as `quorate/6`. This release
//! supports only [`TRANSPORT_VERSION`].
//!
//! Nodes without a common version negotiate `quorate/none`. The dialling side then opens a unidirectional
//! stream and sends the magic and its versions, one byte each. The other side closes the connection with code
//! 5 and both lists, which both nodes log.
//!
//! # Streams
//! | Stream | Opened by | Content | Priority |
//! | --- | --- | --- | --- |
//! | greeting | Each side; unidirectional | A hello, then up to 64 KiB for the node's [`Handshake`](quorate_runtime_tokio::Handshake) | Read before any other stream |
//! | control | Each side; unidirectional | A hello, then frames with messages of [`Class::Control`](quorate_core::Class::Control) | First |
//! | calls | The caller; bidirectional; one per side | A hello, then frames with requests of up to 32 KiB. Reverse direction: responses, in order of completion | Second |
//! | forward | The caller; bidirectional; one per request | A hello, then one frame with a longer request. Reverse direction: the response | Second |
//! | append | Each side; unidirectional | A hello, then frames with messages of [`Class::Append`](quorate_core::Class::Append) | Third |
//! | bulk | Either side; bidirectional; a few at a time | A hello, the group (8 bytes), then application data. Reverse direction: the byte 0 on acceptance, then application data | Last |
//!
//! Within one connection, messages of a class arrive in the order they were sent. There is no order between
//! classes. A large append never delays a heartbeat, because the two share no stream, queue or flow-control
//! window.
//!
//! A slow reader of a bulk stream ([`Transport::open`](quorate_runtime_tokio::Transport::open)) blocks only
//! that stream. The stream ends cleanly only if its writer shuts it down. If it is dropped first or the
//! connection is lost, the other end gets an error.
//!
//! # Wire format
//! Integers are little-endian.
//!
//! | Hello field | Bytes |
//! | --- | --- |
//! | magic | 4: `qrte` |
//! | transport version | 1: the negotiated version |
//! | stream kind | 1: 0 control, 1 append, 2 forward, 3 bulk, 4 calls, 5 long response to a call, 6 greeting |
//!
//! | Frame field | Bytes |
//! | --- | --- |
//! | length of the remainder | 4: at least 8, at most 8 + [`wire::MAX_FRAME`](quorate_core::wire::MAX_FRAME) (or the request size limit) |
//! | group | 8 |
//! | body | A request, or a message encoded by [`wire::encode`](quorate_core::wire::encode), which is versioned separately |
//!
//! | Call frame field | Bytes |
//! | --- | --- |
//! | length, group | 12: as above |
//! | request number | 8: unique among the requests that await a response |
//! | operation | 1: 0 a request follows, 1 the request is cancelled |
//! | request | The remainder |
//!
//! The response to a call is also a frame, with the request number in place of the group. A
//! response of more than 32 KiB uses its own stream so that it does not block others. The body of the frame
//! is:
//!
//! | Response field | Bytes |
//! | --- | --- |
//! | status | 1: 0 answered, 1 not delivered, 2 outcome unknown, 3 (calls only) not processed because the node is busy |
//! | body, to the end of the stream or frame | The response, or an error message in UTF-8 |
//!
//! | Close code | Meaning |
//! | --- | --- |
//! | 0 | Abandoned: a cancelled dial, a cancelled request or a dropped stream |
//! | 1 | The node is shutting down, or its [`PeerPort`] has no running transport |
//! | 2 | The two nodes use another connection |
//! | 3 | The certificate or server name is for another cluster or for the wrong node |
//! | 4 | A stream has an invalid hello |
//! | 5 | A stream's version is not the negotiated one, or there is no common version |
//! | 6 | A frame has an invalid length, or a frame or hello is truncated; on a stream: the request exceeds the node's size limit |
//! | 7 | A message cannot be decoded |
//! | 8 | On a stream: the request was not processed because there are too many; on a connection: the node connects too often, or a call was not processed |
//! | 9 | The node is not on the allow-list |
//! | 10 | The certificate presented on this connection is no longer accepted; reconnect |
//! | 11 | On a stream: the bulk stream limit is reached |
//! | 12 | The greeting was refused: it is malformed, or one of the nodes has lost state |
//!
//! # Resource limits
//! Each peer has one queue per class, bounded in messages and bytes ([`Limits`]). Sending never blocks. A
//! full control queue drops its oldest messages, because the newest describe the current state. A full append
//! queue drops its newest, because an append is useful only after its predecessors; dropped entries are
//! resent once the peer reports where its log ends. When a connection is established, messages that have
//! waited too long for it are dropped. Receive buffers grow with the bytes received, never with a declared
//! length. Both sides enforce the limit on bulk streams.
//!
//! Concurrent handshakes are limited in total and per address, and an address must be validated before it
//! gets a second one. A quarter of the slots is reserved for addresses in the book, since peers dial from
//! their listen addresses. A peer that connects too often is refused for a while. A node that connects
//! without being in the book gets an entry in the peer table, which can be evicted once the node disconnects.
//!
//! # Limitations
//! There are no revocation lists. To exclude a node, set the [allow-list](QuicTransport::set_allowed) on
//! every node. With [`Credentials`], also rotate the secret or authority.
//!
//! Anyone who has a node's private key can lock that node out by connecting too often under its name. A flood
//! from many addresses can lock out a peer that is not in the address book. The CPU time spent on
//! unauthenticated handshakes is bounded only by their concurrency limit.
//!
//! Disable [`Limits::probe`] if a firewall replies as if ports were closed. Idle bulk streams have no timeout
//! and stay open as long as their connection.

// Modules depend downwards in this order: port and transport; connection; rpc and bulk; state and listener;
// peer and tls; config; protocol; pki, stats and throttle.
mod bulk;
mod config;
mod connection;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod listener;
mod peer;
pub mod pki;
mod port;
mod protocol;
mod rpc;
mod state;
mod stats;
mod throttle;
mod tls;
mod transport;

pub use config::address::{PeerAddress, PeerAddressError, Resolver};
pub use config::limits::{Limits, LimitsError, QueueLimit};
pub use config::options::Options;
pub use connection::call::CallError;
pub use pki::credentials::Credentials;
pub use pki::names::{ClusterId, NameError, node_name};
pub use pki::secret::{Secret, SecretError};
pub use port::PeerPort;
pub use protocol::version::VERSION as TRANSPORT_VERSION;
pub use stats::{BulkStats, ClassStats, ConnectionStats, PeerStats, RefusalStats, Stats};
#[doc(hidden)]
pub use tls::crypto_provider;
pub use transport::{BindError, QuicTransport, TooManyPeers};
