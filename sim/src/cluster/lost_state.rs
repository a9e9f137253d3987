//! Nodes whose disk was wiped or replaced by an older copy, and what their drivers must do (`docs/faults.md`).
//!
//! A *witness* is a peer that has seen the node in a state that is now lost.
//!
//! - L1: No Raft message passes between the node and a witness.
//! - L2: A witness's greeting stops the node, and it never starts again.
//! - L3: The node stops at a heartbeat that commits an entry that it no longer has.
//!
//! Any other peer cannot know of the loss, and could lose acknowledged writes if it counted on the node. So the network
//! drops the node's messages to such a peer. For the ghost state, the node has crashed for good, and all of Raft's
//! invariants must still hold for the others.

use std::collections::BTreeSet;

use quorate_core::{
    Action as CoreAction, Body, Input as CoreInput, Instant, Membership, NodeId, Raft, Rejected,
    driver::{
        Action, Input, StoreJob,
        internal::{Core, NodeRules},
    },
};

use super::{
    Cluster, Envelope,
    disk::Disk,
    driven::{self, Carrier},
    op::What,
};
use crate::{
    check::violation::{Broken, Verdict, ensure},
    engine::world::id_of,
};

/// A node starts at most this often after its loss. A history forgets the runs before its last 256.
const MAX_STARTS: u32 = 200;

/// A copy of a node's disk.
#[derive(Debug)]
pub(crate) struct DiskCopy {
    disk: Disk,
    /// The number of starts, of any node, before it was made.
    starts: u64,
}

/// A node that has lost state.
#[derive(Debug)]
pub(crate) struct Lost {
    disk: Disk,
    /// The number of starts, of any node, before the loss.
    starts: u64,
    witnesses: BTreeSet<usize>,
    restarts: u32,
    /// Its driver has reported that it is fenced.
    is_fenced: bool,
    process: Option<LostProcess>,
}

#[derive(Debug)]
struct LostProcess {
    rules: Box<NodeRules>,
    core: Watched,
    start: u64,
    job: Option<StoreJob>,
}

/// A core that notes the messages that reach it.
#[derive(Debug)]
struct Watched {
    raft: Raft,
    senders: Vec<NodeId>,
    /// A leader's message has committed an entry that this log lacks.
    has_missed_proof: bool,
}

impl Core for Watched {
    fn raft(&self) -> &Raft {
        &self.raft
    }

    fn step(&mut self, now: Instant, input: CoreInput) -> Result<(), Rejected> {
        if let CoreInput::Receive { from, message } = &input
            && !self.raft.is_stopped()
        {
            self.senders.push(*from);
            if let Body::Heartbeat { commit, .. } | Body::Commit { commit } = message.body {
                self.has_missed_proof |= message.term >= self.raft.term() && commit > self.raft.last().index;
            }
        }
        self.raft.step(now, input)
    }

    fn poll(&mut self) -> Option<CoreAction> {
        self.raft.poll()
    }
}

impl Lost {
    pub(crate) const fn can_start(&self) -> bool {
        self.process.is_none() && !self.is_fenced && self.restarts < MAX_STARTS
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.process.as_ref()?.rules.deadline()
    }

    pub(crate) fn has_job(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.job.is_some())
    }

    pub(super) fn crash(&mut self) {
        self.process = None;
    }
}

impl Cluster {
    // ---- faults ----

    /// Copies a disk, as a volume snapshot does. The node may be running.
    pub(super) fn copy_disk(&mut self, slot: usize) {
        let node = &mut self.nodes[slot];
        node.copy = Some(DiskCopy { disk: node.disk.clone(), starts: self.starts });
    }

    /// Gives a node an empty disk with `membership`, or without that the last copy of its own.
    pub(super) fn lose_state(&mut self, slot: usize, membership: Option<Membership>) -> Verdict {
        if !self.setup.driven || self.nodes[slot].lost.is_some() {
            return Ok(());
        }
        let wiped = membership.map(|membership| DiskCopy { disk: Disk::new(membership), starts: 0 });
        let is_wiped = wiped.is_some();
        let Some(copy) = wiped.or_else(|| self.nodes[slot].copy.take()) else { return Ok(()) };
        self.crash(slot, 0)?;

        let witnesses = (0..self.nodes.len()).filter(|peer| self.has_seen_more(*peer, slot, &copy)).collect();
        let lost = Lost {
            disk: copy.disk,
            starts: self.starts,
            witnesses,
            restarts: 0,
            is_fenced: false,
            process: None,
        };
        self.nodes[slot].lost = Some(lost);

        let what = if is_wiped { "is wiped" } else { "is replaced by an older copy" };
        self.counts.add_named(if is_wiped { "disks wiped" } else { "old copies restored" }, 1);
        self.report_fault(&[slot], || format!("the disk of n{} {what}", slot + 1))
    }

    /// Returns whether `peer` has seen the node in `slot` in a state that `copy` lacks.
    fn has_seen_more(&self, peer: usize, slot: usize, copy: &DiskCopy) -> bool {
        // Traffic shows this for whole runs, whatever the driver has stored. Checkpoints cause no Raft traffic.
        let has_met_later_run = self.met.get(&(peer, slot)).is_some_and(|start| *start > copy.starts);
        let seen = self.nodes[peer].disk.history().seen(id_of(slot));
        has_met_later_run || seen.is_some_and(|seen| !copy.disk.has_had(seen))
    }

    // ---- intact nodes ----

    /// Returns whether `peer` is intact, and has seen state that the node in `slot` has lost.
    pub(super) fn is_witness(&self, peer: usize, slot: usize) -> bool {
        let lost = self.nodes.get(slot).and_then(|node| node.lost.as_ref());
        lost.is_some_and(|lost| lost.witnesses.contains(&peer)) && self.nodes[peer].lost.is_none()
    }

    /// Returns whether a message from this start of `from` follows a loss that the node in `slot` cannot know of.
    pub(super) fn is_undetectable(&self, slot: usize, from: NodeId, start: u64) -> bool {
        let from = from.0 as usize - 1;
        self.is_after_loss(from, start) && !self.is_witness(slot, from)
    }

    fn is_after_loss(&self, slot: usize, start: u64) -> bool {
        self.nodes[slot].lost.as_ref().is_some_and(|lost| start > lost.starts)
    }

    /// Records that an intact core steps a message from this start of `from`, unless the screen `has_held` it.
    pub(super) fn note_traffic(&mut self, slot: usize, from: NodeId, start: u64, has_held: bool) -> Verdict {
        if has_held {
            return Ok(());
        }
        let sender = from.0 as usize - 1;
        ensure!(
            !self.is_after_loss(sender, start),
            "L1",
            "node {} takes a message from node {from}, which has lost state that it saw",
            slot + 1
        );

        // The sender has addressed this run of the receiver, so each has met the other.
        let own = self.driven(slot).map_or(0, |driven| driven.start);
        for (pair, start) in [((slot, sender), start), ((sender, slot), own)] {
            let latest = self.met.entry(pair).or_default();
            *latest = start.max(*latest);
        }
        Ok(())
    }

    // ---- nodes that have lost state ----

    pub(super) fn start_lost(&mut self, slot: usize, now: Instant) -> Verdict {
        let config = self.setup.config_of(slot);
        let Some(lost) = self.nodes[slot].lost.as_mut().filter(|lost| lost.can_start()) else {
            return Ok(());
        };
        let Ok(recovered) = lost.disk.recover(false) else { return Ok(()) };
        let raft = Raft::new(config.clone(), recovered.clone(), now)
            .map_err(|error| Broken("D3", format!("node {} can't start: {error}", slot + 1)))?;

        self.starts += 1;
        lost.restarts += 1;
        match driven::open(&mut lost.disk, &config, self.starts, &recovered, &raft) {
            Some(rules) => {
                let core = Watched { raft, senders: Vec::new(), has_missed_proof: false };
                lost.process = Some(LostProcess { rules, core, start: self.starts, job: None });
            }
            None => lost.is_fenced = true,
        }
        Ok(())
    }

    /// Gives such a node an input. It serves no requests and applies nothing.
    pub(super) fn input_lost(
        &mut self,
        slot: usize,
        now: Instant,
        what: &What,
        envelope: Option<Envelope>,
    ) -> Verdict {
        let mut must_stop = false;
        let input = match *what {
            What::Deliver { from, kind, ago, vague } => {
                let envelope = envelope.or_else(|| self.fetch(from, slot, kind, ago, vague));
                envelope.and_then(|it| Some(Input::Receive(it.carrier?.packet.with_message(it.message))))
            }
            What::Greet { from, ago } => self.greeting(from, slot, ago).map(|greeting| {
                must_stop = greeting.is_from_witness;
                Input::Receive(greeting.packet)
            }),
            What::Persist { .. } => self.persist_lost(slot)?,
            _ => None,
        };

        let Some(process) = self.nodes[slot].lost.as_mut().and_then(|lost| lost.process.as_mut()) else {
            return Ok(());
        };
        let LostProcess { rules, core, start, .. } = process;
        let _never_rejected = input.map(|input| rules.step(core, now, input));
        let actions: Vec<_> = std::iter::from_fn(|| rules.poll(core, now)).collect();

        let n = slot + 1;
        ensure!(
            !must_stop || core.raft.is_stopped(),
            "L2",
            "node {n} goes on after the greeting of a witness"
        );
        ensure!(!core.has_missed_proof, "L3", "node {n} ignores a commit index beyond its log");

        let start = *start;
        for from in std::mem::take(&mut core.senders) {
            let is_witness = self.is_witness(from.0 as usize - 1, slot);
            ensure!(!is_witness, "L1", "node {n} has lost state that node {from} saw, but takes its message");
        }
        actions.into_iter().try_for_each(|action| self.place_lost(slot, start, action))
    }

    fn persist_lost(&mut self, slot: usize) -> Result<Option<Input>, Broken> {
        let Some(Lost { disk, process: Some(process), .. }) = &mut self.nodes[slot].lost else {
            return Ok(None);
        };
        let Some(mut job) = process.job.take() else { return Ok(None) };

        job.work().writes.iter().try_for_each(|write| disk.apply(write))?;
        driven::complete(disk, &mut job)?;
        Ok(Some(job.finish()))
    }

    fn place_lost(&mut self, slot: usize, start: u64, action: Action) -> Verdict {
        let n = slot + 1;
        let Some(lost) = &mut self.nodes[slot].lost else { return Ok(()) };
        match (action, &mut lost.process) {
            (Action::Send { to, packet }, _) => return self.send_packet(slot, to, Carrier { packet, start }),
            (Action::Store(job), Some(process)) => process.job = Some(job),
            (Action::Stop(why), _) => {
                lost.process = None;
                lost.is_fenced = lost.disk.history().fenced(id_of(slot)).is_some();
                ensure!(lost.is_fenced, "L2", "node {n} stops, but could start again: {why}");
                self.counts.add_named("nodes fenced", 1);
                self.trace.line(self.now, || format!("n{n} stops: {why}"));
            }
            _ => {}
        }
        Ok(())
    }
}
