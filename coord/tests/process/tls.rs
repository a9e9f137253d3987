//! Certificates for a node's client ports, and clients that use them.

use std::{
    fs,
    net::TcpStream,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::{
    ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, StreamOwned,
    client::WantsClientCert,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};

use crate::common::Node;

pub(crate) const DAY: Duration = Duration::from_secs(86_400);

pub(crate) type Authority = CertifiedIssuer<'static, KeyPair>;

fn params(name: &str, days: u32) -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_after = (SystemTime::now() + DAY * days).into();
    params
}

pub(crate) fn authority(name: &str, days: u32) -> Authority {
    let mut params = params(name, days);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Writes `NAME.pem` and `NAME.key`.
pub(crate) fn issue(ca: &Authority, dir: &Path, name: &str, days: u32) {
    let key = KeyPair::generate().unwrap();
    fs::write(dir.join(format!("{name}.pem")), params(name, days).signed_by(&key, ca).unwrap().pem())
        .unwrap();
    fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
}

/// Makes the node require client certificates, and writes one as `user.pem`.
pub(crate) fn require_tls(node: &Node, ca: &Authority, server_days: u32) {
    issue(ca, &node.dir, "server", server_days);
    issue(ca, &node.dir, "user", 365);
    fs::write(node.dir.join("clients.pem"), ca.pem()).unwrap();
    let table = "[client-tls]\ncert = \"server.pem\"\nkey = \"server.key\"\nca = \"clients.pem\"\n";
    node.edit_config(|config| config.replace("http://", "https://") + table);
}

/// Begins the configuration of a client that trusts the authority with this certificate.
pub(crate) fn trusting(pem: &str) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots)
}

/// Opens TLS on `tcp` with a new certificate of the user `name`, and offers these application protocols.
pub(crate) fn connect_as(
    ca: &Authority,
    name: &str,
    protocols: &[&str],
    tcp: TcpStream,
) -> StreamOwned<ClientConnection, TcpStream> {
    let key = KeyPair::generate().unwrap();
    let chain = vec![params(name, 365).signed_by(&key, ca).unwrap().der().clone()];
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let mut config = trusting(&ca.pem()).with_client_auth_cert(chain, key).unwrap();
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    StreamOwned::new(ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().unwrap()).unwrap(), tcp)
}
