//! Quiescence: a leader sleeps only with its reachable peers' consent and a follower only with the whole log.
//! No lease depends on sleeping nodes, and a woken leader has time to reach its quorum. `wake.rs` checks what
//! wakes a node.

use quorate_core::{Action, Body, Config, Event, Input, Instant, NodeId, Raft, ReadKind, Reason, RoleKind};

use crate::{
    check::{
        ghost::agree,
        violation::{Broken, Verdict, ensure},
    },
    cluster::Cluster,
    report::stats::{Count, Counts},
};

/// The part of an input that matters to quiescence.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SleepInput {
    /// A heartbeat reply, which says whether the peer sleeps.
    Answer {
        from: NodeId,
        term: u64,
        round: u64,
        asleep: bool,
    },
    /// A heartbeat from a leader.
    Beat {
        from: NodeId,
        term: u64,
        round: u64,
        /// The leader's last index, if it asks the follower to sleep.
        sleep_at: Option<u64>,
    },
    /// A linearizable or lease read.
    Read,
    /// A peer became unreachable.
    Lost(NodeId),
    /// A peer became reachable.
    Back(NodeId),
    StepDown,
    Tick,
    /// Any other input, with the counters to bump if it wakes a leader or a follower.
    Cause(Option<Count>, Option<Count>),
}

impl SleepInput {
    pub(crate) const fn of(input: &Input) -> Self {
        match input {
            Input::Receive { from, message } => match &message.body {
                Body::HeartbeatReply { round, asleep } => {
                    Self::Answer { from: *from, term: message.term.0, round: *round, asleep: *asleep }
                }
                Body::Heartbeat { commit, round, quiesce } => {
                    let sleep_at = if *quiesce { Some(commit.0) } else { None };
                    Self::Beat { from: *from, term: message.term.0, round: *round, sleep_at }
                }
                Body::PreVote { .. } | Body::Vote { .. } => {
                    Self::Cause(Some(Count::WokenByMembers), Some(Count::WokenByVotes))
                }
                Body::ReadIndex { .. } => Self::Cause(Some(Count::WokenByMembers), None),
                _ => Self::Cause(None, Some(Count::WokenByLeaders)),
            },
            Input::Unreachable { peer } => Self::Lost(*peer),
            Input::Reachable { peer } => Self::Back(*peer),
            Input::StepDown => Self::StepDown,
            Input::Tick => Self::Tick,
            Input::Propose(_) => Self::Cause(Some(Count::WokenByProposals), None),
            Input::Read { kind: ReadKind::Linearizable | ReadKind::Lease, .. } => Self::Read,
            Input::ChangeMembership { .. } | Input::TransferLeadership { .. } => {
                Self::Cause(Some(Count::WokenByChanges), None)
            }
            Input::Campaign | Input::ForgetLeader => Self::Cause(None, Some(Count::WokenByWishes)),
            Input::Read { kind: ReadKind::AtLeast(_), .. }
            | Input::CancelRead { .. }
            | Input::AbortTransfer
            | Input::Compact { .. }
            | Input::SnapshotSent { .. }
            | Input::Persisted(_)
            | Input::Loaded { .. }
            | Input::Applied { .. }
            | Input::StorageFailed => Self::Cause(None, None),
        }
    }

    /// Returns the counter for waking a leader or follower with this input.
    const fn count(self, leader: bool) -> Option<Count> {
        match (self, leader) {
            (Self::Cause(cause, _), true) | (Self::Cause(_, cause), false) => cause,
            (Self::Answer { .. }, true) => Some(Count::WokenByMembers),
            (Self::Read, true) => Some(Count::WokenByReads),
            (Self::Read, false) => Some(Count::WokenByWishes),
            (Self::Back(_), true) => Some(Count::WokenByReturns),
            (Self::Lost(_), true) => Some(Count::WokenWithoutQuorum),
            (Self::Lost(_), false) => Some(Count::WokenByLosses),
            (Self::Beat { .. }, false) => Some(Count::WokenByLeaders),
            (Self::StepDown | Self::Tick, _)
            | (Self::Beat { .. }, true)
            | (Self::Answer { .. } | Self::Back(_), false) => None,
        }
    }
}

/// What a leader has been told about one peer.
#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    lost: bool,
    /// The newest heartbeat round that the peer answered.
    answered: u64,
    /// Whether that answer said that the peer sleeps.
    asleep: bool,
}

/// A process's quiescence state, reconstructed from its inputs and actions.
#[derive(Debug)]
pub(crate) struct SleepState {
    asleep: bool,
    /// The first of the latest consecutive heartbeat rounds that requested quiescence.
    asks_since: Option<u64>,
    peers: Vec<(NodeId, Peer)>,
    /// The term and round of the latest heartbeat received.
    heard: (u64, u64),
    /// When the node last woke as leader.
    woke: Option<Instant>,
    /// When the node last accepted a read or appended entries.
    worked: Instant,
    began: Instant,
}

impl SleepState {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            asleep: false,
            asks_since: None,
            peers: Vec::new(),
            heard: (0, 0),
            woke: None,
            worked: now,
            began: now,
        }
    }

    /// Returns whether the member `id` was reported unreachable and has not returned.
    pub(super) fn is_lost(&self, id: NodeId) -> bool {
        self.peers.iter().any(|(other, peer)| *other == id && peer.lost)
    }

    /// Returns the newest heartbeat round that `id` has answered.
    pub(super) fn answered(&self, id: NodeId) -> u64 {
        self.peers.iter().find(|(other, _)| *other == id).map_or(0, |(_, peer)| peer.answered)
    }

    fn peer(&mut self, id: NodeId) -> &mut Peer {
        let at = self.peers.iter().position(|(other, _)| *other == id).unwrap_or_else(|| {
            self.peers.push((id, Peer::default()));
            self.peers.len() - 1
        });
        &mut self.peers[at].1
    }

    /// Checks an accepted step at `now` and its actions.
    pub(crate) fn check(
        &mut self,
        raft: &Raft,
        config: &Config,
        input: SleepInput,
        actions: &[Action],
        now: Instant,
        counts: &mut Counts,
    ) -> Verdict {
        let n = raft.id();
        let election = config.election_timeout.as_micros() as u64;
        match input {
            SleepInput::Answer { from, term, round, asleep }
                if term == raft.term().0 && raft.role() == RoleKind::Leader =>
            {
                let peer = self.peer(from);
                peer.lost = false;
                if round >= peer.answered {
                    (peer.answered, peer.asleep) = (round, asleep);
                }
            }
            SleepInput::Lost(id) => {
                self.peer(id).lost = id != n;
                // A node remembers only the loss of members.
                self.peers.iter_mut().for_each(|(id, peer)| peer.lost &= raft.membership().contains(*id));
            }
            SleepInput::Read => self.worked = now,
            SleepInput::Back(id) => self.peer(id).lost = false,
            SleepInput::StepDown => {
                counts.bump(Count::StepDowns);
                // A pending transfer can outlive the leadership, and its deadline may come first.
                let due = raft.deadline().filter(|(_, reason)| *reason == Reason::Election);
                let due = due.map_or(2 * election, |(at, _)| at.0.saturating_sub(now.0));
                ensure!(
                    raft.role() == RoleKind::Follower && raft.leader().is_none(),
                    "contract",
                    "node {n} was asked to step down, but is a {:?} with leader {:?}",
                    raft.role(),
                    raft.leader()
                );
                ensure!(
                    (2 * election..=3 * election).contains(&due),
                    "liveness",
                    "node {n} stepped down with an election deadline {due} µs away, outside two to three \
                     election timeouts"
                );
            }
            SleepInput::Tick => {
                let leads_still = raft.role() == RoleKind::Leader;
                let early = self.woke.is_some_and(|woke| now.0 - woke.0 < election);
                ensure!(
                    leads_still || !early,
                    "liveness",
                    "node {n} woke at {:?} and steps down before its peers could have answered",
                    self.woke
                );
            }
            SleepInput::Answer { .. } | SleepInput::Beat { .. } | SleepInput::Cause(..) => {}
        }
        for action in actions {
            match action {
                Action::Event(Event::Role { .. }) => {
                    self.peers.iter_mut().for_each(|(_, peer)| (peer.answered, peer.asleep) = (0, false));
                    self.asks_since = None;
                    self.woke = None;
                }
                Action::Event(Event::Stopped) => self.asleep = false,
                Action::Event(Event::Asleep) => {
                    self.asleep = true;
                    self.check_asleep(raft, counts)?;
                    if raft.role() != RoleKind::Leader {
                        self.check_asked_to_sleep(raft, input)?;
                    }
                }
                Action::Event(Event::Awake) => {
                    self.asleep = false;
                    let leads = raft.role() == RoleKind::Leader;
                    self.woke = leads.then_some(now);
                    if let Some(count) = input.count(leads) {
                        counts.bump(count);
                    }
                }
                Action::Write(write) if !write.entries.is_empty() => self.worked = now,
                Action::Send { message, .. } => match message.body {
                    Body::Heartbeat { round, quiesce, .. } => {
                        self.asks_since = quiesce.then_some(self.asks_since.unwrap_or(round));
                        let idle = now.0 - self.worked.0;
                        ensure!(
                            !quiesce || u128::from(idle) >= config.quiesce_after.as_micros(),
                            "quiescence",
                            "leader {n} asks its followers to sleep after only {idle} µs without work"
                        );
                    }
                    Body::HeartbeatReply { asleep, .. } => ensure!(
                        !asleep || raft.is_asleep(),
                        "quiescence",
                        "node {n} tells its leader that it sleeps, but is awake"
                    ),
                    _ => {}
                },
                _ => {}
            }
        }
        if let SleepInput::Beat { term, round, .. } = input {
            self.heard = self.heard.max((term, round));
        }
        ensure!(
            self.asleep == raft.is_asleep(),
            "contract",
            "node {n} {}, but its events say otherwise",
            if raft.is_asleep() { "sleeps" } else { "wakes" }
        );
        ensure!(
            !raft.is_asleep() || raft.deadline().is_none(),
            "contract",
            "node {n} is quiesced but has the deadline {:?}",
            raft.deadline()
        );
        Ok(())
    }

    /// Checks the input on which a follower falls asleep.
    fn check_asked_to_sleep(&self, raft: &Raft, input: SleepInput) -> Verdict {
        let (n, last) = (raft.id(), raft.last().index.0);
        let SleepInput::Beat { from, term, round, sleep_at: Some(sleep_at) } = input else {
            return Err(Broken("quiescence", format!("node {n} quiesces unasked, on {input:?}")));
        };
        ensure!(
            sleep_at == last,
            "quiescence",
            "node {n} quiesces with a log up to {last}, but the leader's ends at {sleep_at}"
        );
        ensure!(
            (term, round) > self.heard,
            "quiescence",
            "node {n} quiesces on round {round} although it has already received {:?}",
            self.heard
        );
        ensure!(
            !self.is_lost(from),
            "quiescence",
            "node {n} quiesces although its leader, node {from}, is reported unreachable"
        );
        Ok(())
    }

    fn check_asleep(&mut self, raft: &Raft, counts: &mut Counts) -> Verdict {
        let (n, last) = (raft.id(), raft.last());
        ensure!(
            last.term == raft.term() && raft.commit() == last.index && raft.durable() == last.index,
            "quiescence",
            "node {n} quiesces at {last}, committed {}, durable {}",
            raft.commit(),
            raft.durable()
        );
        if raft.role() != RoleKind::Leader {
            counts.bump(Count::FollowersAsleep);
            return Ok(());
        }
        counts.bump(Count::LeadersAsleep);
        let asked = self.asks_since;
        let sleeps = |peer: &Peer| peer.asleep && asked.is_some_and(|since| peer.answered >= since);
        let peers: Vec<NodeId> = raft.progress().map(|peer| peer.id).collect();
        for id in peers {
            let peer = *self.peer(id);
            ensure!(
                asked.is_some() && (peer.lost || sleeps(&peer)),
                "quiescence",
                "leader {n} quiesces without consent from node {id} (requested since round {asked:?}): \
                 {peer:?}"
            );
        }
        let has_leave = |slot: usize| {
            let id = NodeId(slot as u64 + 1);
            id == n || self.peers.iter().any(|(other, peer)| *other == id && sleeps(peer))
        };
        ensure!(
            agree(raft.membership(), has_leave),
            "quiescence",
            "leader {n} quiesces without a quiesced quorum"
        );
        Ok(())
    }
}

impl Cluster {
    /// Checks that, while a leader holds a lease, enough nodes are awake to prevent another election.
    pub(crate) fn check_lease(&self, slot: usize) -> Verdict {
        let config = &self.setup.config;
        if !config.lease_reads || config.quiesce_after.is_zero() {
            return Ok(());
        }
        let leader = self.nodes[slot].raft().and_then(Raft::leader).map(|id| id.0 as usize - 1);
        let Some((leader, raft)) = leader.and_then(|at| Some((at, self.nodes.get(at)?.raft()?))) else {
            return Ok(());
        };
        let election = config.election_timeout.as_micros() as u64;
        let helps = |other: usize| {
            let Some(process) = self.nodes.get(other).and_then(|node| node.process.as_ref()) else {
                return false;
            };
            // A node that has just started withholds its vote in any case.
            let settled = self.nodes[other].seen.0 - process.sleep_state.began.0 >= election;
            let follows = process.raft.term() == raft.term() && process.raft.leader() == raft.leader();
            process.raft.is_asleep() && follows && settled
        };
        if raft.role() != RoleKind::Leader || agree(raft.membership(), |other| !helps(other)) {
            return Ok(());
        }
        let until = raft.status().lease_until;
        ensure!(
            until.is_none_or(|until| until <= self.nodes[leader].seen),
            "R2",
            "node {} has a lease until {until:?}, but enough followers are quiesced to elect another leader",
            leader + 1
        );
        Ok(())
    }
}
