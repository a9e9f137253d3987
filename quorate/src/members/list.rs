//! How the member list changes. No I/O.

use std::{collections::BTreeSet, mem};

use quorate_core::{Index, Membership, NodeId};

use super::{
    BackupRecord, Change, Kind, MemberList, MembershipError, Outcome, RaftMembers, Receipt, Record, Request,
    SpaceReport, Timeline, Update, wire::FullDisk,
};

/// The protocol of a list that has never been raised. It is stored as 0.
const UNRAISED: u32 = 2;

/// Number of completed requests whose outcome is kept for their callers.
const OUTCOMES: usize = 16;

impl MemberList {
    /// Returns an empty list.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            cluster: 0,
            raised_protocol: 0,
            index: 0,
            next_id: 0,
            members: Vec::new(),
            requests: 0,
            pending: None,
            outcomes: Vec::new(),
            joining: Vec::new(),
            standbys: Vec::new(),
            absent: Vec::new(),
            full_disks: Vec::new(),
            timeline: None,
            backups: None,
        }
    }

    /// Returns the cluster's protocol, which decides what its entries mean. It rises once all members have published a
    /// higher one, and never decreases.
    #[must_use]
    pub const fn protocol(&self) -> u32 {
        if self.raised_protocol > UNRAISED { self.raised_protocol } else { UNRAISED }
    }

    /// Raises the protocol, whatever the members have published. No node that lacks it may be able to connect.
    pub const fn raise_to(&mut self, protocol: u32) {
        if protocol > self.protocol() {
            self.raised_protocol = protocol;
        }
    }

    /// Returns the cluster's timeline.
    #[must_use]
    pub const fn timeline(&self) -> Timeline {
        match self.timeline {
            Some(timeline) => timeline,
            None => Timeline::first(self.cluster),
        }
    }

    /// Ends the [pause](Timeline::is_paused) of the timeline.
    pub const fn resume(&mut self) {
        if let Some(timeline) = &mut self.timeline {
            timeline.is_paused = false;
        }
    }

    /// Returns the members that have published their records.
    pub fn started(&self) -> impl Iterator<Item = &Record> {
        self.members.iter().filter(|member| member.protocol > 0)
    }

    /// Returns the voters with a full disk. While there is one, the cluster refuses commands that add data.
    pub fn full_voters(&self) -> impl Iterator<Item = u64> {
        self.full_disks.iter().filter(|full| full.is_voter).map(|full| full.id)
    }

    /// Returns whether member `id` has reported a full disk. It gets no vote then.
    #[must_use]
    pub fn has_full_disk(&self, id: u64) -> bool {
        self.full_disks.iter().any(|full| full.id == id)
    }

    /// Updates the list to match the Raft membership that was committed at `index`.
    pub fn follow(&mut self, index: Index, membership: &Membership) {
        self.adopt(&RaftMembers::of(index, membership));
    }

    /// Applies an update.
    ///
    /// # Errors
    /// If the update is rejected. The list is then unchanged.
    pub fn apply(&mut self, update: &Update) -> Result<Receipt, MembershipError> {
        let mut next = self.clone();
        let receipt = next.change(update)?;

        // A snapshot with an invalid list could not be restored.
        if !next.is_valid() {
            return Err(MembershipError::Invalid("a node id or request number is out of range".into()));
        }

        *self = next;
        Ok(receipt)
    }

    fn change(&mut self, update: &Update) -> Result<Receipt, MembershipError> {
        let is_ours = update.cluster != 0 && update.cluster == self.cluster;
        let is_initialized = is_ours && update.protocol <= self.protocol();
        match &update.change {
            Some(Change::Initialize(raft)) => self.initialize(update, raft)?,
            _ if !is_initialized => return Err(MembershipError::Busy),
            Some(Change::Publish(record)) => self.publish(record)?,
            Some(Change::Claim(record)) => {
                let has_published = self.member_mut(record.id)?.protocol > 0;
                if has_published {
                    return Err(MembershipError::AlreadyClaimed);
                }
                self.publish(record)?;
            }
            Some(Change::PublishOnBehalf(record)) => self.publish_on_behalf(record)?,
            Some(Change::Move(record)) => self.relocate(record)?,
            Some(Change::Space(report)) => self.note_space(*report)?,
            Some(Change::Resume(_)) => self.resume(),
            Some(Change::Backups(record)) => self.replace_backups(record)?,
            Some(Change::Request(request)) => return self.request(request),
            Some(Change::Reject(outcome)) => {
                let is_pending =
                    self.pending.as_ref().is_some_and(|pending| pending.number == outcome.number);
                if is_pending {
                    self.complete(outcome.clone());
                }
            }
            None => return Err(MembershipError::Invalid("unknown kind of member update".into())),
        }
        Ok(Receipt::default())
    }

    /// Returns whether updates can have produced this list. Check this after decoding a snapshot.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let Self {
            cluster: _,
            raised_protocol,
            index: _,
            next_id,
            members,
            requests,
            pending,
            outcomes,
            joining,
            standbys,
            absent,
            full_disks,
            timeline: _,
            backups: _,
        } = self;

        let valid_member = |member: &Record| {
            (1..*next_id).contains(&member.id)
                && is_ascending(&member.peer_urls)
                && is_ascending(&member.client_urls)
        };
        let valid_request = |request: &Request| {
            (1..=*requests).contains(&request.number)
                && !matches!(request.kind(), Kind::Unknown | Kind::StandBy | Kind::Absent)
                && (1..*next_id).contains(&request.id)
                && is_ascending(&request.peer_urls)
        };
        let valid_outcome = |outcome: &Outcome| {
            (1..=*requests).contains(&outcome.number)
                && pending.as_ref().is_none_or(|pending| outcome.number < pending.number)
        };
        let is_member = |id: &u64| members.iter().any(|member| member.id == *id);

        let is_protocol_valid = *raised_protocol == 0 || *raised_protocol > UNRAISED;
        let are_members_valid = members.iter().all(valid_member) && members.is_sorted_by(|a, b| a.id < b.id);
        let is_pending_valid = pending.as_ref().is_none_or(valid_request);
        let are_outcomes_valid = outcomes.len() <= OUTCOMES
            && outcomes.is_sorted_by(|a, b| a.number < b.number)
            && outcomes.iter().all(valid_outcome);
        let are_marks_valid =
            joining.iter().chain(standbys).all(is_member) && absent.iter().all(|id| standbys.contains(id));
        let are_disks_valid =
            full_disks.iter().all(|full| is_member(&full.id)) && full_disks.is_sorted_by(|a, b| a.id < b.id);

        is_protocol_valid
            && are_members_valid
            && is_pending_valid
            && are_outcomes_valid
            && are_marks_valid
            && are_disks_valid
    }

    /// Makes the list match `raft`, unless it already reflects a later membership.
    fn adopt(&mut self, raft: &RaftMembers) {
        if raft.index < self.index {
            return;
        }

        self.index = raft.index;
        self.next_id = self.next_id.max(raft.next_id);

        let mut previous = mem::take(&mut self.members);
        let ids: BTreeSet<u64> = raft.voters.iter().chain(&raft.learners).copied().collect();
        for id in ids {
            let record = match previous.iter_mut().find(|member| member.id == id) {
                Some(known) => mem::take(known),
                None => self.new_record(id),
            };
            self.members.push(record);
        }

        // The entry that commits a change also completes its request, so a leader failure leaves nothing half done.
        if let Some(request) = &self.pending
            && is_satisfied(request, raft)
        {
            if request.kind() == Kind::Join {
                self.joining.push(request.id);
            }
            self.complete(Outcome { number: request.number, ..Outcome::default() });
        }

        self.joining.retain(|id| raft.learners.contains(id));
        self.standbys.retain(|id| raft.learners.contains(id) || raft.voters.contains(id));
        self.absent.retain(|id| self.standbys.contains(id));
        self.full_disks.retain_mut(|full| {
            full.is_voter = raft.voters.contains(&full.id);
            full.is_voter || raft.learners.contains(&full.id)
        });
        self.raise_to_common();
    }

    /// Returns the record of a new member. If the pending request has added it, the peer URLs come from there.
    fn new_record(&self, id: u64) -> Record {
        let peer_urls = match &self.pending {
            Some(request) if request.id == id => request.peer_urls.clone(),
            _ => Vec::new(),
        };
        Record { id, peer_urls, ..Record::default() }
    }

    /// Initializes the list for the update's cluster and protocol. This is needed when the log is new, was restored from
    /// a backup, or is opened by a release that no longer serves at its protocol.
    fn initialize(&mut self, update: &Update, raft: &RaftMembers) -> Result<(), MembershipError> {
        if self.cluster != update.cluster {
            if self.cluster != 0 {
                let timeline = update.beginning.map(|it| self.timeline().fork(self.cluster, raft.index, it));

                // Discard the other cluster's members. Keep the protocol, since the state may already use it.
                let Self { requests, raised_protocol, .. } = *self;
                *self = Self { requests, raised_protocol, timeline, ..Self::new() };
            }
            self.cluster = update.cluster;
        }

        // The state machine may take the voters from the entry that raises the protocol, so they must be current.
        if update.protocol > self.protocol() && raft.index < self.index {
            return Err(MembershipError::Busy);
        }

        self.raise_to(update.protocol);
        self.adopt(raft);
        Ok(())
    }

    fn publish(&mut self, record: &Record) -> Result<(), MembershipError> {
        let known = self.member_mut(record.id)?;
        let mut record = normalize(record.clone());

        // Keep the stored URLs if the new ones are absent or differ only in scheme.
        if record.peer_urls.is_empty() || host_ports(&record.peer_urls) == host_ports(&known.peer_urls) {
            record.peer_urls = mem::take(&mut known.peer_urls);
        }

        *known = record;
        self.raise_to_common();
        Ok(())
    }

    fn publish_on_behalf(&mut self, record: &Record) -> Result<(), MembershipError> {
        let known = self.member_mut(record.id)?;
        if known.protocol == 0 && known.peer_urls.is_empty() {
            let Record { peer_urls, client_urls, .. } = normalize(record.clone());
            known.peer_urls = peer_urls;
            known.client_urls = client_urls;
        }
        Ok(())
    }

    fn note_space(&mut self, report: SpaceReport) -> Result<(), MembershipError> {
        let SpaceReport { id, is_full, is_voter, membership_index } = report;
        self.member_mut(id)?;

        // A member that has died since its demotion would otherwise count as a full voter for good.
        if membership_index < self.index {
            return Err(MembershipError::Busy);
        }

        self.full_disks.retain(|full| full.id != id);
        if is_full {
            self.full_disks.push(FullDisk { id, is_voter });
            self.full_disks.sort_unstable_by_key(|full| full.id);
        }
        Ok(())
    }

    fn replace_backups(&mut self, record: &BackupRecord) -> Result<(), MembershipError> {
        let version = self.backups.as_ref().map_or(0, |current| current.version);
        if version.checked_add(1) != Some(record.version) {
            return Err(MembershipError::Busy);
        }

        // The entry's buffer would otherwise stay in memory.
        self.backups = Some(BackupRecord { inventory: record.inventory.to_vec().into(), ..*record });
        Ok(())
    }

    fn relocate(&mut self, record: &Record) -> Result<(), MembershipError> {
        let Record { id, peer_urls, .. } = normalize(record.clone());
        self.member_mut(id)?;
        self.check_free(id, &peer_urls)?;
        self.member_mut(id)?.peer_urls = peer_urls;
        Ok(())
    }

    fn request(&mut self, request: &Request) -> Result<Receipt, MembershipError> {
        let mut request = request.clone();
        match request.kind() {
            Kind::Unknown => {
                return Err(MembershipError::Invalid("unknown kind of membership request".into()));
            }
            Kind::StandBy | Kind::Absent => return self.mark(request.id, request.kind() == Kind::Absent),
            Kind::Promote | Kind::Remove => {
                request.peer_urls.clear();
                self.member_mut(request.id)?;
            }
            Kind::Add | Kind::AddLearner | Kind::Join => {
                request.peer_urls = sorted(request.peer_urls);
                // A new learner may have the address of the learner that it replaces.
                let replaced = if request.kind() == Kind::AddLearner { request.id } else { 0 };
                self.check_free(replaced, &request.peer_urls)?;
            }
        }

        if self.pending.is_some() {
            return Err(MembershipError::Busy);
        }

        if matches!(request.kind(), Kind::Add | Kind::AddLearner | Kind::Join) {
            // The id is never reused, even if the request fails.
            request.id = self.next_id;
            self.next_id = self.next_id.saturating_add(1);
        }
        self.requests = self.requests.saturating_add(1);
        request.number = self.requests;

        let receipt = Receipt { number: request.number, id: request.id };
        self.pending = Some(request);
        Ok(receipt)
    }

    /// Marks a member as a standby, in place of any earlier mark.
    fn mark(&mut self, id: u64, is_absent: bool) -> Result<Receipt, MembershipError> {
        self.member_mut(id)?;
        for ids in [&mut self.joining, &mut self.standbys, &mut self.absent] {
            ids.retain(|other| *other != id);
        }

        self.standbys.push(id);
        if is_absent {
            self.absent.push(id);
        }
        self.raise_to_common();
        Ok(Receipt { number: 0, id })
    }

    fn complete(&mut self, outcome: Outcome) {
        self.pending = None;
        self.outcomes.push(outcome);

        let surplus = self.outcomes.len().saturating_sub(OUTCOMES);
        self.outcomes.drain(..surplus);
    }

    fn member_mut(&mut self, id: u64) -> Result<&mut Record, MembershipError> {
        self.members.iter_mut().find(|member| member.id == id).ok_or(MembershipError::NotFound)
    }

    /// Checks that `peer_urls` is not empty and that no member other than `id` uses any of them.
    fn check_free(&self, id: u64, peer_urls: &[String]) -> Result<(), MembershipError> {
        if peer_urls.is_empty() {
            return Err(MembershipError::NoAddress);
        }

        let wanted = host_ports(peer_urls);
        let others = self.members.iter().filter(|member| member.id != id);
        let mut taken = others.flat_map(|member| host_ports(&member.peer_urls));
        if taken.any(|address| wanted.contains(address)) {
            Err(MembershipError::AddressInUse)
        } else {
            Ok(())
        }
    }

    /// Raises the protocol to the newest that all members have published, except for absent ones.
    fn raise_to_common(&mut self) {
        let present = self.members.iter().filter(|member| !self.absent.contains(&member.id));
        let common = present.map(|member| member.protocol).min();
        self.raise_to(common.unwrap_or(0));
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
fn is_satisfied(request: &Request, raft: &RaftMembers) -> bool {
    let is_voter = raft.voters.contains(&request.id);
    let is_member = is_voter || raft.learners.contains(&request.id);
    match request.kind() {
        Kind::Unknown | Kind::StandBy | Kind::Absent => false,
        Kind::Add | Kind::AddLearner | Kind::Join => is_member,
        Kind::Promote => is_voter,
        Kind::Remove => !is_member,
    }
}

fn normalize(record: Record) -> Record {
    let Record { peer_urls, client_urls, .. } = record;
    Record { peer_urls: sorted(peer_urls), client_urls: sorted(client_urls), ..record }
}

fn sorted(urls: Vec<String>) -> Vec<String> {
    BTreeSet::from_iter(urls).into_iter().collect()
}

fn is_ascending(urls: &[String]) -> bool {
    urls.is_sorted_by(|a, b| a < b)
}

/// Returns the `host:port` parts of `urls`, without their schemes.
#[must_use]
pub(crate) fn host_ports(urls: &[String]) -> BTreeSet<&str> {
    urls.iter().map(|url| url.split_once("://").map_or(url.as_str(), |(_, rest)| rest)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid() -> MemberList {
        let member = |id: u64, peer_urls: &[&str]| Record {
            id,
            peer_urls: peer_urls.iter().map(ToString::to_string).collect(),
            ..Record::default()
        };
        MemberList {
            cluster: 7,
            raised_protocol: 3,
            index: 9,
            next_id: 5,
            members: vec![member(1, &["a", "b"]), member(3, &[])],
            joining: Vec::new(),
            standbys: Vec::new(),
            absent: Vec::new(),
            full_disks: Vec::new(),
            timeline: None,
            backups: None,
            requests: 4,
            pending: Some(Request { number: 4, kind: Kind::Remove.into(), id: 3, peer_urls: vec![] }),
            outcomes: [2, 3].map(|number| Outcome { number, ..Outcome::default() }).into(),
        }
    }

    #[test]
    fn rejects_updates_that_would_make_the_list_invalid() {
        let initialize = |id, next_id| {
            Change::Initialize(RaftMembers { index: 10, voters: vec![id], learners: vec![], next_id })
        };
        let add = Request { kind: Kind::Add.into(), peer_urls: vec!["c".into()], ..Request::default() };
        for (before, change) in [
            (valid(), initialize(0, 6)),
            (valid(), initialize(6, 6)),
            (MemberList { next_id: u64::MAX, pending: None, ..valid() }, Change::Request(add)),
        ] {
            let mut list = before.clone();
            let result = list.apply(&Update { cluster: 7, change: Some(change), ..Update::default() });
            assert!(matches!(result, Err(MembershipError::Invalid(_))), "{result:?}");
            assert_eq!(list, before);
        }
    }

    fn update(protocol: u32, change: Change) -> Update {
        Update { cluster: 7, term: 0, change: Some(change), protocol, beginning: None }
    }

    fn publish(id: u64, protocol: u32) -> Change {
        Change::Publish(Record { id, protocol, ..Record::default() })
    }

    #[test]
    fn an_older_list_is_raised_at_once_and_before_any_other_update() {
        let initialize = |index| {
            Change::Initialize(RaftMembers { index, voters: vec![1, 3], learners: vec![], next_id: 5 })
        };
        let mut list = valid();
        assert_eq!(list.apply(&update(5, publish(1, 5))), Err(MembershipError::Busy));
        assert_eq!(list.apply(&update(5, initialize(8))), Err(MembershipError::Busy));
        assert_eq!(list, valid());

        list.apply(&update(5, initialize(9))).unwrap();
        assert_eq!(list.protocol(), 5);
    }

    #[test]
    fn a_newer_protocol_waits_for_every_member_and_never_decreases() {
        let mut list = MemberList { raised_protocol: 5, ..valid() };
        for (id, protocol, expected) in [(1, 6, 5), (3, 5, 5), (3, 7, 6), (1, 5, 6)] {
            list.apply(&update(5, publish(id, protocol))).unwrap();
            assert_eq!(list.protocol(), expected, "node {id} with {protocol}");
        }
    }

    #[test]
    fn a_full_disk_counts_only_while_its_member_votes() {
        let report = |membership_index| {
            update(5, Change::Space(SpaceReport { id: 3, is_full: true, is_voter: true, membership_index }))
        };
        let mut list = MemberList { raised_protocol: 5, ..valid() };
        list.apply(&report(9)).unwrap();
        assert_eq!(Vec::from_iter(list.full_voters()), [3]);

        list.adopt(&RaftMembers { index: 10, voters: vec![1], learners: vec![3], next_id: 5 });
        assert_eq!(list.apply(&report(9)), Err(MembershipError::Busy));
        assert!(list.has_full_disk(3) && list.full_voters().next().is_none());

        list.adopt(&RaftMembers { index: 11, voters: vec![1], learners: vec![], next_id: 5 });
        assert!(!list.has_full_disk(3) && list.is_valid());
    }

    #[test]
    fn only_one_of_two_changes_to_a_record_of_backups_is_applied() {
        let record = |version| update(3, Change::Backups(BackupRecord { version, inventory: "x".into() }));
        let mut list = valid();
        assert_eq!(
            [2, 1, 1, 2].map(|version| list.apply(&record(version)).is_ok()),
            [false, true, false, true]
        );
    }

    #[test]
    fn impossible_lists_are_invalid() {
        assert!(valid().is_valid() && MemberList::new().is_valid());
        let wrong: [fn(&mut MemberList); 12] = [
            |list| list.raised_protocol = UNRAISED,
            |list| list.next_id = 3,
            |list| list.members.reverse(),
            |list| list.members[1].id = 1,
            |list| list.members[0].id = 0,
            |list| list.members[0].peer_urls.reverse(),
            |list| list.requests = 3,
            |list| list.pending.as_mut().unwrap().kind = 0,
            |list| list.pending.as_mut().unwrap().kind = 9,
            |list| list.pending.as_mut().unwrap().id = 5,
            |list| list.outcomes[0].number = 3,
            |list| list.outcomes[1].number = 4,
        ];
        for (case, change) in wrong.iter().enumerate() {
            let mut list = valid();
            change(&mut list);
            assert!(!list.is_valid(), "case {case}");
        }
    }
}
