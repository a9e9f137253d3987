//! What a node does for the process around it: it waits for signals, and follows its credentials' files.

use std::time::Duration;

use tokio::{
    signal::unix::{SignalKind, signal},
    task::spawn_blocking,
    time::sleep,
};
use tracing::{error, info};

use super::{AnyNode, shared::NodeShared};
use crate::{
    env::BoxedFuture,
    error::{Error, Result},
    problem::{Problem, ProblemKind},
    settings::Trust,
};

/// The time between two reads of the credentials' files.
const POLL: Duration = Duration::from_secs(1);

impl AnyNode {
    pub(super) fn run_until_signal(&self) -> BoxedFuture<'_, Result<()>> {
        Box::pin(async {
            let result = self.until_signal().await;
            self.shutdown().await;
            result
        })
    }

    async fn until_signal(&self) -> Result<()> {
        let listen =
            |kind| signal(kind).map_err(|error| Error::Start(format!("cannot handle signals: {error}")));
        let mut terminate = listen(SignalKind::terminate())?;
        let mut interrupt = listen(SignalKind::interrupt())?;

        let name = tokio::select! {
            biased;
            stopped = self.stopped() => return Err(stopped.into()),
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
        };
        info!(node = %self.shared.raft.id(), "shutting down after {name}");
        Ok(())
    }
}

impl NodeShared {
    /// Loads the credentials again whenever their files change. Never returns.
    pub(super) async fn follow_credentials(&self, trust: &Trust) {
        // The first round loads them too, because they may have changed while the start was waiting.
        let mut loaded = None;
        loop {
            let trust = trust.clone();
            let earlier = loaded.clone();
            let read = spawn_blocking(move || {
                let contents = Some(trust.contents());
                let has_changed = contents != earlier;
                if !has_changed {
                    return None;
                }

                let credentials = trust.load();
                Some((contents, credentials))
            });

            if let Ok(Some((contents, credentials))) = read.await {
                loaded = contents;
                let result = match credentials {
                    Ok(credentials) => self.survey.set_credentials(&credentials),
                    Err(why) => Err(why),
                };
                self.report_credentials(result);
            }

            sleep(POLL).await;
        }
    }

    fn report_credentials(&self, result: Result<(), String>) {
        let Err(why) = result else {
            self.monitor.problems.clear("files", ProblemKind::Credentials);
            return;
        };

        let what = format!("the new credentials cannot be used, so the previous ones stay in effect: {why}");
        let problem =
            Problem::new(ProblemKind::Credentials, what, "Correct the files before this node restarts");
        error!(node = %self.raft.id(), "{problem}");
        self.monitor.problems.set("files", problem);
    }
}
