//! Invalid-input injection into a core that is about to be discarded by a crash.
//!
//! The core must reject inputs that no correct driver or peer sends, with the right reason and no state
//! change (contract rules 6 and 9). It must respect its bounds when its actions are not drained (rules 4
//! and 13), and resolve every pending request when its store fails (rules 8 and 14).

use quorate_core::{
    Action, Body, Config, Few, Incarnation, Index, Input, Instant, LoadId, Loaded, LogId, Message, NodeId,
    Outcome, Raft, ReadKind, Recovered, Rejected, RequestId, Resource, RoleKind, SendId, Snapshot, Term,
    Token, Write,
};

use super::Cluster;
use crate::check::violation::{Verdict, bail, ensure};

impl Cluster {
    /// Runs all injections on a crashed core. `writes` are the writes not yet reported as durable.
    pub(super) fn inject_invalid_inputs(
        &self,
        slot: usize,
        life: u64,
        mut raft: Raft,
        writes: Vec<Write>,
    ) -> Verdict {
        let (n, now) = (slot + 1, self.nodes[slot].seen);
        if raft.status().stopped {
            return Ok(());
        }
        let raft = &mut raft;
        for (input, wanted) in impossible(raft, writes) {
            refuses(n, now, raft, input, wanted)?;
        }
        overfill(n, now, raft, &self.setup.config)?;
        self.fail(slot, life, now, raft)
    }

    /// Fails the store, and checks that the core resolves all requests and then stops.
    fn fail(&self, slot: usize, life: u64, now: Instant, raft: &mut Raft) -> Verdict {
        let n = slot + 1;
        let mut open = self.ghost.open_tokens(slot, life);
        let failed = raft.step(now, Input::StorageFailed);
        ensure!(failed.is_ok(), "contract", "node {n} answers StorageFailed with {failed:?}");
        for action in raft.drain() {
            match action {
                Action::Resolve { tokens, outcome: Outcome::Unknown } => {
                    open.retain(|token| !tokens.iter().any(|ended| ended.0 == *token));
                }
                Action::Event(_) => {}
                other => bail!("D4", "node {n} acts after its store failed: {other:?}"),
            }
        }
        ensure!(open.is_empty(), "T1", "node {n}'s store fails, and {open:?} are never resolved");
        let after = raft.step(now, Input::Tick);
        let over = after == Err(Rejected::Stopped) && raft.deadline().is_none();
        ensure!(
            over,
            "D4",
            "the store of node {n} has failed, but the node has a deadline or answers a tick with {after:?}"
        );
        Ok(())
    }
}

/// Checks that the core refuses to start from an invalid recovered state or configuration.
pub(super) fn check_starts(n: usize, config: &Config, recovered: &Recovered, now: Instant) -> Verdict {
    let mut wrong = Vec::new();
    let mut spoil = |name, spoil: fn(&mut Config, &mut Recovered)| {
        let (mut config, mut recovered) = (config.clone(), recovered.clone());
        spoil(&mut config, &mut recovered);
        wrong.push((name, Raft::new(config, recovered, now).is_ok()));
    };
    spoil("applied", |_, recovered| recovered.applied = Index(recovered.last.0 + 1));
    spoil("incarnation", |_, recovered| recovered.incarnation = Incarnation(0));
    spoil("vote", |_, recovered| recovered.hard_state.vote = Some(NodeId(0)));
    spoil("term", |_, recovered| recovered.hard_state.term = Term::LIMIT);
    spoil("id", |config, _| config.id = NodeId(0));
    spoil("heartbeat_interval", |config, _| config.heartbeat_interval = config.election_timeout);
    spoil("max_reads", |config, _| config.max_reads = 0);
    if recovered.last > Index(0) {
        spoil("terms", |_, recovered| recovered.hard_state.term = Term(0));
    }
    if recovered.base.index > Index(0) {
        spoil("last", |_, recovered| recovered.last = Index(recovered.base.index.0 - 1));
        spoil("snapshot", |_, recovered| recovered.snapshot = None);
    }
    let taken: Vec<&str> = wrong.into_iter().filter(|(_, taken)| *taken).map(|(name, _)| name).collect();
    ensure!(taken.is_empty(), "contract", "node {n} starts despite invalid fields: {taken:?}");
    Ok(())
}

/// Matches the expected rejection.
type Wanted = fn(&Rejected) -> bool;

/// Returns inputs that are invalid in the core's current state, each with its expected rejection.
fn impossible(raft: &Raft, writes: Vec<Write>) -> Vec<(Input, Wanted)> {
    let status = raft.status();
    let nobody = RequestId { incarnation: Incarnation(u64::MAX), number: 0 };
    let unexpected: Wanted = |rejected| matches!(rejected, Rejected::Unexpected { .. });
    let misapplied: Wanted = |rejected| matches!(rejected, Rejected::BadApplied { .. });
    let beyond = Index(raft.handed().0 + 1);
    let mut all: Vec<(Input, Wanted)> = vec![
        (Input::Applied { up_to: beyond }, misapplied),
        (Input::Compact { snapshot: Index(status.applied.0 + 1), keep: 0 }, |rejected| {
            matches!(rejected, Rejected::BadSnapshot { .. })
        }),
        (Input::SnapshotSent { id: SendId(nobody), arrived: true }, |rejected| {
            matches!(rejected, Rejected::StaleSend)
        }),
        (Input::Loaded { id: LoadId(nobody), result: Loaded::Compacted }, |rejected| {
            matches!(rejected, Rejected::StaleLoad)
        }),
        (Input::Read { token: Token(u64::MAX), kind: ReadKind::AtLeast(Index::LIMIT) }, |rejected| {
            matches!(rejected, Rejected::Exhausted)
        }),
    ];
    if status.applied > Index(0) {
        all.push((Input::Applied { up_to: Index(status.applied.0 - 1) }, misapplied));
    }
    // The receipt of a later write before that of an earlier one.
    if let Some(later) = writes.into_iter().nth(1) {
        let stale: Wanted = |rejected| matches!(rejected, Rejected::StaleReceipt);
        all.push((Input::Persisted(later.into_receipt()), stale));
    }
    let mut say = |from: NodeId, term: Term, body: Body, wanted: Wanted| {
        all.push((Input::Receive { from, message: Message { term, body } }, wanted));
    };
    let heartbeat = |commit: Index| Body::Heartbeat { commit, round: 1, quiesce: false };
    // No node sends messages in term 0.
    let term = status.term.max(Term(1));
    let other = NodeId(if status.id == NodeId(1) { 2 } else { 1 });
    say(status.id, term, heartbeat(Index(0)), unexpected);
    say(NodeId(0), term, heartbeat(Index(0)), unexpected);
    say(other, Term::LIMIT, heartbeat(Index(0)), |rejected| matches!(rejected, Rejected::Malformed(_)));
    say(NodeId(u64::MAX - 1), term, Body::Appended { up_to: Index(0) }, |rejected| {
        matches!(rejected, Rejected::NotMember { .. })
    });
    // No leader, in any term, commits beyond this log or contradicts its committed entries.
    let committed = raft.term_at(raft.commit()).filter(|_| raft.commit() > Index(0));
    for term in [term, Term(term.0 + 1)] {
        say(other, term, heartbeat(Index(status.last.index.0 + 1)), unexpected);
        let Some(committed) = committed else { continue };
        let wrong = Term(if committed.0 > 1 { committed.0 - 1 } else { 2 });
        if wrong > term {
            continue;
        }
        let last = LogId::new(wrong, raft.commit());
        say(other, term, Body::Append { prev: last, commit: Index(0), entries: Few::new() }, unexpected);
        let snapshot = Box::new(Snapshot { last, membership: status.membership.clone() });
        say(other, term, Body::InstallSnapshot { snapshot }, unexpected);
    }
    // Leader messages from a second node in the same term.
    if let Some(leader) = raft.leader().filter(|leader| *leader != status.id) {
        let members = status.membership.members();
        if let Some(third) = members.into_iter().find(|id| *id != status.id && *id != leader) {
            say(third, term, Body::TimeoutNow, unexpected);
            say(third, term, heartbeat(Index(0)), unexpected);
        }
    }
    // Replies to requests that were never sent.
    if status.role == RoleKind::Leader
        && let Some(peer) = status.peers.first()
    {
        say(peer.id, term, heartbeat(Index(0)), unexpected);
        say(peer.id, term, Body::Appended { up_to: Index(status.last.index.0 + 1) }, unexpected);
        say(peer.id, term, Body::HeartbeatReply { round: 1 << 62, asleep: false }, unexpected);
    }
    all
}

fn refuses(n: usize, now: Instant, raft: &mut Raft, input: Input, wanted: Wanted) -> Verdict {
    let before = raft.status();
    let what = format!("{input:?}");
    let said = raft.step(now, input);
    ensure!(
        said.as_ref().is_err_and(wanted),
        "contract",
        "node {n} answers the invalid input {what} with {said:?}"
    );
    let actions: Vec<Action> = raft.drain().collect();
    let same = actions.is_empty() && raft.status() == before;
    ensure!(
        same,
        "contract",
        "node {n} rejects {what}, but its state changed or it emitted actions: {actions:?}"
    );
    Ok(())
}

/// Fills the action queue, then the queue of waiting reads, and checks their bounds.
fn overfill(n: usize, now: Instant, raft: &mut Raft, config: &Config) -> Verdict {
    let ask = |raft: &mut Raft, index: Index| {
        raft.step(now, Input::Read { token: Token(u64::MAX), kind: ReadKind::AtLeast(index) })
    };
    // Each of these reads resolves at once and queues an action.
    let mut answered = 0;
    let full = loop {
        match ask(raft, Index(0)) {
            Ok(()) => answered += 1,
            Err(Rejected::Overloaded { what: Resource::Actions, .. }) => break true,
            // The limit on waiting reads was already reached.
            Err(_) => break false,
        }
        ensure!(
            answered <= config.max_actions,
            "B1",
            "node {n} has {answered} undrained actions, but the bound is {}",
            config.max_actions
        );
    };
    if full {
        let body = Body::Heartbeat { commit: Index(0), round: 1, quiesce: false };
        let message = Message { term: raft.term().max(Term(1)), body };
        let from = NodeId(if raft.id() == NodeId(1) { 2 } else { 1 });
        for input in [Input::Tick, Input::Campaign, Input::Receive { from, message }] {
            let what = format!("{input:?}");
            let said = raft.step(now, input);
            let right = matches!(said, Err(Rejected::Overloaded { what: Resource::Actions, .. }));
            ensure!(right, "B1", "node {n} answers {what} with {said:?} although its action queue is full");
        }
    }
    let actions = raft.drain().count();
    ensure!(actions <= config.max_actions, "B1", "node {n} has {actions} undrained actions");
    let mut waiting = 0;
    while ask(raft, Index(Index::LIMIT.0 - 1)).is_ok() {
        waiting += 1;
        ensure!(
            waiting <= config.max_reads,
            "B1",
            "node {n} has {waiting} reads waiting for an index, but the bound is {}",
            config.max_reads
        );
    }
    Ok(())
}
