//! What a connection shows about its client, before any request.

use std::{net::SocketAddr, sync::Arc};

use rustls::pki_types::CertificateDer;
use tonic::transport::server::TcpConnectInfo;
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

/// Every request carries this as an extension. The default is a client of which nothing is known.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Identity {
    /// The common name (CN) in the client's verified certificate. As in etcd, it is used as the user name.
    pub(crate) name: Option<Arc<str>>,
    pub(crate) trust: Trust,
}

/// Whether a client is served while authentication is disabled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Trust {
    /// Always: it is on this machine, or has a certificate from a trusted CA.
    Trusted,
    /// Only with `--allow-anonymous`.
    #[default]
    Remote,
    /// Never: its request names a [foreign host](crate::http::hosts), so any web page may have sent it.
    ForeignHost,
}

impl Identity {
    /// Returns the identity of a client without a certificate. Only a TCP connection has addresses.
    pub(crate) fn of_addresses(addresses: Option<&TcpConnectInfo>) -> Self {
        let is_loopback =
            |end: Option<SocketAddr>| end.is_some_and(|end| end.ip().to_canonical().is_loopback());
        // Both ends count: a service mesh's proxy connects from a loopback address, on behalf of other machines.
        let is_local =
            addresses.is_none_or(|tcp| is_loopback(tcp.remote_addr) && is_loopback(tcp.local_addr));
        Self { name: None, trust: if is_local { Trust::Trusted } else { Trust::Remote } }
    }

    /// Returns the identity of a client with this verified certificate. It has a name only if that `names_user`.
    pub(crate) fn of_certificate(certificate: &CertificateDer<'_>, names_user: bool) -> Self {
        Self { name: names_user.then(|| common_name(certificate)).flatten(), trust: Trust::Trusted }
    }
}

fn common_name(certificate: &CertificateDer<'_>) -> Option<Arc<str>> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let name = certificate.subject().iter_common_name().last()?.as_str().ok()?;
    (!name.is_empty()).then(|| name.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connection_between_loopback_addresses_is_local() {
        let trust = |remote: &str, local: &str| {
            let tcp = TcpConnectInfo { remote_addr: remote.parse().ok(), local_addr: local.parse().ok() };
            Identity::of_addresses(Some(&tcp)).trust
        };
        for own in ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert_eq!(trust(own, own), Trust::Trusted, "{own}");
            for other in ["10.0.0.1:1", "[::ffff:10.0.0.1]:1", "[fd00::1]:1", "unknown"] {
                assert_eq!([trust(own, other), trust(other, own)], [Trust::Remote; 2], "{own} {other}");
            }
        }
        assert_eq!(Identity::of_addresses(None).trust, Trust::Trusted);
    }
}
