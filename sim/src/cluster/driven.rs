//! Runs a node through the rules of [`Driver`](quorate_core::driver::Driver), instead of stepping its core directly.
//!
//! The driver then owns the greetings, the timers, the screen and the grouping of writes. Each step of its core is still
//! checked. The model keeps its own snapshots and transfers, whose timing is more hostile than the driver's.

use std::collections::{BTreeMap, VecDeque};

use quorate_core::{
    Action as CoreAction, Body, Config, Input as CoreInput, Instant, Message, NodeId, Raft, Recovered,
    Rejected, SendSnapshot, Token,
    driver::{
        Action, ApplyJob, Error, History, Input, Options, Packet, StoreJob,
        internal::{self, Core, HANDOVER_TOKEN, MachineWork, NodeRules, Start},
    },
};

use super::{Cluster, Envelope, disk::Disk};
use crate::{
    check::{
        ghost::Kind as Request,
        violation::{Broken, Verdict, bail, ensure},
    },
    engine::world::id_of,
    rng::mix,
};

/// How long the driver may hold back a late tick, in µs.
const GRACE: u64 = 5_000;

/// The driver's part of a process.
#[derive(Debug)]
pub(crate) struct Driven {
    /// `None` during a call, which needs the whole cluster.
    rules: Option<Box<NodeRules>>,
    /// Numbers the starts of all nodes, from 1.
    pub(super) start: u64,
    /// The store's job. Its writes have moved to the process's queue.
    pub(super) job: Option<StoreJob>,
    /// What the core has emitted and the driver has not yet polled.
    actions: VecDeque<CoreAction>,
    /// The transfers that the core has asked for during this call.
    transfers: Vec<SendSnapshot>,
    /// The message id of each candidate's latest request, which the screen may hold.
    requests: BTreeMap<NodeId, u64>,
    /// The ghost state's token for the transfer that the driver has started.
    handover_token: Option<Token>,
}

/// The packet in which a driver has sent a message.
#[derive(Clone, Debug)]
pub(crate) struct Carrier {
    pub(super) packet: Packet,
    /// The sender's [`Driven::start`].
    pub(super) start: u64,
}

/// A greeting or a report that a driver has sent.
#[derive(Clone, Debug)]
pub(super) struct Greeting {
    pub(super) packet: Packet,
    /// It is a greeting, and the receiver had lost state that the sender had seen.
    pub(super) is_from_witness: bool,
}

/// Starts a driver's rules as `Driver::open` does. Returns `None` if the disk is fenced.
pub(super) fn open(
    disk: &mut Disk,
    config: &Config,
    start: u64,
    recovered: &Recovered,
    raft: &Raft,
) -> Option<Box<NodeRules>> {
    let mut history = disk.history();
    if history.fenced(config.id).is_some() {
        return None;
    }

    let mut options = Options::new("simulated", config.clone(), run_of(start));
    options.snapshots.automatic = false;
    internal::begin_run(&mut history, config.id, options.run, recovered);
    disk.set_history(history.clone());

    let start = Start { recovered, history, commit_hint: disk.commit_hint, snapshot_bytes: 0 };
    Some(Box::new(NodeRules::new(&options, raft, start)))
}

fn run_of(start: u64) -> u64 {
    mix(start)
}

/// Does what a store job has besides its writes, which must be durable.
pub(super) fn complete(disk: &mut Disk, job: &mut StoreJob) -> Verdict {
    let work = job.work();
    disk.commit_hint = disk.commit_hint.max(work.hint.unwrap_or_default());
    if let Some(metadata) = &work.metadata {
        let history = History::from_bytes(metadata).map_err(|error| Broken("wire", error.to_string()))?;
        disk.set_history(history);
    }
    work.loaded.extend(work.loads.drain(..).map(|load| (load.id, disk.load(&load))));
    Ok(())
}

impl Driven {
    pub(super) fn new(rules: Box<NodeRules>, start: u64) -> Self {
        Self {
            rules: Some(rules),
            start,
            job: None,
            actions: VecDeque::new(),
            transfers: Vec::new(),
            requests: BTreeMap::new(),
            handover_token: None,
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.rules.as_ref()?.deadline()
    }
}

/// The core as the driver sees it. Each step goes through all checks.
struct Checked<'a> {
    cluster: &'a mut Cluster,
    slot: usize,
    /// The id of the message that is being delivered, and the start of its sender.
    delivery: Option<(u64, u64)>,
    /// The first violation. Nothing is stepped after it.
    verdict: Verdict,
}

impl Checked<'_> {
    fn driven(&mut self) -> &mut Driven {
        self.cluster.driven(self.slot).expect("the process of a driver runs during its calls")
    }

    fn try_step(&mut self, now: Instant, mut input: CoreInput) -> Result<Result<(), Rejected>, Broken> {
        let slot = self.slot;
        let mut id = 0;
        match &mut input {
            CoreInput::Receive { from, message } => {
                let (delivered, start) = self.delivery.unwrap_or_default();
                id = if is_request(message) { self.driven().requests[from] } else { delivered };
                self.cluster.note_traffic(slot, *from, start, is_request(message) && id != delivered)?;
            }
            CoreInput::TransferLeadership { token, .. } if *token == HANDOVER_TOKEN => {
                *token = Token(self.cluster.ghost.next_token());
                self.driven().handover_token = Some(*token);
                let life = self.cluster.nodes[slot].life;
                self.cluster.ghost.ask(slot, life, Request::Transfer { term: 0, told: false }, 1);
                self.cluster.counts.add_named(crate::check::liveness::HANDOVERS, 1);
            }
            _ => {}
        }

        let (result, actions) = self.cluster.step_core(slot, now, id, input)?;
        let driven = self.driven();
        for action in actions {
            match action {
                CoreAction::SendSnapshot(send) => driven.transfers.push(send),
                CoreAction::Resolve { mut tokens, outcome } => {
                    if driven.handover_token == Some(tokens.first) {
                        tokens.first = HANDOVER_TOKEN;
                    }
                    driven.actions.push_back(CoreAction::Resolve { tokens, outcome });
                }
                action => driven.actions.push_back(action),
            }
        }
        Ok(result)
    }
}

impl Core for Checked<'_> {
    fn raft(&self) -> &Raft {
        self.cluster.nodes[self.slot].raft().expect("the process of a driver runs during its calls")
    }

    fn step(&mut self, now: Instant, input: CoreInput) -> Result<(), Rejected> {
        if self.verdict.is_err() {
            return Err(Rejected::Stopped);
        }
        self.try_step(now, input).unwrap_or_else(|broken| {
            self.verdict = Err(broken);
            Err(Rejected::Stopped)
        })
    }

    fn poll(&mut self) -> Option<CoreAction> {
        self.driven().actions.pop_front()
    }
}

const fn is_request(message: &Message) -> bool {
    matches!(message.body, Body::PreVote { .. } | Body::Vote { .. })
}

impl Cluster {
    pub(super) fn driven(&mut self, slot: usize) -> Option<&mut Driven> {
        self.nodes[slot].process.as_mut()?.driven.as_mut()
    }

    // ---- inputs ----

    /// Gives the driver its form of an input. One that it has no form for goes to the core, behind its back.
    pub(super) fn step_driven(&mut self, slot: usize, now: Instant, input: CoreInput) -> Verdict {
        let Some(run) = self.driven(slot).map(|driven| run_of(driven.start)) else { return Ok(()) };
        let leader = self.nodes[slot].raft().and_then(Raft::leader);
        let tokens = super::taken_tokens(&input);

        let input = match (input, leader) {
            (CoreInput::Tick | CoreInput::Reachable { .. }, _) => {
                return self.drive(slot, now, None, |_, _| Ok(()));
            }
            (CoreInput::Propose(proposal), _) => Input::Propose(proposal),
            (CoreInput::Read { token, kind }, _) => Input::Read { token, kind },
            (CoreInput::CancelRead { token }, _) => Input::CancelRead { token },
            (CoreInput::ChangeMembership { token, change }, _) => Input::ChangeMembership { token, change },
            (CoreInput::TransferLeadership { token, to }, _) => Input::TransferLeadership { token, to },
            (CoreInput::Unreachable { peer }, _) => Input::Disconnected { peer },
            (CoreInput::ForgetLeader, Some(peer)) => Input::ConnectionRefused { peer },
            (CoreInput::Applied { up_to }, _) => internal::applied(run, up_to),
            (input, _) => return self.drive(slot, now, None, |_, core| core.step(now, input)),
        };

        self.step_driver(slot, now, input)?;
        // The driver may reject a read before the core sees it.
        if let Some(tokens) = tokens.filter(|_| self.outcome.refused.is_some()) {
            self.ghost.on_withheld(tokens);
        }
        Ok(())
    }

    pub(super) fn step_driver(&mut self, slot: usize, now: Instant, input: Input) -> Verdict {
        self.drive(slot, now, None, |rules, core| rules.step(core, now, input))
    }

    /// Delivers a message. Without a carrier, its sender had no link.
    pub(super) fn receive_driven(
        &mut self,
        slot: usize,
        now: Instant,
        id: u64,
        message: Message,
        carrier: Option<&Carrier>,
    ) -> Verdict {
        let Some(Carrier { packet, start }) = carrier else { return Ok(()) };
        let from = packet.sender();
        if self.is_undetectable(slot, from, *start) {
            return Ok(());
        }

        let is_informed = self.knows_the_voters(slot);
        let Some(driven) = self.driven(slot) else { return Ok(()) };
        if is_request(&message) {
            driven.requests.insert(from, id);
        }

        let input = Input::Receive(packet.with_message(message));
        self.drive(slot, now, Some((id, *start)), |rules, core| {
            // A joining node with an outdated list of voters can block an election (decision 34).
            if !is_informed {
                rules.group_rules().screen().remove_vote_gate();
            }
            rules.step(core, now, input)
        })
    }

    fn knows_the_voters(&self, slot: usize) -> bool {
        let me = id_of(slot);
        let others = self.ghost.membership().voters().iter().filter(|voter| **voter != me);
        let known = self.nodes[slot].raft().map(Raft::membership);
        known.is_some_and(|known| known.contains(me) || known.voters().iter().eq(others))
    }

    /// Returns a greeting, counted from the newest on its link.
    pub(super) fn greeting(&self, from: usize, to: usize, ago: u32) -> Option<Greeting> {
        self.greetings.get(&(from, to))?.iter().nth_back(ago as usize).cloned()
    }

    /// Returns how many greetings were sent on the link after the `nth`.
    pub(crate) fn greeting_ago(&self, from: usize, to: usize, nth: u32) -> u32 {
        self.greetings.get(&(from, to)).map_or(0, Vec::len) as u32 - nth - 1
    }

    // ---- the disk ----

    /// Persists the `count` oldest writes of the store's job. One more than it has completes the job.
    pub(super) fn persist_driven(&mut self, slot: usize, now: Instant, count: usize) -> Verdict {
        let Some(process) = &self.nodes[slot].process else { return Ok(()) };
        let is_complete = count > process.writes.len();
        let Some(mut job) = self.driven(slot).and_then(|driven| driven.job.take()) else { return Ok(()) };

        let Some(writes) = self.commit(slot, count)? else {
            self.ghost.on_disk_failed(slot);
            self.step_driver(slot, now, job.fail(Error::Store("the sync failed".into())))?;
            return self.check_all_resolved(slot);
        };
        job.work().writes.extend(writes);

        if !is_complete {
            if let Some(driven) = self.driven(slot) {
                driven.job = Some(job);
            }
            return Ok(());
        }
        complete(&mut self.nodes[slot].disk, &mut job)?;
        self.step_driver(slot, now, job.finish())
    }

    // ---- the loop ----

    /// Makes one call on the driver, and queues all the actions that follow.
    fn drive(
        &mut self,
        slot: usize,
        now: Instant,
        delivery: Option<(u64, u64)>,
        call: impl FnOnce(&mut NodeRules, &mut Checked<'_>) -> Result<(), Rejected>,
    ) -> Verdict {
        let Some(mut rules) = self.driven(slot).and_then(|driven| driven.rules.take()) else { return Ok(()) };
        let mut core = Checked { cluster: self, slot, delivery, verdict: Ok(()) };

        let result = call(&mut rules, &mut core);
        // A rejected input has no effect, and some callers schedule none.
        while result.is_ok()
            && let Some(action) = rules.poll(&mut core, now)
        {
            core.verdict.clone()?;
            core.cluster.place_driven(slot, action)?;
        }
        core.verdict.clone()?;

        let Driven { transfers, start, .. } = core.driven();
        let start = *start;
        for send in std::mem::take(transfers) {
            let packet = rules.seal(send.to, send.message.clone());
            self.send_snapshot(slot, send, packet.map(|packet| Carrier { packet, start }))?;
        }

        self.outcome.refused = result.err();
        self.check_deadline(slot, now, &rules)?;
        if let Some(driven) = self.driven(slot) {
            driven.rules = Some(rules);
        }
        Ok(())
    }

    /// Checks that the driver wakes when its core must.
    fn check_deadline(&self, slot: usize, now: Instant, rules: &NodeRules) -> Verdict {
        let Some((due, reason)) = self.nodes[slot].raft().and_then(Raft::deadline) else { return Ok(()) };
        let latest = due.max(self.nodes[slot].seen.max(now).plus(GRACE));
        let wakes = rules.deadline();
        ensure!(
            wakes.is_some_and(|at| at <= latest),
            "contract",
            "the driver of node {} wakes at {wakes:?}, but its {reason:?} timer is due at {due}",
            slot + 1
        );
        Ok(())
    }

    fn place_driven(&mut self, slot: usize, action: Action) -> Verdict {
        let n = slot + 1;
        let Some(process) = &mut self.nodes[slot].process else { return Ok(()) };
        let Some(driven) = &mut process.driven else { return Ok(()) };

        match action {
            Action::Send { to, packet } => {
                ensure!(!process.raft.is_stopped(), "D4", "node {n} sends {packet:?} after it has stopped");
                let start = driven.start;
                self.send_packet(slot, to, Carrier { packet, start })
            }
            Action::Store(mut job) => {
                ensure!(driven.job.is_none(), "contract", "node {n} has two store jobs at once");
                let writes = std::mem::take(&mut job.work().writes);
                driven.job = Some(job);
                self.outcome.wrote = true;
                writes.into_iter().try_for_each(|write| self.place(slot, CoreAction::Write(write)))
            }
            Action::Apply(ApplyJob(MachineWork::Apply(apply))) => self.place(slot, CoreAction::Apply(apply)),
            Action::Apply(ApplyJob(MachineWork::Restore(snapshot, _))) => {
                self.place(slot, CoreAction::Restore(snapshot))
            }
            Action::Resolve { tokens, outcome } => self.place(slot, CoreAction::Resolve { tokens, outcome }),
            Action::Warning(warning) => {
                self.trace.line(self.now, || format!("n{n} warns: {warning}"));
                Ok(())
            }
            Action::Event(_) => Ok(()),
            Action::Stop(Error::Store(_)) if self.nodes[slot].disk.has_failed() => Ok(()),
            Action::Stop(alarm @ Error::Mismatch(_)) => {
                bail!("fence", "node {n} has lost nothing, but stops: {alarm}")
            }
            action => bail!("contract", "the driver of node {n} emits {action:?}"),
        }
    }

    /// Queues a packet for the network.
    pub(super) fn send_packet(&mut self, slot: usize, to: NodeId, carrier: Carrier) -> Verdict {
        if let Some(message) = carrier.packet.message().cloned() {
            return self.send(slot, to, message, Some(Box::new(carrier)));
        }

        let to = to.0 as usize - 1;
        let is_greeting = internal::is_greeting(&carrier.packet);
        let verb = if is_greeting { "greets" } else { "reports to" };
        self.trace.line(self.now, || format!("n{} {verb} n{}", slot + 1, to + 1));

        let is_from_witness = is_greeting && self.is_witness(slot, to);
        let greetings = self.greetings.entry((slot, to)).or_default();
        self.outcome.greetings.push((to, greetings.len() as u32));
        greetings.push(Greeting { packet: carrier.packet, is_from_witness });
        Ok(())
    }

    /// Delivers a message to a node of either kind.
    pub(super) fn receive(&mut self, slot: usize, now: Instant, envelope: Envelope) -> Verdict {
        let Envelope { id, from, message, carrier, .. } = envelope;
        if self.setup.driven {
            return self.receive_driven(slot, now, id, message, carrier.as_deref());
        }
        self.step(slot, now, id, CoreInput::Receive { from: id_of(from), message })
    }
}
