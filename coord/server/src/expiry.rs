//! When a node's certificates expire, and how the node reports that to `quorate doctor`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use metrics::gauge;
use tonic::metadata::MetadataMap;
use x509_parser::{parse_x509_certificate, pem::Pem};

use crate::{guard::lock, metrics::names::CERTIFICATE_EXPIRY};

/// Response metadata of `Status`, with one `NAME=UNIX_TIME` value for each certificate file.
const METADATA: &str = "quorate-certificate-expiry";

/// The purpose of a certificate file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Purpose {
    Peer,
    PeerCa,
    Client,
    ClientCa,
}

impl Purpose {
    const ALL: [Self; 4] = [Self::Peer, Self::PeerCa, Self::Client, Self::ClientCa];

    /// The name in metrics and metadata.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Peer => "peer",
            Self::PeerCa => "peer_ca",
            Self::Client => "client",
            Self::ClientCa => "client_ca",
        }
    }

    /// The name in messages.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Peer => "peer certificate",
            Self::PeerCa => "peer CA certificate",
            Self::Client => "client port certificate",
            Self::ClientCa => "client CA certificate",
        }
    }
}

/// The expiry times of the certificates in use, as Unix times. Clones share their contents.
#[derive(Clone, Debug, Default)]
pub struct Expiries(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    times: BTreeMap<Purpose, i64>,
    node: Option<u64>,
}

impl Known {
    fn export(&self) {
        let Some(node) = self.node else { return };
        for (purpose, time) in &self.times {
            gauge!(CERTIFICATE_EXPIRY.name, "node" => node.to_string(), "certificate" => purpose.name())
                .set(*time as f64);
        }
    }
}

impl Expiries {
    pub fn set(&self, purpose: Purpose, time: i64) {
        let mut known = lock(&self.0);
        known.times.insert(purpose, time);
        known.export();
    }

    /// Exports the times, and their later changes, as metrics of this node.
    pub(crate) fn export_as(&self, node: u64) {
        let mut known = lock(&self.0);
        known.node = Some(node);
        known.export();
    }

    pub(super) fn write(&self, metadata: &mut MetadataMap) {
        for (purpose, time) in &lock(&self.0).times {
            if let Ok(value) = format!("{}={time}", purpose.name()).parse() {
                metadata.append(METADATA, value);
            }
        }
    }

    /// Returns what a node has reported. etcd reports nothing.
    pub fn read(metadata: &MetadataMap) -> Vec<(Purpose, i64)> {
        let values = metadata.get_all(METADATA).into_iter().filter_map(|value| {
            let (name, time) = value.to_str().ok()?.split_once('=')?;
            Some((Purpose::ALL.into_iter().find(|purpose| purpose.name() == name)?, time.parse().ok()?))
        });
        values.collect()
    }
}

/// The earliest expiry of the certificates in a PEM file.
pub fn of_pem(pem: &str) -> Option<i64> {
    Pem::iter_from_buffer(pem.as_bytes()).map_while(Result::ok).filter_map(|pem| of_der(&pem.contents)).min()
}

/// The expiry of one certificate.
pub fn of_der(der: &[u8]) -> Option<i64> {
    parse_x509_certificate(der).ok().map(|(_, certificate)| certificate.validity().not_after.timestamp())
}

/// Describes the seconds left until expiry, as in "expires in 3 days".
pub fn describe(left: i64) -> String {
    match left {
        ..=0 => "has expired".to_owned(),
        1..7_200 => "expires within 2 hours".to_owned(),
        7_200..172_800 => format!("expires in {} hours", left / 3_600),
        _ => format!("expires in {} days", left / 86_400),
    }
}
