//! The proposer's part of an envelope: the fence, the seed and the wall-clock time.
//!
//! The replicated clock never goes back, so a single time far in the future would stay in it for good. A node
//! therefore reports the second latest of its own and its peers' times.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::Term;
use tokio::time::{Instant, sleep};

use super::envelope::{Envelope, Stamp};
use crate::{app::Formats, cluster::Survey, replica::Monitor};

/// How often a node reads its peers' clocks, once one has answered.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Sealer {
    survey: Survey,
    monitor: Arc<Monitor>,
    /// Whether all commands get an envelope, and not only fenced ones.
    pub(crate) uses_context: bool,
    peers: Mutex<Option<PeerTimes>>,
}

/// What the peers' clocks showed, in µs since the Unix epoch.
#[derive(Clone, Copy)]
struct PeerTimes {
    latest: u64,
    /// 0 if only one peer has answered.
    second_latest: u64,
    received: Instant,
}

impl Sealer {
    pub(crate) const fn new(survey: Survey, monitor: Arc<Monitor>, uses_context: bool) -> Self {
        Self { survey, monitor, uses_context, peers: Mutex::new(None) }
    }

    /// Adds an envelope if the application needs one and all members can read it.
    pub(crate) fn seal(&self, contents: Bytes) -> Bytes {
        if self.uses_context && self.monitor.formats() == Formats::All {
            return self.enclose(&contents, Term(0));
        }
        contents
    }

    /// Adds an envelope. A `fence` of 0 admits every term.
    pub(crate) fn enclose(&self, contents: &[u8], fence: Term) -> Bytes {
        let (wall, seed) = (self.wall_time(), self.survey.random());
        Envelope { fence: fence.0, wall, seed, stamp: Stamp::default() }.seal(contents)
    }

    /// Returns 0 until a peer has answered, unless there are none.
    fn wall_time(&self) -> u64 {
        let Some(PeerTimes { latest, second_latest, received }) = *self.peers() else {
            return if self.survey.is_alone() { self.survey.own_wall_time() } else { 0 };
        };
        let since = u64::try_from(received.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.survey.own_wall_time().clamp(second_latest.saturating_add(since), latest.saturating_add(since))
    }

    /// Reads the peers' clocks, and returns whether any has answered.
    pub(crate) async fn survey_clocks(&self) -> bool {
        let times = self.survey.wall_times().await;
        let Some(&latest) = times.first() else { return false };
        let second_latest = times.get(1).copied().unwrap_or(0);
        *self.peers() = Some(PeerTimes { latest, second_latest, received: Instant::now() });
        true
    }

    /// Repeats the survey, after `retry` if it has failed. Never returns.
    pub(crate) async fn keep_surveying(&self, retry: Duration) {
        let mut has_answer = self.peers().is_some();
        loop {
            sleep(if has_answer { SURVEY_INTERVAL } else { retry }).await;
            has_answer = self.survey_clocks().await;
        }
    }

    fn peers(&self) -> MutexGuard<'_, Option<PeerTimes>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
