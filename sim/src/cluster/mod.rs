//! The simulated cluster: cores, disks and state machines, checked after every step.
//!
//! It executes one [`Op`] at a time and makes no random choices. The operations come from the
//! [`World`](crate::engine::world::World) or from a saved schedule.

mod clocks;
pub(crate) mod disk;
mod driven;
mod invalid_input;
mod io;
mod lost_state;
mod machines;
pub(crate) mod node;
pub(crate) mod op;
mod snapshots;
mod step;
mod user;

use std::collections::BTreeMap;

use quorate_core::{
    Config, Input, Instant, LoadId, LogId, Membership, Message, NodeId, Proposal, Raft, ReadKind, Rejected,
    Token, Tokens, Write, driver,
};
use serde::{Deserialize, Serialize};

use crate::{
    check::{
        ghost::{Floor, Ghost, Kind as Request},
        violation::{Broken, Verdict, ensure},
    },
    cluster::{
        disk::{Damaged, Disk},
        node::{Node, Process},
        op::{Kind, Op, Timed, What, is_zero},
    },
    report::{
        digest::Digest,
        observer::{Observation, Observer},
        stats::{Count, Counts},
        trace::Trace,
    },
    workload::Service,
};
use clocks::Clocks;
use driven::{Carrier, Driven, Greeting};
pub(crate) use lost_state::Lost;
use machines::Reference;
pub(crate) use machines::{Answered, Query};
pub(crate) use snapshots::SnapshotTransfer;
pub(crate) use step::{as_send, as_write, taken_tokens};
use user::UserNodes;

/// The cluster's initial configuration: everything needed to replay a list of operations.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// The initial number of nodes.
    pub(crate) nodes: usize,
    /// The maximum number of nodes ever added.
    pub(crate) slots: usize,
    /// The initial membership.
    pub(crate) membership: Membership,
    /// The configuration shared by all nodes, except for id and priority.
    pub(crate) config: Config,
    /// Nodes have different election priorities.
    pub(crate) priorities: bool,
    /// Applied state survives a crash.
    pub(crate) durable_machine: bool,
    /// The name of the workload.
    pub(crate) service: String,
    /// Clients have sessions.
    pub(crate) sessions: bool,
    /// Disks may lose acknowledged writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) forgetful: bool,
    /// Maximum clock drift in parts per million; 0 if no checker needs it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) drift: u64,
    /// The operations were drawn from a fuzzer's input, not from a seed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) drawn: bool,
    /// The initial nodes start from a snapshot of the initial state at this entry, instead of an empty log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<LogId>,
    /// The seed drew faults that aim at races. Only a rerun of the seed needs to know.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) races: bool,
    /// The nodes run the rules of a [`Driver`](quorate_core::driver::Driver) around their cores.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) driven: bool,
}

impl Setup {
    /// The configuration of one node.
    pub(crate) fn config_of(&self, slot: usize) -> Config {
        let priority = if self.priorities { [255, 0, 100, 200, 255][slot % 5] } else { 255 };
        Config { id: NodeId(slot as u64 + 1), priority, ..self.config.clone() }
    }
}

/// A message in flight, with its addresses and identifiers.
#[derive(Clone, Debug)]
pub(crate) struct Envelope {
    /// Identifies the message. Ids grow in the order of sending, and duplicates share one.
    pub(crate) id: u64,
    pub(crate) from: usize,
    pub(crate) to: usize,
    /// Sequence number among the messages of this kind on this link.
    pub(crate) nth: u32,
    pub(crate) vague: bool,
    pub(crate) message: Message,
    /// Present if a driver has sent it.
    pub(crate) carrier: Option<Box<Carrier>>,
}

/// The effects of one operation, for the caller to schedule.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) sends: Vec<Envelope>,
    /// Greetings to send, as receiver and sequence number.
    pub(crate) greetings: Vec<(usize, u32)>,
    /// A write was issued.
    pub(crate) wrote: bool,
    /// The state machine received work.
    pub(crate) work: bool,
    pub(crate) loads: Vec<LoadId>,
    /// Snapshot transfers to start, as receiver and sequence number.
    pub(crate) transfers: Vec<(usize, u32)>,
    /// Why the core rejected the input.
    pub(crate) refused: Option<Rejected>,
    /// The index of a snapshot that has just become the newest durable one.
    pub(crate) snapshot: Option<u64>,
    /// The first token and token count, if the input was a request.
    pub(crate) asked: Option<(u64, u64)>,
    pub(crate) answered: Vec<Answered>,
    /// Requests that ended without a reply from the state machine.
    pub(crate) resolved: Vec<(Tokens, quorate_core::Outcome)>,
}

impl Outcome {
    fn clear(&mut self) {
        let Self {
            sends,
            greetings,
            wrote,
            work,
            loads,
            transfers,
            refused,
            snapshot,
            asked,
            answered,
            resolved,
        } = self;
        sends.clear();
        greetings.clear();
        loads.clear();
        answered.clear();
        resolved.clear();
        *asked = None;
        transfers.clear();
        (*wrote, *work) = (false, false);
        (*refused, *snapshot) = (None, None);
    }
}

/// The simulated cluster and its checkers.
pub(crate) struct Cluster {
    pub(crate) setup: Setup,
    /// µs of true time.
    pub(crate) now: u64,
    /// Current and former nodes. Slots are never reused.
    pub(crate) nodes: Vec<Node>,
    pub(crate) ghost: Ghost,
    pub(crate) counts: Counts,
    pub(crate) trace: Trace,
    pub(crate) digest: Digest,
    pub(crate) observers: Vec<Box<dyn Observer>>,
    pub(crate) outcome: Outcome,
    /// Messages sent so far.
    numbers: u64,
    /// The number of messages sent, by link and kind.
    sent: Vec<u32>,
    /// Every message sent, kept during replay so that operations can refer to it.
    messages: Option<BTreeMap<(usize, usize, Kind, u32), Envelope>>,
    /// The operations performed, if a schedule is being recorded.
    pub(crate) recorded: Option<Vec<Timed>>,
    transfers: BTreeMap<(usize, usize, u32), SnapshotTransfer>,
    /// Every greeting sent, by link.
    greetings: BTreeMap<(usize, usize), Vec<Greeting>>,
    /// The number of drivers that have started.
    starts: u64,
    /// For each pair of nodes, the latest start of the second with which the first has exchanged Raft messages.
    met: BTreeMap<(usize, usize), u64>,
    reference: Reference,
    /// Replaces `reference` and [`Node::machine`] if the user supplied a plain `StateMachine`.
    user: Option<UserNodes>,
    clocks: Clocks,
}

impl Cluster {
    pub(crate) fn new(
        setup: Setup,
        service: Service,
        trace: Trace,
        observers: Vec<Box<dyn Observer>>,
    ) -> Self {
        let (slots, origin) = (setup.slots, setup.origin.unwrap_or(LogId::ZERO));
        Self {
            now: 0,
            nodes: Vec::new(),
            ghost: Ghost::new(slots, setup.membership.clone()).begin_after(origin),
            counts: Counts::default(),
            trace,
            digest: Digest::default(),
            observers,
            outcome: Outcome::default(),
            numbers: 0,
            sent: vec![0; slots * slots * Kind::COUNT],
            messages: None,
            recorded: None,
            transfers: BTreeMap::new(),
            greetings: BTreeMap::new(),
            starts: 0,
            met: BTreeMap::new(),
            user: service.user.clone().map(|user| UserNodes::new(user, &setup)),
            reference: Reference::new(service, setup.sessions, setup.drift).begin_after(origin.index.0),
            clocks: Clocks::new(setup.drift),
            setup,
        }
    }

    /// Starts recording operations.
    pub(crate) fn record(&mut self) {
        self.recorded = Some(Vec::new());
    }

    /// Starts keeping sent messages, so that operations can refer to them.
    pub(crate) fn keep_messages(&mut self) {
        self.messages = Some(BTreeMap::new());
    }

    /// Performs an operation at true time `at`. Does nothing if its node, message or write does not exist.
    ///
    /// # Errors
    /// Returns the first violated invariant.
    pub(crate) fn perform(&mut self, at: u64, op: Op) -> Verdict {
        self.perform_with(at, op, None)
    }

    /// Like `perform`, with the message that the operation refers to supplied by the caller.
    pub(crate) fn perform_with(&mut self, at: u64, op: Op, envelope: Option<Envelope>) -> Verdict {
        self.now = at;
        self.outcome.clear();
        if let Some(recorded) = &mut self.recorded {
            recorded.push(Timed(at, op.clone()));
        }
        if op.slot().is_some_and(|slot| slot >= self.nodes.len()) {
            return Ok(());
        }
        let slot = op.slot();
        if let Op::Start { slot, now } | Op::Reopen { slot, now, .. } | Op::Input { slot, now, .. } = op {
            self.clocks.look(slot, at, now);
        }
        match op {
            Op::Provision { membership } => self.provision(&membership),
            Op::Start { slot, now } => self.start(slot, Instant(now)),
            Op::Crash { slot, kept } => self.crash(slot, kept),
            Op::Reopen { slot, kept, now } => self.reopen(slot, kept, Instant(now)),
            Op::Input { slot, now, what } => self.input(slot, Instant(now), what, envelope),
            Op::TakeSnapshot { slot } => self.take_snapshot(slot),
            Op::SnapshotDurable { slot } => self.snapshot_durable(slot),
            Op::Forget { slot, writes } => self.forget(slot, writes),
            Op::CopyDisk { slot } => {
                self.copy_disk(slot);
                Ok(())
            }
            Op::Wipe { slot, membership } => self.lose_state(slot, Some(membership)),
            Op::RollBack { slot } => self.lose_state(slot, None),
            Op::Rot { slot } => {
                self.nodes[slot].disk.rot();
                Ok(())
            }
            Op::AllResolved { slots } => {
                let life = |slot: usize| slots.contains(&slot).then(|| self.nodes[slot].life);
                self.ghost.all_resolved(life)
            }
        }?;
        slot.map_or(Ok(()), |slot| self.hand_in_stale(slot))
    }

    /// Submits a receipt from an earlier incarnation when its sequence number is the one expected next, which
    /// is when the core could mistake it for a current one.
    fn hand_in_stale(&mut self, slot: usize) -> Verdict {
        let node = &mut self.nodes[slot];
        let Some(process) = &node.process else { return Ok(()) };
        let Some(due) = process.writes.front().map(Write::seq) else { return Ok(()) };
        let Some(at) = node.stale.iter().position(|receipt| receipt.seq() == due) else { return Ok(()) };
        let receipt = node.stale.swap_remove(at);
        let now = node.seen;
        let before = self.outcome.refused;
        self.step(slot, now, 0, Input::Persisted(receipt))?;
        self.must_be_refused(slot, "a receipt", |refused| matches!(refused, Rejected::StaleReceipt))?;
        self.outcome.refused = before;
        Ok(())
    }

    // ---- machines and processes ----

    fn provision(&mut self, membership: &Membership) -> Verdict {
        let slot = self.nodes.len();
        if slot >= self.setup.slots {
            return Ok(());
        }
        let mut disk = Disk::new(membership.clone());
        if self.setup.forgetful {
            disk.may_forget();
        }
        self.nodes.push(Node {
            disk,
            seen: Instant(0),
            life: 0,
            process: None,
            machine: None,
            stale: Vec::new(),
            copy: None,
            lost: None,
        });
        self.ghost.provision(slot, membership.clone());
        if let Some(origin) = self.setup.origin.filter(|_| slot < self.setup.nodes) {
            self.nodes[slot].disk.seed(origin, self.reference.machine().snapshot());
            self.ghost.provision_origin(slot, origin);
        }
        self.observe(&Observation::Provisioned { slot, membership })
    }

    fn start(&mut self, slot: usize, now: Instant) -> Verdict {
        if self.nodes[slot].lost.is_some() {
            return self.start_lost(slot, now);
        }
        if self.nodes[slot].process.is_some() {
            return Ok(());
        }
        let config = self.setup.config_of(slot);
        let node = &mut self.nodes[slot];
        node.life += 1;
        let resumes = self.user.as_mut().map(|user| user.start(slot, &mut node.disk)).transpose()?;
        let recovered = match node.disk.recover(resumes.unwrap_or(self.setup.durable_machine)) {
            Ok(recovered) => recovered,
            Err(Damaged) => {
                self.counts.bump(Count::Damaged);
                return self
                    .report_fault(&[slot], || format!("n{} does not start: its disk is corrupt", slot + 1));
            }
        };
        let newest = node.disk.newest();
        let applied = recovered.applied.0;
        node.seen = now;
        self.trace.line(self.now, || format!("n{} starts: {recovered:?}", slot + 1));
        invalid_input::check_starts(slot + 1, &config, &recovered, now)?;
        let raft = match Raft::new(config.clone(), recovered.clone(), now) {
            Ok(raft) => raft,
            Err(error) => return Err(Broken("D3", format!("node {} can't start: {error}", slot + 1))),
        };
        let mut driven = None;
        if self.setup.driven {
            self.starts += 1;
            let rules =
                driven::open(&mut node.disk, &config, self.starts, &recovered, &raft).ok_or_else(|| {
                    Broken("fence", format!("node {} has lost nothing, but is fenced", slot + 1))
                })?;
            driven = Some(Driven::new(rules, self.starts));
        }
        self.ghost.on_start(slot, &raft)?;
        self.ghost.resume_promise(slot, &raft, now);
        self.ghost.on_durable_snapshot(slot, newest)?;
        self.observe(&Observation::Started { slot, raft: &raft })?;
        let machine = (applied, self.ghost.state_at(applied).unwrap_or_default());
        self.nodes[slot].process = Some(Process { driven, ..Process::new(raft, machine, now) });
        let survived = self.setup.durable_machine && self.nodes[slot].machine.is_some() && applied > newest;
        if !resumes.unwrap_or(survived) {
            let body = self.nodes[slot].disk.newest_body(applied);
            self.restore_machine(slot, applied, body)?;
        }
        Ok(())
    }

    /// Crashes the process. The `kept` oldest pending writes survive.
    fn crash(&mut self, slot: usize, kept: usize) -> Verdict {
        self.nodes[slot].lost.iter_mut().for_each(Lost::crash);
        let Some(process) = self.nodes[slot].process.take() else { return Ok(()) };
        let life = self.nodes[slot].life;
        self.nodes[slot].stale.clear();
        self.nodes[slot].life += 1;
        self.counts.bump(Count::Crashes);
        let Process { raft, writes, driven, .. } = process;
        if let Some(mut job) = driven.and_then(|driven| driven.job).filter(|_| kept > writes.len()) {
            driven::complete(&mut self.nodes[slot].disk, &mut job)?;
        }
        let mut writes: Vec<Write> = writes.into();
        let lost = writes.split_off(kept.min(writes.len()));
        let kept = writes.len();
        self.trace
            .line(self.now, || format!("n{} crashes: {kept} writes kept, {} lost", slot + 1, lost.len()));
        self.counts[Count::KeptWrites] += kept as u64;
        self.counts[Count::LostWrites] += lost.len() as u64;
        for write in &writes {
            self.make_durable(slot, write)?;
        }
        self.observe(&Observation::Crashed { slot, kept, lost: lost.len() })?;
        writes.extend(lost);
        self.inject_invalid_inputs(slot, life, raft, writes)
    }

    /// Restarts the group within its process, with writes, loads and snapshots still in flight. The store
    /// must reject the old incarnation's writes, and the core its completions (contract rule 7).
    fn reopen(&mut self, slot: usize, kept: usize, now: Instant) -> Verdict {
        let Some(process) = self.nodes[slot].process.take() else { return Ok(()) };
        self.nodes[slot].life += 1;
        self.counts.bump(Count::Reopened);
        self.report_fault(&[slot], || format!("n{} restarts within its process", slot + 1))?;
        let mut writes: Vec<Write> = process.writes.into();
        let late = writes.split_off(kept.min(writes.len()));
        for write in &writes {
            self.make_durable(slot, write)?;
        }
        self.observe(&Observation::Crashed { slot, kept: writes.len(), lost: late.len() })?;
        self.start(slot, now)?;
        if self.nodes[slot].process.is_none() {
            return Ok(());
        }
        for write in writes.into_iter().chain(late) {
            let stale = self.nodes[slot].disk.is_stale(&write);
            ensure!(stale, "D3", "node {}'s store accepts a write from an earlier incarnation", slot + 1);
            self.nodes[slot].stale.push(write.into_receipt());
        }
        let many = self.nodes[slot].stale.len().saturating_sub(MOST_STALE);
        self.nodes[slot].stale.drain(..many);
        for load in process.loads {
            let result = self.nodes[slot].disk.load(&load);
            self.step(slot, now, 0, Input::Loaded { id: load.id, result })?;
            self.must_be_refused(slot, "a load result", |refused| matches!(refused, Rejected::StaleLoad))?;
        }
        Ok(())
    }

    fn must_be_refused(&self, slot: usize, what: &str, right: impl Fn(&Rejected) -> bool) -> Verdict {
        let refused = self.outcome.refused.as_ref();
        // A node whose store has failed rejects every input as `Stopped`.
        let right = refused.is_some_and(|refused| right(refused) || matches!(refused, Rejected::Stopped));
        ensure!(
            right,
            "contract",
            "node {} accepts {what} from an earlier incarnation: {refused:?}",
            slot + 1
        );
        Ok(())
    }

    /// Makes the disk lose acknowledged writes.
    fn forget(&mut self, slot: usize, writes: usize) -> Verdict {
        if self.nodes[slot].process.is_none() && self.nodes[slot].disk.forget(writes) {
            self.counts.bump(Count::Forgotten);
            return self.report_fault(&[slot], || format!("the disk of n{} loses {writes} writes", slot + 1));
        }
        Ok(())
    }

    // ---- inputs ----

    fn input(&mut self, slot: usize, now: Instant, what: What, envelope: Option<Envelope>) -> Verdict {
        if self.nodes[slot].lost.is_some() {
            return self.input_lost(slot, now, &what, envelope);
        }
        if self.nodes[slot].process.is_none() {
            return Ok(());
        }
        let life = self.nodes[slot].life;
        let asks = matches!(what, What::Read { query: Some(_), .. });
        let input = match what {
            What::Tick => Input::Tick,
            What::Deliver { from, kind, ago, vague } => {
                let Some(envelope) = envelope.or_else(|| self.fetch(from, slot, kind, ago, vague)) else {
                    return Ok(());
                };
                return self.receive(slot, now, envelope);
            }
            What::Greet { from, ago } => {
                let Some(Greeting { packet, .. }) = self.greeting(from, slot, ago) else { return Ok(()) };
                return self.step_driver(slot, now, driver::Input::Receive(packet));
            }
            What::Refused { peer } => {
                return self.step_driver(slot, now, driver::Input::ConnectionRefused { peer });
            }
            What::Ship { from, ago } => {
                let nth = self.nth(from, slot, Kind::InstallSnapshot, ago);
                return self.receive_snapshot(slot, now, from, nth);
            }
            What::Shipped { to, ago, arrived } => {
                let nth = self.nth(slot, to, Kind::InstallSnapshot, ago);
                return self.finish_transfer(slot, now, to, nth, arrived);
            }
            What::Persist { count } => return self.persist(slot, now, count),
            What::DiskFails { count } => return self.disk_fails(slot, now, count),
            What::Load { nth } => return self.load(slot, now, nth),
            What::Apply => return self.apply(slot, now),
            What::Compact { snapshot, keep } => {
                let newest = self.nodes[slot].disk.newest();
                Input::Compact { snapshot: quorate_core::Index(snapshot.unwrap_or(newest)), keep }
            }
            What::Propose { commands, term, pad } => {
                let first = self.ghost.next_token();
                self.ghost.ask(slot, life, Request::Proposal, commands.len() as u64);
                self.outcome.asked = Some((first, commands.len() as u64));
                let batch = commands
                    .iter()
                    .zip(first..)
                    .map(|(command, token)| tagged(token, pad, command))
                    .collect();
                Input::Propose(Proposal { first_token: Token(first), batch, term })
            }
            What::Read { kind, query } => {
                let token = Token(self.ghost.next_token());
                let (floor, why) = match kind {
                    ReadKind::Linearizable => (self.ghost.floor(), Floor::Acknowledged),
                    ReadKind::Lease => (self.ghost.floor(), Floor::Leased),
                    ReadKind::AtLeast(index) => (index.0, Floor::Asked),
                };
                self.ghost.ask(slot, life, Request::Read { floor, why }, 1);
                self.outcome.asked = Some((token.0, 1));
                if let Some(query) = query
                    && let Some(process) = &mut self.nodes[slot].process
                {
                    process.reads.push((token.0, query));
                }
                Input::Read { token, kind }
            }
            What::CancelRead => {
                let Some(token) = self.ghost.oldest_read_at_least(slot, life) else { return Ok(()) };
                Input::CancelRead { token: Token(token) }
            }
            What::Change { change } => {
                let token = Token(self.ghost.next_token());
                self.ghost.ask(slot, life, Request::Change, 1);
                Input::ChangeMembership { token, change }
            }
            What::Transfer { to } => {
                let token = Token(self.ghost.next_token());
                self.ghost.ask(slot, life, Request::Transfer { term: 0, told: false }, 1);
                Input::TransferLeadership { token, to }
            }
            What::AbortTransfer => Input::AbortTransfer,
            What::StepDown => Input::StepDown,
            What::Campaign => Input::Campaign,
            What::ForgetLeader => Input::ForgetLeader,
            What::Unreachable { peer } => Input::Unreachable { peer },
            What::Reachable { peer } => Input::Reachable { peer },
        };
        let reads = self.nodes[slot].process.as_ref().map_or(0, |process| process.reads.len());
        self.step(slot, now, 0, input)?;
        // A rejected read is not pending.
        if self.outcome.refused.is_some()
            && let Some(process) = &mut self.nodes[slot].process
        {
            process.reads.truncate(reads - usize::from(asks));
        }
        Ok(())
    }

    fn fetch(&self, from: usize, to: usize, kind: Kind, ago: u32, vague: bool) -> Option<Envelope> {
        let nth = self.nth(from, to, kind, ago);
        let mut envelope = self.messages.as_ref()?.get(&(from, to, kind, nth))?.clone();
        if vague {
            envelope.make_vague();
        }
        Some(envelope)
    }

    /// Allocates a message id.
    fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Converts a position counted from the newest message to a sequence number; `u32::MAX` if there is no
    /// such message.
    fn nth(&self, from: usize, to: usize, kind: Kind, ago: u32) -> u32 {
        let sent = self.sent.get(self.count_of(from, to, kind)).copied().unwrap_or_default();
        sent.checked_sub(ago + 1).unwrap_or(u32::MAX)
    }

    /// Returns how many messages of this kind were sent on the link after the `nth`.
    pub(crate) fn ago(&self, from: usize, to: usize, kind: Kind, nth: u32) -> u32 {
        self.sent[self.count_of(from, to, kind)].saturating_sub(nth + 1)
    }

    fn count_of(&self, from: usize, to: usize, kind: Kind) -> usize {
        (from * self.setup.slots + to) * Kind::COUNT + kind as usize
    }

    fn count_sent(&mut self, from: usize, to: usize, kind: Kind) -> u32 {
        let at = self.count_of(from, to, kind);
        let nth = self.sent[at];
        self.sent[at] += 1;
        nth
    }

    // ---- observers ----

    /// Notifies the observers.
    pub(crate) fn observe(&mut self, seen: &Observation<'_>) -> Verdict {
        self.observers.iter_mut().try_for_each(|observer| observer.observe(self.now, seen))
    }

    /// Reports the start or end of a fault to the trace and the observers.
    pub(crate) fn report_fault(&mut self, slots: &[usize], what: impl Fn() -> String) -> Verdict {
        self.trace.line(self.now, &what);
        if self.observers.is_empty() {
            return Ok(());
        }
        self.observe(&Observation::Fault { slots, what: &what() })
    }
}

/// Prefixes a command with its token and padding. The ghost state identifies proposals by the token.
fn tagged(token: u64, pad: u32, command: &[u8]) -> Vec<u8> {
    let mut tagged = Vec::with_capacity(TAG + pad as usize + command.len());
    tagged.extend_from_slice(&token.to_le_bytes());
    tagged.extend_from_slice(&pad.to_le_bytes());
    tagged.resize(TAG + pad as usize, b'.');
    tagged.extend_from_slice(command);
    tagged
}

/// Maximum number of receipts from earlier incarnations kept per node.
const MOST_STALE: usize = 64;

/// Length of a command's prefix: its token and the length of the padding.
const TAG: usize = 12;

impl Envelope {
    /// Replaces a conflict hint with an earlier, still valid one. The leader then backs up further than
    /// needed, and sends appends that end before the logs diverge.
    pub(crate) fn make_vague(&mut self) {
        if let quorate_core::Body::Conflict { hint, .. } = &mut self.message.body {
            *hint = quorate_core::LogId::ZERO;
            self.vague = true;
        }
    }
}
