//! The wake rules of quiescence: which inputs must wake a sleeping node, which must not, and what the node must
//! do as it wakes (`docs/decisions/0016-quiescence.md`).

use quorate_core::{Action, Body, Event, Input, Instant, Message, NodeId, Raft, ReadKind, RoleKind};

use crate::check::{
    ghost::agree,
    quiescence::SleepState,
    violation::{Verdict, ensure},
};

/// What a sleeping node must do if it accepts an input. Each text describes that input.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reaction {
    /// Stay asleep.
    Ignore(&'static str),
    /// Stay asleep and send nothing.
    Silence,
    Wake(&'static str),
    /// Wake without granting the vote, and tell this leader, if any.
    Refuse(Option<NodeId>),
}

impl Reaction {
    /// Returns the required reaction to `input`, or `None` if the node is awake or no rule applies.
    pub(crate) fn to(input: &Input, raft: &Raft, state: &SleepState) -> Option<Self> {
        if !raft.is_asleep() {
            return None;
        }
        let leads = raft.role() == RoleKind::Leader;
        let is_peer = |id: NodeId| id != raft.id() && raft.membership().contains(id);
        Some(match input {
            Input::Tick => Self::Silence,
            Input::Receive { from, message } => return Self::to_message(*from, message, raft, state),
            Input::Read { kind: ReadKind::Linearizable | ReadKind::Lease, .. } => Self::Wake("a read"),
            Input::Propose(_) => Self::Wake("a proposal"),
            Input::ChangeMembership { .. } => Self::Wake("a membership change"),
            Input::TransferLeadership { .. } => Self::Wake("a leadership transfer"),
            Input::StepDown => Self::Wake("a request to step down"),
            Input::Campaign if !leads => Self::Wake("a request to campaign"),
            Input::ForgetLeader if !leads => Self::Wake("a request to forget its leader"),
            Input::Reachable { peer } if leads && is_peer(*peer) => Self::Wake("the return of a peer"),
            Input::Unreachable { peer } if leads => {
                let reachable = |slot: usize| {
                    let id = NodeId(slot as u64 + 1);
                    id == raft.id() || id != *peer && !state.is_lost(id)
                };
                if agree(raft.membership(), reachable) {
                    Self::Ignore("the loss of a minority")
                } else {
                    Self::Wake("the loss of its quorum")
                }
            }
            Input::Unreachable { peer } if raft.leader() == Some(*peer) => {
                Self::Wake("the loss of its leader")
            }
            Input::Unreachable { .. } => Self::Ignore("the loss of another follower"),
            _ => return None,
        })
    }

    fn to_message(from: NodeId, message: &Message, raft: &Raft, state: &SleepState) -> Option<Self> {
        let (leads, member) = (raft.role() == RoleKind::Leader, raft.membership().contains(from));
        let current = message.term == raft.term();
        Some(match message.body {
            Body::PreVote { .. } | Body::Vote { .. } if !member => {
                Self::Ignore("a vote request from a non-member")
            }
            Body::PreVote { .. } | Body::Vote { transfer: false, .. } => {
                Self::Refuse(raft.leader().filter(|leader| !leads && *leader != from))
            }
            Body::Vote { .. } => Self::Wake("a vote request"),
            _ if leads && member && state.is_lost(from) => Self::Wake("a message from an unreachable peer"),
            Body::ReadIndex { .. } if leads && member => Self::Wake("a ReadIndex request"),
            Body::HeartbeatReply { round, asleep: false }
                if leads && member && current && round >= state.answered(from) =>
            {
                Self::Wake("the reply of a peer that is awake")
            }
            Body::Heartbeat { quiesce: false, .. }
            | Body::Append { .. }
            | Body::Commit { .. }
            | Body::TimeoutNow
            | Body::InstallSnapshot { .. }
                if message.term >= raft.term() =>
            {
                Self::Wake("a message from a leader")
            }
            _ => return None,
        })
    }

    /// Checks the accepted step at `now` and its actions.
    pub(crate) fn check(self, raft: &Raft, actions: &[Action], now: Instant) -> Verdict {
        let n = raft.id();
        let woke = actions.iter().any(|action| matches!(action, Action::Event(Event::Awake)));
        let cause = match self {
            Self::Ignore(cause) => {
                ensure!(!woke, "quiescence", "node {n} is woken by {cause}");
                return Ok(());
            }
            Self::Silence => {
                let silent = !woke && sends(actions).next().is_none();
                ensure!(silent, "quiescence", "node {n} is asleep, but a tick makes it emit {actions:?}");
                return Ok(());
            }
            Self::Wake(cause) => cause,
            Self::Refuse(leader) => {
                check_refusal(n, leader, actions)?;
                "a vote request"
            }
        };
        ensure!(woke && !raft.is_asleep(), "quiescence", "node {n} is not woken by {cause}");
        for peer in raft.progress() {
            let told = sends(actions)
                .any(|(to, body)| to == peer.id && matches!(body, Body::Heartbeat { quiesce: false, .. }));
            ensure!(told, "quiescence", "leader {n} wakes without sending node {} a heartbeat", peer.id);
        }
        // Two election timeouts, and at most one more for a low priority.
        let latest = now.0 + 3 * raft.config().election_timeout.as_micros() as u64;
        ensure!(
            raft.role() == RoleKind::Leader || raft.deadline().is_some_and(|(at, _)| at.0 <= latest),
            "quiescence",
            "node {n} is woken by {cause}, but does not start its election timer"
        );
        Ok(())
    }
}

/// Checks the reaction to the vote request that wakes a node.
fn check_refusal(n: NodeId, leader: Option<NodeId>, actions: &[Action]) -> Verdict {
    let helps = actions.iter().any(|action| match action {
        Action::Write(write) => write.hard_state.is_some(),
        Action::Send { message, .. } => matches!(message.body, Body::PreVoteReply { granted: true, .. }),
        _ => false,
    });
    ensure!(!helps, "quiescence", "node {n} helps the candidate whose request wakes it");
    let told = |leader: NodeId| {
        sends(actions)
            .any(|(to, body)| to == leader && matches!(body, Body::HeartbeatReply { asleep: false, .. }))
    };
    ensure!(
        leader.is_none_or(told),
        "quiescence",
        "node {n} is woken by a candidate, but does not tell its leader"
    );
    Ok(())
}

fn sends(actions: &[Action]) -> impl Iterator<Item = (NodeId, &Body)> {
    actions.iter().filter_map(|action| match action {
        Action::Send { to, message } => Some((*to, &message.body)),
        _ => None,
    })
}
