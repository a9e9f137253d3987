//! What the state machine refuses while a voter's disk is full (decision 58).

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{ExecuteResponse, Outcome, failure::Code};

use crate::{Command, KvError, Machine, Reply, Response};

impl Machine {
    /// Returns whether a voter's disk is full, apart from its reserve.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.members.list().full_voters().next().is_some()
    }

    /// Returns the reply to an encoded command, if a full disk makes it fail without any effect. It then needs no log entry.
    #[must_use]
    pub fn refusal_on_full_disk(&self, payload: Bytes) -> Option<Reply> {
        if !self.is_disk_full() {
            return None;
        }

        // A delete may be expensive, and is never refused.
        let (_, command, author) = Command::decode_at(payload, self.version()).ok()?;
        if self.admit(&command).is_ok() && !matches!(command, Command::Messaging(_)) {
            return None;
        }

        let reply = self.clone().apply_for(author.as_ref(), command, true);
        let is_refused = match &reply.result {
            Ok(Response::Messaging(response)) => has_found_no_space(response),
            result => matches!(result, Err(KvError::NoSpace)),
        };
        is_refused.then_some(reply)
    }
}

/// Returns whether an operation has failed for lack of space, and no part of the request has taken effect.
fn has_found_no_space(response: &ExecuteResponse) -> bool {
    let outcomes = || response.outcomes.iter();
    let has_effect = |outcome: &Outcome| outcome.result.is_some() && outcome.failure().is_none();

    response.keys.is_none()
        && !outcomes().any(has_effect)
        && outcomes().filter_map(Outcome::failure).any(|failure| failure.code() == Code::NoSpace)
}
