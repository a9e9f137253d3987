//! [`Replica`]: the application's state machine, with client sessions and the member list.
//!
//! A member update or its reply is [`MEMBERS`] followed by a protobuf message. Anything else belongs to the
//! sessions. A snapshot is [`MAGIC`], [`VERSION`], the length of the member list as 4 little-endian bytes, the
//! list, and the snapshot of the sessions.

use bytes::Bytes;
use prost::Message as _;
use quorate_core::{
    Entry, Frozen, LogId, Membership, Sink, Source, StateError, StateMachine,
    sessions::{self, Limits, Sessions, SessionsError},
};

use crate::members::{FIRST_VERSION, MemberList, MembershipError, Receipt, Registry, Update};

/// No session command or reply starts with this byte.
const MEMBERS: u8 = 0xff;

const MAGIC: &[u8; 4] = b"QREP";
const VERSION: u8 = 1;

/// Bounds the allocation for the member list of a damaged snapshot.
const MAX_LIST_BYTES: u32 = 16 << 20;

/// Part of the format: replicas that started with different limits would diverge.
const LIMITS: Limits = Limits { sessions: 4096, outstanding: 4096, reply_bytes: 16 << 20, idle: None };

/// The state machine that a [`Node`](crate::Node) runs: `M`, with client sessions and the member list.
#[derive(Debug)]
pub struct Replica<M> {
    members: MemberList,
    sessions: Sessions<M>,
}

/// The reply of a [`Replica`].
#[derive(Debug)]
#[non_exhaustive]
pub enum ReplicaReply {
    /// The reply to a session command.
    Session(sessions::Reply),
    /// The reply to a member update.
    Members(Result<Receipt, MembershipError>),
}

#[derive(prost::Message)]
struct MembersReply {
    #[prost(message, optional, tag = "1")]
    receipt: Option<Receipt>,
    #[prost(int32, tag = "2")]
    code: i32,
    #[prost(string, tag = "3")]
    detail: String,
}

impl<M: StateMachine> Replica<M> {
    pub(crate) fn new(machine: M) -> Result<Self, SessionsError> {
        Ok(Self { members: MemberList::new(), sessions: Sessions::new(machine, LIMITS)? })
    }

    /// Returns the application's state machine.
    #[must_use]
    pub const fn machine(&self) -> &M {
        self.sessions.machine()
    }

    fn update(&mut self, entry: &Entry, update: &[u8]) -> Result<Receipt, MembershipError> {
        let update = Update::decode(update).map_err(|error| MembershipError::Invalid(error.to_string()))?;
        if update.term != 0 && update.term != entry.id.term.0 {
            return Err(MembershipError::Invalid(format!("the leader of term {} was deposed", update.term)));
        }
        self.members.apply(&update)
    }
}

impl<M: StateMachine> StateMachine for Replica<M> {
    type Command = Bytes;
    type Reply = ReplicaReply;

    fn apply(&mut self, entry: &Entry) -> ReplicaReply {
        match entry.payload.strip_prefix(&[MEMBERS]) {
            Some(update) => ReplicaReply::Members(self.update(entry, update)),
            None => ReplicaReply::Session(self.sessions.apply(entry)),
        }
    }

    fn apply_error(&self) -> Option<StateError> {
        self.sessions.apply_error()
    }

    fn is_brief(&self, entry: &Entry) -> bool {
        self.sessions.is_brief(entry)
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.members.follow(id.index, membership);
        self.sessions.membership(id, membership);
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.sessions.flush()
    }

    fn is_tidy(&self) -> bool {
        self.sessions.is_tidy()
    }

    fn tidy(&mut self) {
        self.sessions.tidy();
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.sessions.state_hash()? ^ u64::from(crc32c::crc32c(&self.members.encode_to_vec())))
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        let sessions = self.sessions.freeze()?;
        Some(Box::new(FrozenReplica { members: self.members.encode_to_vec(), sessions }))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        let mut header = [0; 9];
        let complete = state.read(&mut header)? == header.len();
        let [magic @ .., version, a, b, c, d] = header;
        if !complete || magic != *MAGIC {
            return Err("not a snapshot of a `quorate::Node`".into());
        }
        if version != VERSION {
            return Err(format!("unknown snapshot version {version}; this release supports {VERSION}").into());
        }
        let length = u32::from_le_bytes([a, b, c, d]);
        let mut bytes = vec![0; length.min(MAX_LIST_BYTES) as usize];
        let complete = state.read(&mut bytes)? == length as usize;
        let members = MemberList::decode(&*bytes).ok().filter(|list| complete && list.is_valid());
        self.members = members.ok_or("the snapshot's member list is damaged")?;
        self.sessions.restore(state)
    }
}

impl<M: StateMachine> Registry for Replica<M> {
    const VERSION: u32 = FIRST_VERSION;

    fn member_list(&self) -> &MemberList {
        &self.members
    }

    fn command(update: &Update) -> Bytes {
        tagged(update)
    }

    fn result(reply: ReplicaReply) -> Result<Receipt, MembershipError> {
        match reply {
            ReplicaReply::Members(result) => result,
            ReplicaReply::Session(reply) => {
                Err(MembershipError::Invalid(format!("unexpected reply {reply:?}")))
            }
        }
    }
}

fn tagged(message: &impl prost::Message) -> Bytes {
    [&[MEMBERS][..], &message.encode_to_vec()].concat().into()
}

impl From<ReplicaReply> for Bytes {
    fn from(reply: ReplicaReply) -> Self {
        match reply {
            ReplicaReply::Session(reply) => reply.into(),
            ReplicaReply::Members(Ok(receipt)) => {
                tagged(&MembersReply { receipt: Some(receipt), ..MembersReply::default() })
            }
            ReplicaReply::Members(Err(error)) => {
                let (code, detail) = error.code();
                tagged(&MembersReply { receipt: None, code, detail: detail.into() })
            }
        }
    }
}

impl TryFrom<Bytes> for ReplicaReply {
    type Error = StateError;

    fn try_from(bytes: Bytes) -> Result<Self, StateError> {
        let Some(reply) = bytes.strip_prefix(&[MEMBERS]) else { return Ok(Self::Session(bytes.try_into()?)) };
        let MembersReply { receipt, code, detail } = MembersReply::decode(reply)?;
        Ok(Self::Members(receipt.ok_or_else(|| MembershipError::from_code(code, detail))))
    }
}

struct FrozenReplica {
    members: Vec<u8>,
    sessions: Box<dyn Frozen>,
}

impl Frozen for FrozenReplica {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        let length = u32::try_from(self.members.len())?.to_le_bytes();
        out.put(&[&MAGIC[..], &[VERSION], &length, &self.members].concat())?;
        self.sessions.write(out)
    }
}
