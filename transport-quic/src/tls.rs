//! Mutual TLS 1.3, which is the only mode, and the QUIC transport parameters.
//!
//! The provider is `ring`, passed explicitly. Sessions are never resumed, so each connection authenticates
//! both sides.

use std::{fmt::Display, sync::Arc, time::Duration};

use quinn::{
    AckFrequencyConfig, ClientConfig, Connection, IdleTimeout, MtuDiscoveryConfig, ServerConfig,
    TransportConfig, VarInt,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use quorate_core::NodeId;
use rustls::{
    CertificateError, RootCertStore,
    client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier as _},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, UnixTime},
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
    version::TLS13,
};

use crate::{
    config::limits::Limits,
    pki::{
        Identity, PkiError,
        advice::explain,
        names::{self, ClusterId, NameError},
    },
    protocol::version::Versions,
};

/// The client configuration and the certificate verifiers. The endpoint holds the server configuration.
pub(crate) struct Credentials {
    pub(crate) client: ClientConfig,
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Credentials {
    /// Builds the TLS configurations. Fails early if peers would reject `identity`.
    pub(crate) fn new(
        identity: &Identity,
        (cluster, id): (ClusterId, NodeId),
        limits: &Limits,
        versions: &Versions,
    ) -> Result<(Self, ServerConfig), PkiError> {
        let roots = roots(identity)?;
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider());
        let servers = servers.build().map_err(|err| certificate_error(identity, &err))?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider());
        let clients = clients.build().map_err(|err| tls(&err))?;
        check(identity, (cluster, id), &servers, &*clients)?;
        let transport = Arc::new(transport_config(limits));
        let client = client_config(identity, servers.clone(), versions, transport.clone())?;
        let server = server_config(identity, clients.clone(), versions, transport, limits)?;
        Ok((Self { client, servers, clients }, server))
    }

    /// Verifies the peer's certificate again, with the current time and authorities. `dialled` means that
    /// this node is the connection's client.
    pub(crate) fn reverify(&self, connection: &Connection, dialled: bool) -> Result<(), rustls::Error> {
        let chain = presented_chain(connection).unwrap_or_default();
        let (end, rest) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let now = UnixTime::now();
        if dialled {
            let (cluster, node) = names::node_of(end)
                .map_err(|_| rustls::Error::InvalidCertificate(CertificateError::BadEncoding))?;
            let name = names::server_name(cluster, node);
            self.servers.verify_server_cert(end, rest, &name, &[], now).map(|_| ())
        } else {
            self.clients.verify_client_cert(end, rest, now).map(|_| ())
        }
    }
}

/// Checks that peers would accept `identity` both as a server and as a client.
fn check(
    identity: &Identity,
    (cluster, id): (ClusterId, NodeId),
    servers: &WebPkiServerVerifier,
    clients: &dyn ClientCertVerifier,
) -> Result<(), PkiError> {
    if (identity.cluster(), identity.node()) != (cluster, id) {
        return Err(certificate_error(
            identity,
            &format!(
                "it is for node {} of cluster {}, but this is node {id} of cluster {cluster}",
                identity.node(),
                identity.cluster()
            ),
        ));
    }
    let (end, rest) =
        identity.chain.split_first().ok_or_else(|| certificate_error(identity, &"it is missing"))?;
    let (name, now) = (names::server_name(cluster, id), UnixTime::now());
    servers
        .verify_server_cert(end, rest, &name, &[], now)
        .map_err(|err| usage_error(identity, "serverAuth", &err))?;
    clients.verify_client_cert(end, rest, now).map_err(|err| usage_error(identity, "clientAuth", &err))?;
    Ok(())
}

/// Converts the error from verifying this node's certificate for `usage`.
fn usage_error(identity: &Identity, usage: &'static str, err: &rustls::Error) -> PkiError {
    match err {
        rustls::Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => PkiError::Usage { missing: usage },
        other => certificate_error(identity, other),
    }
}

fn certificate_error(identity: &Identity, err: &dyn Display) -> PkiError {
    PkiError::Crypto {
        what: format!("this node's certificate in {}", identity.sources.chain),
        why: explain(err),
    }
}

fn key_error(identity: &Identity, err: &dyn Display) -> PkiError {
    PkiError::Crypto { what: format!("this node's key in {}", identity.sources.key), why: explain(err) }
}

fn tls(err: &dyn ToString) -> PkiError {
    PkiError::Crypto { what: "TLS".into(), why: err.to_string() }
}

/// Builds the configuration for outgoing connections.
fn client_config(
    identity: &Identity,
    servers: Arc<WebPkiServerVerifier>,
    versions: &Versions,
    transport: Arc<TransportConfig>,
) -> Result<ClientConfig, PkiError> {
    let mut config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|err| tls(&err))?
        .with_webpki_verifier(servers)
        .with_client_auth_cert(identity.chain.clone(), identity.key.clone_key())
        .map_err(|err| key_error(identity, &err))?;
    config.alpn_protocols = versions.protocols();
    config.resumption = Resumption::disabled();
    let config = QuicClientConfig::try_from(config).map_err(|err| tls(&err))?;
    let mut config = ClientConfig::new(Arc::new(config));
    config.transport_config(transport);
    Ok(config)
}

/// Builds the configuration for incoming connections.
fn server_config(
    identity: &Identity,
    clients: Arc<dyn ClientCertVerifier>,
    versions: &Versions,
    transport: Arc<TransportConfig>,
    limits: &Limits,
) -> Result<ServerConfig, PkiError> {
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|err| tls(&err))?
        .with_client_cert_verifier(clients)
        .with_single_cert(identity.chain.clone(), identity.key.clone_key())
        .map_err(|err| key_error(identity, &err))?;
    config.alpn_protocols = versions.protocols();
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

#[allow(deprecated, reason = "rustls deprecates ring for lacking post-quantum key exchange")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn roots(identity: &Identity) -> Result<Arc<RootCertStore>, PkiError> {
    let mut roots = RootCertStore::empty();
    for root in &identity.roots {
        roots.add(root.clone()).map_err(|err| PkiError::Crypto {
            what: format!("an authority's certificate in {}", identity.sources.roots),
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
