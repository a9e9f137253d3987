//! A simulated operator that changes the membership, transfers leadership and sends other admin requests,
//! during and after the fault phase.

use quorate_core::{ChangeOp, Membership, MembershipChange, NodeId, Transition};

use crate::{
    check::violation::Verdict,
    cluster::op::What,
    engine::world::{Event, Stage, World, id_of},
    report::stats::Count,
};

impl World {
    /// Performs one operator action and schedules the next.
    pub(crate) fn operate(&mut self) -> Verdict {
        let delay = 1 + self.operator_rng.exponential(self.plan.operate_every);
        self.push(delay, Event::Operate);
        self.dismiss();
        // Leave the cluster alone if only a bare quorum has recovered.
        if self.liveness.is_quiet() || self.is_idle() || !self.faulty && self.plan.quorum_only {
            return Ok(());
        }
        let total: u64 = self.plan.operations.iter().sum();
        let mut draw = self.operator_rng.below(total);
        let mut kind = 0;
        for (at, weight) in self.plan.operations.iter().enumerate() {
            if draw < *weight {
                kind = at;
                break;
            }
            draw -= weight;
        }
        let slot = self.choose_target();
        if !self.is_running(slot) {
            return Ok(());
        }
        match kind {
            0 => self.change_membership(slot),
            1 => self.transfer(slot),
            _ => self.meddle(slot),
        }
    }

    /// Picks a node, usually a leader.
    fn choose_target(&mut self) -> usize {
        let anyone = self.operator_rng.index(self.hosts.len());
        if self.operator_rng.chance(0.1) {
            return anyone;
        }
        let leaders = self.leaders();
        if leaders.is_empty() { anyone } else { self.operator_rng.pick(&leaders) }
    }

    /// Schedules the shutdown of removed nodes, or leaves them running.
    fn dismiss(&mut self) {
        let latest = self.cluster.ghost.membership().clone();
        for slot in 0..self.hosts.len() {
            let id = NodeId(slot as u64 + 1);
            let left = id < latest.next_id() && !latest.contains(id);
            if !left || self.hosts[slot].stage != Stage::Present {
                continue;
            }
            // Without check-quorum, a removed node that keeps campaigning would depose leaders.
            let bearable = self.plan.setup.config.check_quorum;
            let lingers = bearable && self.operator_rng.chance(self.plan.linger);
            self.hosts[slot].stage = if lingers { Stage::Lingering } else { Stage::Leaving };
            self.cluster.counts.bump(if lingers { Count::Lingering } else { Count::Removed });
            if !lingers {
                let delay = self.operator_rng.exponential(3_000_000);
                self.push(delay, Event::Retire { slot });
            }
        }
    }

    /// Shuts a node down permanently.
    pub(crate) fn retire(&mut self, slot: usize) -> Verdict {
        self.cluster.trace.line(self.now, || format!("n{} is shut down permanently", slot + 1));
        self.hosts[slot].stage = Stage::Gone;
        self.crash(slot)
    }

    // ---- membership ----

    fn change_membership(&mut self, slot: usize) -> Verdict {
        let Some(raft) = self.raft(slot) else { return Ok(()) };
        let membership = raft.membership().clone();
        // Replace a member with a corrupt disk first, because removing another could lose the quorum.
        let gone = |id: &&NodeId| {
            self.cluster.nodes.get(id.0 as usize - 1).is_some_and(|node| node.disk.is_rotten())
        };
        let members = membership.members();
        if let Some(gone) = members.iter().find(gone).copied() {
            return self.replace(slot, &membership, gone);
        }
        let leave = membership.is_joint() && self.operator_rng.chance(0.8);
        let change = if leave {
            MembershipChange::leave()
        } else {
            let transition = self.operator_rng.pick(&[
                Transition::Auto,
                Transition::Auto,
                Transition::Implicit,
                Transition::Explicit,
            ]);
            MembershipChange { ops: self.choose_ops(&membership), transition }
        };
        self.ask_change(slot, change)
    }

    fn choose_ops(&mut self, membership: &Membership) -> Vec<ChangeOp> {
        let count = self.operator_rng.pick(&[1, 1, 1, 2, 2, 3]);
        let mut ops: Vec<ChangeOp> = Vec::new();
        let mut fresh = self.hosts.len();
        let voters = membership.voters().len();
        for _ in 0..count {
            let any_voter = self.operator_rng.pick(membership.voters());
            let any_learner =
                (!membership.learners().is_empty()).then(|| self.operator_rng.pick(membership.learners()));
            // Small clusters tend to grow and large ones to shrink. Some requests are deliberately invalid.
            let grow = self.operator_rng.below(7) >= voters as u64;
            let op = match self.operator_rng.below(10) {
                0..=3 if grow && fresh < self.plan.setup.slots => {
                    fresh += 1;
                    let id = NodeId(fresh as u64);
                    self.operator_rng.pick(&[
                        ChangeOp::AddVoter(id),
                        ChangeOp::AddLearner(id),
                        ChangeOp::Join(id),
                        ChangeOp::Join(id),
                    ])
                }
                4 => ChangeOp::Demote(any_voter),
                5 | 6 if any_learner.is_some() => ChangeOp::Promote(any_learner.unwrap_or(any_voter)),
                7 if any_learner.is_some() => ChangeOp::Remove(any_learner.unwrap_or(any_voter)),
                8 => {
                    let id = NodeId(1 + self.operator_rng.below(self.hosts.len() as u64));
                    self.operator_rng.pick(&[
                        ChangeOp::AddVoter(id),
                        ChangeOp::Join(id),
                        ChangeOp::Promote(id),
                    ])
                }
                _ if voters > 1 => ChangeOp::Remove(any_voter),
                _ => ChangeOp::Demote(any_voter),
            };
            if ops.iter().all(|other| other.node() != op.node()) {
                ops.push(op);
            }
        }
        ops
    }

    /// Requests a membership change and provisions the new nodes.
    pub(crate) fn ask_change(&mut self, slot: usize, change: MembershipChange) -> Verdict {
        let Some(raft) = self.raft(slot) else { return Ok(()) };
        let present = raft.membership().clone();
        let newest = change.ops.iter().map(|op| op.node().0 as usize).max().unwrap_or(0);
        self.ask(slot, What::Change { change })?;
        // Provision them whether or not the change was accepted. Their initial membership may be outdated.
        while self.hosts.len() < newest.min(self.plan.setup.slots) {
            let began = self.operator_rng.chance(0.3);
            let membership = if began { self.plan.setup.membership.clone() } else { present.clone() };
            let joined = self.provision(membership)?;
            self.cluster.counts.bump(Count::Provisioned);
            let delay = self.operator_rng.exponential(200_000);
            self.push(delay, Event::Restart { slot: joined });
            if !self.faulty {
                self.liveness.add(joined);
            }
        }
        Ok(())
    }

    /// Replaces a member whose disk is corrupt with a node that has a new id.
    fn replace(&mut self, slot: usize, membership: &Membership, gone: NodeId) -> Verdict {
        let fresh = id_of(self.hosts.len());
        let mut ops = vec![ChangeOp::Remove(gone)];
        if self.hosts.len() < self.plan.setup.slots && fresh >= membership.next_id() {
            ops.push(self.operator_rng.pick(&[ChangeOp::Join(fresh), ChangeOp::AddVoter(fresh)]));
        }
        if membership.is_joint() {
            return self.ask_change(slot, MembershipChange::leave());
        }
        self.cluster.counts.bump(Count::Replaced);
        self.ask_change(slot, MembershipChange { ops, transition: Transition::Auto })
    }

    // ---- leadership ----

    fn transfer(&mut self, slot: usize) -> Verdict {
        let Some(raft) = self.raft(slot) else { return Ok(()) };
        let voters = raft.membership().voters().to_vec();
        if self.operator_rng.chance(0.1) {
            return self.ask(slot, What::AbortTransfer);
        }
        let to = match self.operator_rng.below(5) {
            0 => None,
            1 => Some(NodeId(1 + self.operator_rng.below(self.hosts.len() as u64))),
            _ => Some(self.operator_rng.pick(&voters)),
        };
        self.ask(slot, What::Transfer { to })?;
        if self.plan.setup.config.lease_reads && self.faulty && self.operator_rng.chance(0.4) {
            // A `TimeoutNow` that was already sent may still arrive after the abort.
            let delay = self.operator_rng.exponential(self.plan.election() / 20);
            self.push(delay, Event::Fault(crate::actors::faults::Fault::Withdraw));
        }
        if self.operator_rng.chance(0.15) {
            // Request more transfers before this one has finished.
            self.cluster.counts.bump(Count::Storms);
            for _ in 0..self.operator_rng.between(2, 8) {
                let delay = self.operator_rng.exponential(self.plan.election() / 4);
                self.push(delay, Event::Fault(crate::actors::faults::Fault::Transfer));
            }
        }
        Ok(())
    }

    /// Asks the leader to transfer leadership to a random voter.
    pub(crate) fn hand_over(&mut self) -> Verdict {
        let slot = self.choose_target();
        let Some(raft) = self.raft(slot) else { return Ok(()) };
        let voters = raft.membership().voters().to_vec();
        let to = Some(self.operator_rng.pick(&voters));
        self.ask(slot, What::Transfer { to })
    }

    fn meddle(&mut self, slot: usize) -> Verdict {
        let anyone = self.operator_rng.index(self.hosts.len());
        if !self.is_running(anyone) {
            return Ok(());
        }
        self.cluster.counts.bump(Count::Meddling);
        match self.operator_rng.below(4) {
            0 => self.ask(anyone, What::Campaign),
            1 => self.ask(anyone, What::ForgetLeader),
            2 => self.ask(slot, What::AbortTransfer),
            _ => {
                self.mark_unreachable(slot, anyone);
                self.ask(slot, What::Unreachable { peer: id_of(anyone) })
            }
        }
    }
}
