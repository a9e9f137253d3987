//! Mutual TLS 1.3, which is the only mode, and the QUIC transport parameters.
//!
//! The provider is always passed explicitly. Sessions are never resumed, so each connection authenticates
//! both sides.

use std::{fmt::Display, sync::Arc, time::Duration};

use quinn::{
    AckFrequencyConfig, ClientConfig, Connection, IdleTimeout, MtuDiscoveryConfig, ServerConfig,
    TransportConfig, VarInt,
    congestion::BbrConfig,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use quorate_core::NodeId;
use rustls::{
    CertificateError, RootCertStore,
    client::Resumption,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, UnixTime},
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
    version::TLS13,
};

use crate::{
    config::{address::PeerAddress, limits::Limits},
    pki::{
        Identity, PkiError,
        advice::explain,
        keys::{Keys, Subject},
        names::{self, ClusterId, NameError},
        verifier::{BothRoles, Servers},
    },
    protocol::version::{self, CALL_PROTOCOL},
};

/// The client configuration and the certificate verifiers. The endpoint holds the server configuration.
pub(crate) struct Tls {
    pub(crate) subject: Subject,
    client: rustls::ClientConfig,
    transport: Arc<TransportConfig>,
    servers: Servers,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Tls {
    /// Builds the TLS configurations. Fails early if peers would reject the certificate.
    pub(crate) fn new(
        keys: &Keys,
        subject: Subject,
        limits: &Limits,
    ) -> Result<(Self, ServerConfig), PkiError> {
        let roots = roots(keys)?;
        let algorithms = provider().signature_verification_algorithms;
        let servers = Servers { roots: roots.clone(), algorithms, hosts: None };
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
        let mut clients = clients.build().map_err(|err| tls(&err))?;
        check(keys, &servers, &*clients)?;
        let mut protocols = version::protocols();
        if subject != Subject::Node {
            clients = Arc::new(BothRoles { clients, servers: servers.clone() });
            protocols.push(CALL_PROTOCOL.to_vec());
        }
        let transport = Arc::new(transport_config(limits));
        let client = client_config(keys, roots)?;
        let server = server_config(keys, clients.clone(), protocols, transport.clone(), limits)?;
        Ok((Self { subject, client, transport, servers, clients }, server))
    }

    /// Like [`Tls::new`], for an identity that must be that of node `id` of `cluster`.
    pub(crate) fn for_node(
        identity: &Identity,
        (cluster, id): (ClusterId, NodeId),
        limits: &Limits,
    ) -> Result<(Self, ServerConfig), PkiError> {
        if (identity.cluster(), identity.node()) != (cluster, id) {
            return Err(certificate_error(
                &identity.keys,
                &format!(
                    "it is for node {} of cluster {}, but this is node {id} of cluster {cluster}",
                    identity.node(),
                    identity.cluster()
                ),
            ));
        }
        Self::new(&identity.keys, Subject::Node, limits)
    }

    /// Returns the configuration for dialling `address` with these ALPN protocols.
    pub(crate) fn client(
        &self,
        address: &PeerAddress,
        protocols: Vec<Vec<u8>>,
    ) -> Result<ClientConfig, PkiError> {
        let mut config = self.client.clone();
        config.alpn_protocols = protocols;
        // A node's certificate is verified against the TLS server name, which is the default.
        if self.subject != Subject::Node {
            let hosts = (self.subject == Subject::Host).then(|| address.hosts());
            config.dangerous().set_certificate_verifier(Arc::new(Servers { hosts, ..self.servers.clone() }));
        }
        let config = QuicClientConfig::try_from(config).map_err(|err| tls(&err))?;
        let mut config = ClientConfig::new(Arc::new(config));
        config.transport_config(self.transport.clone());
        Ok(config)
    }

    /// Verifies the peer's chain again, with the current time and authorities. `dialled` means that this node
    /// is the connection's client.
    pub(crate) fn reverify(&self, connection: &Connection, dialled: bool) -> Result<(), rustls::Error> {
        let chain = presented_chain(connection).unwrap_or_default();
        let (end, rest) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let now = UnixTime::now();
        if dialled {
            self.servers.verify(end, rest, now)
        } else {
            self.clients.verify_client_cert(end, rest, now).map(|_| ())
        }
    }
}

/// Checks that peers would accept the certificate both from a server and from a client.
fn check(keys: &Keys, servers: &Servers, clients: &dyn ClientCertVerifier) -> Result<(), PkiError> {
    let (end, rest) = keys.chain.split_first().ok_or_else(|| certificate_error(keys, &"it is missing"))?;
    let now = UnixTime::now();
    servers.verify(end, rest, now).map_err(|err| usage_error(keys, "serverAuth", &err))?;
    clients.verify_client_cert(end, rest, now).map_err(|err| usage_error(keys, "clientAuth", &err))?;
    Ok(())
}

/// Converts the error from verifying this node's certificate for `usage`.
fn usage_error(keys: &Keys, usage: &'static str, err: &rustls::Error) -> PkiError {
    match err {
        rustls::Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => PkiError::Usage { missing: usage },
        other => certificate_error(keys, other),
    }
}

fn certificate_error(keys: &Keys, err: &dyn Display) -> PkiError {
    PkiError::Crypto { what: format!("this node's certificate in {}", keys.sources.chain), why: explain(err) }
}

fn key_error(keys: &Keys, err: &dyn Display) -> PkiError {
    PkiError::Crypto { what: format!("this node's key in {}", keys.sources.key), why: explain(err) }
}

fn tls(err: &dyn ToString) -> PkiError {
    PkiError::Crypto { what: "TLS".into(), why: err.to_string() }
}

/// Builds the part of the configuration that all outgoing connections share.
fn client_config(keys: &Keys, roots: Arc<RootCertStore>) -> Result<rustls::ClientConfig, PkiError> {
    let mut config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|err| tls(&err))?
        .with_root_certificates(roots)
        .with_client_auth_cert(keys.chain.clone(), keys.key.clone_key())
        .map_err(|err| key_error(keys, &err))?;
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Builds the configuration for incoming connections.
fn server_config(
    keys: &Keys,
    clients: Arc<dyn ClientCertVerifier>,
    protocols: Vec<Vec<u8>>,
    transport: Arc<TransportConfig>,
    limits: &Limits,
) -> Result<ServerConfig, PkiError> {
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|err| tls(&err))?
        .with_client_cert_verifier(clients)
        .with_single_cert(keys.chain.clone(), keys.key.clone_key())
        .map_err(|err| key_error(keys, &err))?;
    config.alpn_protocols = protocols;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    let config = QuicServerConfig::try_from(config).map_err(|err| tls(&err))?;
    let mut config = ServerConfig::with_crypto(Arc::new(config));
    // No connection migration: a node whose address changes reconnects.
    config.migration(false).max_incoming(limits.handshakes.saturating_mul(4));
    config.transport_config(transport);
    Ok(config)
}

/// Returns the cluster and node in the peer's certificate. The handshake has already verified the chain.
pub(crate) fn peer_of(connection: &Connection) -> Result<(ClusterId, NodeId), NameError> {
    let presented_chain = presented_chain(connection);
    let end = presented_chain.as_deref().and_then(|chain| chain.first());
    names::node_of(end.ok_or(NameError::NotOneNode { found: Vec::new() })?)
}

fn presented_chain(connection: &Connection) -> Option<Vec<CertificateDer<'static>>> {
    connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok().map(|chain| *chain)
}

/// Returns the provider that this build has enabled in rustls. The server uses it too. Not a stable interface.
#[must_use]
pub fn crypto_provider() -> CryptoProvider {
    #[cfg(quorate_aws_lc_rs)]
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    #[cfg(not(quorate_aws_lc_rs))]
    #[allow(deprecated, reason = "rustls deprecates ring for lacking post-quantum key exchange")]
    let provider = rustls::crypto::ring::default_provider();
    provider
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(crypto_provider())
}

fn roots(keys: &Keys) -> Result<Arc<RootCertStore>, PkiError> {
    let mut roots = RootCertStore::empty();
    for root in &keys.roots {
        roots.add(root.clone()).map_err(|err| PkiError::Crypto {
            what: format!("an authority's certificate in {}", keys.sources.roots),
            why: explain(&err),
        })?;
    }
    Ok(Arc::new(roots))
}

/// The upper bound for MTU discovery, reached with jumbo frames or on loopback. A datagram costs about the
/// same regardless of its size. quinn passes up to ten to the kernel at once, and the kernel accepts 64 KiB;
/// a larger batch would be lost and mistaken for a black hole.
pub(crate) const DATAGRAM: u16 = 6500;

fn transport_config(limits: &Limits) -> TransportConfig {
    /// One per message class and four for long responses. The rest are reserved for future versions.
    const STREAMS: u32 = 8;
    /// The RTT assumed before the first sample. A lost handshake packet is resent after three times this.
    const INITIAL_RTT: Duration = Duration::from_millis(30);
    /// The peer acknowledges immediately after every tenth packet instead of QUIC's every second, so most
    /// acknowledgements are piggybacked on data. While the congestion window is smaller than that, at startup
    /// and after a loss, each flight waits for `MAX_ACK_DELAY`.
    const ACK_EVERY: u32 = 10;
    const MAX_ACK_DELAY: Duration = Duration::from_millis(5);

    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(DATAGRAM);
    let mut acknowledged = AckFrequencyConfig::default();
    acknowledged.ack_eliciting_threshold(VarInt::from_u32(ACK_EVERY - 1)).max_ack_delay(Some(MAX_ACK_DELAY));
    let window = limits.stream_window;
    // The connection window must exceed what blocked streams can consume on both sides, or an append or
    // snapshot with a full window would delay heartbeats. Either side may open bulk streams, and they carry
    // data in both directions.
    let stuck = limits.bulk_streams.saturating_mul(2);
    let whole = window.saturating_mul(4_u32.saturating_add(stuck));
    // The extra stream is the calls stream.
    let streams = limits.forwards.saturating_add(limits.bulk_streams).saturating_add(1);
    let mut config = TransportConfig::default();
    // The default controller takes random loss for congestion, and then fills little of a long path.
    config.congestion_controller_factory(Arc::new(BbrConfig::default()));
    config
        .max_concurrent_uni_streams(VarInt::from_u32(STREAMS))
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        .stream_receive_window(VarInt::from_u32(window))
        .receive_window(VarInt::from_u32(whole))
        .send_window(u64::from(whole))
        .max_idle_timeout(IdleTimeout::try_from(limits.idle_timeout).ok())
        .keep_alive_interval(Some(limits.keep_alive))
        .initial_rtt(INITIAL_RTT)
        .mtu_discovery_config(Some(mtu))
        .ack_frequency_config(Some(acknowledged))
        .datagram_receive_buffer_size(None);
    config
}
