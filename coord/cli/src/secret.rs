//! `quorate secret`: generates the secret that the nodes of a cluster share.

use quorate::Secret;

use crate::{Failure, Result, client::print};

const EXAMPLES: &str = "\
Prints 256 random bits. Give them to every node in QUORATE_SECRET or --secret-file.
Anyone with the secret can join the cluster and read or change all its data.

Examples:
  (umask 077; quorate secret > /etc/quorate/secret)";

/// `quorate secret`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {}

/// Prints a new secret.
pub(crate) fn run() -> Result {
    let secret = Secret::generate().map_err(|error| Failure::new(error.to_string()))?;
    print(format!("{}\n", secret.expose()).as_bytes())
}
