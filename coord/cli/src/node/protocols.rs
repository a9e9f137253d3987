//! The settings and sockets of the SQS, RESP and DNS listeners.

use std::net::SocketAddr;

use quorate_coord_api::support::{discovery::check_prefix, input};
use quorate_coord_server::{MESSAGE_QUOTA_BYTES, Protocols, SERVICE_PREFIX, Tls};

#[cfg(feature = "dns")]
use super::dns::{self, ReservedDns};
use super::listen::{Address, ListenUrl, Reserved};
use crate::{Failure, Result, failure::Context as _, values};

/// Each of these has the same name in the configuration file, which the flag overrides.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Queues, streams and service discovery")]
pub(crate) struct ProtocolArgs {
    /// Serve queues over the SQS protocol at this address, with TLS if the client port has it
    #[arg(long, value_name = "IP:PORT", value_parser = values::listen_address)]
    pub(crate) listen_sqs: Option<SocketAddr>,
    /// Serve streams over the Redis protocol at this address, with TLS if the client port has it
    #[arg(long, value_name = "IP:PORT", value_parser = values::listen_address)]
    pub(crate) listen_resp: Option<SocketAddr>,
    /// Size of all queues and streams at which new messages are refused [default, and 0: 1073741824]
    #[arg(long, value_name = "BYTES")]
    pub(crate) quota_message_bytes: Option<u64>,
    /// Serve service discovery over DNS at this address, on UDP and TCP
    #[arg(long, value_name = "IP:PORT", value_parser = values::listen_address)]
    pub(crate) listen_dns: Option<SocketAddr>,
    /// Domain of the DNS names [default: quorate]
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) dns_domain: Option<String>,
    /// How long DNS keeps answering after the node has lost contact with a quorum [default: 3600]
    #[arg(long, value_name = "SECONDS")]
    pub(crate) dns_max_stale: Option<u64>,
    /// Prefix of the keys that hold service instances [default: services/]
    #[arg(long, value_name = "PREFIX")]
    pub(crate) service_prefix: Option<String>,
}

impl ProtocolArgs {
    /// Takes each setting that is absent from `file`.
    pub(super) fn or(self, file: Self) -> Self {
        Self {
            listen_sqs: self.listen_sqs.or(file.listen_sqs),
            listen_resp: self.listen_resp.or(file.listen_resp),
            quota_message_bytes: self.quota_message_bytes.or(file.quota_message_bytes),
            listen_dns: self.listen_dns.or(file.listen_dns),
            dns_domain: self.dns_domain.or(file.dns_domain),
            dns_max_stale: self.dns_max_stale.or(file.dns_max_stale),
            service_prefix: self.service_prefix.or(file.service_prefix),
        }
    }

    pub(super) fn validate(&self) -> Result {
        for (flag, address, feature, built) in [
            ("--listen-sqs", self.listen_sqs, "queue", cfg!(feature = "queue")),
            ("--listen-resp", self.listen_resp, "stream", cfg!(feature = "stream")),
            ("--listen-dns", self.listen_dns, "dns", cfg!(feature = "dns")),
        ] {
            if address.is_some() && !built {
                return Err(Failure::new(format!("{flag} needs a build with the cargo feature `{feature}`")));
            }
        }
        #[cfg(feature = "dns")]
        dns::validate(self)?;
        check_prefix(self.service_prefix()).context("service-prefix")
    }

    pub(super) fn message_quota(&self) -> u64 {
        self.quota_message_bytes.filter(|bytes| *bytes > 0).unwrap_or(MESSAGE_QUOTA_BYTES)
    }

    pub(super) fn service_prefix(&self) -> &str {
        self.service_prefix.as_deref().map_or(SERVICE_PREFIX, input::trim)
    }

    /// Returns the SQS and RESP listeners.
    pub(super) fn urls(&self, tls: bool) -> [Option<ListenUrl>; 2] {
        [self.listen_sqs, self.listen_resp].map(|at| at.map(|at| ListenUrl { address: Address::Ip(at), tls }))
    }

    /// Returns the TCP listener for DNS.
    pub(super) fn dns_url(&self) -> Option<ListenUrl> {
        self.listen_dns.map(|at| ListenUrl { address: Address::Ip(at), tls: false })
    }

    /// Binds the sockets, without accepting connections yet.
    pub(super) fn reserve(&self, tls: bool) -> Result<ReservedProtocols> {
        let [sqs, resp] = self.urls(tls);
        Ok(ReservedProtocols {
            sqs: Reserved::new("SQS clients", sqs.as_slice())?,
            resp: Reserved::new("Redis clients", resp.as_slice())?,
            #[cfg(feature = "dns")]
            dns: ReservedDns::new(self)?,
        })
    }
}

pub(super) struct ReservedProtocols {
    sqs: Reserved,
    resp: Reserved,
    #[cfg(feature = "dns")]
    dns: Option<ReservedDns>,
}

impl ReservedProtocols {
    pub(super) fn listen(self, tls: Option<&Tls>) -> Result<Protocols> {
        #[cfg(feature = "dns")]
        let dns = self.dns.map(ReservedDns::listen).transpose()?;
        #[cfg(not(feature = "dns"))]
        let dns = None;
        Ok(Protocols { sqs: self.sqs.listen(tls)?.0, resp: self.resp.listen(tls)?.0, dns })
    }
}
