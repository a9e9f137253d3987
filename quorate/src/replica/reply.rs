//! [`ReplicaReply`], and its encoding between a leader and the follower that has forwarded an entry.

use bytes::Bytes;
use prost::Message as _;
use quorate_core::{StateError, sessions};

use super::tagged;
use crate::{
    codec::markers::{CONTROL, MEMBERS},
    confirm::Unsettled,
    members::{MembershipError, Receipt},
};

/// **Advanced.** The reply of a [`Replica`](crate::Replica).
#[derive(Debug)]
#[non_exhaustive]
pub enum ReplicaReply {
    /// The reply to a session command.
    Session(sessions::Reply),
    /// The reply to a member update.
    Members(Result<Receipt, MembershipError>),
    /// The session command was not applied, because the cluster is paused for a moment. Repeat it.
    Paused,
    /// The session command was applied, but this replica cannot vouch for its reply. Repeat it.
    Withheld,
    /// The reply to a session command, which must not be shown before a verdict.
    Unsettled(UnsettledReply),
}

/// **Advanced.** See [`ReplicaReply::Unsettled`].
#[derive(Debug)]
pub struct UnsettledReply {
    pub(crate) reply: sessions::Reply,
    pub(crate) outcomes: Unsettled,
}

/// The encodings of the replies that ask for a retry.
const PAUSED: &[u8] = &[CONTROL, 1];
const WITHHELD: &[u8] = &[CONTROL, 2];

/// Follows [`CONTROL`] in an [`UnsettledReply`], and precedes its outcomes with their length, and the reply.
const UNSETTLED: u8 = 3;

#[derive(prost::Message)]
struct MembersReply {
    #[prost(message, optional, tag = "1")]
    receipt: Option<Receipt>,
    #[prost(int32, tag = "2")]
    code: i32,
    #[prost(string, tag = "3")]
    detail: String,
}

impl From<ReplicaReply> for Bytes {
    fn from(reply: ReplicaReply) -> Self {
        match reply {
            ReplicaReply::Session(reply) => reply.into(),
            ReplicaReply::Paused => Self::from_static(PAUSED),
            ReplicaReply::Withheld => Self::from_static(WITHHELD),
            ReplicaReply::Unsettled(UnsettledReply { reply, outcomes }) => {
                let outcomes = outcomes.encode_length_delimited_to_vec();
                [&[CONTROL, UNSETTLED][..], &outcomes, &Self::from(reply)].concat().into()
            }
            ReplicaReply::Members(Ok(receipt)) => {
                tagged(MEMBERS, &MembersReply { receipt: Some(receipt), ..MembersReply::default() })
            }
            ReplicaReply::Members(Err(error)) => {
                let (code, detail) = error.code();
                tagged(MEMBERS, &MembersReply { receipt: None, code, detail: detail.into() })
            }
        }
    }
}

impl TryFrom<Bytes> for ReplicaReply {
    type Error = StateError;

    fn try_from(bytes: Bytes) -> Result<Self, StateError> {
        let reply = match &bytes[..] {
            PAUSED => return Ok(Self::Paused),
            WITHHELD => return Ok(Self::Withheld),
            [CONTROL, UNSETTLED, rest @ ..] => {
                let mut rest = bytes.slice_ref(rest);
                let outcomes = Unsettled::decode_length_delimited(&mut rest)?;
                return Ok(Self::Unsettled(UnsettledReply { reply: rest.try_into()?, outcomes }));
            }
            [MEMBERS, reply @ ..] => reply,
            _ => return Ok(Self::Session(bytes.try_into()?)),
        };

        let MembersReply { receipt, code, detail } = MembersReply::decode(reply)?;
        Ok(Self::Members(receipt.ok_or_else(|| MembershipError::from_code(code, detail))))
    }
}
