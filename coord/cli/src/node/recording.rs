//! Flight recorder flags, and dumps of the recording on SIGUSR1.

use std::path::PathBuf;

use quorate_coord_machine::Machine;
use quorate_runtime_tokio::{Node, Payloads, Recording};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{error, info};

use crate::{Result, failure::Context as _};

/// Flight recorder flags of `quorate serve`.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct RecordArgs {
    /// Record all inputs of the Raft core in this directory, for `quorate-sim flight` (see below)
    #[arg(long, value_name = "DIR")]
    record: Option<PathBuf>,
    #[command(flatten)]
    how: RecordOptions,
    /// Also record the core's actions instead of only their digest; several times larger
    #[arg(long, requires = "record")]
    record_actions: bool,
}

/// Flight recorder flags shared with `quorate dev`.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct RecordOptions {
    /// Maximum size of the recording; the oldest data is dropped first
    #[arg(long, value_name = "BYTES", requires = "record", default_value_t = 64 << 20,
          value_parser = clap::value_parser!(u64).range(64 << 10..))]
    record_bytes: u64,
    /// Record only the length of client data, not its contents
    #[arg(long, requires = "record")]
    record_redact: bool,
}

impl RecordArgs {
    /// Returns the recorder's settings, if recording is enabled.
    pub(crate) fn recording(&self) -> Option<Recording> {
        let Self { record, how: RecordOptions { record_bytes, record_redact }, record_actions } = self;
        let payloads = if *record_redact { Payloads::LeftOut } else { Payloads::Kept };
        let recording = Recording::to_dir(record.as_ref()?);
        Some(recording.max_bytes(*record_bytes).payloads(payloads).actions(*record_actions))
    }

    /// Starts listening for dump requests. From now on SIGUSR1 does not end the process, even without
    /// `--record`.
    ///
    /// # Errors
    /// If the signal handler can't be installed.
    pub(crate) fn requests(&self) -> Result<Requests> {
        let asked = signal(SignalKind::user_defined1()).context("can't handle signals")?;
        Ok(Requests { dir: self.record.clone(), asked })
    }
}

impl RecordOptions {
    /// Returns the equivalent flags for `quorate serve`.
    pub(crate) fn flags(&self) -> Vec<String> {
        let mut flags = vec!["--record-bytes".to_owned(), self.record_bytes.to_string()];
        flags.extend(self.record_redact.then(|| "--record-redact".to_owned()));
        flags
    }
}

/// Dump requests, which arrive as SIGUSR1.
pub(crate) struct Requests {
    /// The recording's directory, if recording is enabled.
    dir: Option<PathBuf>,
    asked: Signal,
}

impl Requests {
    /// Dumps the recording for each request, including one that arrived before this call.
    pub(crate) async fn serve(&mut self, node: &Node<Machine>) {
        while self.asked.recv().await.is_some() {
            let Some(dir) = &self.dir else {
                info!("SIGUSR1: recording is disabled, so there is nothing to dump (see --record)");
                continue;
            };
            let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
            let to = dir.join(format!("dump-{}", since.unwrap_or_default().as_millis()));
            match node.dump_recording(&to).await {
                Ok(dump) => {
                    let (segments, bytes) = (dump.segments, dump.bytes);
                    info!(dir = %to.display(), segments, bytes, "recording dumped");
                }
                Err(why) => error!(%why, "failed to dump the recording"),
            }
        }
    }
}
