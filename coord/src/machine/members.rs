//! The replicated member list: addresses, supported formats and the pending membership change.
//!
//! Raft's membership decides which nodes are members and which vote. This list follows it: every committed
//! membership is passed to [`Members::follow`]. To request a change, any node appends a [`MembershipWish`].
//! The leader then changes Raft's membership (see `upkeep`), and the entry that commits the new membership
//! also completes the request. A leader failure therefore leaves nothing half done: the next leader finds the
//! pending request and reads its progress from Raft's membership.
//!
//! The cluster version is the newest command format that all members support. Every replica rejects a command
//! in a newer format, even one that could apply it, so replicas of different releases never diverge.

use std::{collections::BTreeSet, mem};

use quorate_core::{Index, Membership, NodeId};

use super::error::KvError;
use crate::pb::command::{
    MemberRecord, MembersChange, MembersReply, MembersState, MembershipWish, RaftMembers, WishEnded,
    members_change::Change, membership_wish::Kind,
};

/// The initial cluster version. Every release supports command formats up to this one.
pub const FIRST_VERSION: u32 = 2;

/// Number of completed membership requests whose outcome is kept for their callers.
const ENDED: usize = 16;

/// The member list, held in its snapshot form. `state.proto` documents the fields.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Members(MembersState);

impl Members {
    pub(super) const fn new() -> Self {
        Self(MembersState {
            cluster: 0,
            format: 0,
            index: 0,
            next_id: 0,
            members: Vec::new(),
            wishes: 0,
            wish: None,
            ended: Vec::new(),
        })
    }

    /// Returns the cluster version.
    pub(super) const fn version(&self) -> u32 {
        if self.0.format > FIRST_VERSION { self.0.format } else { FIRST_VERSION }
    }

    /// Updates the list to match a committed Raft membership.
    pub(super) fn follow(&mut self, raft: &RaftMembers) {
        let state = &mut self.0;
        if raft.index < state.index {
            return;
        }
        state.index = raft.index;
        state.next_id = state.next_id.max(raft.next_id);
        let mut before = mem::take(&mut state.members);
        let all: BTreeSet<u64> = raft.voters.iter().chain(&raft.learners).copied().collect();
        for id in all {
            let known = before.iter_mut().find(|member| member.id == id).map(mem::take);
            let wanted = state.wish.as_ref().filter(|wish| wish.id == id);
            let peer_urls = || wanted.map_or_else(Vec::new, |wish| wish.peer_urls.clone());
            let new = || MemberRecord { id, peer_urls: peer_urls(), ..MemberRecord::default() };
            state.members.push(known.unwrap_or_else(new));
        }
        if let Some(wish) = state.wish.as_ref().filter(|wish| is_satisfied(wish, raft)) {
            let number = wish.number;
            self.end(WishEnded { number, ..WishEnded::default() });
        }
        self.raise_version();
    }

    pub(super) fn change(&mut self, change: &MembersChange) -> Result<MembersReply, KvError> {
        let MembersChange { cluster, change, .. } = change;
        let known = *cluster != 0 && *cluster == self.0.cluster;
        match change {
            Some(Change::Raft(raft)) => self.begin(*cluster, raft),
            _ if !known => return Err(KvError::MembersBusy),
            Some(Change::Record(record)) => self.register(record)?,
            Some(Change::First(record)) => {
                if self.member(record.id)?.format > 0 {
                    return Err(KvError::MemberExists);
                }
                self.register(record)?;
            }
            Some(Change::Hearsay(record)) => self.register_on_behalf(record)?,
            Some(Change::Moved(record)) => self.relocate(record)?,
            Some(Change::Wish(wish)) => return self.wish(wish),
            Some(Change::Refused(ended)) => {
                if self.0.wish.as_ref().is_some_and(|wish| wish.number == ended.number) {
                    self.end(ended.clone());
                }
            }
            None => return Err(KvError::BadCommand("no change of members that this version knows".into())),
        }
        Ok(MembersReply::default())
    }

    pub(super) const fn to_state(&self) -> &MembersState {
        &self.0
    }

    /// Restores from a snapshot. Returns `None` if the state is invalid.
    pub(super) fn of_state(state: &MembersState) -> Option<Self> {
        let MembersState { cluster: _, format, index: _, next_id, members, wishes, wish, ended } = state;
        let known = |member: &MemberRecord| {
            member.id > 0
                && member.id < *next_id
                && is_ascending(&member.peer_urls)
                && is_ascending(&member.client_urls)
        };
        let possible = |wish: &MembershipWish| {
            (1..=*wishes).contains(&wish.number)
                && wish.kind() != Kind::None
                && Kind::try_from(wish.kind).is_ok()
                && (1..*next_id).contains(&wish.id)
                && is_ascending(&wish.peer_urls)
        };
        let under_way = wish.as_ref().map(|wish| wish.number);
        let good = (*format == 0 || *format > FIRST_VERSION)
            && members.iter().all(known)
            && members.is_sorted_by(|a, b| a.id < b.id)
            && wish.as_ref().is_none_or(possible)
            && ended.len() <= ENDED
            && ended.is_sorted_by(|a, b| a.number < b.number)
            && ended
                .iter()
                .all(|e| (1..=*wishes).contains(&e.number) && under_way.is_none_or(|n| e.number < n));
        good.then(|| Self(state.clone()))
    }

    /// Initializes the list for `cluster`. This is needed when the log is new, was restored from a backup, or
    /// was written by a release that kept no list.
    fn begin(&mut self, cluster: u64, raft: &RaftMembers) {
        if self.0.cluster != cluster {
            if self.0.cluster != 0 {
                // Discard the other cluster's members. Keep the version, since the state may already use it.
                let wishes = self.0.wishes;
                *self = Self(MembersState { wishes, format: self.0.format, ..Self::new().0 });
            }
            self.0.cluster = cluster;
        }
        self.follow(raft);
    }

    /// Stores the record that a member published about itself.
    fn register(&mut self, record: &MemberRecord) -> Result<(), KvError> {
        let known = self.member(record.id)?;
        let mut record = normalize(record.clone());
        // Keep the stored URLs if the new ones are absent or differ only in scheme.
        if record.peer_urls.is_empty() || places(&record.peer_urls) == places(&known.peer_urls) {
            record.peer_urls = mem::take(&mut known.peer_urls);
        }
        *known = record;
        self.raise_version();
        Ok(())
    }

    fn register_on_behalf(&mut self, record: &MemberRecord) -> Result<(), KvError> {
        let known = self.member(record.id)?;
        if known.format == 0 && known.peer_urls.is_empty() {
            let MemberRecord { peer_urls, client_urls, .. } = normalize(record.clone());
            (known.peer_urls, known.client_urls) = (peer_urls, client_urls);
        }
        Ok(())
    }

    fn relocate(&mut self, record: &MemberRecord) -> Result<(), KvError> {
        let MemberRecord { id, peer_urls, .. } = normalize(record.clone());
        self.member(id)?;
        self.check_free(id, &peer_urls)?;
        self.member(id)?.peer_urls = peer_urls;
        Ok(())
    }

    fn wish(&mut self, wish: &MembershipWish) -> Result<MembersReply, KvError> {
        let mut wish = wish.clone();
        match wish.kind() {
            Kind::None => return Err(KvError::BadCommand("no wish that this version knows".into())),
            Kind::Promote | Kind::Remove => {
                wish.peer_urls.clear();
                self.member(wish.id)?;
            }
            Kind::Add | Kind::AddLearner => {
                wish.peer_urls = sorted(wish.peer_urls);
                self.check_free(0, &wish.peer_urls)?;
            }
        }
        if self.0.wish.is_some() {
            return Err(KvError::MembersBusy);
        }
        let state = &mut self.0;
        if matches!(wish.kind(), Kind::Add | Kind::AddLearner) {
            // The id is never reused, even if the request fails.
            wish.id = state.next_id;
            state.next_id = state.next_id.saturating_add(1);
        }
        state.wishes = state.wishes.saturating_add(1);
        wish.number = state.wishes;
        let reply = MembersReply { number: wish.number, id: wish.id };
        state.wish = Some(wish);
        Ok(reply)
    }

    fn end(&mut self, ended: WishEnded) {
        self.0.wish = None;
        self.0.ended.push(ended);
        let surplus = self.0.ended.len().saturating_sub(ENDED);
        self.0.ended.drain(..surplus);
    }

    fn member(&mut self, id: u64) -> Result<&mut MemberRecord, KvError> {
        self.0.members.iter_mut().find(|member| member.id == id).ok_or(KvError::MemberNotFound)
    }

    /// Checks that `peer_urls` is not empty and that no member other than `id` uses any of them.
    fn check_free(&self, id: u64, peer_urls: &[String]) -> Result<(), KvError> {
        if peer_urls.is_empty() {
            return Err(KvError::BadMemberUrls);
        }
        let wanted = places(peer_urls);
        let others = self.0.members.iter().filter(|member| member.id != id);
        let mut taken = others.flat_map(|member| places(&member.peer_urls));
        if taken.any(|place| wanted.contains(place)) { Err(KvError::PeerUrlExists) } else { Ok(()) }
    }

    /// Raises the version to the newest format that all members have reported. It never decreases.
    fn raise_version(&mut self) {
        let all = self.0.members.iter().map(|member| member.format).min();
        if let Some(format) = all.filter(|format| *format > self.version()) {
            self.0.format = format;
        }
    }
}

impl RaftMembers {
    /// Converts a membership that was committed at `index`.
    #[must_use]
    pub fn of(index: Index, membership: &Membership) -> Self {
        let numbers = |ids: Vec<NodeId>| ids.into_iter().map(|id| id.0).collect();
        let (voters, learners) = membership.members().into_iter().partition(|id| membership.is_voter(*id));
        Self {
            index: index.0,
            voters: numbers(voters),
            learners: numbers(learners),
            next_id: membership.next_id().0,
        }
    }
}

/// Returns whether Raft's membership satisfies the request.
fn is_satisfied(wish: &MembershipWish, raft: &RaftMembers) -> bool {
    let (voter, learner) = (raft.voters.contains(&wish.id), raft.learners.contains(&wish.id));
    match wish.kind() {
        Kind::None => false,
        Kind::Add | Kind::AddLearner => voter || learner,
        Kind::Promote => voter,
        Kind::Remove => !voter && !learner,
    }
}

fn normalize(record: MemberRecord) -> MemberRecord {
    let MemberRecord { peer_urls, client_urls, .. } = record;
    MemberRecord { peer_urls: sorted(peer_urls), client_urls: sorted(client_urls), ..record }
}

fn sorted(urls: Vec<String>) -> Vec<String> {
    BTreeSet::from_iter(urls).into_iter().collect()
}

fn is_ascending(urls: &[String]) -> bool {
    urls.is_sorted_by(|a, b| a < b)
}

/// Returns the `host:port` parts of `urls`, without their schemes.
#[doc(alias = "addresses")]
#[must_use]
pub fn places(urls: &[String]) -> BTreeSet<&str> {
    urls.iter().map(|url| url.split_once("://").map_or(url.as_str(), |(_, place)| place)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> MembersState {
        let member = |id: u64, peer_urls: &[&str]| MemberRecord {
            id,
            peer_urls: peer_urls.iter().map(ToString::to_string).collect(),
            ..MemberRecord::default()
        };
        MembersState {
            cluster: 7,
            format: 3,
            index: 9,
            next_id: 5,
            members: vec![member(1, &["a", "b"]), member(3, &[])],
            wishes: 4,
            wish: Some(MembershipWish { number: 4, kind: Kind::Remove.into(), id: 3, peer_urls: vec![] }),
            ended: [2, 3].map(|number| WishEnded { number, ..WishEnded::default() }).into(),
        }
    }

    #[test]
    fn what_no_state_can_be_is_refused() {
        assert_eq!(Members::of_state(&good()).unwrap().0, good());
        assert_eq!(Members::of_state(&MembersState::default()), Some(Members::new()));
        let wrong: [fn(&mut MembersState); 12] = [
            |state| state.format = FIRST_VERSION,
            |state| state.next_id = 3,
            |state| state.members.reverse(),
            |state| state.members[1].id = 1,
            |state| state.members[0].id = 0,
            |state| state.members[0].peer_urls.reverse(),
            |state| state.wishes = 3,
            |state| state.wish.as_mut().unwrap().kind = 0,
            |state| state.wish.as_mut().unwrap().kind = 9,
            |state| state.wish.as_mut().unwrap().id = 5,
            |state| state.ended[0].number = 3,
            |state| state.ended[1].number = 4,
        ];
        for (n, change) in wrong.iter().enumerate() {
            let mut state = good();
            change(&mut state);
            assert_eq!(Members::of_state(&state), None, "case {n}");
        }
    }
}
