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

/// How often per term a preferred follower tells a leader that does not reply, such as one of an older release.
const ANNOUNCEMENTS: u8 = 5;

/// Why a member is better than the leader. The weightiest reason comes first.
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
    /// On a leader, its commit index at the last two surveys.
    commits: [Index; 2],
    /// On a leader, when it noticed its stall.
    stalled_at: Option<Instant>,
    /// On a leader, the member that has been better at each check since then.
    favourite: Option<(NodeId, Instant)>,
    /// On a follower, how often it has announced its preference.
    announcements: u8,
}

impl Succession {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.is_active.then_some(self.check_at)
    }

    /// Skips a check, because leadership is moving already.
    pub(super) fn postpone(&mut self, raft: &Raft, now: Instant) {
        self.check_at = now.plus(micros(raft.config().heartbeat_interval));
        self.is_active &= !raft.is_stopped();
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

        let is_leaders = raft.leader() == Some(from);
        if is_leaders {
            self.term.announcements = ANNOUNCEMENTS;
        }
        if !report.needs_reply {
            return;
        }
        send(from, self.report(own, false));

        // Their replies show whom this node reaches, by the next survey.
        if is_leaders {
            let others = reachable_members(own).into_iter().filter(|member| *member != from);
            others.for_each(|member| send(member, self.report(own, true)));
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
        reachable_members(own).into_iter().for_each(|member| send(member, self.report(own, false)));
        self.term.favourite = None;
        self.term.stalled_at = None;
        Some(chosen)
    }

    /// Returns what has stalled on this node, whatever its role is.
    pub(super) fn stall(&self, Own { raft, now, disk, .. }: Own<'_>) -> Option<Stall> {
        let apply_delay = self.gauges.apply_delay(raft, now);
        let is_stuck = apply_delay >= timeouts(raft, APPLY_STALL);

        // The state machine also waits for the store.
        let store = disk.stalled_for(now).map(|time| Stall::Store(Duration::from_micros(time)));
        store.or(is_stuck.then_some(Stall::StateMachine(Duration::from_micros(apply_delay))))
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

    fn raise_backoff(&mut self, Own { raft, now, .. }: Own<'_>, backoff: u64) {
        let longest = timeouts(raft, BACKOFF_STEP.saturating_mul(MAX_DOUBLINGS));
        self.backoff_until = self.backoff_until.max(now.plus(backoff.min(longest)));
    }

    fn recent(&self, raft: &Raft, now: Instant, member: NodeId) -> Option<&Received> {
        self.reports.get(&member).filter(|received| now.since(received.at) < timeouts(raft, REPORT_LIFETIME))
    }

    fn report(&self, Own { raft, now, disk, .. }: Own<'_>, needs_reply: bool) -> Report {
        // A member whose store hangs may answer reports and no heartbeats. A leader must count it as the others do.
        let reported =
            self.reports.keys().copied().filter(|member| self.recent(raft, now, *member).is_some());
        let answering = raft.progress().filter(|peer| answers(raft, now, peer)).map(|peer| peer.id);
        let reached: BTreeSet<NodeId> = reported.chain(answering).collect();
        let count = |voters: bool| {
            let members = reached.iter().filter(|member| raft.membership().is_voter(**member) == voters);
            u32::try_from(members.count()).unwrap_or(u32::MAX)
        };

        Report {
            needs_reply,
            slowest_write: self.gauges.slowest_write().max(disk.waited(now)),
            apply_delay: self.gauges.longest_apply_delay(raft, now),
            voters_reached: count(true),
            learners_reached: count(false),
            preference: self.preference.into(),
            declines: self.declines,
            backoff: self.backoff_until.since(now),
        }
    }

    /// Returns whether an election timeout has passed since this node last asked for reports, and notes that it does now.
    fn take_turn(&mut self, Own { raft, now, .. }: Own<'_>) -> bool {
        let is_due = self.term.asked_at.is_none_or(|at| now.since(at) >= timeouts(raft, 1));
        if is_due {
            self.term.asked_at = Some(now);
        }
        is_due
    }

    // ---- on a follower ----

    /// Tells a new leader that this voter has a preference.
    fn announce(&mut self, own: Own<'_>, mut send: impl FnMut(NodeId, Report)) {
        let is_preferred = self.preference > 0 && own.raft.membership().is_voter(own.raft.id());
        let leader = own.raft.leader().filter(|_| is_preferred && self.term.announcements < ANNOUNCEMENTS);

        self.is_active = leader.is_some();
        if let Some(leader) = leader
            && self.take_turn(own)
        {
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
        raft.membership().voters().len() > 1 && (has_rival || misses_member || is_slow)
    }

    fn survey(&mut self, own: Own<'_>, mut send: impl FnMut(NodeId, Report)) {
        // Earlier reports do not tell whether the others have stalled too.
        let is_stalled = self.stall(own).is_some();
        if is_stalled != self.term.stalled_at.is_some() {
            self.term.stalled_at = is_stalled.then_some(own.now);
            self.term.asked_at.take_if(|_| is_stalled);
        }

        if self.take_turn(own) {
            self.term.commits = [self.term.commits[1], own.raft.commit()];
            reachable_members(own).into_iter().for_each(|member| send(member, self.report(own, true)));
        }
    }

    /// Returns the best member, once it has been better than this node for long enough.
    fn choose(&mut self, own: Own<'_>) -> Option<(NodeId, Advantage)> {
        let Own { raft, now, .. } = own;
        let is_candidate = |peer: &PeerStatus| {
            // A quiescent leader hears only reports.
            let is_there = answers(raft, now, peer) || raft.deadline().is_none();
            is_there && raft.membership().voters().contains(&peer.id) && !own.unreachable.contains(&peer.id)
        };
        let better =
            raft.progress().filter(is_candidate).filter_map(|peer| Some((peer, self.compare(own, &peer)?)));

        // Two equally good members must not take turns as the favourite, or neither would last.
        let favourite = self.term.favourite.map(|(member, _)| member);
        let best = better.max_by_key(|(peer, advantage)| {
            let preference = self.reports.get(&peer.id).map(|it| it.report.preference);

            // After a stall, the transfer must be quick.
            let urgent = (advantage.wait() == 0).then_some(peer.match_index);
            (Reverse(*advantage), urgent, preference, Some(peer.id) == favourite, peer.match_index)
        });

        self.term.favourite.take_if(|(member, _)| best.is_none_or(|(peer, _)| peer.id != *member));
        let (peer, advantage) = best?;
        let (_, since) = *self.term.favourite.get_or_insert((peer.id, now));

        let doublings = self.backoff_until.since(now).div_ceil(timeouts(raft, BACKOFF_STEP).max(1));
        let factor = 2_u64.saturating_pow(u32::try_from(doublings).unwrap_or(u32::MAX));
        let wait = timeouts(raft, advantage.wait()).saturating_mul(factor);
        (now.since(since) >= wait).then_some((peer.id, advantage))
    }

    /// Returns in what respect `peer` is clearly better than this node, if it is no worse in one that matters more.
    fn compare(&self, own: Own<'_>, peer: &PeerStatus) -> Option<Advantage> {
        let Own { raft, now, disk, .. } = own;
        let stall = self.stall(own);
        let recent = self.recent(raft, now, peer.id);
        let recent = recent.filter(|received| self.term.stalled_at.is_none_or(|since| received.at >= since));

        // A member of an older release sends no report. Its store works if it has an entry that this one lacks.
        let Some(&Received { report: theirs, at, round_trip }) = recent else {
            let is_overdue = self.term.stalled_at.is_some_and(|since| now.since(since) >= timeouts(raft, 1));
            let has_more = matches!(stall, Some(Stall::Store(_))) && peer.match_index > raft.durable();
            return (is_overdue && has_more && !self.reports.contains_key(&peer.id))
                .then_some(Advantage::StoreWorks);
        };

        // A transfer refuses commands until its target has the whole log.
        let has_log = peer.mode == Mode::Replicate && peer.match_index >= self.term.commits[0];
        if theirs.declines || !has_log || theirs.apply_delay >= timeouts(raft, 1) {
            return None;
        }

        let is_twice_as_fast = |ours: u64, theirs: u64| theirs.saturating_mul(2) < ours;
        match stall {
            Some(Stall::Store(_)) => {
                // Their write may have hung too, ever since their report.
                let waited = disk.waited(now).saturating_sub(now.since(at));
                return is_twice_as_fast(waited, theirs.slowest_write).then_some(Advantage::StoreWorks);
            }
            _ if disk.is_stall(theirs.slowest_write) => return None,
            Some(Stall::StateMachine(_)) => return Some(Advantage::StateMachineWorks),
            None => {}
        }

        let ours = self.report(own, false);
        if theirs.reach() != ours.reach() {
            return (theirs.reach() > ours.reach()).then_some(Advantage::Reach);
        }

        // A distant member would lose more on the network than it gains on its disk.
        let fastest = self.gauges.fastest_write();
        if fastest > FAST_WRITE && is_twice_as_fast(fastest, theirs.slowest_write.saturating_add(round_trip))
        {
            return Some(Advantage::Speed);
        }

        let tolerated = FAST_WRITE.max(ours.slowest_write.saturating_add(ours.slowest_write / 2));
        (theirs.preference > ours.preference && theirs.slowest_write <= tolerated)
            .then_some(Advantage::Preference)
    }
}

/// Returns `count` election timeouts in µs.
fn timeouts(raft: &Raft, count: u64) -> u64 {
    micros(raft.config().election_timeout).saturating_mul(count)
}

fn answers(raft: &Raft, now: Instant, peer: &PeerStatus) -> bool {
    now.since(peer.heard) < timeouts(raft, 1)
}

fn reachable_members(Own { raft, unreachable, .. }: Own<'_>) -> Vec<NodeId> {
    let members = raft.membership().members().into_iter();
    members.filter(|member| *member != raft.id() && !unreachable.contains(member)).collect()
}
