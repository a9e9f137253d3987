//! The flags with which a node finds its cluster by itself.

use std::{env, net::SocketAddr, path::PathBuf};

use super::{
    config::Tls,
    plan::{Peering, SECRET_VARIABLE, Trust},
};
use crate::{
    Failure, Result,
    values::{self, List},
};

/// Flags for a node without `--id` or `--config`.
#[derive(Debug, clap::Args)]
#[group(conflicts_with_all = ["id", "config"])]
pub(super) struct PeerArgs {
    /// Address at which peers reach this node (UDP)
    #[arg(long, value_name = "HOST:PORT", value_parser = values::peer_url)]
    advertise: Option<String>,
    /// Advertised addresses of all nodes; repeat the flag or separate with commas
    #[arg(long, value_name = "HOST:PORT", value_parser = values::peer_urls, requires = "advertise")]
    peers: Vec<List<String>>,
    /// Read the cluster's secret from this file instead of QUORATE_SECRET
    #[arg(long, value_name = "FILE", value_parser = values::existing_file(), requires = "advertise")]
    secret_file: Option<PathBuf>,
}

impl PeerArgs {
    /// Returns `None` for a node that runs alone.
    pub(super) fn peering(
        self,
        listen: Option<SocketAddr>,
        certificates: Option<Tls>,
    ) -> Result<Option<Peering>> {
        let Some(advertise) = self.advertise else {
            if listen.is_some() || certificates.is_some() {
                return Err(Failure::usage(
                    "--listen-peer, --ca, --cert and --key need --advertise: without it, there is no peer port",
                ));
            }
            return Ok(None);
        };
        let trust = Trust::choose(certificates, self.secret_file, env::var_os(SECRET_VARIABLE).is_some())?;
        let trust = trust.ok_or_else(|| {
            Failure::usage(format!(
                "peers must authenticate each other: set {SECRET_VARIABLE} or --secret-file on every node to the \
                 same value from `quorate secret`, or give --ca, --cert and --key"
            ))
        })?;
        Ok(Some(Peering { advertise, listen, peers: self.peers.concat(), trust, join_only: false }))
    }
}
