//! What clients and nodes say to each other: one line of text for each request, and one for its response.

use std::fmt;

use bytes::{Buf, Bytes};
use quorate_core::{
    ChangeError, ChangeOp, MembershipChange, NodeId, Rejected, Token,
    driver::Input,
    sessions::{Command, Reply, SessionId},
};

use crate::{Result, parse};

#[derive(Clone, Copy)]
pub(crate) enum Request {
    Register,
    /// Repeating a session's latest `seq` returns the same total, and adds nothing.
    Add {
        session: SessionId,
        seq: u64,
        amount: u64,
    },
    Read,
    AddMember(NodeId),
    RemoveMember(NodeId),
}

pub(crate) enum Response {
    Done(u64),
    /// Repeat the request, at the leader if it is known.
    Retry(Option<NodeId>),
    Failed(String),
}

impl Request {
    /// A node proposes only what this accepts, so no client can make it log a command that cannot be applied.
    pub(crate) fn parse(line: &str) -> Result<Self> {
        Ok(match line.split(' ').collect::<Vec<_>>()[..] {
            ["register"] => Self::Register,
            ["add", session, seq, amount] => {
                let seq = parse::<std::num::NonZeroU64>(seq)?.get();
                Self::Add { session: SessionId(parse(session)?), seq, amount: parse(amount)? }
            }
            ["read"] => Self::Read,
            ["add-member", id] => Self::AddMember(NodeId(parse(id)?)),
            ["remove-member", id] => Self::RemoveMember(NodeId(parse(id)?)),
            _ => return Err(format!("unknown command {line:?}").into()),
        })
    }

    pub(crate) fn into_input(self, token: Token) -> Input {
        let propose = |command: Command| Input::propose(token, &Bytes::from(command));
        let change = |op| Input::ChangeMembership { token, change: MembershipChange::new(vec![op]) };

        match self {
            Self::Register => propose(Command::Register { time: 0 }),
            Self::Add { session, seq, amount } => {
                let command = Bytes::copy_from_slice(&amount.to_le_bytes());
                propose(Command::Apply { session, seq, acknowledged: seq - 1, time: 0, command })
            }
            Self::Read => Input::read(token),
            // The node gets its vote only once it has caught up.
            Self::AddMember(id) => change(ChangeOp::Join(id)),
            Self::RemoveMember(id) => change(ChangeOp::Remove(id)),
        }
    }
}

impl Response {
    pub(crate) fn parse(line: &str) -> Result<Self> {
        Ok(match line.split_once(' ') {
            Some(("done", number)) => Self::Done(number.parse()?),
            Some(("retry", leader)) => Self::Retry(leader.parse().ok().map(NodeId)),
            Some(("failed", why)) => Self::Failed(why.into()),
            _ => return Err(format!("unknown response {line:?}").into()),
        })
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done(number) => write!(f, "done {number}"),
            Self::Retry(Some(leader)) => write!(f, "retry {leader}"),
            Self::Retry(None) => write!(f, "retry anywhere"),
            Self::Failed(why) => write!(f, "failed {why}"),
        }
    }
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Self {
        match reply {
            Reply::Registered { session, .. } => Self::Done(session.0),
            Reply::Applied(mut total) if total.len() == 8 => Self::Done(total.get_u64_le()),
            other => Self::Failed(format!("the session refused the command: {other:?}")),
        }
    }
}

impl From<Rejected> for Response {
    fn from(rejected: Rejected) -> Self {
        match rejected {
            Rejected::NotLeader { leader } => Self::Retry(leader),
            Rejected::NoLeader { .. }
            | Rejected::Transferring { .. }
            | Rejected::Overloaded { .. }
            | Rejected::Stopped
            | Rejected::Change(ChangeError::Pending { .. } | ChangeError::Early { .. }) => Self::Retry(None),
            other => Self::Failed(other.to_string()),
        }
    }
}
