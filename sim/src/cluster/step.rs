//! Steps one core, runs the checks, and queues the resulting actions.

use quorate_core::{
    Action, Body, Class, Event, Input, Instant, LogId, Membership, Message, NodeId, ReadKind, Rebase,
    Rejected, RequestId, RoleKind, Token, Tokens, Write,
};

use super::{Carrier, Cluster, Envelope, Query};
use crate::{
    check::{
        ghost::{Exchange, Wanted},
        quiescence::SleepInput,
        shadow::{bytes_of, check_reason},
        violation::{Broken, Verdict, ensure},
        wake::Reaction,
    },
    cluster::{node::Work, op::Kind},
    report::{
        observer::{Observation, Step, Stimulus},
        stats::Count,
    },
};

/// Detects message storms. A normal one-minute run takes tens of thousands of steps.
const MOST_STEPS: u64 = 5_000_000;

/// What the checks need to know about an input after the core has consumed it.
struct Asked {
    tokens: Option<Tokens>,
    wanted: Option<Wanted>,
    snapshot: Option<LogId>,
    /// The snapshot index and `keep` of a compaction request.
    compacts: Option<(u64, u64)>,
    /// The term to which a proposal is restricted.
    term: Option<quorate_core::Term>,
    from_peer: Option<NodeId>,
    /// The input is a leadership transfer without a target.
    chooses: bool,
    /// The term, if the input is a reply to a leader.
    answers: Option<quorate_core::Term>,
    /// The term, if the input is a message from a leader.
    leads: Option<quorate_core::Term>,
    /// The input, if it is a control message. Those are cheap to copy.
    control: Option<Message>,
    read: Option<(Token, ReadKind)>,
    ticked: bool,
    sleep: SleepInput,
    /// The input belongs to an earlier incarnation and must be rejected.
    stale: bool,
}

impl Cluster {
    /// Gives a node an input, and queues its actions. `id` is the message id if the input is a message.
    pub(super) fn step(&mut self, slot: usize, now: Instant, id: u64, input: Input) -> Verdict {
        if self.setup.driven {
            return self.step_driven(slot, now, input);
        }
        let (_, actions) = self.step_core(slot, now, id, input)?;
        actions.into_iter().try_for_each(|action| self.place(slot, action))
    }

    /// Steps one core and runs the checks. Returns its result and its actions.
    pub(super) fn step_core(
        &mut self,
        slot: usize,
        now: Instant,
        id: u64,
        input: Input,
    ) -> Result<(Result<(), Rejected>, Vec<Action>), Broken> {
        let config = self.setup.config_of(slot);
        let node = &mut self.nodes[slot];
        let life = node.life;
        let back = now < node.seen;
        node.seen = now.max(node.seen);
        let Some(process) = &mut node.process else { return Ok((Ok(()), Vec::new())) };
        process.shadow.regressions += u64::from(back);
        self.counts.bump(Count::Steps);
        self.counts[Count::Ticks] += u64::from(matches!(input, Input::Tick));
        ensure!(
            self.counts[Count::Steps] <= MOST_STEPS,
            "liveness",
            "message storm: the run has not ended after {MOST_STEPS} steps"
        );
        self.digest.add(&(self.now, slot, &input));
        self.trace.line(self.now, || format!("n{} <- {input:?}", slot + 1));
        let raft = &mut process.raft;
        let asked = asked(&input, raft.membership(), node.disk.incarnation());
        let reaction = Reaction::to(&input, raft, &process.sleep_state);
        let bytes = bytes_of(&input);
        let base = asked.compacts.map_or(0, |_| raft.status().base.index.0);
        let stimulus = (!self.observers.is_empty()).then(|| Stimulus::of(&input, id));
        let result = raft.step(now, input);
        let actions: Vec<Action> = raft.drain().collect();
        self.outcome.refused = result.err();
        // Notify observers first, so that a diagram includes the step that causes a violation.
        if let Some(stimulus) = &stimulus {
            let step = Step { slot, now, stimulus, result, actions: &actions, raft };
            let seen = Observation::Stepped(step);
            self.observers.iter_mut().try_for_each(|observer| observer.observe(self.now, &seen))?;
        }
        if let Err(rejected) = result {
            self.trace.line(self.now, || format!("n{} rejects: {rejected}", slot + 1));
            self.digest.add(&rejected);
            check_refusal(slot, &rejected, &asked, &actions)?;
            check_reason(raft, &config, &rejected, bytes)?;
        } else if let Some((snapshot, keep)) = asked.compacts {
            let (wanted, base) = (base.max(snapshot.saturating_sub(keep)), raft.status().base.index.0);
            let n = slot + 1;
            ensure!(
                base == wanted,
                "contract",
                "node {n} has a snapshot at {snapshot} and must keep {keep} entries, but its log starts \
                 after {base}, not {wanted}"
            );
        }
        for action in &actions {
            self.digest.add(action);
            self.trace.line(self.now, || format!("n{} -> {action:?}", slot + 1));
        }
        if let Some(tokens) = asked.tokens {
            self.ghost.on_taken(tokens, result.is_ok(), asked.term, raft.term(), &mut self.counts)?;
        }
        // Check the writes, then the new state, then the other actions. Each check relies on the previous
        // one.
        let mut wrote = false;
        for write in actions.iter().filter_map(as_write) {
            self.ghost.on_write(slot, raft, write, asked.wanted.is_some(), &mut self.counts)?;
            wrote = true;
        }
        if let Some(tokens) = asked.tokens
            && let Some(wanted) = asked.wanted
            && result.is_ok()
        {
            self.ghost.on_change_taken(slot, &wanted)?;
            self.ghost.want(tokens.first.0, wanted);
        }
        let received = asked.from_peer.zip(asked.control.as_ref()).filter(|_| result.is_ok());
        let exchange = Exchange {
            now: node.seen,
            clock_went_back: back,
            sent: self.numbers,
            received: received.map(|(from, message)| (from, id, message)),
            read: asked.read.filter(|_| result.is_ok()),
            actions: &actions,
        };
        self.ghost.check_promise(slot, raft, &exchange)?;
        self.ghost.check_reads(slot, raft, &exchange)?;
        self.ghost.after_step(slot, raft, wrote, &mut self.counts)?;
        let ticked = asked.ticked && result.is_ok();
        self.ghost.check_heard(slot, raft, &self.setup.config, node.seen, asked.from_peer, ticked)?;
        let from = asked.from_peer.filter(|_| result.is_ok() && asked.leads == Some(raft.term()));
        process.shadow.check(raft, &config, &actions, node.seen, from)?;
        if result.is_ok() {
            process.sleep_state.check(raft, &config, asked.sleep, &actions, node.seen, &mut self.counts)?;
            reaction.map_or(Ok(()), |reaction| reaction.check(raft, &actions, node.seen))?;
        }
        if let Some(from) = asked.from_peer
            && result.is_ok()
            && raft.role() == RoleKind::Leader
            && asked.answers == Some(raft.term())
        {
            process.shadow.answered(from, node.seen);
        }
        if asked.chooses
            && let Some(Action::Event(Event::Transfer { to: Some(to) })) = actions.first()
        {
            process.shadow.check_choice(raft, &config, *to, node.seen)?;
        }
        for action in &actions {
            self.ghost.on_action(slot, life, raft, action, &mut self.counts)?;
        }
        if let Some(last) = asked.snapshot
            && !actions.iter().filter_map(as_write).any(|write| installs(write, last))
        {
            self.counts.bump(Count::SnapshotsUnwanted);
            node.disk.unstage(last);
        }
        self.check_lease(slot)?;
        if self.counts[Count::Steps].is_multiple_of(32) {
            self.check_bounds(slot)?;
        }
        Ok((result, actions))
    }

    /// Queues an action for the network, disk or state machine.
    pub(super) fn place(&mut self, slot: usize, action: Action) -> Verdict {
        self.check_size(slot, &action)?;
        let node = &mut self.nodes[slot];
        let (asks, life) = (question_of(&action), node.disk.incarnation());
        ensure!(
            asks.is_none_or(|id| id.incarnation.0 == life),
            "contract",
            "node {} uses request id {asks:?} in incarnation {life}, so it could accept a stale reply",
            slot + 1
        );
        let Some(process) = &mut node.process else { return Ok(()) };
        match action {
            Action::Send { to, message } => return self.send(slot, to, message, None),
            Action::Write(write) => {
                process.writes.push_back(write);
                self.outcome.wrote = true;
            }
            Action::Apply(apply) => {
                let (now, jumped) = (self.now, self.clocks.jumped());
                match &mut self.user {
                    Some(user) => user.follow(apply.entries.as_slice()),
                    None => self.reference.follow(apply.entries.as_slice(), now, jumped, &mut self.counts),
                }?;
                process.work.push_back(Work::Apply(apply));
                self.outcome.work = true;
            }
            Action::Restore(snapshot) => {
                let stored = node.disk.snapshot_at(snapshot.last).cloned();
                process.work.push_back(Work::Restore(snapshot, stored));
                self.outcome.work = true;
            }
            Action::Load(load) => {
                process.loads.push(load);
                self.outcome.loads.push(load.id);
            }
            Action::SendSnapshot(send) => return self.send_snapshot(slot, send, None),
            Action::Resolve { tokens, outcome } => {
                for token in tokens.iter() {
                    let at = process.reads.iter().position(|(read, _)| *read == token.0);
                    if let Some((token, query)) = at.map(|at| process.reads.swap_remove(at))
                        && let quorate_core::Outcome::Read { index } = outcome
                    {
                        process.queries.push(Query { token, index: index.0, query });
                    }
                }
                if let quorate_core::Outcome::Read { .. } = outcome {
                    return self.answer_queries(slot);
                }
                self.outcome.resolved.push((tokens, outcome));
            }
            Action::Event(_) => {}
        }
        Ok(())
    }

    /// Queues a message for the network.
    pub(super) fn send(
        &mut self,
        slot: usize,
        to: NodeId,
        message: Message,
        carrier: Option<Box<Carrier>>,
    ) -> Verdict {
        let to = to.0 as usize - 1;
        ensure!(to < self.setup.slots && to != slot, "M5", "node {} sends to {to}", slot + 1);

        let kind = Kind::of(&message.body);
        let id = self.number();
        let nth = self.count_sent(slot, to, kind);
        self.observe(&Observation::Sent { id, from: slot, to, message: &message })?;

        let envelope = Envelope { id, from: slot, to, nth, vague: false, message, carrier };
        if let Some(messages) = &mut self.messages {
            messages.insert((slot, to, kind, nth), envelope.clone());
        }
        self.outcome.sends.push(envelope);
        Ok(())
    }
}

/// Returns the request id of an action that expects a reply.
fn question_of(action: &Action) -> Option<RequestId> {
    match action {
        Action::Load(load) => Some(load.id.0),
        Action::SendSnapshot(send) => Some(send.id.0),
        Action::Send { message, .. } => match message.body {
            Body::PreVote { id, .. } | Body::ReadIndex { id } => Some(id),
            _ => None,
        },
        _ => None,
    }
}

/// Summarizes an input before the core consumes it.
fn asked(input: &Input, membership: &Membership, incarnation: u64) -> Asked {
    let wanted = match input {
        Input::ChangeMembership { change, .. } => Some(Wanted::of(membership, change)),
        _ => None,
    };
    let (from_peer, message) = match input {
        Input::Receive { from, message } => (Some(*from), Some(message)),
        _ => (None, None),
    };
    let body = message.map(|message| &message.body);
    let snapshot = match body {
        Some(Body::InstallSnapshot { snapshot }) => Some(snapshot.last),
        _ => None,
    };
    let stale = matches!(input, Input::Persisted(receipt) if receipt.incarnation().0 != incarnation);
    let compacts = match input {
        Input::Compact { snapshot, keep } => Some((snapshot.0, *keep)),
        _ => None,
    };
    let term = message.map(|message| message.term);
    let leads = matches!(body, Some(Body::Append { .. } | Body::Heartbeat { .. } | Body::Commit { .. }));
    let answers = matches!(body, Some(Body::Appended { .. } | Body::HeartbeatReply { .. }));
    Asked {
        chooses: matches!(input, Input::TransferLeadership { to: None, .. }),
        answers: term.filter(|_| answers),
        compacts,
        leads: term.filter(|_| leads),
        tokens: taken_tokens(input),
        wanted,
        snapshot,
        term: match input {
            Input::Propose(proposal) => proposal.term,
            _ => None,
        },
        from_peer,
        control: message.filter(|message| message.class() == Class::Control).cloned(),
        read: match input {
            Input::Read { token, kind } => Some((*token, *kind)),
            _ => None,
        },
        ticked: matches!(input, Input::Tick),
        sleep: SleepInput::of(input),
        stale,
    }
}

fn check_refusal(slot: usize, rejected: &Rejected, asked: &Asked, actions: &[Action]) -> Verdict {
    let n = slot + 1;
    let wrongly =
        matches!(rejected, Rejected::BadLoad | Rejected::StaleReceipt | Rejected::BadApplied { .. });
    ensure!(
        !wrongly || asked.stale,
        "contract",
        "node {n} rejects a valid input from its driver: {rejected}"
    );
    let impossible = matches!(rejected, Rejected::Malformed(_) | Rejected::Unexpected { .. });
    ensure!(
        !(asked.from_peer.is_some() && impossible),
        "refused",
        "node {n} rejects a message from a correct node: {rejected}"
    );
    ensure!(actions.is_empty(), "contract", "node {n} rejects an input ({rejected}) but emits {actions:?}");
    Ok(())
}

/// Returns the receiver's id and the message of an action that sends one.
pub(crate) fn as_send(action: &Action) -> Option<(u64, &Message)> {
    match action {
        Action::Send { to, message } => Some((to.0, message)),
        Action::SendSnapshot(send) => Some((send.to.0, &send.message)),
        Action::Write(_)
        | Action::Apply(_)
        | Action::Restore(_)
        | Action::Load(_)
        | Action::Resolve { .. }
        | Action::Event(_) => None,
    }
}

pub(crate) const fn as_write(action: &Action) -> Option<&Write> {
    match action {
        Action::Write(write) => Some(write),
        Action::Send { .. }
        | Action::Apply(_)
        | Action::Restore(_)
        | Action::SendSnapshot(_)
        | Action::Load(_)
        | Action::Resolve { .. }
        | Action::Event(_) => None,
    }
}

fn installs(write: &Write, last: LogId) -> bool {
    matches!(write.rebase.as_deref(), Some(Rebase::Install(snapshot)) if snapshot.last == last)
}

/// Returns the request tokens that an input carries.
pub(crate) const fn taken_tokens(input: &Input) -> Option<Tokens> {
    match input {
        Input::Propose(proposal) => Some(proposal.tokens()),
        Input::Read { token, .. }
        | Input::ChangeMembership { token, .. }
        | Input::TransferLeadership { token, .. } => Some(Tokens::one(*token)),
        Input::Tick
        | Input::CancelRead { .. }
        | Input::AbortTransfer
        | Input::StepDown
        | Input::Campaign
        | Input::ForgetLeader
        | Input::Compact { .. }
        | Input::SnapshotSent { .. }
        | Input::Unreachable { .. }
        | Input::Reachable { .. }
        | Input::Receive { .. }
        | Input::Persisted(_)
        | Input::Loaded { .. }
        | Input::Applied { .. }
        | Input::StorageFailed => None,
    }
}
