//! Liveness: once faults stop for a quorum, the cluster elects a leader, commits, converges and stays stable.

use quorate_core::{MembershipChange, NodeId, Raft, RoleKind};

use crate::{
    actors::{
        clients::{LEAST_COMMITS, LEAST_LEADER_CHANGES, kept_calm, reached_enough},
        faults::Fault,
    },
    check::{
        ghost::agree,
        violation::{Broken, Verdict, ensure},
    },
    cluster::op::{Op, What},
    engine::{
        plan::Profile,
        world::{Event, World, id_of},
    },
    report::stats::Count,
};

/// Counts the transfers that a `Driver` has started by itself.
pub(crate) const HANDOVERS: &str = "handovers to a better member";

/// How long the cluster may go without progress, in election timeouts.
const PATIENCE: u64 = 60;

/// The state of the liveness check at the end of a run.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    stage: Stage,
    /// The slots of the nodes that have recovered.
    back: Vec<usize>,
    began: u64,
    deadline: u64,
    /// The sum of all last and applied indexes, used to detect progress.
    sum: u64,
    /// The final leadership transfer has been tried.
    handed: bool,
    /// Quiescence, and the loss of a quiesced leader where possible, have been tried.
    slept: bool,
}

/// What the check is waiting for.
#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    Faults,
    /// A leader commits an entry of its own term, while requests continue.
    Leader,
    /// Background activity, such as lease expiry, finishes under the leader of `term`.
    WindDown { term: u64, since: u64 },
    /// All members have applied the whole log, and no request is pending.
    Converge,
    /// Leadership moves to the caught-up node `to` before `until`.
    Handover { to: usize, until: u64 },
    /// All members quiesce before `until`.
    Sleep { until: u64 },
    /// An idle group that lost its leader elects another before `until`.
    Orphaned { until: u64 },
    /// The leader of `term` stays in place until `until`, and no term exceeds `highest`.
    Steady { term: u64, highest: u64, until: u64, handovers: u64 },
}

impl Liveness {
    /// Adds a node that joined after the fault phase.
    pub(crate) fn add(&mut self, slot: usize) {
        self.back.push(slot);
    }

    /// Returns whether clients have stopped sending requests.
    pub(crate) const fn is_quiet(&self) -> bool {
        !matches!(self.stage, Stage::Faults | Stage::Leader)
    }
}

impl World {
    /// Ends the fault phase for all nodes, or for a quorum while the others can send but not receive.
    pub(crate) fn heal(&mut self) -> Verdict {
        // Extend the fault phase of runs that have covered too little. Commits can be made up afterwards, but
        // leader changes cannot.
        let (now, duration) = (self.now, self.plan.duration);
        let calm = self.plan.profile == Profile::Calm;
        let longest = if self.cluster.counts[Count::LeaderChanges] < LEAST_LEADER_CHANGES { 20 } else { 3 };
        if reached_enough(&self.cluster.counts, calm).is_err() && now < longest * duration {
            if now >= 2 * duration {
                // Gradually reduce fault rates that prevent almost every election.
                let plan = &mut self.plan;
                for every in [&mut plan.crash_every, &mut plan.cut_every, &mut plan.pause_every] {
                    *every += *every / 4;
                }
            }
            self.push(duration / 6, Event::Heal);
            self.push(duration / 12, Event::Fault(Fault::TakeLeader));
            return Ok(());
        }
        self.faulty = false;
        self.network.heal();
        let plan = &mut self.plan;
        (plan.loss, plan.duplicate, plan.replay, plan.corrupt) = (0.0, 0.0, 0.0, 0.0);
        let heartbeat = plan.setup.config.heartbeat_interval.as_micros() as u64;
        // Liveness needs a network faster than the timeouts. Slow disks with small windows would only prolong
        // the run.
        plan.delays = crate::engine::plan::Delays::Exponential;
        plan.delay_mean = plan.delay_mean.min(heartbeat / 40);
        plan.delay_min = plan.delay_min.min(heartbeat / 40);
        plan.disk_mean = plan.disk_mean.min(200);
        plan.apply_mean = plan.apply_mean.min(50);
        plan.snapshot_mean = plan.snapshot_mean.min(heartbeat / 4);
        // Expose undetected corruption now, so that it does not disturb the check.
        for slot in 0..self.hosts.len() {
            if self.hosts[slot].exists() && self.cluster.nodes[slot].disk.is_rotten() {
                self.crash(slot)?;
                self.start(slot)?;
            }
        }
        self.liveness.back = self.choose_recovered();
        self.cluster.trace.line(self.now, || format!("faults end for {:?}", self.liveness.back));
        for slot in 0..self.hosts.len() {
            self.bring_back(slot);
        }
        self.hand_over_to_nobody()?;
        self.liveness.stage = Stage::Leader;
        self.liveness.began = self.now;
        self.liveness.deadline = self.now + PATIENCE * self.plan.election();
        self.push(heartbeat, Event::Liveness);
        Ok(())
    }

    /// Requests a leadership transfer to a node that will not recover. The transfer must time out.
    fn hand_over_to_nobody(&mut self) -> Verdict {
        let Some(leader) = self.leader().filter(|leader| self.liveness.back.contains(leader)) else {
            return Ok(());
        };
        let Some(raft) = self.raft(leader) else { return Ok(()) };
        let away = |id: &&NodeId| !self.liveness.back.contains(&(id.0 as usize - 1));
        let to = raft.membership().voters().iter().find(away).copied();
        if self.plan.operations[1] > 0 && to.is_some() {
            return self.ask(leader, What::Transfer { to });
        }
        Ok(())
    }

    /// Chooses the nodes that recover: all of them, or just a quorum of every possible membership.
    fn choose_recovered(&mut self) -> Vec<usize> {
        let nodes = self.hosts.len();
        let mut back = self.fault_rng.sample(nodes, nodes);
        back.retain(|slot| self.hosts[*slot].exists());
        if self.plan.quorum_only {
            let possible = self.cluster.ghost.possible_memberships();
            let enough = (1..=back.len())
                .find(|size| possible.iter().all(|set| agree(set, |slot| back[..*size].contains(&slot))));
            back.truncate(enough.unwrap_or(nodes));
        }
        back.sort_unstable();
        back
    }

    /// Ends a node's faults. A node that is not chosen to recover can send but not receive.
    fn bring_back(&mut self, slot: usize) {
        // A clock that was set back would appear to stand still for a while.
        if self.plan.jump_every > 0 && !self.plan.setup.config.lease_reads {
            self.hosts[slot].clock.jump = 2 * self.plan.election() as i64;
        }
        self.hosts[slot].ticks_from = 0;
        if self.plan.jump_every + self.plan.hold_every > 0 {
            self.plan_wake(slot);
        }
        // Finish stalled writes now, so that they do not disturb the check.
        self.end_stall(slot);
        if self.plan.quorum_only {
            // The quorum was chosen for the existing memberships, so drop queued changes.
            self.forget_changes(slot);
        }
        if self.hosts[slot].paused {
            self.push(0, Event::Resume { slot, life: self.life(slot) });
        }
        if !self.liveness.back.contains(&slot) {
            for other in 0..self.hosts.len() {
                self.network.set_cut(other, slot, true);
            }
        }
        self.push(1, Event::Restart { slot });
    }

    pub(crate) fn check_liveness(&mut self) -> Verdict {
        let heartbeat = self.plan.setup.config.heartbeat_interval.as_micros() as u64;
        if self.progressed() {
            // Progress extends the deadline, up to a limit, because a lagging node may need long to catch up.
            let patience = PATIENCE * self.plan.election();
            self.liveness.deadline = (self.now + patience).min(self.liveness.began + 30 * patience);
        }
        match self.liveness.stage {
            Stage::Faults => return Ok(()),
            Stage::Leader => {
                // A run that committed too little under faults makes up for it now.
                let enough = self.cluster.counts[Count::Commits] >= LEAST_COMMITS;
                // The operator also continues for a while.
                let pause = if self.plan.operate_every > 0 { 10 * self.plan.election() } else { 0 };
                if let Some((_, term)) = self.settled_leader()
                    && enough
                    && self.now >= self.liveness.began + pause
                {
                    let goes_on = self.cluster.goes_on(self.now)?;
                    self.liveness.stage =
                        if goes_on { Stage::WindDown { term, since: self.now } } else { Stage::Converge };
                }
            }
            Stage::WindDown { term: before, since } => {
                if let Some((leader, term)) = self.settled_leader() {
                    // Restart the timing under a new leader, or one that is still catching up.
                    let status = self.raft(leader).map(Raft::status);
                    let behind = status.map_or(0, |status| status.last.index.0 - status.applied.0);
                    let since = if term == before && behind < 4 { since } else { self.now };
                    let goes_on = self.cluster.goes_on(since)?;
                    self.liveness.stage =
                        if goes_on { Stage::WindDown { term, since } } else { Stage::Converge };
                }
            }
            Stage::Converge => {
                self.end_joint_membership()?;
                // Cancel reads that wait for an index that will never be reached.
                for slot in 0..self.hosts.len() {
                    self.ask(slot, What::CancelRead)?;
                }
                // Without pre-vote, an isolated node may answer a delayed message from an old leader with a
                // higher term. Wait until the last such message has arrived.
                if self.now < self.last_straggler {
                    self.liveness.deadline = self.now + PATIENCE * self.plan.election();
                } else if let Some(term) = self.converged() {
                    if let Some(to) = self.successor() {
                        return self.transfer_when_healthy(to);
                    }
                    let members = self.recovered_members();
                    self.cluster.perform(self.now, Op::AllResolved { slots: members })?;
                    if self.can_all_sleep() {
                        return self.go_to_sleep();
                    }
                    // With a joint initial membership, the first leader may leave before it learns the
                    // outcome of its last requests.
                    if self.plan.all_well && !self.plan.setup.membership.is_joint() {
                        kept_calm(&self.cluster.counts).map_err(|why| Broken("liveness", why))?;
                    }
                    self.cut_off_a_follower();
                    let until = self.now + 8 * self.plan.election();
                    let highest = self.highest_term();
                    self.liveness.stage = Stage::Steady { term, highest, until, handovers: self.handovers() };
                }
            }
            Stage::Handover { to, until } => {
                let leads = self.settled_leader().map(|(slot, _)| slot);
                if leads == Some(to) {
                    self.liveness.stage = Stage::Converge;
                }
                ensure!(
                    leads == Some(to) || self.now < until,
                    "liveness",
                    "leadership was transferred to the caught-up node {}, but the leader is {leads:?}",
                    to + 1
                );
            }
            Stage::Sleep { until } => {
                let members = self.recovered_members();
                let awake = |slot: &&usize| self.raft(**slot).is_some_and(|raft| !raft.is_asleep());
                let awake = members.iter().find(awake).copied();
                ensure!(
                    awake.is_none() || self.now < until,
                    "liveness",
                    "the group is idle, but node {} does not quiesce: {}",
                    awake.map_or(0, |slot| slot + 1),
                    self.describe()
                );
                if awake.is_none() {
                    return self.lose_the_leader_asleep();
                }
            }
            Stage::Orphaned { until } => {
                let leads = self.settled_leader();
                ensure!(
                    leads.is_some() || self.now < until,
                    "liveness",
                    "no leader was elected after the quiesced group lost its leader: {}",
                    self.describe()
                );
                if leads.is_some() {
                    self.liveness.stage = Stage::Converge;
                    self.liveness.deadline = self.now + PATIENCE * self.plan.election();
                }
            }
            Stage::Steady { term, highest, until, handovers } => {
                let leads = self.settled_leader().map(|(_, term)| term);
                // A leader ignores a half-isolated candidate only with check-quorum. Without pre-vote, that
                // candidate's own term keeps rising.
                // A `Driver` may also hand over, once, to a member that reaches that node.
                let handovers = self.handovers() - handovers;
                ensure!(handovers <= 1, "liveness", "one cut has caused {handovers} handovers");
                let sticky = self.plan.setup.config.check_quorum && handovers == 0;
                let promised = self.plan.setup.config.pre_vote && sticky;
                ensure!(
                    leads == Some(term) || !sticky,
                    "liveness",
                    "the leader of term {term} had a healthy quorum, but the leader's term is now {leads:?}"
                );
                ensure!(
                    self.highest_term() <= highest || !promised,
                    "liveness",
                    "the highest term rose from {highest} to {} under a leader with a healthy quorum",
                    self.highest_term()
                );
                if self.now >= until {
                    self.done = true;
                    return Ok(());
                }
                self.liveness.deadline = u64::MAX;
            }
        }
        ensure!(
            self.now <= self.liveness.deadline,
            "liveness",
            "the cluster has not converged after {PATIENCE} election timeouts: {}",
            self.describe()
        );
        self.push(heartbeat, Event::Liveness);
        Ok(())
    }

    fn handovers(&self) -> u64 {
        self.cluster.counts.iter().find(|(name, _)| *name == HANDOVERS).map_or(0, |(_, count)| count)
    }

    /// Picks the target of the final leadership transfer, unless it was tried or non-members could interfere.
    fn successor(&mut self) -> Option<usize> {
        let (leader, _) = self.settled_leader()?;
        let others = self.recovered_members();
        if self.liveness.handed || self.plan.quorum_only || others != self.liveness.back {
            return None;
        }
        self.liveness.handed = true;
        let voter = |slot: &usize| *slot != leader && self.cluster.ghost.membership().is_voter(id_of(*slot));
        others.into_iter().filter(voter).max_by_key(|slot| (self.now ^ *slot as u64) % 7)
    }

    /// Transfers leadership in a healthy cluster, where it must succeed promptly.
    fn transfer_when_healthy(&mut self, to: usize) -> Verdict {
        let Some((leader, _)) = self.settled_leader() else { return Ok(()) };
        let election = self.plan.election();
        self.liveness.stage = Stage::Handover { to, until: self.now + 4 * election };
        self.liveness.deadline = self.now + PATIENCE * election;
        self.push(election / 8, Event::Liveness);
        self.ask(leader, What::Transfer { to: Some(id_of(to)) })
    }

    /// Returns whether the group must quiesce, because nothing is left that could wake it.
    fn can_all_sleep(&self) -> bool {
        let members = self.recovered_members();
        let others = (0..self.hosts.len()).all(|slot| members.contains(&slot) || !self.is_running(slot));
        self.may_sleep()
            && !self.liveness.slept
            && others
            && self.plan.early_tick_every == 0
            && members.len() > 1
    }

    fn go_to_sleep(&mut self) -> Verdict {
        let election = self.plan.election();
        let quiesce = self.plan.setup.config.quiesce_after.as_micros() as u64;
        // Allow for slow clocks, and for the time to detect unreachable peers.
        let patience = 2 * (quiesce + self.plan.idle_timeout) + 10 * election;
        self.liveness.slept = true;
        self.liveness.stage = Stage::Sleep { until: self.now + patience };
        self.liveness.deadline = u64::MAX;
        self.push(election / 8, Event::Liveness);
        Ok(())
    }

    /// Usually shuts down the leader of a quiesced group, if a quorum remains without it.
    fn lose_the_leader_asleep(&mut self) -> Verdict {
        let election = self.plan.election();
        self.liveness.stage = Stage::Converge;
        self.liveness.deadline = self.now + PATIENCE * election;
        self.push(election / 8, Event::Liveness);
        let Some((leader, _)) = self.settled_leader() else { return Ok(()) };
        let enough = agree(self.cluster.ghost.membership(), |other| {
            other != leader && self.liveness.back.contains(&other) && self.is_running(other)
        });
        if !enough || self.sleep_rng.chance(0.3) {
            return Ok(());
        }
        self.cluster.counts.bump(Count::LostAsleep);
        self.liveness.back.retain(|other| *other != leader);
        let until = self.now + 2 * self.plan.idle_timeout + 20 * election;
        self.liveness.stage = Stage::Orphaned { until };
        self.retire(leader)
    }

    /// Sometimes cuts one follower off from the leader only. The other nodes must refuse it their votes.
    fn cut_off_a_follower(&mut self) {
        let Some((leader, _)) = self.settled_leader() else { return };
        let mut followers = self.recovered_members();
        followers.retain(|slot| *slot != leader);
        if followers.is_empty() || self.fault_rng.chance(0.5) {
            return;
        }
        let slot = self.fault_rng.pick(&followers);
        if !agree(self.cluster.ghost.membership(), |other| {
            other != slot && self.liveness.back.contains(&other)
        }) {
            return;
        }
        self.cluster.trace.line(self.now, || format!("n{} is cut off from the leader", slot + 1));
        self.network.set_cut(leader, slot, true);
        if self.sleep_rng.chance(0.5) {
            // Cut the other direction too, so that the leader learns of it only from the peers that it wakes.
            self.network.set_cut(slot, leader, true);
        }
        self.liveness.back.retain(|other| *other != slot);
    }

    /// Returns the highest term of any member, including isolated ones. Removed nodes are ignored.
    fn highest_term(&self) -> u64 {
        let membership = self.cluster.ghost.membership();
        let rafts = self.cluster.nodes.iter().filter_map(|node| node.raft());
        let members = rafts.filter(|raft| membership.contains(raft.id()));
        members.map(|raft| raft.term().0).max().unwrap_or_default()
    }

    /// Returns the recovered nodes that are in the committed membership.
    fn recovered_members(&self) -> Vec<usize> {
        let membership = self.cluster.ghost.membership();
        let member = |slot: &usize| membership.contains(id_of(*slot));
        self.liveness.back.iter().copied().filter(member).collect()
    }

    /// Returns whether the last or applied indexes changed since the previous call.
    fn progressed(&mut self) -> bool {
        let rafts = self.cluster.nodes.iter().filter_map(|node| node.raft());
        let sum = rafts.map(|raft| raft.status().applied.0 + raft.last().index.0).sum();
        std::mem::replace(&mut self.liveness.sum, sum) != sum
    }

    /// Returns the leader and its term, if it has recovered and committed an entry in that term.
    fn settled_leader(&self) -> Option<(usize, u64)> {
        let slot = self.leader().filter(|slot| self.liveness.back.contains(slot))?;
        let raft = self.raft(slot)?;
        let settled = raft.term_at(raft.commit()) == Some(raft.term());
        settled.then_some((slot, raft.term().0))
    }

    /// Returns the leader's term if all recovered members have the same log and have applied it.
    fn converged(&self) -> Option<u64> {
        let (leader, term) = self.settled_leader()?;
        let raft = self.raft(leader)?;
        let (last, membership) = (raft.last(), raft.membership());
        let members = self.recovered_members();
        // Pending membership changes must finish, and reachable joining learners must become voters.
        let joins = membership.joining().iter().any(|id| members.contains(&(id.0 as usize - 1)));
        if membership != self.cluster.ghost.membership() || membership.is_joint() || joins {
            return None;
        }
        let same = |slot: &usize| {
            self.raft(*slot).map(Raft::status).is_some_and(|status| {
                status.last == last
                    && status.commit == last.index
                    && status.applied == last.index
                    && status.pending == 0
                    && status.term.0 == term
            })
        };
        members.iter().all(same).then_some(term)
    }

    /// Asks the leader to leave a joint membership that is held explicitly.
    fn end_joint_membership(&mut self) -> Verdict {
        if let Some((leader, _)) = self.settled_leader()
            && self.raft(leader).is_some_and(|raft| raft.membership().is_held())
        {
            return self.ask_change(leader, MembershipChange::leave());
        }
        Ok(())
    }

    fn describe(&self) -> String {
        let nodes = self.liveness.back.iter().map(|slot| match self.raft(*slot) {
            None => format!("n{} is down", slot + 1),
            Some(raft) => {
                let role = match raft.role() {
                    RoleKind::Follower => "follows",
                    RoleKind::PreCandidate => "pre-campaigns",
                    RoleKind::Candidate => "campaigns",
                    RoleKind::Leader => "leads",
                };
                format!(
                    "n{} {role} in term {}, last {}, commit {}, pending {}",
                    slot + 1,
                    raft.term(),
                    raft.last(),
                    raft.commit(),
                    raft.status().pending
                )
            }
        });
        nodes.collect::<Vec<_>>().join("; ")
    }
}
