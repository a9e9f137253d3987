//! Shadow state rebuilt from a core's events. Checks that the events report its true role, leader and
//! membership, that its election timer is in range, and that each rejection gives a true reason.

use std::time::Duration;

use quorate_core::{
    Action, ChangeError, Config, Event, Input, Instant, Membership, NodeId, Raft, Reason, Rejected, Resource,
    RoleKind, Term,
};

use crate::check::violation::{Verdict, ensure};

/// A core's state as its driver knows it from events.
#[derive(Debug)]
pub(crate) struct Shadow {
    role: (Term, RoleKind),
    leader: Option<NodeId>,
    membership: Membership,
    stopped: bool,
    /// When each peer last replied in the term that this node leads.
    answered: Vec<(NodeId, Instant)>,
    /// How often the clock went back.
    pub(crate) regressions: u64,
}

impl Shadow {
    pub(crate) fn new(raft: &Raft) -> Self {
        Self {
            role: (raft.term(), raft.role()),
            leader: None,
            membership: raft.membership().clone(),
            stopped: false,
            answered: Vec::new(),
            regressions: 0,
        }
    }

    /// Checks a step at `now` and its actions. `heard` is the sender, if the input was from a current leader.
    pub(crate) fn check(
        &mut self,
        raft: &Raft,
        config: &Config,
        actions: &[Action],
        now: Instant,
        heard: Option<NodeId>,
    ) -> Verdict {
        let n = raft.id();
        let before = self.role;
        let mut moved = false;
        for action in actions {
            match action {
                Action::Event(Event::Role { term, role }) => self.role = (*term, *role),
                Action::Event(Event::Leader { leader, .. }) => self.leader = *leader,
                Action::Event(Event::Membership { membership, .. }) => {
                    self.membership = (**membership).clone();
                    moved = true;
                }
                Action::Event(Event::Stopped) => self.stopped = true,
                Action::Write(_) => moved = true,
                _ => {}
            }
        }
        if self.stopped {
            return Ok(());
        }
        let role = (raft.term(), raft.role());
        ensure!(self.role == role, "contract", "node {n} is {role:?}, but its events say {:?}", self.role);
        ensure!(
            self.leader == raft.leader(),
            "contract",
            "node {n} follows {:?}, but its events say {:?}",
            raft.leader(),
            self.leader
        );
        ensure!(
            !moved || self.membership == *raft.membership(),
            "contract",
            "node {n} uses {:?}, but its events say {:?}",
            raft.membership(),
            self.membership
        );
        if role != before {
            self.answered.clear();
        }
        let leads =
            heard.is_some_and(|from| raft.role() == RoleKind::Follower && raft.leader() == Some(from));
        let asks = matches!(role.1, RoleKind::PreCandidate | RoleKind::Candidate) && role != before;
        if leads || asks {
            check_timer(raft, config, now, asks)?;
        }
        Ok(())
    }
}

impl Shadow {
    /// Records a peer's reply in the term that this node leads.
    pub(crate) fn answered(&mut self, from: NodeId, now: Instant) {
        self.answered.retain(|(id, _)| *id != from);
        self.answered.push((from, now));
    }

    /// Checks that the chosen transfer target `to` has the longest log among the responsive voters.
    pub(crate) fn check_choice(&self, raft: &Raft, config: &Config, to: NodeId, now: Instant) -> Verdict {
        let n = raft.id();
        let lately = |id: NodeId| {
            let at = self.answered.iter().find(|(other, _)| *other == id).map(|(_, at)| at.0);
            at.is_some_and(|at| u128::from(now.0 - at) < config.election_timeout.as_micros())
        };
        let voters = || raft.progress().filter(|peer| raft.membership().is_voter(peer.id));
        let chosen = voters().find(|peer| peer.id == to).map(|peer| peer.match_index);
        let better = voters().find(|peer| lately(peer.id) && Some(peer.match_index) > chosen);
        ensure!(
            better.is_none(),
            "transfer",
            "node {n} transfers leadership to node {to} at {chosen:?}, although another voter is ahead: \
             {better:?}"
        );
        Ok(())
    }
}

/// Checks the election deadline after a message from the leader or the start of a campaign. It must be one to
/// two election timeouts away, plus the `Config::priority` delay for a first attempt.
fn check_timer(raft: &Raft, config: &Config, now: Instant, asks: bool) -> Verdict {
    let Some((due, Reason::Election)) = raft.deadline() else { return Ok(()) };
    let micros = |duration: Duration| duration.as_micros() as u64;
    let election = micros(config.election_timeout);
    let patience = if asks { 0 } else { election * u64::from(u8::MAX - config.priority) / 255 };
    let wait = due.0.saturating_sub(now.0);
    ensure!(
        (election + patience..=2 * election + patience).contains(&wait),
        "liveness",
        "node {} would campaign after {wait} µs, which is out of range for an election timeout of {election} \
         µs and priority {}",
        raft.id(),
        config.priority
    );
    Ok(())
}

/// Returns the size of the entries in an input.
pub(crate) fn bytes_of(input: &Input) -> usize {
    match input {
        Input::Propose(proposal) => proposal.batch.bytes(),
        Input::Receive { message, .. } => match &message.body {
            quorate_core::Body::Append { entries, .. } => entries.iter().map(quorate_core::Run::bytes).sum(),
            _ => 0,
        },
        _ => 0,
    }
}

/// Checks a rejection's reason against the core's state, which a rejection leaves unchanged.
pub(crate) fn check_reason(raft: &Raft, config: &Config, rejected: &Rejected, bytes: usize) -> Verdict {
    let (members, status) = (raft.membership(), raft.status());
    let true_reason = match rejected {
        Rejected::NotLeader { leader } => raft.role() != RoleKind::Leader && *leader == raft.leader(),
        Rejected::WrongTerm { term } => *term == raft.term(),
        Rejected::NoLeader { term } => *term == raft.term() && raft.leader().is_none(),
        Rejected::Transferring { to } => status.transfer == Some(*to),
        Rejected::NotMember { from } => !members.contains(*from),
        Rejected::BadSnapshot { snapshot, from, applied } => {
            *applied == status.applied && !(*from..=*applied).contains(snapshot)
        }
        Rejected::TooBig { .. } => bytes > config.max_uncommitted_bytes,
        Rejected::Overloaded { what: Resource::UncommittedBytes, .. } => {
            status.uncommitted_bytes as usize + bytes > config.max_uncommitted_bytes
        }
        Rejected::Overloaded { what: Resource::UnpersistedBytes, .. } => {
            raft.unpersisted_bytes() > 0 && raft.unpersisted_bytes() + bytes > config.max_unpersisted_bytes
        }
        Rejected::Overloaded { what: Resource::Actions, .. } => false,
        Rejected::Change(error) => match error {
            ChangeError::IdUsed { id, next } => id < next && *next == members.next_id(),
            ChangeError::AlreadyMember(id) => members.contains(*id),
            ChangeError::NotMember(id) => !members.contains(*id),
            ChangeError::NotLearner(id) => !members.learners().contains(id),
            ChangeError::NotVoter(id) => !members.is_voter(*id),
            ChangeError::Joint => members.is_joint(),
            ChangeError::Pending { index } => *index > raft.commit() || members.is_joint(),
            ChangeError::Early { .. } => raft.term_at(raft.commit()) != Some(raft.term()),
            ChangeError::Nothing | ChangeError::Twice(_) | ChangeError::NoId(_) | ChangeError::NoVoters => {
                true
            }
        },
        _ => true,
    };
    ensure!(true_reason, "contract", "node {} rejects an input for a false reason: {rejected}", raft.id());
    Ok(())
}
