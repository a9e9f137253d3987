//! Shrinks a schedule to fewer kinds of faults, nodes and operations while it violates the same invariant
//! (delta debugging: Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input").

use quorate_core::{Config, Membership, NodeId};

use super::{Ended, Schedule, perform};
use crate::{
    Options, Trace, Violation, Without,
    check::violation::Broken,
    cluster::{
        Setup,
        op::{Op, Timed, What},
    },
    run_with,
    workload::custom::Custom,
};

/// The progress of [`Schedule::shrink`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shrinking {
    /// The number of attempts so far.
    pub runs: u64,
    /// The maximum number of attempts.
    pub most: u64,
    /// The number of operations in the current candidate.
    pub left: usize,
    /// The number of nodes in the current candidate.
    pub nodes: usize,
}

/// The state and budget of one shrink.
struct Shrinker<'a> {
    invariant: &'static str,
    custom: &'a Custom,
    runs: u64,
    most: u64,
    progress: &'a mut dyn FnMut(Shrinking),
}

impl Schedule {
    /// Returns the shortest schedule found in `most` attempts that violates the same invariant. Calls
    /// `progress` for each attempt.
    #[doc(alias = "minimize")]
    #[must_use]
    pub fn shrink(&self, most: u64, progress: &mut dyn FnMut(Shrinking)) -> Self {
        let Some(violation) = &self.violation else { return self.clone() };
        let mut shrinker =
            Shrinker { invariant: violation.invariant, custom: &self.custom, runs: 0, most, progress };
        if self.ops.is_empty() {
            return shrinker.simplify_run(self);
        }
        // Start from a simpler failing run if there is one, possibly of another seed.
        let simpler = if self.setup.drawn { self.clone() } else { shrinker.simplify_run(self) };
        let start = if simpler.ops.is_empty() { self.clone() } else { simpler };
        let Self { mut setup, mut ops, options, .. } = start;
        loop {
            let before = (setup.clone(), ops.clone());
            shrinker.leave_nodes_out(&mut setup, &mut ops);
            shrinker.leave_steps_out(&setup, &mut ops);
            shrinker.simplify_setup(&mut setup, &mut ops);
            shrinker.simplify_commands(&setup, &mut ops);
            if before == (setup.clone(), ops.clone()) || shrinker.is_spent() {
                break;
            }
        }
        let ended = perform(&setup, &self.custom, &ops, Trace::Off, Vec::new());
        let violation = ended.broken.map(|Broken(invariant, what)| Violation {
            invariant,
            seed: options.seed,
            at: ended.at,
            what,
        });
        Self { options, setup, violation, digest: ended.digest, ops, custom: self.custom.clone() }
    }
}

impl Shrinker<'_> {
    const fn is_spent(&self) -> bool {
        self.runs >= self.most
    }

    /// Returns the number of operations up to the violation, if the candidate violates the same invariant.
    fn fails(&mut self, setup: &Setup, ops: &[Timed]) -> Option<usize> {
        if self.is_spent() {
            return None;
        }
        self.runs += 1;
        (self.progress)(Shrinking { runs: self.runs, most: self.most, left: ops.len(), nodes: setup.nodes });
        let Ended { broken, performed, .. } = perform(setup, self.custom, ops, Trace::Off, Vec::new());
        (broken?.0 == self.invariant).then_some(performed)
    }

    /// Replaces `ops` with `candidate` if the candidate still fails.
    fn take(&mut self, setup: &Setup, ops: &mut Vec<Timed>, mut candidate: Vec<Timed>) -> bool {
        match self.fails(setup, &candidate) {
            Some(performed) => {
                candidate.truncate(performed);
                *ops = candidate;
                true
            }
            None => false,
        }
    }

    // ---- simplifying the options ----

    /// Removes nodes, then kinds of faults, as long as this seed or one of the next three still fails.
    fn simplify_run(&mut self, schedule: &Schedule) -> Schedule {
        let mut best = schedule.options.clone();
        for nodes in 1..schedule.setup.nodes {
            if let Some(simpler) = self.breaks_too(schedule, &Options { nodes: Some(nodes), ..best.clone() })
            {
                best = simpler;
                break;
            }
        }
        for kind in Without::ALL {
            let mut options = best.clone();
            if !options.without.contains(kind) {
                options.without.push(*kind);
                best = self.breaks_too(schedule, &options).unwrap_or(best);
            }
        }
        if best == schedule.options {
            return schedule.clone();
        }
        let simpler = Schedule::record_with(&best, self.custom);
        let same = |simpler: &Schedule| {
            let violation = simpler.violation.as_ref();
            violation.is_some_and(|violation| violation.invariant == self.invariant)
        };
        simpler.filter(same).unwrap_or_else(|| schedule.clone())
    }

    fn breaks_too(&mut self, schedule: &Schedule, options: &Options) -> Option<Options> {
        for seed in options.seed..options.seed.saturating_add(4) {
            if self.runs >= self.most / 4 {
                return None;
            }
            self.runs += 1;
            let (left, nodes) = (schedule.ops.len(), options.nodes.unwrap_or(schedule.setup.nodes));
            (self.progress)(Shrinking { runs: self.runs, most: self.most, left, nodes });
            let mut options = Options { seed, ..options.clone() };
            if seed != schedule.options.seed {
                // Another seed could draw a larger cluster.
                options.nodes = Some(nodes);
            }
            if run_with(&options, self.custom)
                .err()
                .is_some_and(|violation| violation.invariant == self.invariant)
            {
                return Some(options);
            }
        }
        None
    }

    // ---- simplifying the operations ----

    /// Tries to remove all operations of each node, then to remove the last node from the cluster.
    fn leave_nodes_out(&mut self, setup: &mut Setup, ops: &mut Vec<Timed>) {
        for slot in (0..setup.slots).rev() {
            if !ops.iter().any(|Timed(_, op)| op.slot() == Some(slot)) {
                continue;
            }
            let candidate = ops.iter().filter(|Timed(_, op)| op.slot() != Some(slot)).cloned().collect();
            self.take(setup, ops, candidate);
        }
        while setup.nodes > 1 && setup.slots == setup.nodes {
            let Some((smaller, candidate)) = without_last(setup, ops) else { return };
            let Some(performed) = self.fails(&smaller, &candidate) else { return };
            (*setup, *ops) = (smaller, candidate);
            ops.truncate(performed);
        }
    }

    /// Tries to remove halves, quarters and so on, down to single operations.
    fn leave_steps_out(&mut self, setup: &Setup, ops: &mut Vec<Timed>) {
        let mut size = (ops.len() / 2).max(1);
        loop {
            // Work backwards, because later operations depend on earlier ones.
            let mut end = ops.len();
            while end > 0 && !self.is_spent() {
                let start = end.saturating_sub(size);
                let mut candidate = ops.clone();
                candidate.drain(start..end.min(ops.len()));
                self.take(setup, ops, candidate);
                end = start.min(ops.len());
            }
            if size == 1 || self.is_spent() {
                return;
            }
            size = size.div_ceil(2);
            if size == 2 {
                size = 1;
            }
        }
    }

    /// Tries to reset configuration options to simpler values.
    fn simplify_setup(&mut self, setup: &mut Setup, ops: &mut Vec<Timed>) {
        let plain = Config::new(NodeId(1));
        let used = 1 + ops.iter().filter_map(|Timed(_, op)| op.slot()).max().unwrap_or(0);
        let members = setup.membership.members().last().map_or(0, |id| id.0 as usize);
        let edits: [&dyn Fn(&mut Setup); 9] = [
            &|setup| setup.slots = used.max(setup.nodes).max(members),
            &|setup| setup.origin = None,
            &|setup| setup.priorities = false,
            &|setup| setup.durable_machine = false,
            &|setup| setup.config.pre_vote = false,
            &|setup| setup.config.check_quorum = false,
            &|setup| setup.config.lease_reads = false,
            &|setup| {
                setup.config.max_inflight_messages = plain.max_inflight_messages;
                setup.config.max_inflight_bytes = plain.max_inflight_bytes;
                setup.config.max_append_bytes = plain.max_append_bytes;
            },
            &|setup| {
                setup.config.max_cached_bytes = plain.max_cached_bytes;
                setup.config.max_applying_bytes = plain.max_applying_bytes;
                setup.config.max_uncommitted_bytes = plain.max_uncommitted_bytes;
                setup.config.max_unpersisted_bytes = plain.max_unpersisted_bytes;
                setup.config.max_reads = plain.max_reads;
            },
        ];
        for edit in edits {
            let mut simpler = setup.clone();
            edit(&mut simpler);
            if simpler != *setup
                && let Some(performed) = self.fails(&simpler, ops)
            {
                *setup = simpler;
                ops.truncate(performed);
            }
        }
    }

    /// Tries to remove the padding from proposals and to reduce them to one command.
    fn simplify_commands(&mut self, setup: &Setup, ops: &mut Vec<Timed>) {
        for at in 0..ops.len() {
            if !matches!(ops.get(at), Some(Timed(_, Op::Input { what: What::Propose { .. }, .. }))) {
                continue;
            }
            let shorter: [fn(&mut Vec<bytes::Bytes>, &mut u32); 2] =
                [|_, pad| *pad = 0, |commands, _| commands.truncate(1)];
            for shorten in shorter {
                let mut candidate = ops.clone();
                if let Some(Timed(_, Op::Input { what: What::Propose { commands, pad, .. }, .. })) =
                    candidate.get_mut(at)
                {
                    shorten(commands, pad);
                    if candidate != *ops {
                        self.take(setup, ops, candidate);
                    }
                }
            }
        }
    }
}

/// Removes the last node, unless that leaves no voter or the membership is joint.
fn without_last(setup: &Setup, ops: &[Timed]) -> Option<(Setup, Vec<Timed>)> {
    let slot = setup.nodes - 1;
    let last = NodeId(slot as u64 + 1);
    let membership = &setup.membership;
    let voters: Vec<NodeId> = membership.voters().iter().copied().filter(|id| *id != last).collect();
    if voters.is_empty() || membership.is_joint() {
        return None;
    }
    let smaller =
        Setup { nodes: slot, slots: slot, membership: Membership::of_voters(voters), ..setup.clone() };
    let mut provisioned = 0;
    let kept = ops.iter().filter(|Timed(_, op)| {
        provisioned += usize::from(matches!(op, Op::Provision { .. }));
        !(op.slot() == Some(slot) || matches!(op, Op::Provision { .. }) && provisioned > slot)
    });
    let kept = kept.map(|Timed(at, op)| match op {
        Op::Provision { .. } => Timed(*at, Op::Provision { membership: smaller.membership.clone() }),
        other => Timed(*at, other.clone()),
    });
    Some((smaller.clone(), kept.collect()))
}
