//! [`Succession`]: the one rule for who should lead (decision 54).
//!
//! Raft elects any member with a complete log, and keeps it while a majority hears from it. That member may be a poor
//! leader. One that has a reason to think so asks the members for their [`Report`]s once per election timeout, and hands
//! over to one that is clearly better. The criteria, in order:
//!
//! | The leader | The successor | For how many election timeouts |
//! | --- | --- | --- |
//! | Has a stalled store or state machine | Has not | At once |
//! | Misses a member | Reaches more members | 2 |
//! | Has a slow store | Writes twice as fast, including the round trip | 2 |
//! | Has a lower preference | Is about as good | 10 |
//!
//! Each recent handover doubles those waits. Every report carries that backoff, so it outlives a restart.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::{cmp::Reverse, time::Duration};

use super::{
    DiskHealth,
    fitness::{Gauges, Report, Stall},
    micros,
};
use crate::{Index, Instant, Mode, NodeId, PeerStatus, Raft, RoleKind, Term};

/// A store that always writes faster than this, in µs, is as good as any.
const FAST_WRITE: u64 = 25_000;

// The following times are in election timeouts.

/// A state machine has stalled once a committed entry has waited this long.
const APPLY_STALL: u64 = 3;

/// How long a report counts. That is two surveys, and the time for their replies.
const REPORT_LIFETIME: u64 = 3;

/// How long the times of writes count.
const WRITE_MEMORY: u64 = 10;

/// Each handover adds this much backoff.
const BACKOFF_STEP: u64 = 320;

/// The waits double for each [`BACKOFF_STEP`] that remains, at most this often.
const MAX_DOUBLINGS: u64 = 5;

/// How often per term a preferred follower tells a leader that does not reply.
const ANNOUNCEMENTS: u8 = 5;

/// Why a member is better than the leader. The most important reason comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Advantage {
    /// The leader's store has stalled.
    StoreWorks,
    /// The leader's state machine has stalled.
    StateMachineWorks,
    /// It reaches more members.
    Reach,
    /// Its store is much faster.
    Speed,
    /// It has a higher preference.
    Preference,
}

impl Advantage {
    /// Returns for how many election timeouts it must last, before any backoff.
    const fn wait(self) -> u64 {
        match self {
            Self::StoreWorks | Self::StateMachineWorks => 0,
            Self::Reach | Self::Speed => 2,
            Self::Preference => 10,
        }
    }

    /// Returns a clause that can follow "because".
    #[must_use]
    pub const fn describe(self) -> &'static str {
        match self {
            Self::StoreWorks => "this node's store has stalled",
            Self::StateMachineWorks => "this node's state machine has stalled",
            Self::Reach => "that node reaches more members",
            Self::Speed => "that node's store is much faster",
            Self::Preference => "that node is preferred",
        }
    }
}

/// What the rule needs to know of its node, besides the core.
#[derive(Clone, Copy)]
pub(super) struct Own<'a> {
    pub(super) raft: &'a Raft,
    pub(super) now: Instant,
    pub(super) disk: &'a DiskHealth,
    pub(super) unreachable: &'a BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
pub(super) struct Succession {
    pub(super) gauges: Gauges,
    pub(super) preference: u8,
    pub(super) declines: bool,
    /// The last report of each member.
    reports: BTreeMap<NodeId, Received>,
    backoff_until: Instant,
    /// Nothing is due before this.
    check_at: Instant,
    /// Whether a check is needed even if nothing else wakes the node.
    is_active: bool,
    term: TermState,
}

#[derive(Clone, Copy, Debug)]
struct Received {
    report: Report,
    at: Instant,
    /// The time since this node had asked for it, in µs.
    round_trip: u64,
}

#[derive(Debug, Default)]
struct TermState {
    term: Term,
    /// When this node last asked for reports.
    asked_at: Option<Instant>,
    /// On a leader, its commit index at the last survey.
    last_commit: Index,
    /// On a leader, its commit index at the survey before that.
    earlier_commit: Index,
    /// On a leader, when it noticed its stall.
    stalled_at: Option<Instant>,
    /// On a leader, the best member at the last check.
    favourite: Option<Favourite>,
    /// On a follower, how often it has announced its preference.
    announcements: u8,
}

/// A member that has been the best successor at each check since `since`.
#[derive(Clone, Copy, Debug)]
struct Favourite {
    member: NodeId,
    since: Instant,
}

/// Orders the members that are better than the leader. The greatest is the best, and earlier fields count first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    advantage: Reverse<Advantage>,
    /// The match index, only after a stall, because the transfer must then be quick.
    urgent_match_index: Option<Index>,
    preference: Option<u32>,
    /// Two equally good members must not take turns as the favourite, or neither would last.
    is_favourite: bool,
    match_index: Index,
}

impl Succession {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.is_active.then_some(self.check_at)
    }

    /// Skips a check, because leadership is moving already.
    pub(super) fn postpone(&mut self, raft: &Raft, now: Instant) {
        self.check_at = now.plus(micros(raft.config().heartbeat_interval));
        if raft.is_stopped() {
            self.is_active = false;
        }
    }

    /// Takes the report of a member, and answers it.
    pub(super) fn receive(
        &mut self,
        own: Own<'_>,
        from: NodeId,
        report: Report,
        mut send: impl FnMut(NodeId, Report),
    ) {
        let Own { raft, now, .. } = own;
        if from == raft.id() || !raft.membership().contains(from) {
            return;
        }

        self.follow_term(raft);
        self.reports.retain(|member, _| raft.membership().contains(*member));

        let round_trip = self.term.asked_at.map_or(0, |asked| now.since(asked));
        self.reports.insert(from, Received { report, at: now, round_trip });
        self.raise_backoff(own, report.backoff);

        // A leader judges the report at once.
        self.check_at = now;

        // The leader has replied or asked, so it needs no further announcement of this node's preference.
        let is_from_leader = raft.leader() == Some(from);
        if is_from_leader {
            self.term.announcements = ANNOUNCEMENTS;
        }

        if !report.needs_reply {
            return;
        }
        send(from, self.report(own, false));

        // Ask the other members too. By the leader's next survey, their replies show whom this node reaches.
        if is_from_leader {
            for member in reachable_members(own) {
                if member != from {
                    send(member, self.report(own, true));
                }
            }
        }
    }

    /// Sends the reports that are due. Returns a member to which this node must now hand over.
    pub(super) fn poll(
        &mut self,
        own: Own<'_>,
        mut send: impl FnMut(NodeId, Report),
    ) -> Option<(NodeId, Advantage)> {
        let Own { raft, now, .. } = own;
        if now < self.check_at {
            return None;
        }

        self.check_at = now.plus(micros(raft.config().heartbeat_interval));
        self.gauges.sample(raft, now, timeouts(raft, WRITE_MEMORY));
        self.follow_term(raft);

        if raft.role() != RoleKind::Leader {
            self.announce(own, send);
            return None;
        }

        // A leader asks only if it has a reason, so a healthy cluster sends no reports (decision 54).
        self.is_active = self.has_doubts(own);
        if !self.is_active {
            self.term = TermState { term: self.term.term, ..TermState::default() };
            return None;
        }

        self.survey(own, &mut send);
        let chosen = self.choose(own)?;

        // The successor must know of this handover before it considers one of its own.
        let remaining = self.backoff_until.since(now);
        self.raise_backoff(own, remaining.saturating_add(timeouts(raft, BACKOFF_STEP)));
        for member in reachable_members(own) {
            send(member, self.report(own, false));
        }

        self.term.favourite = None;
        self.term.stalled_at = None;
        Some(chosen)
    }

    /// Returns what has stalled on this node, whatever its role is.
    pub(super) fn stall(&self, own: Own<'_>) -> Option<Stall> {
        let Own { raft, now, disk, .. } = own;

        // The store comes first, because the state machine also waits for it.
        if let Some(waited) = disk.stalled_for(now) {
            return Some(Stall::Store(Duration::from_micros(waited)));
        }

        let apply_delay = self.gauges.apply_delay(raft, now);
        if apply_delay >= timeouts(raft, APPLY_STALL) {
            return Some(Stall::StateMachine(Duration::from_micros(apply_delay)));
        }
        None
    }

    /// Returns whether the state machine is quick enough for this node to seek leadership.
    pub(super) fn applies_in_time(&self, raft: &Raft, now: Instant) -> bool {
        self.gauges.longest_apply_delay(raft, now) < timeouts(raft, 1)
    }

    // ---- on every member ----

    fn follow_term(&mut self, raft: &Raft) {
        if self.term.term != raft.term() {
            self.term = TermState { term: raft.term(), ..TermState::default() };
        }
    }

    /// Makes the backoff last for at least `backoff` µs from now, up to its limit.
    fn raise_backoff(&mut self, own: Own<'_>, backoff: u64) {
        let Own { raft, now, .. } = own;
        let longest = timeouts(raft, BACKOFF_STEP.saturating_mul(MAX_DOUBLINGS));
        self.backoff_until = self.backoff_until.max(now.plus(backoff.min(longest)));
    }

    /// Returns the last report of `member`, if it still counts.
    fn recent(&self, raft: &Raft, now: Instant, member: NodeId) -> Option<&Received> {
        self.reports.get(&member).filter(|received| now.since(received.at) < timeouts(raft, REPORT_LIFETIME))
    }

    /// Returns this node's own report.
    fn report(&self, own: Own<'_>, needs_reply: bool) -> Report {
        let Own { raft, now, disk, .. } = own;

        // A member whose store hangs may answer reports and no heartbeats. A leader must count it as the others do.
        let reported =
            self.reports.keys().copied().filter(|member| self.recent(raft, now, *member).is_some());
        let answering = raft.progress().filter(|peer| answers(raft, now, peer)).map(|peer| peer.id);
        let reached: BTreeSet<NodeId> = reported.chain(answering).collect();

        let voters = reached.iter().filter(|member| raft.membership().is_voter(**member)).count();
        let learners = reached.len().saturating_sub(voters);

        Report {
            needs_reply,
            slowest_write: self.gauges.slowest_write().max(disk.waited(now)),
            apply_delay: self.gauges.longest_apply_delay(raft, now),
            voters_reached: u32::try_from(voters).unwrap_or(u32::MAX),
            learners_reached: u32::try_from(learners).unwrap_or(u32::MAX),
            preference: self.preference.into(),
            declines: self.declines,
            backoff: self.backoff_until.since(now),
        }
    }

    /// Returns whether this node may ask for reports, which it does at most once per election timeout.
    fn may_ask(&self, own: Own<'_>) -> bool {
        self.term.asked_at.is_none_or(|at| own.now.since(at) >= timeouts(own.raft, 1))
    }

    // ---- on a follower ----

    /// Tells a new leader that this voter has a preference.
    fn announce(&mut self, own: Own<'_>, mut send: impl FnMut(NodeId, Report)) {
        let is_preferred = self.preference > 0 && own.raft.membership().is_voter(own.raft.id());
        let must_announce = is_preferred && self.term.announcements < ANNOUNCEMENTS;
        let leader = own.raft.leader().filter(|_| must_announce);
        self.is_active = leader.is_some();

        if let Some(leader) = leader
            && self.may_ask(own)
        {
            self.term.asked_at = Some(own.now);
            self.term.announcements = self.term.announcements.saturating_add(1);
            send(leader, self.report(own, true));
        }
    }

    // ---- on the leader ----

    /// Returns whether another member may be better.
    fn has_doubts(&self, own: Own<'_>) -> bool {
        let Own { raft, now, .. } = own;

        let has_rival = self.reports.iter().any(|(member, Received { report, .. })| {
            let is_available = raft.membership().is_voter(*member) && !own.unreachable.contains(member);
            is_available && report.preference > self.preference.into()
        });

        // A quiescent leader hears from nobody.
        let is_awake = raft.deadline().is_some();
        let misses_member = is_awake && raft.progress().any(|peer| !answers(raft, now, &peer));

        let is_slow = self.gauges.fastest_write() > FAST_WRITE || self.stall(own).is_some();

        let has_reason = has_rival || misses_member || is_slow;
        let has_other_voters = raft.membership().voters().len() > 1;
        has_reason && has_other_voters
    }

    /// Asks the members for their reports: once per election timeout, and at once when this node stalls.
    fn survey(&mut self, own: Own<'_>, mut send: impl FnMut(NodeId, Report)) {
        let is_stalled = self.stall(own).is_some();
        if !is_stalled {
            self.term.stalled_at = None;
        } else if self.term.stalled_at.is_none() {
            // Earlier reports do not tell whether the others have stalled too.
            self.term.stalled_at = Some(own.now);
            self.term.asked_at = None;
        }

        if !self.may_ask(own) {
            return;
        }

        self.term.asked_at = Some(own.now);
        self.term.earlier_commit = self.term.last_commit;
        self.term.last_commit = own.raft.commit();
        for member in reachable_members(own) {
            send(member, self.report(own, true));
        }
    }

    /// Returns the best member, once it has been better than this node for long enough.
    fn choose(&mut self, own: Own<'_>) -> Option<(NodeId, Advantage)> {
        let Own { raft, now, .. } = own;
        let Some((member, advantage)) = self.best_member(own) else {
            self.term.favourite = None;
            return None;
        };

        // The wait starts again whenever another member becomes the best.
        let since = match self.term.favourite {
            Some(favourite) if favourite.member == member => favourite.since,
            Some(_) | None => now,
        };
        self.term.favourite = Some(Favourite { member, since });

        // Each recent handover doubles the wait.
        let doublings = self.backoff_until.since(now).div_ceil(timeouts(raft, BACKOFF_STEP).max(1));
        let factor = 2_u64.saturating_pow(u32::try_from(doublings).unwrap_or(u32::MAX));
        let wait = timeouts(raft, advantage.wait()).saturating_mul(factor);

        let has_lasted = now.since(since) >= wait;
        has_lasted.then_some((member, advantage))
    }

    /// Returns the best of the voters that are clearly better than this node right now.
    fn best_member(&self, own: Own<'_>) -> Option<(NodeId, Advantage)> {
        let candidates = own.raft.progress().filter(|peer| is_candidate(own, peer));
        let better = candidates.filter_map(|peer| Some((peer, self.compare(own, &peer)?)));

        let (peer, advantage) = better.max_by_key(|(peer, advantage)| self.rank(peer, *advantage))?;
        Some((peer.id, advantage))
    }

    fn rank(&self, peer: &PeerStatus, advantage: Advantage) -> Rank {
        let is_urgent = advantage.wait() == 0;
        Rank {
            advantage: Reverse(advantage),
            urgent_match_index: is_urgent.then_some(peer.match_index),
            preference: self.reports.get(&peer.id).map(|received| received.report.preference),
            is_favourite: self.term.favourite.is_some_and(|favourite| favourite.member == peer.id),
            match_index: peer.match_index,
        }
    }

    /// Returns in what respect `peer` is clearly better than this node, if it is no worse in one that matters more.
    fn compare(&self, own: Own<'_>, peer: &PeerStatus) -> Option<Advantage> {
        let Own { raft, now, disk, .. } = own;

        // A report from before this node's stall does not tell whether the peer has stalled too.
        let recent = self.recent(raft, now, peer.id);
        let recent = recent.filter(|received| self.term.stalled_at.is_none_or(|since| received.at >= since));
        let Some(&Received { report: theirs, at, round_trip }) = recent else {
            return self.compare_without_report(own, peer);
        };

        // A transfer refuses commands until its target has the whole log.
        let has_log = peer.mode == Mode::Replicate && peer.match_index >= self.term.earlier_commit;
        let applies_in_time = theirs.apply_delay < timeouts(raft, 1);
        let could_lead = !theirs.declines && has_log && applies_in_time;
        if !could_lead {
            return None;
        }

        // First criterion: a store and a state machine that work.
        match self.stall(own) {
            Some(Stall::Store(_)) => {
                // Their write may have hung too, ever since their report.
                let waited = disk.waited(now).saturating_sub(now.since(at));
                return is_twice_as_fast(theirs.slowest_write, waited).then_some(Advantage::StoreWorks);
            }
            // Their store has stalled, which outweighs every criterion below.
            _ if disk.is_stall(theirs.slowest_write) => return None,
            Some(Stall::StateMachine(_)) => return Some(Advantage::StateMachineWorks),
            None => {}
        }

        // Second: how many members it reaches.
        let ours = self.report(own, false);
        if theirs.reach() != ours.reach() {
            return (theirs.reach() > ours.reach()).then_some(Advantage::Reach);
        }

        // Third: the speed of its store. The round trip counts, because a distant member would lose more on the network
        // than it gains on its disk.
        let our_write = self.gauges.fastest_write();
        let their_write = theirs.slowest_write.saturating_add(round_trip);
        if our_write > FAST_WRITE && is_twice_as_fast(their_write, our_write) {
            return Some(Advantage::Speed);
        }

        // Last: its preference, if its store is fast or takes at most half as long again as this one.
        let tolerated = FAST_WRITE.max(ours.slowest_write.saturating_add(ours.slowest_write / 2));
        let is_about_as_fast = theirs.slowest_write <= tolerated;
        let is_preferred = theirs.preference > ours.preference;
        (is_preferred && is_about_as_fast).then_some(Advantage::Preference)
    }

    /// Judges a peer that has no usable report. Reports can be lost.
    fn compare_without_report(&self, own: Own<'_>, peer: &PeerStatus) -> Option<Advantage> {
        let Own { raft, now, .. } = own;

        let is_overdue = self.term.stalled_at.is_some_and(|since| now.since(since) >= timeouts(raft, 1));
        let sends_no_reports = is_overdue && !self.reports.contains_key(&peer.id);

        // Its store works if it has an entry that this node's stalled store lacks.
        let is_store_stalled = matches!(self.stall(own), Some(Stall::Store(_)));
        let has_stored_more = peer.match_index > raft.durable();

        (sends_no_reports && is_store_stalled && has_stored_more).then_some(Advantage::StoreWorks)
    }
}

/// Returns `count` election timeouts in µs.
fn timeouts(raft: &Raft, count: u64) -> u64 {
    micros(raft.config().election_timeout).saturating_mul(count)
}

/// Compares the times of two writes.
const fn is_twice_as_fast(theirs: u64, ours: u64) -> bool {
    theirs.saturating_mul(2) < ours
}

/// Returns whether `peer` is a voter that the leader could hand over to.
fn is_candidate(own: Own<'_>, peer: &PeerStatus) -> bool {
    let Own { raft, now, unreachable, .. } = own;

    // A quiescent leader hears only reports.
    let is_quiescent = raft.deadline().is_none();
    let is_responsive = answers(raft, now, peer) || is_quiescent;
    let is_voter = raft.membership().voters().contains(&peer.id);
    is_responsive && is_voter && !unreachable.contains(&peer.id)
}

/// Returns whether the leader has heard from `peer` within an election timeout.
fn answers(raft: &Raft, now: Instant, peer: &PeerStatus) -> bool {
    now.since(peer.heard) < timeouts(raft, 1)
}

fn reachable_members(own: Own<'_>) -> Vec<NodeId> {
    let Own { raft, unreachable, .. } = own;
    let members = raft.membership().members().into_iter();
    members.filter(|member| *member != raft.id() && !unreachable.contains(member)).collect()
}
