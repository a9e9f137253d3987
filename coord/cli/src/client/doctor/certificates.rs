//! Finds out when certificates expire.

use std::{sync::Arc, time::Duration};

use quorate_coord_client::{Client, Endpoint};
use quorate_coord_server::{
    doctor::Certificate,
    expiry::{self, Purpose},
};
use quorate_transport_quic::pki::read_pem;
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

use crate::client::{Common, nodes, report::ReportRequest};

/// Timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the certificates of this command and of the nodes. Only the `answering` nodes are asked for
/// theirs.
pub(super) async fn collect(
    common: &Common,
    all: &[Endpoint],
    answering: &[(Endpoint, Client)],
) -> Vec<Certificate> {
    let mut found = Vec::new();
    for (flag, file) in [("--cacert", &common.cacert), ("--cert", &common.cert)] {
        let pem = file.as_ref().and_then(|file| read_pem(file).ok()).unwrap_or_default();
        let name = format!("certificate of {flag}");
        found.extend(expiry::of_pem(&pem).map(|ends| Certificate { name, ends, is_watched: false }));
    }
    let mut answers = nodes::ask_all(answering, &ReportRequest::Diagnosis(Duration::ZERO)).await;
    for node in all {
        let answer = answers.extract_if(.., |(at, _)| at == node).next();
        let report = answer.and_then(|(_, report)| report.ok()).unwrap_or_default();
        let certificate = |purpose: Purpose, ends, is_watched| Certificate {
            name: format!("{} of {node}", purpose.description()),
            ends,
            is_watched,
        };

        // A node that keeps a list of problems has its own certificates in it.
        let is_watched = report.diagnosis.is_some();
        found.extend(report.expiries.iter().map(|&(purpose, ends)| certificate(purpose, ends, is_watched)));

        // A handshake also works with etcd, and with a node whose certificate has already expired.
        if node.is_tls()
            && report.expiries.iter().all(|(purpose, _)| *purpose != Purpose::Client)
            && let Ok(Some(ends)) = timeout(HANDSHAKE_TIMEOUT, presented_expiry(node)).await
        {
            found.push(certificate(Purpose::Client, ends, false));
        }
    }
    found
}

/// Returns the earliest expiry time in the chain that a node presents.
async fn presented_expiry(node: &Endpoint) -> Option<i64> {
    let provider = Arc::new(quorate_transport_quic::crypto_provider());
    let config =
        ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions().ok()?;
    let verifier = Arc::new(AcceptAny(provider));
    let config = config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    let name = ServerName::try_from(node.host().to_owned()).ok()?;
    let stream = TcpStream::connect((node.host(), node.port())).await.ok()?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.ok()?;
    stream.get_ref().1.peer_certificates()?.iter().filter_map(|der| expiry::of_der(der)).min()
}

/// Accepts any certificate. The connection only inspects the certificate and sends no data. The client that
/// makes all other requests verifies it.
#[derive(Debug)]
struct AcceptAny(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAny {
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
