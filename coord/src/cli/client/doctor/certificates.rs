//! Certificates, and when they end.

use std::{sync::Arc, time::Duration};

use quorate_coord::client::Endpoint;
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;
use x509_parser::{parse_x509_certificate, pem::Pem};

use crate::cli::client::Common;

/// One that somebody shows, or trusts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Certificate {
    /// Whose it is.
    pub(super) of: String,
    /// When it ends, in seconds since 1970.
    pub(super) ends: i64,
}

/// Nobody is waited for longer.
const PATIENCE: Duration = Duration::from_secs(2);

/// Those of the nodes, and those that are used here.
pub(super) async fn look(common: &Common, nodes: &[Endpoint]) -> Vec<Certificate> {
    let mut found = Vec::new();
    for (of, file) in [("--cacert", &common.cacert), ("--cert", &common.cert)] {
        let pem = file
            .as_ref()
            .and_then(|file| quorate_transport_quic::pki::read_pem(file).ok())
            .unwrap_or_default();
        let all = Pem::iter_from_buffer(pem.as_bytes()).filter_map(Result::ok);
        let ends = all.filter_map(|pem| ends(&pem.contents));
        found.extend(ends.min().map(|ends| Certificate { of: of.to_owned(), ends }));
    }
    for node in nodes.iter().filter(|node| node.is_tls()) {
        if let Ok(Some(ends)) = timeout(PATIENCE, shown(node)).await {
            found.push(Certificate { of: node.to_string(), ends });
        }
    }
    found
}

fn ends(der: &[u8]) -> Option<i64> {
    parse_x509_certificate(der).ok().map(|(_, certificate)| certificate.validity().not_after.timestamp())
}

/// When the certificate ends that a node shows.
async fn shown(node: &Endpoint) -> Option<i64> {
    #[allow(deprecated, reason = "rustls deprecates ring for lacking post-quantum key exchange")]
    let provider = Arc::new(ring::default_provider());
    let config =
        ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions().ok()?;
    let anyone = Arc::new(Anyone(provider));
    let config = config.dangerous().with_custom_certificate_verifier(anyone).with_no_client_auth();
    let name = ServerName::try_from(node.host().to_owned()).ok()?;
    let stream = TcpStream::connect((node.host(), node.port())).await.ok()?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.ok()?;
    stream.get_ref().1.peer_certificates()?.iter().filter_map(|der| ends(der)).min()
}

/// Takes any certificate: it is only looked at, and nothing is said to whom it belongs. Whether it is to be trusted is found out
/// by the client that asks for everything else.
#[derive(Debug)]
struct Anyone(Arc<CryptoProvider>);

impl ServerCertVerifier for Anyone {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
