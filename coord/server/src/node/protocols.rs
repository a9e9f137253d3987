//! The sockets of the SQS, RESP and DNS listeners.

use std::sync::Arc;

use quorate_coord_api::support::discovery::check_prefix;

#[cfg(feature = "dns")]
use super::dns::{self, ReservedDns};
use super::{Address, Context as _, Error, ListenUrl, Result, Settings, listen::Reserved};
use crate::{Protocols, Tls};

pub(super) fn validate(settings: &Settings) -> Result {
    for (protocol, address, feature, is_built) in [
        ("SQS", settings.listen_sqs, "queue", cfg!(feature = "queue")),
        ("Redis", settings.listen_resp, "stream", cfg!(feature = "stream")),
        ("DNS", settings.listen_dns, "dns", cfg!(feature = "dns")),
    ] {
        if address.is_some() && !is_built {
            return Err(Error::new(format!(
                "the {protocol} listener needs a build with the cargo feature `{feature}`"
            )));
        }
    }
    #[cfg(feature = "dns")]
    dns::validate(settings)?;
    check_prefix(&settings.service_prefix).context("service-prefix")
}

/// Returns the SQS and RESP listeners.
pub(super) fn urls(settings: &Settings) -> [Option<ListenUrl>; 2] {
    let tls = settings.client_tls_cert.is_some();
    [settings.listen_sqs, settings.listen_resp]
        .map(|at| at.map(|at| ListenUrl { address: Address::Ip(at), tls }))
}

/// Returns the TCP listener for DNS.
pub(super) fn dns_url(settings: &Settings) -> Option<ListenUrl> {
    settings.listen_dns.map(|at| ListenUrl { address: Address::Ip(at), tls: false })
}

pub(super) struct ReservedProtocols {
    sqs: Reserved,
    resp: Reserved,
    advertise_resp: Option<Arc<str>>,
    #[cfg(feature = "dns")]
    dns: Option<ReservedDns>,
}

impl ReservedProtocols {
    /// Binds the sockets, without accepting connections yet.
    pub(super) fn new(settings: &Settings) -> Result<Self> {
        let [sqs, resp] = urls(settings);
        Ok(Self {
            sqs: Reserved::new("SQS clients", sqs.as_slice())?,
            resp: Reserved::new("Redis clients", resp.as_slice())?,
            advertise_resp: settings.advertise_resp.as_deref().map(Arc::from),
            #[cfg(feature = "dns")]
            dns: ReservedDns::new(settings)?,
        })
    }

    pub(super) fn listen(self, tls: Option<&Tls>) -> Result<Protocols> {
        #[cfg(feature = "dns")]
        let dns = self.dns.map(ReservedDns::listen).transpose()?;
        #[cfg(not(feature = "dns"))]
        let dns = None;
        Ok(Protocols {
            sqs: self.sqs.listen(tls)?.0,
            resp: self.resp.listen(tls)?.0,
            advertise_resp: self.advertise_resp,
            dns,
        })
    }
}
