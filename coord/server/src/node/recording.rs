//! The flight recorder, and dumps of its recording on SIGUSR1.

use std::path::PathBuf;

use quorate_coord_machine::Machine;
use quorate_runtime_tokio::{Node, Payloads, Recording};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{error, info};

use super::{Context as _, Result, Settings};

/// Returns the recorder's settings, if recording is enabled.
pub(super) fn of(settings: &Settings) -> Option<Recording> {
    let payloads = if settings.record_redact { Payloads::LeftOut } else { Payloads::Kept };
    let recording = Recording::to_dir(settings.record.as_ref()?);
    Some(recording.max_bytes(settings.record_bytes).payloads(payloads).actions(settings.record_actions))
}

/// Dump requests, which arrive as SIGUSR1.
pub(super) struct Requests {
    /// The recording's directory, if recording is enabled.
    dir: Option<PathBuf>,
    asked: Signal,
}

impl Requests {
    /// From now on SIGUSR1 does not end the process, even without a recording.
    pub(super) fn watch(settings: &Settings) -> Result<Self> {
        let asked = signal(SignalKind::user_defined1()).context("can't handle signals")?;
        Ok(Self { dir: settings.record.clone(), asked })
    }

    /// Dumps the recording for each request, including one that arrived before this call.
    pub(super) async fn serve(&mut self, node: &Node<Machine>) {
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
