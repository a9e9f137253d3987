//! Moves leadership to the voter with the highest [preference](crate::Builder::leader_preference).
//!
//! A follower that has stayed healthy sends its preference to the leader, which transfers leadership if its own is
//! lower. The request is `1`, `5` and the preference. The response is that of a forwarded proposal, and its reply is
//! empty.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::NodeId;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};

use super::{Shared, pending::AdminOp};
use crate::{
    transport::forward::{self, Kind},
    types::{consistency::Consistency, error::Refusal},
};

/// The health checks, one per election timeout, that a follower must pass in a row before its first claim.
const CHECKS: u32 = 10;

/// Each claim doubles the checks before the next, up to this number. A transfer pauses writes, so a node that fails to
/// take or to keep leadership must not ask for it often.
const MAX_CHECKS: u32 = 32 * CHECKS;

/// Returns the preference in a claim, or `None` for any other request.
pub(super) fn decode_claim(request: &[u8]) -> Option<u8> {
    request.strip_prefix(&Kind::Claim.head())?.first().copied()
}

impl Shared {
    /// Sets this node's preference, and claims leadership until the node stops.
    pub(crate) fn prefer(self: &Arc<Self>, preference: u8, election_timeout: Duration) {
        self.preference.get_or_init(|| preference);
        let node = self.clone();
        drop(self.host.runtime.spawn(async move {
            tokio::select! {
                biased;
                _stopped = node.until_stopped() => {}
                () = node.claim_repeatedly(preference, election_timeout) => {}
            }
        }));
    }

    async fn claim_repeatedly(&self, preference: u8, interval: Duration) {
        let mut checks = CHECKS;
        loop {
            // Created first, so that no change is missed.
            let changed = self.leader_changed.notified();
            let leader = self.leadership.get().leader;
            let Some(leader) = leader.filter(|leader| *leader != self.id()) else {
                let since = Instant::now();
                changed.await;
                if since.elapsed() >= interval * MAX_CHECKS {
                    checks = CHECKS;
                }
                continue;
            };
            tokio::pin!(changed);
            tokio::select! {
                biased;
                () = &mut changed => continue,
                () = self.stay_healthy(checks, interval) => {}
            }
            if self.claim(leader, preference).await {
                checks = (checks * 2).min(MAX_CHECKS);
            } else {
                // Only a restart changes the leader's preference.
                changed.await;
            }
        }
    }

    /// Completes once `checks` checks in a row have passed. A linearizable read shows that this node reaches the
    /// leader, and has stored and applied everything that was committed.
    async fn stay_healthy(&self, checks: u32, interval: Duration) {
        let mut passed = 0;
        while passed < checks {
            sleep(interval).await;
            let read = timeout(interval, self.read(|_, _| (), Consistency::Linearizable, None, false)).await;
            let healthy = matches!(read, Ok(Ok(()))) && self.findings.divergences.borrow().is_empty();
            passed = if healthy { passed + 1 } else { 0 };
        }
    }

    /// Returns `false` if the leader declines, as does a release that does not know claims.
    async fn claim(&self, leader: NodeId, preference: u8) -> bool {
        let Some(transport) = &self.host.transport else { return false };
        let request = [&Kind::Claim.head()[..], &[preference]].concat();
        let answer =
            timeout(self.request_timeout, transport.forward(self.group, leader, request.into())).await;
        let answer = answer.map(|answer| answer.map(forward::decode_answer));
        debug!(node = %self.id(), group = %self.group, %leader, ?answer, "claimed leadership");
        !matches!(answer, Ok(Ok(Ok(Err(Refusal::Other(_))))))
    }

    /// Transfers leadership to `from` if its preference is higher than this node's.
    pub(super) async fn answer_claim(&self, from: NodeId, preference: u8) -> Result<Bytes, Refusal> {
        let own = self.preference.get().copied().unwrap_or(0);
        if preference <= own {
            return Err(Refusal::Other(format!("the leader has preference {own}")));
        }
        match self.admin(AdminOp::Transfer(Some(from))).await {
            Ok(_) => {
                info!(node = %self.id(), group = %self.group, to = %from, "leadership moved to a preferred node");
                Ok(Bytes::new())
            }
            Err(error) => Err(Refusal::Unknown(error.to_string())),
        }
    }
}
