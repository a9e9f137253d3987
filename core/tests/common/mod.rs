//! A test cluster of cores, with a network and disks that the test controls.
#![allow(dead_code, unreachable_pub, reason = "each test file uses its own part")]

pub mod messages;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use quorate_core::{
    Action, Apply, Body, ChangeOp, Config, Event, Few, HardState, Incarnation, Index, Input, Instant, Load,
    Loaded, LogId, Membership, MembershipChange, Message, NodeId, Outcome, Proposal, Raft, Rebase, Receipt,
    Recovered, Rejected, RoleKind, Run, SendSnapshot, Snapshot, Term, TermStart, Token, Write,
};

/// A disk: what is durable, and what was issued.
#[derive(Debug, Default, Clone)]
pub struct Disk {
    pub hard_state: HardState,
    pub log: Vec<Run>,
    /// Where the log begins, and the membership there.
    pub base: Option<Snapshot>,
    /// The newest snapshot; its bytes are the commands applied up to there.
    pub snapshot: Option<Snapshot>,
    pub state: Vec<Vec<u8>>,
    pub incarnation: u64,
}

impl Disk {
    pub fn apply(&mut self, write: &Write) {
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        match write.rebase.as_deref() {
            Some(Rebase::Compact(base)) => {
                let first = base.last.index.next();
                self.log = self.log.iter().filter_map(|run| run.starting_at(first)).collect();
                self.base = Some(base.clone());
            }
            Some(Rebase::Install(snapshot)) => {
                self.log.clear();
                self.base = Some(snapshot.clone());
                self.snapshot = Some(snapshot.clone());
            }
            None => {}
        }
        if let Some(from) = write.truncate {
            self.log = self.log.iter().filter_map(|run| run.ending_before(from)).collect();
        }
        self.log.extend(write.entries.iter().cloned());
    }

    pub fn last(&self) -> LogId {
        self.log.last().map_or(self.base_id(), Run::last_id)
    }

    pub fn base_id(&self) -> LogId {
        self.base.as_ref().map_or(LogId::ZERO, |base| base.last)
    }

    pub fn recover(&mut self, membership: Membership) -> Recovered {
        self.incarnation += 1;
        let mut recovered = Recovered::fresh(Incarnation(self.incarnation), membership);
        recovered.hard_state = self.hard_state;
        recovered.snapshot = self.snapshot.clone();
        if let Some(base) = &self.base {
            recovered.base = base.last;
            recovered.base_membership = base.membership.clone();
        }
        // The state machine is restored from the newest snapshot.
        recovered.applied = self.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.last.index);
        recovered.last = self.last().index;
        for run in &self.log {
            if recovered.terms.last().is_none_or(|start| start.term != run.term()) {
                recovered.terms.push(TermStart { first: run.first(), term: run.term() });
            }
            recovered.memberships.extend(run.memberships());
        }
        recovered
    }

    pub fn load(&self, load: &Load) -> Loaded {
        if load.first <= self.base_id().index {
            return Loaded::Compacted;
        }
        let mut left = load.max_bytes;
        let mut entries = Few::new();
        for run in &self.log {
            let Some(part) = run.starting_at(load.first).filter(|part| part.first() <= load.last) else {
                continue;
            };
            if run.last() < load.first {
                continue;
            }
            let Some(part) = part.ending_before(load.last.next()) else {
                continue;
            };
            if !entries.is_empty() && part.bytes() > left {
                break;
            }
            let fits = part.within(left);
            left = left.saturating_sub(fits.bytes());
            let cut = fits.count() < part.count();
            entries.push(fits);
            if cut {
                break;
            }
        }
        Loaded::Entries(entries)
    }
}

#[derive(Debug)]
pub struct Node {
    pub raft: Raft,
    pub disk: Disk,
    /// Writes that were issued and are not durable yet.
    pub pending: VecDeque<Write>,
    /// Indexes that a stuck state machine has not reported as applied.
    pub unreported: VecDeque<Index>,
    /// Commands applied, in order.
    pub applied: Vec<Vec<u8>>,
    pub done: Vec<Token>,
    pub outcomes: Vec<(Token, Outcome)>,
    pub events: Vec<Event>,
    /// Snapshots that it was asked to send, and that are not on their way yet.
    pub sending: Vec<SendSnapshot>,
    /// The state that came with a snapshot, until it is adopted.
    staged: Vec<Vec<u8>>,
}

/// A leader is heard ten times in an election timeout, not five: so the tests count.
pub fn config(id: u64) -> Config {
    Config { heartbeat_interval: Duration::from_millis(100), ..Config::new(NodeId(id)) }
}

/// A message with its sender and recipient.
pub type Envelope = (NodeId, NodeId, Message);

/// Follows what the nodes of a cluster do.
pub trait Observer {
    /// Sees a message that was sent, and returns it if it is to go on the wire.
    fn send(&mut self, envelope: Envelope) -> Option<Envelope> {
        Some(envelope)
    }

    /// Sees an action before it is carried out.
    fn act(&mut self, _id: u64, _action: &Action) {}

    /// Sees a node refuse the entries that it asked for.
    fn refused_load(&mut self, _id: u64, _why: Rejected) {}

    /// Sees a node that has no more actions.
    fn settled(&mut self, _id: u64, _raft: &Raft) {}
}

impl Observer for () {}

/// A few nodes; messages lie in `wire` until they are delivered.
#[derive(Debug)]
pub struct Cluster<O = ()> {
    pub observer: O,
    pub now: Instant,
    pub nodes: BTreeMap<u64, Node>,
    pub wire: VecDeque<Envelope>,
    /// Writes become durable at once, unless a node is in here.
    pub slow_disks: Vec<u64>,
    /// State machines that are handed entries and never say that they are done.
    pub stuck_machines: Vec<u64>,
    /// Snapshots arrive at once, unless this is set.
    pub hold_snapshots: bool,
    pub configure: fn(&mut Config),
    membership: Membership,
}

impl Cluster {
    pub fn new(size: u64) -> Self {
        Self::with(size, |_| {})
    }

    pub fn with(size: u64, configure: fn(&mut Config)) -> Self {
        let membership = Membership::of_voters((1..=size).map(NodeId));
        let mut cluster = Self { configure, membership, ..Self::empty(()) };
        for id in 1..=size {
            cluster.start(id, Disk::default());
        }
        cluster
    }
}

impl<O: Observer> Cluster<O> {
    pub fn empty(observer: O) -> Self {
        Self {
            observer,
            now: Instant(0),
            nodes: BTreeMap::new(),
            wire: VecDeque::new(),
            slow_disks: Vec::new(),
            stuck_machines: Vec::new(),
            hold_snapshots: false,
            configure: |_| {},
            membership: Membership::of_voters([]),
        }
    }

    /// Starts a node from what is on a disk.
    pub fn start(&mut self, id: u64, disk: Disk) {
        self.start_as(id, disk, self.membership.clone());
    }

    /// Starts a node that takes this for the membership, until its log says otherwise.
    pub fn start_as(&mut self, id: u64, mut disk: Disk, membership: Membership) {
        let mut config = config(id);
        (self.configure)(&mut config);
        let recovered = disk.recover(membership);
        let raft = Raft::new(config, recovered, self.now).unwrap();
        self.nodes.insert(id, Node::new(raft, disk));
    }

    /// Crashes a node, which loses what isn't durable, and starts it again.
    pub fn restart(&mut self, id: u64) {
        let node = self.nodes.remove(&id).unwrap();
        self.start(id, node.disk);
    }

    pub fn raft(&self, id: u64) -> &Raft {
        &self.nodes[&id].raft
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    /// One input, and all that follows from it on this node.
    pub fn step(&mut self, id: u64, input: Input) -> Result<(), Rejected> {
        let now = self.now;
        let result = self.node(id).raft.step(now, input);
        self.settle(id);
        result
    }

    pub fn receive(&mut self, from: u64, to: u64, term: u64, body: Body) -> Result<(), Rejected> {
        let message = Message { term: Term(term), body };
        self.step(to, Input::Receive { from: NodeId(from), message })
    }

    pub fn propose(&mut self, id: u64, token: u64, command: &[u8]) -> Result<(), Rejected> {
        self.step(id, Input::Propose(Proposal::one(Token(token), command)))
    }

    /// Does what a node wants done; its disk may be slow.
    pub fn settle(&mut self, id: u64) {
        let now = self.now;
        for _ in 0..1_000_000 {
            let node = self.nodes.get_mut(&id).unwrap();
            if let Some(action) = node.raft.poll() {
                self.act(id, action);
            } else if !self.slow_disks.contains(&id)
                && let Some(receipt) = node.persist(1)
            {
                node.raft.step(now, Input::Persisted(receipt)).unwrap();
            } else {
                return self.observer.settled(id, &node.raft);
            }
        }
        panic!("node {id} never runs out of actions");
    }

    fn act(&mut self, id: u64, action: Action) {
        self.observer.act(id, &action);
        let node = self.nodes.get_mut(&id).unwrap();
        match action {
            Action::Send { to, message } => self.send((NodeId(id), to, message)),
            Action::Write(write) => node.pending.push_back(write),
            Action::Apply(apply) => {
                node.apply(&apply);
                self.report_applied(id, apply.last());
            }
            Action::Restore(snapshot) => {
                node.applied = node.disk.state.clone();
                self.report_applied(id, snapshot.last.index);
            }
            Action::SendSnapshot(send) => {
                node.sending.push(send);
                if !self.hold_snapshots {
                    self.send_snapshots(id, true);
                }
            }
            Action::Load(load) => {
                let result = node.disk.load(&load);
                if let Err(why) = node.raft.step(self.now, Input::Loaded { id: load.id, result }) {
                    self.observer.refused_load(id, why);
                }
            }
            Action::Resolve { tokens, outcome } => {
                node.outcomes.extend(tokens.iter().map(|token| (token, outcome)));
            }
            Action::Event(event) => node.events.push(event),
        }
    }

    fn send(&mut self, envelope: Envelope) {
        self.wire.extend(self.observer.send(envelope));
    }

    fn report_applied(&mut self, id: u64, up_to: Index) {
        let node = self.nodes.get_mut(&id).unwrap();
        if self.stuck_machines.contains(&id) {
            node.unreported.push_back(up_to);
        } else {
            node.raft.step(self.now, Input::Applied { up_to }).unwrap();
        }
    }

    /// Ends the oldest snapshot transfer of a node, and returns the input that tells the node so.
    pub fn end_transfer(&mut self, id: u64, arrived: bool) -> Input {
        let node = self.node(id);
        let (send, state) = (node.sending.remove(0), node.disk.state.clone());
        if arrived && let Some(peer) = self.nodes.get_mut(&send.to.0) {
            peer.staged = state;
            self.send((NodeId(id), send.to, send.message));
        }
        Input::SnapshotSent { id: send.id, arrived }
    }

    /// What a node was asked to send arrives, bytes first, or gets lost.
    pub fn send_snapshots(&mut self, id: u64, arrived: bool) {
        while !self.node(id).sending.is_empty() {
            let (now, sent) = (self.now, self.end_transfer(id, arrived));
            let _stale = self.node(id).raft.step(now, sent);
        }
    }

    /// A node takes a snapshot of all that it has applied, and keeps that many entries.
    pub fn compact(&mut self, id: u64, keep: u64) {
        let snapshot = self.node(id).take_snapshot();
        self.step(id, Input::Compact { snapshot, keep }).unwrap();
    }

    pub fn change(&mut self, id: u64, token: u64, change: MembershipChange) -> Result<(), Rejected> {
        self.step(id, Input::ChangeMembership { token: Token(token), change })
    }

    /// The oldest write of a slow disk becomes durable.
    pub fn persist_one(&mut self, id: u64) -> bool {
        let Some(receipt) = self.node(id).persist(1) else {
            return false;
        };
        self.step(id, Input::Persisted(receipt)).unwrap();
        true
    }

    pub fn persist_all(&mut self, id: u64) {
        while self.persist_one(id) {}
    }

    /// Delivers what lies on the wire, and what follows from it, but for what `lose` is true of.
    pub fn deliver_unless(&mut self, lose: impl Fn(NodeId, NodeId, &Message) -> bool) {
        for _ in 0..100_000 {
            let Some((from, to, message)) = self.wire.pop_front() else {
                return;
            };
            if !lose(from, to, &message) && self.nodes.contains_key(&to.0) {
                let _refused = self.step(to.0, Input::Receive { from, message });
            }
        }
        panic!("the cluster never comes to rest");
    }

    pub fn deliver(&mut self) {
        self.deliver_unless(|_, _, _| false);
    }

    /// Time passes for one node until its next deadline.
    pub fn fire(&mut self, id: u64) {
        if let Some((at, _)) = self.raft(id).deadline() {
            self.now = self.now.max(at);
            self.step(id, Input::Tick).unwrap();
        }
    }

    /// Makes `id` the leader: it alone feels time pass.
    pub fn elect(&mut self, id: u64) {
        self.now = self.now.plus(3_600_000_000);
        for _ in 0..20 {
            if self.raft(id).role() == RoleKind::Leader {
                return;
            }
            self.fire(id);
            self.deliver();
        }
        panic!("node {id} could not be elected: {:?}", self.raft(id).status());
    }

    /// Time passes for everyone, from deadline to deadline, for `us`.
    pub fn run(&mut self, us: u64) {
        self.run_unless(us, |_, _, _| false);
    }

    pub fn run_unless(&mut self, us: u64, lose: impl Fn(NodeId, NodeId, &Message) -> bool) {
        self.pass(
            us,
            |cluster| cluster.deliver_unless(&lose),
            |cluster, id| cluster.step(id, Input::Tick).unwrap(),
        );
    }

    /// Moves from deadline to deadline. Calls `tick` for each node that is due, and `between` around the deadlines.
    pub fn pass(&mut self, us: u64, between: impl Fn(&mut Self), tick: impl Fn(&mut Self, u64)) {
        let end = self.now.plus(us);
        for _ in 0..1_000_000 {
            between(self);
            let next = self.nodes.values().filter_map(|node| node.raft.deadline()).map(|(at, _)| at).min();
            let Some(next) = next.filter(|next| *next <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(next);
            for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                if self.raft(id).deadline().is_some_and(|(at, _)| at <= self.now) {
                    tick(self, id);
                }
            }
        }
        panic!("time does not advance");
    }

    pub fn leader(&self) -> Option<u64> {
        let leaders = self.nodes.iter().filter(|(_, node)| node.raft.role() == RoleKind::Leader);
        leaders.max_by_key(|(_, node)| node.raft.term()).map(|(id, _)| *id)
    }
}

impl Node {
    pub fn new(raft: Raft, disk: Disk) -> Self {
        Self {
            raft,
            applied: disk.state.clone(),
            disk,
            pending: VecDeque::new(),
            unreported: VecDeque::new(),
            done: Vec::new(),
            outcomes: Vec::new(),
            events: Vec::new(),
            sending: Vec::new(),
            staged: Vec::new(),
        }
    }

    /// Makes up to `count` of the oldest pending writes durable, as one commit.
    pub fn persist(&mut self, count: usize) -> Option<Receipt> {
        let receipts = self.pending.drain(..count.min(self.pending.len())).map(|write| {
            self.disk.apply(&write);
            if let Some(Rebase::Install(_)) = write.rebase.as_deref() {
                self.disk.state.clone_from(&self.staged);
            }
            write.into_receipt()
        });
        receipts.reduce(|before, next| before.merge(next).unwrap())
    }

    /// Stores a snapshot of all that is applied, and returns its index.
    pub fn take_snapshot(&mut self) -> Index {
        let applied = self.raft.status().applied;
        let logged = self.disk.log.iter().flat_map(Run::memberships).filter(|(at, _)| *at <= applied).last();
        let membership = match (logged, &self.disk.base) {
            (Some((_, membership)), _) => membership,
            (None, Some(base)) => base.membership.clone(),
            (None, None) => self.raft.membership().clone(),
        };
        let last = LogId::new(self.raft.term_at(applied).unwrap(), applied);
        self.disk.state.clone_from(&self.applied);
        self.disk.snapshot = Some(Snapshot { last, membership });
        applied
    }

    fn apply(&mut self, apply: &Apply) {
        for entry in apply.entries.iter().flat_map(Run::entries) {
            if entry.kind == quorate_core::EntryKind::Command {
                self.applied.push(entry.payload.to_vec());
            }
        }
        self.done.extend(apply.done.iter().flat_map(|done| done.tokens.iter()));
    }
}

/// The index `n`.
pub const fn i(n: u64) -> Index {
    Index(n)
}

/// The entry `index` of `term`.
pub const fn id(term: u64, index: u64) -> LogId {
    LogId::new(Term(term), Index(index))
}

/// A run of one-byte commands.
pub fn run(term: u64, first: u64, count: u64) -> Run {
    let commands: Vec<Vec<u8>> = (0..count).map(|n| vec![(first + n) as u8]).collect();
    Run::commands(Term(term), Index(first), &commands).unwrap()
}

/// A RequestVote of a candidate that has nothing committed.
pub const fn vote(last: LogId) -> Body {
    Body::Vote { last, commit: LogId::ZERO, transfer: false }
}

/// The answer to one, from a node that has nothing committed.
pub const fn voted(granted: bool) -> Body {
    Body::VoteReply { granted, commit: LogId::ZERO }
}

pub fn ids(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

pub fn voters(ids: &[u64]) -> Membership {
    Membership::of_voters(ids.iter().copied().map(NodeId))
}

pub fn change(ops: &[ChangeOp]) -> MembershipChange {
    MembershipChange::new(ops.to_vec())
}

/// The outcome of a request on node `id`, which must be resolved at most once.
pub fn outcome(cluster: &mut Cluster, id: u64, token: u64) -> Option<Outcome> {
    let mut outcomes = cluster.node(id).outcomes.iter().filter(|(of, _)| of.0 == token);
    let first = outcomes.next().map(|(_, outcome)| *outcome);
    assert_eq!(outcomes.next(), None, "{token} was already resolved as {first:?}");
    first
}

/// Node 1 leads, and no message is in flight.
pub fn led(size: u64) -> Cluster {
    led_with(size, |_| {})
}

pub fn led_with(size: u64, configure: fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::with(size, configure);
    cluster.elect(1);
    cluster
}

/// Node 1 follows node 2 in term 2. It has five entries of that term, committed up to `commit`.
pub fn follower(commit: u64) -> Cluster {
    let mut cluster = Cluster::new(3);
    let append = Body::Append { prev: LogId::ZERO, commit: i(commit), entries: Few::one(run(2, 1, 5)) };
    cluster.receive(2, 1, 2, append).unwrap();
    cluster.wire.clear();
    cluster
}

/// Node 1 leads three nodes, which have all applied one command.
pub fn leader() -> Cluster {
    let mut cluster = led(3);
    cluster.propose(1, 1, b"x").unwrap();
    cluster.deliver();
    cluster
}
