//! Commands and replies: the versioned payload of a log entry and the result of applying it.

use bytes::Bytes;
use prost::Message as _;
use quorate_coord_api::pb::{
    command::{
        self, AuthChange, AuthReply, Author, ForcedRecovery, LeaseRenewal, LeaseRenewed, MembersChange,
        MembersReply, Recorded, Tick, command::Op, command_reply::Result as Wire,
    },
    etcdserverpb::{
        AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DeleteRangeRequest,
        DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse,
        PutRequest, PutResponse, TxnRequest, TxnResponse,
    },
    messaging::{ExecuteRequest, ExecuteResponse, MessagingCommand},
};
use quorate_core::Term;

use super::{
    check::is_brief,
    error::KvError,
    legacy,
    members::{NEWEST_VERSION, OLDEST_VERSION},
};

/// A replicated change to the state.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub enum Command {
    /// Writes a key.
    Put(PutRequest),
    /// Deletes keys.
    DeleteRange(DeleteRangeRequest),
    /// Evaluates comparisons, then runs one of two lists of operations.
    Txn(TxnRequest),
    /// Discards history.
    Compact(CompactionRequest),
    /// Records a forced recovery, in which one node continued without a quorum. Only
    /// `quorate recover --force-single` appends it, never a client.
    Recovered(ForcedRecovery),
    /// Advances the cluster clock and revokes expired leases.
    Tick(Tick),
    /// Grants a lease. The proposer must choose its id.
    LeaseGrant(LeaseGrantRequest),
    /// Revokes a lease and deletes its keys.
    LeaseRevoke(LeaseRevokeRequest),
    /// Resets leases to their full TTL.
    LeaseRenew(LeaseRenewal),
    /// Activates, deactivates or lists alarms.
    Alarm(AlarmRequest),
    /// Updates member records or requests a membership change.
    Members(MembersChange),
    /// Changes users, roles or permissions.
    Auth(AuthChange),
    /// Runs a transaction across keys, queues and streams.
    Messaging(Box<MessagingCommand>),
}

impl Command {
    /// The bytes that precede a ticket of 16 bytes: the key and the length of that field.
    pub const TICKET_PREFIX: &[u8] = &[15 << 3 | 2, 16];

    /// Returns the command that runs `request`, with the proposer's Unix time and message quota.
    #[must_use]
    pub fn messaging(request: ExecuteRequest, time_ms: u64, quota_bytes: u64) -> Self {
        let request = Some(request);
        Self::Messaging(Box::new(MessagingCommand {
            request,
            time_ms,
            quota_bytes,
            ..MessagingCommand::default()
        }))
    }

    /// Returns whether `payload` starts like an encoded put: the format field, then the put field. The rest
    /// is not examined and may be malformed.
    pub(super) const fn looks_like_put(payload: &[u8]) -> bool {
        // Each protobuf field starts with its number and wire type.
        matches!(payload, [0x08, 1..=0x7f, 0x12, ..])
    }

    /// Like [`Command::looks_like_put`], for a messaging command.
    pub(super) const fn looks_like_messaging(payload: &[u8]) -> bool {
        matches!(payload, [0x08, 1..=0x7f, 0x72, ..])
    }

    /// Returns whether the command touches at most a few individual keys.
    pub(super) fn is_brief(&self) -> bool {
        match self {
            Self::Put(_) => true,
            Self::DeleteRange(delete) => delete.range_end.is_empty(),
            Self::Txn(txn) => is_brief(txn, |_| true),
            Self::Compact(_)
            | Self::Recovered(_)
            | Self::Tick(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_)
            | Self::LeaseRenew(_)
            | Self::Alarm(_)
            | Self::Members(_)
            | Self::Auth(_)
            | Self::Messaging(_) => false,
        }
    }

    /// Returns whether the cluster also issues this kind of command itself, without a client.
    pub(super) const fn can_be_internal(&self) -> bool {
        match self {
            Self::Compact(_)
            | Self::Recovered(_)
            | Self::Tick(_)
            | Self::LeaseRenew(_)
            | Self::Alarm(_)
            | Self::Members(_) => true,
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_)
            | Self::Auth(_)
            | Self::Messaging(_) => false,
        }
    }

    /// Rejects a leader's members change that was appended in a term other than that leader's.
    pub(super) fn in_term(self, term: Term) -> Result<Self, KvError> {
        match &self {
            Self::Members(change) if change.term != 0 && change.term != term.0 => {
                let what = format!("what the leader of term {} says comes too late, in {term}", change.term);
                Err(KvError::BadCommand(what))
            }
            _ => Ok(self),
        }
    }

    /// Encodes an internal command, which has no author, as the payload of a log entry.
    #[must_use]
    pub fn encode(self) -> Bytes {
        self.encode_with(None)
    }

    /// Encodes a client's command as the payload of a log entry.
    #[must_use]
    pub fn encode_as(self, author: Author) -> Bytes {
        // An anonymous author can be omitted from commands that only clients send.
        let says = author != Author::default() || self.can_be_internal();
        self.encode_with(says.then_some(author))
    }

    fn encode_with(self, author: Option<Author>) -> Bytes {
        let op = match self {
            Self::Put(put) => Op::Put(put),
            Self::DeleteRange(delete) => Op::DeleteRange(delete),
            Self::Txn(txn) => Op::Txn(txn),
            Self::Compact(compact) => Op::Compact(compact),
            Self::Recovered(recovery) => Op::Recovered(recovery),
            Self::Tick(tick) => Op::Tick(tick),
            Self::LeaseGrant(grant) => Op::LeaseGrant(grant),
            Self::LeaseRevoke(revoke) => Op::LeaseRevoke(revoke),
            Self::LeaseRenew(renewal) => Op::LeaseRenew(renewal),
            Self::Alarm(alarm) => Op::Alarm(alarm),
            Self::Members(change) => Op::Members(change),
            Self::Auth(change) => Op::Auth(change),
            Self::Messaging(command) => Op::Messaging(*command),
        };
        command::Command { version: OLDEST_VERSION, op: Some(op), author, ticket: Bytes::new() }
            .encode_to_vec()
            .into()
    }

    /// Decodes the payload of a log entry. Keys and values in the result share its buffer.
    ///
    /// # Errors
    /// [`KvError::BadCommand`] if the payload is malformed or its format is unsupported.
    pub fn decode(payload: Bytes) -> Result<Self, KvError> {
        Self::decode_with_author(payload).map(|(command, _)| command)
    }

    /// Decodes the payload of a log entry into the command and its author.
    ///
    /// # Errors
    /// As [`Command::decode`].
    pub fn decode_with_author(payload: Bytes) -> Result<(Self, Option<Author>), KvError> {
        let (_, command, author) = Self::decode_at(payload, NEWEST_VERSION)?;
        Ok((command, author))
    }

    /// Decodes the format, the command and its author, if a state at the cluster `version` accepts that format.
    pub(super) fn decode_at(payload: Bytes, version: u32) -> Result<(u32, Self, Option<Author>), KvError> {
        let command = match legacy::decode_messaging(&payload) {
            Some(command) => command,
            None => command::Command::decode(payload)
                .map_err(|why| KvError::BadCommand(format!("a log entry is no command: {why}")))?,
        };

        let found = command.version;
        if !(1..=version).contains(&found) && found != OLDEST_VERSION {
            // This text is part of the reply, so it must be identical on replicas of every release.
            let what =
                format!("a command of format {found} can't be applied: all members know 1 to {version}");
            return Err(KvError::BadCommand(what));
        }

        let author = command.author;
        let command = match command.op {
            Some(Op::Put(put)) => Ok(Self::Put(put)),
            Some(Op::DeleteRange(delete)) => Ok(Self::DeleteRange(delete)),
            Some(Op::Txn(txn)) => Ok(Self::Txn(txn)),
            Some(Op::Compact(compact)) => Ok(Self::Compact(compact)),
            Some(Op::Recovered(recovery)) => Ok(Self::Recovered(recovery)),
            Some(Op::Tick(tick)) => Ok(Self::Tick(tick)),
            Some(Op::LeaseGrant(grant)) => Ok(Self::LeaseGrant(grant)),
            Some(Op::LeaseRevoke(revoke)) => Ok(Self::LeaseRevoke(revoke)),
            Some(Op::LeaseRenew(renewal)) => Ok(Self::LeaseRenew(renewal)),
            Some(Op::Alarm(alarm)) => Ok(Self::Alarm(alarm)),
            Some(Op::Members(change)) => Ok(Self::Members(change)),
            Some(Op::Auth(change)) => Ok(Self::Auth(change)),
            Some(Op::Messaging(command)) => Ok(Self::Messaging(Box::new(command))),
            None => Err(KvError::BadCommand(format!(
                "a command of format {found} is of no kind that this version knows"
            ))),
        };
        command.map(|command| (found, command, author))
    }
}

/// The result of a successful command. Headers contain only the revision; the server fills in the rest.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub enum Response {
    /// The result of a put.
    Put(PutResponse),
    /// The result of a delete.
    DeleteRange(DeleteRangeResponse),
    /// The result of a transaction.
    Txn(TxnResponse),
    /// The transaction was applied, but its reads exceeded [`MAX_ANSWER_BYTES`](super::MAX_ANSWER_BYTES).
    TooLong,
    /// The result of a compaction.
    Compact(CompactionResponse),
    /// A forced recovery was recorded.
    Recovered,
    /// A tick was applied.
    Ticked,
    /// The result of a lease grant.
    LeaseGrant(LeaseGrantResponse),
    /// The result of a lease revocation.
    LeaseRevoke(LeaseRevokeResponse),
    /// The result of a lease renewal.
    LeaseRenew(LeaseRenewed),
    /// The result of an alarm request.
    Alarm(AlarmResponse),
    /// The result of a members change.
    Members(MembersReply),
    /// The result of a change to users, roles or permissions.
    Auth(AuthReply),
    /// The result of a transaction across keys, queues and streams.
    Messaging(ExecuteResponse),
}

/// The state machine's reply to a command.
#[derive(Clone, PartialEq, Debug)]
pub struct Reply {
    /// The store's revision after the command.
    pub revision: i64,
    /// The response, or the reason why the command was rejected.
    pub result: Result<Response, KvError>,
}

impl From<Reply> for Bytes {
    fn from(reply: Reply) -> Self {
        let result = match reply.result {
            Ok(Response::Put(put)) => Wire::Put(put),
            Ok(Response::DeleteRange(delete)) => Wire::DeleteRange(delete),
            Ok(Response::Txn(txn)) => Wire::Txn(txn),
            Ok(Response::TooLong) => Wire::TooLong(Recorded {}),
            Ok(Response::Compact(compact)) => Wire::Compact(compact),
            Ok(Response::Recovered) => Wire::Recovered(Recorded {}),
            Ok(Response::Ticked) => Wire::Ticked(Recorded {}),
            Ok(Response::LeaseGrant(grant)) => Wire::LeaseGrant(grant),
            Ok(Response::LeaseRevoke(revoke)) => Wire::LeaseRevoke(revoke),
            Ok(Response::LeaseRenew(renewed)) => Wire::LeaseRenew(renewed),
            Ok(Response::Alarm(alarm)) => Wire::Alarm(alarm),
            Ok(Response::Members(reply)) => Wire::Members(reply),
            Ok(Response::Auth(reply)) => Wire::Auth(reply),
            Ok(Response::Messaging(response)) => Wire::Messaging(response),
            Err(error) => Wire::Error(error.to_wire()),
        };
        // Every member can read this format. A reply to a command of a later one may use that.
        let version = OLDEST_VERSION;
        let reply = command::CommandReply { version, result: Some(result), revision: reply.revision };
        reply.encode_to_vec().into()
    }
}

/// An error decoding a [`Reply`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplyError {
    /// The bytes are not a valid protobuf message.
    #[error("cannot decode the reply: {0}")]
    Decode(#[from] prost::DecodeError),
    /// The reply's format is unsupported, as from a newer release.
    #[error("unsupported reply format {0}: this release supports up to {NEWEST_VERSION}")]
    Format(u32),
    /// The result is missing or of an unknown kind.
    #[error("the reply's result is missing or of an unknown kind")]
    Empty,
}

impl TryFrom<Bytes> for Reply {
    type Error = ReplyError;

    fn try_from(bytes: Bytes) -> Result<Self, ReplyError> {
        let reply = command::CommandReply::decode(bytes)?;
        if !(OLDEST_VERSION..=NEWEST_VERSION).contains(&reply.version) {
            return Err(ReplyError::Format(reply.version));
        }
        let result = match reply.result.ok_or(ReplyError::Empty)? {
            Wire::Put(put) => Ok(Response::Put(put)),
            Wire::DeleteRange(delete) => Ok(Response::DeleteRange(delete)),
            Wire::Txn(txn) => Ok(Response::Txn(txn)),
            Wire::TooLong(Recorded {}) => Ok(Response::TooLong),
            Wire::Compact(compact) => Ok(Response::Compact(compact)),
            Wire::Recovered(Recorded {}) => Ok(Response::Recovered),
            Wire::Ticked(Recorded {}) => Ok(Response::Ticked),
            Wire::LeaseGrant(grant) => Ok(Response::LeaseGrant(grant)),
            Wire::LeaseRevoke(revoke) => Ok(Response::LeaseRevoke(revoke)),
            Wire::LeaseRenew(renewed) => Ok(Response::LeaseRenew(renewed)),
            Wire::Alarm(alarm) => Ok(Response::Alarm(alarm)),
            Wire::Members(reply) => Ok(Response::Members(reply)),
            Wire::Auth(reply) => Ok(Response::Auth(reply)),
            Wire::Messaging(response) => Ok(Response::Messaging(response)),
            Wire::Error(error) => Err(KvError::from_wire(error)),
        };
        Ok(Self { revision: reply.revision, result })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_is_a_field_of_any_command() {
        let command = Command::messaging(ExecuteRequest::default(), 1, 2);
        let payload = Bytes::from([&command.clone().encode(), Command::TICKET_PREFIX, &[9; 16]].concat());

        assert!(Command::looks_like_messaging(&payload));
        assert_eq!(command::Command::decode(payload.clone()).unwrap().ticket, [9; 16][..]);
        assert_eq!(Command::decode(payload), Ok(command));
    }

    #[test]
    fn recognizes_a_put_by_its_encoded_prefix() {
        let commands = [
            Command::Put(PutRequest { key: "a".into(), ..PutRequest::default() }),
            Command::Put(PutRequest::default()),
            Command::DeleteRange(DeleteRangeRequest { key: "a".into(), ..DeleteRangeRequest::default() }),
            Command::Txn(TxnRequest::default()),
            Command::Tick(Tick { from: 1, to: 2 }),
        ];
        let puts = commands.map(|command| Command::looks_like_put(&command.encode()));
        assert_eq!(puts, [true, true, false, false, false]);
        assert!(!Command::looks_like_put(b""));
    }
}
