//! Tracks admin requests (leadership transfers, membership changes and campaigns) until they have an outcome.

use std::{collections::BTreeMap, mem};

use quorate_core::{Input, NodeId, Outcome, Rejected, Token};
use tokio::sync::oneshot;

use crate::{
    request::pending::{AdminOp, AdminRequest, AdminResult},
    types::error::ControlError,
};

/// The admin requests in progress. The core allows one transfer and one membership change at a time.
#[derive(Default)]
pub(super) struct AdminRequests {
    waiting: BTreeMap<Token, oneshot::Sender<AdminResult>>,
}

impl AdminRequests {
    /// Passes the request's input to `step`. Answers a campaign or a rejected request at once.
    pub(super) fn submit(
        &mut self,
        token: Token,
        AdminRequest { op, answer }: AdminRequest,
        step: impl FnOnce(Input) -> Result<(), Rejected>,
    ) {
        let has_outcome = !matches!(op, AdminOp::Campaign);
        let input = match op {
            AdminOp::Transfer(to) => Input::TransferLeadership { token, to },
            AdminOp::Change(change) => Input::ChangeMembership { token, change },
            AdminOp::Campaign => Input::Campaign,
        };

        match step(input) {
            Ok(()) if has_outcome => {
                self.waiting.insert(token, answer);
            }
            Ok(()) => {
                let _gone = answer.send(Ok(None));
            }
            Err(rejected) => {
                let _gone = answer.send(Err(rejected.into()));
            }
        }
    }

    /// Answers the request with this token, if there is one. `me` is the local node.
    pub(super) fn resolve(&mut self, token: Token, outcome: Outcome, me: NodeId) {
        let Some(answer) = self.waiting.remove(&token) else { return };

        let result = match outcome {
            Outcome::Changed { .. } | Outcome::Transferred { .. } => Ok(Some(outcome)),
            Outcome::Refused { leader } if leader == Some(me) => Err(ControlError::GivenUp),
            Outcome::Refused { leader } => Err(ControlError::NotLeader { leader }),
            // An admin request never ends in `Read`, but "unknown" would be safe if it did.
            Outcome::Unknown | Outcome::Read { .. } => Err(ControlError::Unknown {
                why: "leadership was lost or moved to another node before the request completed".into(),
            }),
        };
        let _gone = answer.send(result);
    }

    /// Fails all requests with an unknown outcome.
    pub(super) fn abandon(&mut self, why: &str) {
        for answer in mem::take(&mut self.waiting).into_values() {
            let _gone = answer.send(Err(ControlError::Unknown { why: why.to_owned() }));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const PEER: NodeId = NodeId(2);
    const TOKEN: Token = Token(7);

    fn submit(op: AdminOp, stepped: Result<(), Rejected>) -> (AdminRequests, oneshot::Receiver<AdminResult>) {
        let (mut requests, (answer, result)) = (AdminRequests::default(), oneshot::channel());
        requests.submit(TOKEN, AdminRequest { op, answer }, |_| stepped);
        (requests, result)
    }

    #[test]
    fn campaigns_and_rejected_requests_are_answered_at_once() {
        let (requests, mut result) = submit(AdminOp::Campaign, Ok(()));
        assert_eq!((requests.is_empty(), result.try_recv()), (true, Ok(Ok(None))));
        let rejected = Rejected::Transferring { to: PEER };
        let (requests, mut result) = submit(AdminOp::Transfer(None), Err(rejected));
        assert_eq!((requests.is_empty(), result.try_recv()), (true, Ok(Err(rejected.into()))));
    }

    #[test]
    fn a_transfer_waits_for_its_own_outcome() {
        let transferred = Outcome::Transferred { to: PEER };
        for (outcome, expected) in [
            (transferred, Ok(Some(transferred))),
            (Outcome::Refused { leader: Some(ME) }, Err(ControlError::GivenUp)),
            (Outcome::Refused { leader: Some(PEER) }, Err(ControlError::NotLeader { leader: Some(PEER) })),
        ] {
            let (mut requests, mut result) = submit(AdminOp::Transfer(Some(PEER)), Ok(()));
            requests.resolve(Token(8), Outcome::Unknown, ME);
            assert!(!requests.is_empty());
            requests.resolve(TOKEN, outcome, ME);
            assert_eq!((requests.is_empty(), result.try_recv()), (true, Ok(expected)));
        }
    }

    #[test]
    fn an_abandoned_request_has_an_unknown_outcome() {
        let (mut requests, mut result) = submit(AdminOp::Transfer(None), Ok(()));
        requests.abandon("stopped");
        assert_eq!(result.try_recv(), Ok(Err(ControlError::Unknown { why: "stopped".into() })));
    }
}
