//! The identity in a TLS client certificate.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

/// Who a client says it is, and proves by its certificate: the common name in there. An extension of every request. etcd takes
/// it for the name of a user. `None` without TLS, without a certificate, or if that names nobody.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClientName(pub Option<Arc<str>>);

impl ClientName {
    /// Of a client that has shown these, its own first.
    pub(in crate::server) fn of(shown: &[CertificateDer<'_>]) -> Self {
        let name = shown.first().and_then(|own| {
            let (_, own) = X509Certificate::from_der(own).ok()?;
            let name = own.subject().iter_common_name().last()?.as_str().ok()?;
            (!name.is_empty()).then(|| name.into())
        });
        Self(name)
    }
}
