//! `quorate service`.

use crate::cli::{Failure, Result};

#[derive(Debug, clap::Args)]
pub(crate) struct ServiceCommand {}

impl ServiceCommand {
    pub(crate) async fn run(self) -> Result {
        Err(Failure::usage("service discovery is not supported"))
    }
}
