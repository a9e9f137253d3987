//! [`GroupRules`]: the rules around one group's core, and the order in which they run.

use alloc::collections::BTreeSet;
use core::{mem::take, num::NonZeroU64, time::Duration};

use super::{
    DiskHealth, Failover, FirstVote, Screen, StateMismatch,
    fitness::{Report, Stall},
    micros,
    succession::{Advantage, Own, Succession},
};
use crate::{
    Action, Body, Event, Index, Input, Instant, Message, NodeId, Raft, Reason, Receipt, Rejected, RoleKind,
    Term, Token, Write,
};

/// The token of a leadership transfer to a member that is better.
pub const HANDOVER_TOKEN: Token = Token(u64::MAX);

/// The candidate and a voter each store a vote, which may wait for an earlier write.
const WRITES_PER_ELECTION: u64 = 4;

/// A tick that is later than this, in µs, means that the process was paused or starved. Messages may then still be in
/// the sockets, so they get [`GRACE`] to arrive. Otherwise every pause would depose a leader whose heartbeats had
/// already been delivered.
const LATE: u64 = 20_000;
const GRACE: u64 = 5_000;

/// A [`Raft`], or a wrapper that records or checks its calls.
pub trait Core {
    /// Returns the core, for its getters.
    fn raft(&self) -> &Raft;

    /// Like [`Raft::step`].
    ///
    /// # Errors
    /// As [`Raft::step`].
    fn step(&mut self, now: Instant, input: Input) -> Result<(), Rejected>;

    /// Like [`Raft::poll`].
    fn poll(&mut self) -> Option<Action>;
}

impl Core for Raft {
    #[inline(always)]
    fn raft(&self) -> &Raft {
        self
    }

    #[inline(always)]
    fn step(&mut self, now: Instant, input: Input) -> Result<(), Rejected> {
        Self::step(self, now, input)
    }

    #[inline(always)]
    fn poll(&mut self) -> Option<Action> {
        Self::poll(self)
    }
}

/// What the rules ask of their caller, or report to it.
#[derive(Debug)]
pub enum Notice {
    /// Send this message. It depends on no write.
    Send {
        /// The recipient.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Another follower misses the leader. Check whether its process has ended.
    Probe(NodeId),
    /// State was lost. Fence the store, and pass no further message to the rules.
    Fence(StateMismatch),
    /// The core has rejected a message.
    Rejected {
        /// The sender.
        from: NodeId,
        /// The reason.
        why: Rejected,
    },
    /// A follower's log is shorter than it has acknowledged. The follower stops by itself.
    Regression {
        /// The explanation for the operator.
        why: StateMismatch,
        /// The follower.
        peer: NodeId,
        /// An index that it lacks.
        missing: Index,
    },
    /// Send this report. It may be lost.
    Report {
        /// The recipient.
        to: NodeId,
        /// The report.
        report: Report,
    },
    /// The leader has begun a transfer to a member that is better.
    HandingOver {
        /// The successor.
        to: NodeId,
        /// In what respect it is better.
        why: Advantage,
    },
    /// A leader that has stalled could not transfer leadership to a better member, and has stepped down.
    SteppedDown,
}

/// The rules for one group: lost state, the first vote, failover and succession.
///
/// [`Driver`](super::Driver) and the tokio runtime both use this type. Messages, reachability, receipts and ticks go
/// through it, and it sees the core's writes and events. All other inputs go to the core directly.
#[derive(Debug)]
pub struct GroupRules {
    screen: Screen,
    first_vote: FirstVote,
    failover: Failover,
    disk: DiskHealth,
    succession: Succession,
    /// A stall has caused the transfer that is running.
    is_leaving_stall: bool,
    /// Peers that the transport has lost and that have sent nothing since.
    unreachable: BTreeSet<NodeId>,
    /// If set, heartbeats are due at multiples of this, in µs.
    heartbeat_grid: Option<NonZeroU64>,
    /// The end of the [`GRACE`] that a late tick has started.
    grace_until: Option<Instant>,
    /// Whether the node may campaign ahead of its election timeout.
    campaigns_early: bool,
}

impl GroupRules {
    /// Creates the rules for a core that has just started. Call [`GroupRules::tick`] before the first wait.
    #[must_use]
    pub fn new(raft: &Raft, screen: Screen, disk_stall_timeout: Duration) -> Self {
        Self {
            screen,
            // One heartbeat interval is enough for an election.
            first_vote: FirstVote::new(raft, raft.config().heartbeat_interval),
            failover: Failover::default(),
            disk: DiskHealth::new(disk_stall_timeout),
            succession: Succession::default(),
            is_leaving_stall: false,
            unreachable: BTreeSet::new(),
            heartbeat_grid: None,
            grace_until: None,
            campaigns_early: true,
        }
    }

    /// Delays each heartbeat to a multiple of `grid` µs, so that those of several groups are sent together.
    pub const fn align_heartbeats(&mut self, grid: Option<NonZeroU64>) {
        self.heartbeat_grid = grid;
    }

    /// Sets how much this node wants to lead. It takes over from a leader with a lower preference.
    pub const fn prefer(&mut self, preference: u8) {
        self.succession.preference = preference;
    }

    /// Ends the early campaigns, for a node that is stopping.
    pub const fn stop_campaigns(&mut self) {
        self.campaigns_early = false;
    }

    // ---- inputs ----

    /// Screens a message and steps the core with it.
    #[inline(always)]
    pub fn receive(
        &mut self,
        core: &mut impl Core,
        now: Instant,
        from: NodeId,
        message: Message,
        mut notify: impl FnMut(Notice),
    ) {
        let is_routine = self.unreachable.is_empty() && self.screen.is_routine(core.raft(), &message);
        if !is_routine {
            self.receive_with_checks(core, now, from, message, notify);
            return;
        }

        if let Err(why) = core.step(now, Input::Receive { from, message }) {
            notify(Notice::Rejected { from, why });
        }
    }

    #[cold]
    #[inline(never)]
    fn receive_with_checks(
        &mut self,
        core: &mut impl Core,
        now: Instant,
        from: NodeId,
        message: Message,
        mut notify: impl FnMut(Notice),
    ) {
        // Any message shows that its sender is reachable again.
        if self.unreachable.contains(&from) {
            self.reachable(core, now, from);
        }

        if matches!(message.body, Body::PreVote { .. }) {
            check_leader(core, now, from, message.term, &mut notify);
        }

        let send = |to, message| notify(Notice::Send { to, message });
        match self.screen.filter(core.raft(), now, from, message, send) {
            Ok(Some((from, message))) => {
                if let Err(why) = core.step(now, Input::Receive { from, message }) {
                    notify(Notice::Rejected { from, why });
                }
            }
            // The vote gate has held or consumed the message.
            Ok(None) => {}
            Err(why) => notify(Notice::Fence(why)),
        }
    }

    /// Takes a member's report. With `declines`, this node's reply says that it must not lead.
    pub fn receive_report(
        &mut self,
        raft: &Raft,
        now: Instant,
        (from, report): (NodeId, Report),
        declines: bool,
        mut notify: impl FnMut(Notice),
    ) {
        self.succession.declines = declines;

        let own = Own { raft, now, disk: &self.disk, unreachable: &self.unreachable };
        self.succession.receive(own, from, report, |to, report| notify(Notice::Report { to, report }));
    }

    /// Reports that the transport has lost `peer`.
    pub fn unreachable(&mut self, core: &mut impl Core, now: Instant, peer: NodeId) {
        self.unreachable.insert(peer);
        suggest(core, now, Input::Unreachable { peer });
    }

    /// Reports that the transport has reached `peer`.
    pub fn reachable(&mut self, core: &mut impl Core, now: Instant, peer: NodeId) {
        self.failover.heard(peer);
        self.unreachable.remove(&peer);
        suggest(core, now, Input::Reachable { peer });
    }

    /// Reports that the process of `peer` has ended. Report it as unreachable first.
    pub fn ended(&mut self, core: &mut impl Core, now: Instant, peer: NodeId) {
        let starts_failover = self.failover.ended(core.raft(), now, peer);
        if starts_failover {
            suggest(core, now, Input::ForgetLeader);
        }
    }

    /// Reports that `peer` has stopped answering, although its connection is open. That matters only for a leader.
    pub fn silent(&mut self, core: &mut impl Core, now: Instant, peer: NodeId) {
        // On a slow store, an election would outlast its timeouts. A mere suspicion does not justify that.
        let slowest_write = self.succession.gauges.slowest_write().max(self.disk.waited(now));
        let election_time = slowest_write.saturating_mul(WRITES_PER_ELECTION);
        if election_time >= micros(core.raft().config().election_timeout) {
            return;
        }

        let starts_failover = self.failover.ended(core.raft(), now, peer);
        if starts_failover {
            self.unreachable(core, now, peer);
            suggest(core, now, Input::ForgetLeader);
        }
    }

    /// Steps the core with a receipt. Returns how long the store had been busy with it, in µs.
    ///
    /// # Errors
    /// If the core rejects the receipt.
    #[inline(always)]
    pub fn persisted(
        &mut self,
        core: &mut impl Core,
        now: Instant,
        receipt: Receipt,
    ) -> Result<Option<u64>, Rejected> {
        let took = self.disk.persisted(receipt.seq(), now);
        self.succession.gauges.last_write = took;

        core.step(now, Input::Persisted(receipt))?;
        Ok(took)
    }

    /// Fires the timers that are due. Call it after each batch of inputs, when no action is pending. Returns whether the
    /// core got a tick.
    pub fn tick(&mut self, core: &mut impl Core, now: Instant, mut notify: impl FnMut(Notice)) -> bool {
        let due = self.core_deadline(core.raft()).filter(|due| *due <= now);
        self.update_grace(due, now);
        if self.grace_until.is_some() {
            return false;
        }

        // This comes before the tick, so that a transfer that the tick aborts is not taken for the one that it starts.
        self.check_succession(core, now, &mut notify);
        if due.is_some() {
            suggest(core, now, Input::Tick);
        }

        while let Some((why, peer, missing)) = self.screen.take_regression(core.raft(), now) {
            notify(Notice::Regression { why, peer, missing });
        }

        self.campaign_early(core, now);
        due.is_some()
    }

    // ---- outputs ----

    /// Records that a write is going to the store.
    #[inline(always)]
    pub fn writing(&mut self, write: &Write, now: Instant) {
        self.disk.sent(write.seq(), now);
    }

    /// Reacts to an event of the core.
    pub fn event(&mut self, core: &mut impl Core, now: Instant, event: &Event, notify: impl FnMut(Notice)) {
        if matches!(event, Event::Transfer { to: None }) {
            self.transfer_ended(core, now, notify);
        }
    }

    /// Returns when to call [`GroupRules::tick`] next.
    #[must_use]
    pub fn deadline(&self, raft: &Raft) -> Option<Instant> {
        if self.grace_until.is_some() {
            return self.grace_until;
        }

        let timers = [
            self.first_vote.deadline().filter(|_| self.campaigns_early),
            self.failover.deadline().filter(|_| self.campaigns_early),
            self.core_deadline(raft),
            self.succession.deadline(),
            self.screen.deadline(),
        ];
        timers.into_iter().flatten().min()
    }

    /// Returns what has stalled on this node, as of the last tick.
    #[must_use]
    pub fn stall(&self, raft: &Raft, now: Instant) -> Option<Stall> {
        self.succession.stall(Own { raft, now, disk: &self.disk, unreachable: &self.unreachable })
    }

    /// Returns the screen, which holds the commit hint.
    pub const fn screen(&mut self) -> &mut Screen {
        &mut self.screen
    }

    /// Returns the reachable voter with the longest matching log.
    #[must_use]
    pub fn successor(&self, raft: &Raft) -> Option<NodeId> {
        let voters = raft.progress().filter(|peer| raft.membership().is_voter(peer.id));
        let reachable = voters.filter(|peer| !self.unreachable.contains(&peer.id));
        reachable.max_by_key(|peer| peer.match_index).map(|peer| peer.id)
    }

    /// Keeps `peer` from being chosen as the successor, until it is heard from again.
    pub fn pass_over(&mut self, peer: NodeId) {
        self.unreachable.insert(peer);
    }

    // ---- timers ----

    /// Returns the core's deadline. That of a heartbeat is rounded up to the grid, if there is one.
    fn core_deadline(&self, raft: &Raft) -> Option<Instant> {
        let (at, reason) = raft.deadline()?;
        match self.heartbeat_grid {
            Some(grid) if reason == Reason::Heartbeat => {
                let periods = at.0.div_ceil(grid.get());
                Some(Instant(periods.saturating_mul(grid.get())))
            }
            Some(_) | None => Some(at),
        }
    }

    /// Starts or ends the time in which the timers wait for messages, because the core's tick at `due` is [`LATE`].
    fn update_grace(&mut self, due: Option<Instant>, now: Instant) {
        if let Some(until) = self.grace_until {
            // A clock that went backwards must not prolong the wait.
            let remaining = until.since(now);
            if remaining == 0 || remaining > GRACE {
                self.grace_until = None;
            }
            return;
        }

        let is_late = due.is_some_and(|due| now.since(due) > LATE);
        if is_late {
            self.grace_until = Some(now.plus(GRACE));
        }
    }

    /// Campaigns without waiting for the election timeout: after a start, or after the leader's process has ended.
    fn campaign_early(&mut self, core: &mut impl Core, now: Instant) {
        if !self.campaigns_early {
            return;
        }

        let is_reachable = |peer| !self.unreachable.contains(&peer);
        let after_start = self.first_vote.poll(core.raft(), now, is_reachable);
        let after_failure = self.failover.poll(core.raft(), now, is_reachable);

        // A node whose state machine is behind would be a poor leader, so it lets its turn pass (decision 45).
        let replaces_leader = after_failure && self.succession.applies_in_time(core.raft(), now);
        if after_start || replaces_leader {
            suggest(core, now, Input::Campaign);
        }
    }

    /// Hands leadership over if another member is clearly better.
    fn check_succession(&mut self, core: &mut impl Core, now: Instant, mut notify: impl FnMut(Notice)) {
        let raft = core.raft();
        if raft.transfer.is_some() || raft.is_stopped() {
            self.succession.postpone(raft, now);
            return;
        }

        let own = Own { raft, now, disk: &self.disk, unreachable: &self.unreachable };
        let send = |to, report| notify(Notice::Report { to, report });
        let Some((to, why)) = self.succession.poll(own, send) else { return };

        let started = core.step(now, Input::TransferLeadership { token: HANDOVER_TOKEN, to: Some(to) });
        if started.is_ok() {
            self.is_leaving_stall = matches!(why, Advantage::StoreWorks | Advantage::StateMachineWorks);
            notify(Notice::HandingOver { to, why });
        }
    }

    /// Steps down after a transfer that has failed, if a stall has caused it and still lasts.
    #[cold]
    fn transfer_ended(&mut self, core: &mut impl Core, now: Instant, mut notify: impl FnMut(Notice)) {
        let was_leaving_stall = take(&mut self.is_leaving_stall);
        if !was_leaving_stall {
            return;
        }

        let has_failed = core.raft().role() == RoleKind::Leader;
        if has_failed && self.stall(core.raft(), now).is_some() {
            notify(Notice::SteppedDown);
            suggest(core, now, Input::StepDown);
        }
    }
}

/// Handles a pre-vote as a sign that the leader may be gone, since this node would otherwise withhold its vote.
#[cold]
fn check_leader(
    core: &mut impl Core,
    now: Instant,
    candidate: NodeId,
    term: Term,
    notify: &mut impl FnMut(Notice),
) {
    let raft = core.raft();
    let Some(leader) = raft.leader().filter(|leader| *leader != raft.id()) else { return };

    let is_from_leader = candidate == leader && term == raft.term();
    if is_from_leader {
        // A node that campaigns no longer leads. It may have restarted before its closed port was noticed.
        suggest(core, now, Input::ForgetLeader);
    } else {
        // An idle follower sends the leader nothing, so it would not notice by itself.
        notify(Notice::Probe(leader));
    }
}

/// Steps an input that the core is free to reject: because it has stopped, a lease forbids the input, or the input is
/// about something that has ended.
#[inline(never)]
pub(super) fn suggest(core: &mut impl Core, now: Instant, input: Input) {
    let _no_effect = core.step(now, input);
}
