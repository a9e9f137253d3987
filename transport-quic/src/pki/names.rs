//! Node names. A certificate's DNS name alone determines its cluster and node.

use std::{fmt, str::FromStr};

use quorate_core::NodeId;
use rustls::pki_types::{CertificateDer, ServerName};

/// The identifier of a cluster, written as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ClusterId {
    type Err = NameError;

    fn from_str(digits: &str) -> Result<Self, NameError> {
        let id = u64::from_str_radix(digits, 16).ok().map(Self);
        // Accept only the canonical spelling, so that each cluster has one name.
        id.filter(|id| id.to_string() == digits).ok_or_else(|| NameError::Cluster(digits.into()))
    }
}

/// The error returned when a name or certificate does not identify a node.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NameError {
    /// The string is not a valid cluster id.
    #[error("{0:?} is not a cluster id: 16 hexadecimal digits in lower case")]
    Cluster(String),
    /// The certificate cannot be parsed.
    #[error("the certificate can't be read: {0}")]
    Unreadable(String),
    /// The certificate has a name that is not a node's, or several names.
    #[error("the certificate is for {found:?}, not for one node (node-<id>.<cluster>.{SUFFIX})")]
    NotOneNode {
        /// The names in the certificate.
        found: Vec<String>,
    },
}

/// The suffix of every node name. `.internal` is reserved for private use, so no public authority signs for
/// it.
const SUFFIX: &str = "quorate.internal";

/// Returns the DNS name for the certificate of `node`: `node-<id>.<cluster>.quorate.internal`.
#[must_use]
pub fn node_name(cluster: ClusterId, node: NodeId) -> String {
    format!("node-{node}.{cluster}.{SUFFIX}")
}

/// Returns the cluster and node that a certificate names. Does not verify its signature.
///
/// # Errors
/// If the certificate can't be read, or its names are not exactly one node's name.
pub(crate) fn node_of(certificate: &CertificateDer<'_>) -> Result<(ClusterId, NodeId), NameError> {
    let unreadable = |err: webpki::Error| NameError::Unreadable(crate::pki::advice::explain(&err));
    let certificate = webpki::EndEntityCert::try_from(certificate).map_err(unreadable)?;
    let mut names = certificate.valid_dns_names();
    let found = match (names.next().and_then(parse), names.next()) {
        (Some((cluster, node)), None) => (cluster, node),
        _ => {
            let found = certificate.valid_dns_names().take(4).map(String::from).collect();
            return Err(NameError::NotOneNode { found });
        }
    };
    // The names above are unvalidated; webpki decides whether the certificate is valid for this one.
    let name = server_name(found.0, found.1);
    certificate.verify_is_valid_for_subject_name(&name).map_err(unreadable)?;
    Ok(found)
}

/// Returns the TLS server name for dialling `node`.
pub(crate) fn server_name(cluster: ClusterId, node: NodeId) -> ServerName<'static> {
    ServerName::try_from(node_name(cluster, node))
        .expect("digits, letters, hyphens and dots, below 64 a label")
}

/// The inverse of [`node_name`].
pub(crate) fn parse(name: &str) -> Option<(ClusterId, NodeId)> {
    let (node, rest) = name.strip_prefix("node-")?.split_once('.')?;
    let cluster: ClusterId = rest.strip_suffix(SUFFIX)?.strip_suffix('.')?.parse().ok()?;
    let node = NodeId(node.parse().ok()?);
    (node.0 > 0 && node_name(cluster, node) == name).then_some((cluster, node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_names_round_trip_and_are_canonical() {
        let (cluster, node) = (ClusterId(0xc0ffee), NodeId(u64::MAX));
        let name = node_name(cluster, node);
        assert_eq!(name, "node-18446744073709551615.0000000000c0ffee.quorate.internal");
        assert_eq!(parse(&name), Some((cluster, node)));
        for other in [
            "node-01.0000000000c0ffee.quorate.internal",
            "node-+1.0000000000c0ffee.quorate.internal",
            "node-0.0000000000c0ffee.quorate.internal",
            "node-1.0000000000C0FFEE.quorate.internal",
            "node-1.c0ffee.quorate.internal",
            "node-1.0000000000c0ffee.xquorate.internal",
            "node-1.0000000000c0ffee.quorate.internal.example.org",
            "*.0000000000c0ffee.quorate.internal",
            "node-1",
            "",
        ] {
            assert_eq!(parse(other), None, "{other}");
        }
    }

    #[test]
    fn cluster_id_parses_only_at_full_length() {
        assert_eq!("00000000deadbeef".parse(), Ok(ClusterId(0xdead_beef)));
        assert_eq!("deadbeef".parse::<ClusterId>(), Err(NameError::Cluster("deadbeef".into())));
    }

    #[test]
    fn every_node_id_makes_a_server_name() {
        for node in [1, 42, u64::MAX] {
            assert!(matches!(server_name(ClusterId(u64::MAX), NodeId(node)), ServerName::DnsName(_)));
        }
    }
}
