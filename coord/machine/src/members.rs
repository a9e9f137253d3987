//! The replicated member list. The `quorate` crate has its logic; this module presents it in this crate's
//! protobuf types, whose encoding is the same.
//!
//! The cluster version is the newest command format that all members support. Every replica rejects a command
//! in a newer format, even one that could apply it, so replicas of different releases never diverge.

use bytes::Bytes;
use quorate::members::{MemberList, MembershipError, Receipt, Registry, Update};
use quorate_coord_api::pb::command::{CommandError, MembersChange, MembersReply, MembersState};
use quorate_core::{Index, Membership};

use super::{Command, KvError, Machine, Reply, Response};

/// The oldest cluster version at which this release serves, and the format of its commands. The first of them raises
/// a new or older state to this version.
pub const OLDEST_VERSION: u32 = 7;

/// The newest cluster version that this release supports. A new kind of command, or a change to the meaning of one,
/// needs the next number, and must not be proposed until [`Machine::version`] has reached it.
pub const NEWEST_VERSION: u32 = 7;

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Members {
    list: MemberList,
    /// A copy of `list` without its standbys, which [`Machine::members`] lends out.
    state: MembersState,
}

impl Members {
    pub(super) const fn new() -> Self {
        let state = MembersState {
            cluster: 0,
            format: 0,
            index: 0,
            next_id: 0,
            members: Vec::new(),
            wishes: 0,
            wish: None,
            ended: Vec::new(),
        };
        Self { list: MemberList::new(), state }
    }

    /// Returns the cluster version.
    pub(super) const fn version(&self) -> u32 {
        self.list.protocol()
    }

    /// Raises the cluster version to [`OLDEST_VERSION`], unless it is there.
    pub(super) const fn upgrade(&mut self) {
        if self.version() < OLDEST_VERSION {
            self.list.raise_to(OLDEST_VERSION);
            self.state.format = OLDEST_VERSION;
        }
    }

    /// Updates the list to match a committed Raft membership.
    pub(super) fn follow(&mut self, index: Index, membership: &Membership) {
        self.list.follow(index, membership);
        self.state = convert(&self.list);
    }

    pub(super) fn change(&mut self, change: &MembersChange) -> Result<MembersReply, KvError> {
        let receipt = self.list.apply(&convert(change))?;
        self.state = convert(&self.list);
        Ok(convert(&receipt))
    }

    pub(super) const fn resume(&mut self) {
        self.list.resume();
    }

    pub(super) const fn to_state(&self) -> &MembersState {
        &self.state
    }

    /// Returns what is stored and hashed. It is encoded like [`Members::to_state`], with more fields.
    pub(super) const fn list(&self) -> &MemberList {
        &self.list
    }

    /// Restores from a snapshot. Returns `None` if the list is invalid.
    pub(super) fn of_list(list: &MemberList) -> Option<Self> {
        list.is_valid().then(|| Self { list: list.clone(), state: convert(list) })
    }
}

impl Registry for Machine {
    const PROTOCOL: u32 = NEWEST_VERSION;
    const OLDEST_PROTOCOL: u32 = OLDEST_VERSION;

    fn supported_protocol(&self) -> u32 {
        self.local.release
    }

    fn member_list(&self) -> &MemberList {
        &self.members.list
    }

    fn command(update: &Update) -> Bytes {
        Command::Members(convert(update)).encode()
    }

    fn result(reply: Reply) -> Result<Receipt, MembershipError> {
        match reply.result {
            Ok(Response::Members(reply)) => Ok(convert(&reply)),
            Ok(_) => Err(MembershipError::Invalid("unexpected response to a member update".into())),
            Err(error) => {
                let CommandError { code, detail, .. } = error.to_wire();
                Err(MembershipError::from_code(code, detail))
            }
        }
    }
}

impl From<MembershipError> for KvError {
    fn from(error: MembershipError) -> Self {
        let (code, detail) = error.code();
        Self::from_wire(CommandError { code, detail: detail.into(), auth: 0 })
    }
}

/// Converts between two types with the same protobuf encoding.
fn convert<To: prost::Message + Default>(from: &impl prost::Message) -> To {
    To::decode(&*from.encode_to_vec()).expect("the two messages have the same fields")
}

#[cfg(test)]
mod tests {
    use quorate_coord_api::pb::command::{
        BackupRecord, Beginning, MemberRecord, MembershipWish, RaftMembers, WishEnded, members_change::Change,
    };

    use super::*;

    #[test]
    fn conversions_lose_no_field() {
        let urls = |url: &str| vec![url.to_owned()];
        let record =
            MemberRecord { id: 1, name: "n".into(), peer_urls: urls("p"), client_urls: urls("c"), format: 2 };
        let wish = MembershipWish { number: 3, kind: 4, id: 5, peer_urls: urls("w") };
        let ended = WishEnded { number: 6, code: 7, detail: "d".into() };
        let state = MembersState {
            cluster: 8,
            format: 9,
            index: 10,
            next_id: 11,
            members: vec![record.clone()],
            wishes: 12,
            wish: Some(wish.clone()),
            ended: vec![ended.clone()],
        };
        assert_eq!(convert::<MembersState>(&convert::<MemberList>(&state)), state);
        let raft = RaftMembers { index: 1, voters: vec![2], learners: vec![3], next_id: 4 };
        let records =
            [Change::Record, Change::Hearsay, Change::Moved, Change::First].map(|of| of(record.clone()));
        for change in records.into_iter().chain([
            Change::Raft(raft),
            Change::Wish(wish),
            Change::Refused(ended),
            Change::Resume(true),
            Change::Backups(BackupRecord { version: 1, inventory: "i".into() }),
        ]) {
            let beginning = Some(Beginning { requested_at: 4, now: 5 });
            let change = MembersChange { cluster: 1, term: 2, change: Some(change), protocol: 3, beginning };
            assert_eq!(convert::<MembersChange>(&convert::<Update>(&change)), change);
        }
    }

    #[test]
    fn membership_errors_round_trip_through_kv_errors() {
        for (error, expected) in [
            (MembershipError::NotFound, KvError::MemberNotFound),
            (MembershipError::AlreadyClaimed, KvError::MemberExists),
            (MembershipError::AddressInUse, KvError::PeerUrlExists),
            (MembershipError::NoAddress, KvError::BadMemberUrls),
            (MembershipError::NotLearner, KvError::NotLearner),
            (MembershipError::LearnerNotReady, KvError::LearnerNotReady),
            (MembershipError::TooManyLearners, KvError::TooManyLearners),
            (MembershipError::LastVoter, KvError::NotEnoughStarted),
            (MembershipError::NoQuorum, KvError::Unhealthy),
            (MembershipError::Busy, KvError::MembersBusy),
            (MembershipError::Refused("why".into()), KvError::MembersRefused("why".into())),
            (MembershipError::Invalid("why".into()), KvError::BadCommand("why".into())),
        ] {
            assert_eq!(KvError::from(error.clone()), expected);
            assert_eq!(Machine::result(Reply { revision: 1, result: Err(expected) }), Err(error));
        }
    }
}
