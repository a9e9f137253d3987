//! The identity in a TLS client certificate.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

/// The common name (CN) in a client's verified TLS certificate.
///
/// Every request carries it as an extension. As in etcd, it is used as the user name. It is `None` without
/// TLS, without a client certificate, or if the certificate has no common name.
#[doc(alias = "CN")]
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClientName(pub Option<Arc<str>>);

impl ClientName {
    /// Extracts the name from a certificate chain, leaf first.
    pub(crate) fn of(shown: &[CertificateDer<'_>]) -> Self {
        let name = shown.first().and_then(|own| {
            let (_, own) = X509Certificate::from_der(own).ok()?;
            let name = own.subject().iter_common_name().last()?.as_str().ok()?;
            (!name.is_empty()).then(|| name.into())
        });
        Self(name)
    }
}
