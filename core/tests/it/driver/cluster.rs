//! A cluster of drivers in virtual time. Packets are encoded, and every packet and job takes a while.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Buf, Bytes};
use quorate_core::{
    Config, Entry, Event, Frozen, Instant, Membership, NodeId, Outcome, Rejected, RoleKind, Sink, Source,
    StateError, StateMachine, Store, Token,
    driver::{Action, Applier, ApplyJob, Driver, Error, Input, Options, Packet, SnapshotJob, StoreJob},
};
use quorate_storage_memory::MemoryStore;

pub(super) const MS: u64 = 1_000;
pub(super) const SECOND: u64 = 1_000_000;

/// The numbers that were proposed, in order. The reply is their count.
#[derive(Clone, Default, Debug)]
pub(super) struct List(pub(super) Vec<u64>);

impl StateMachine for List {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.0.push(entry.payload.clone().get_u64_le());
        Bytes::copy_from_slice(&(self.0.len() as u64).to_le_bytes())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(self.clone()))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        self.0.clear();
        let mut number = [0; 8];
        while state.read(&mut number)? == number.len() {
            self.0.push(u64::from_le_bytes(number));
        }
        Ok(())
    }
}

impl Frozen for List {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        self.0.iter().try_for_each(|number| out.put(&number.to_le_bytes()))
    }
}

/// SplitMix64.
pub(super) struct Rng(pub(super) u64);

impl Rng {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

/// How a request has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Answer {
    /// The command's position in the list, from 1.
    Applied(u64),
    Read(Vec<u64>),
    Other(Outcome),
}

/// The threads of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Lane {
    Store,
    Apply,
    Snapshot,
}

enum Job {
    Store(StoreJob),
    Apply(ApplyJob),
    Snapshot(SnapshotJob),
}

pub(super) struct Process {
    pub(super) driver: Driver,
    pub(super) applier: Applier<List>,
    /// The jobs of each lane, with the earliest time at which they end.
    jobs: BTreeMap<Lane, VecDeque<(u64, Job)>>,
}

pub(super) struct Node {
    pub(super) store: MemoryStore,
    pub(super) process: Option<Process>,
    pub(super) stopped: Option<Error>,
    pub(super) warnings: Vec<String>,
    pub(super) events: Vec<Event>,
}

enum Delivery {
    Packet { from: u64, bytes: Vec<u8> },
    Input(Input),
}

pub(super) struct Cluster {
    pub(super) now: u64,
    pub(super) nodes: BTreeMap<u64, Node>,
    pub(super) rng: Rng,
    pub(super) tune: fn(&mut Options),
    /// The percentage of packets that are lost. As many are duplicated.
    pub(super) loss: u64,
    /// Packets and jobs take 100 µs and up to this much more.
    pub(super) jitter: u64,
    /// Whether the network reports connections that are lost or refused.
    pub(super) reports_losses: bool,
    /// These nodes neither send nor receive.
    pub(super) isolated: BTreeSet<u64>,
    pub(super) stalled: BTreeSet<(u64, Lane)>,
    /// A packet for the first node reaches the second.
    pub(super) misrouted: Option<(u64, u64)>,
    pub(super) answers: BTreeMap<Token, Answer>,
    /// Every packet that was sent, with its sender and its recipient.
    pub(super) sent: Vec<(u64, u64, Packet)>,
    in_flight: BTreeMap<(u64, u64), (u64, Delivery)>,
    /// Numbers the deliveries and the requests.
    counter: u64,
}

pub(super) fn store_of(voters: &[u64]) -> MemoryStore {
    MemoryStore::new(Membership::of_voters(voters.iter().copied().map(NodeId)))
}

pub(super) fn options(id: u64, run: u64) -> Options {
    Options::new("test", Config::new(NodeId(id)), run)
}

impl Cluster {
    /// Creates the stores of nodes 1 to `size`, and starts none.
    pub(super) fn stopped(size: u64, seed: u64) -> Self {
        let mut cluster = Self {
            now: 0,
            nodes: BTreeMap::new(),
            rng: Rng(seed),
            tune: |_| {},
            loss: 0,
            jitter: 0,
            reports_losses: true,
            isolated: BTreeSet::new(),
            stalled: BTreeSet::new(),
            misrouted: None,
            answers: BTreeMap::new(),
            sent: Vec::new(),
            in_flight: BTreeMap::new(),
            counter: 0,
        };
        let voters: Vec<_> = (1..=size).collect();
        voters.iter().for_each(|id| cluster.create(*id, &voters));
        cluster
    }

    /// Returns three nodes with default settings, of which node 1 leads and has committed the number 0.
    pub(super) fn new() -> Self {
        Self::tuned(|_| {})
    }

    pub(super) fn tuned(tune: fn(&mut Options)) -> Self {
        let mut cluster = Self::stopped(3, 0);
        cluster.tune = tune;
        (1..=3).for_each(|id| cluster.start(id));
        cluster.commit(0);
        cluster.run_for(500 * MS);
        assert_eq!(cluster.leader(), Some(1));
        cluster
    }

    // ---- processes ----

    /// Gives a node an empty store.
    pub(super) fn create(&mut self, id: u64, voters: &[u64]) {
        let store = store_of(voters);
        self.nodes.insert(
            id,
            Node { store, process: None, stopped: None, warnings: Vec::new(), events: Vec::new() },
        );
    }

    pub(super) fn start(&mut self, id: u64) {
        self.try_start(id).unwrap();
    }

    pub(super) fn try_start(&mut self, id: u64) -> Result<(), Error> {
        let mut options = options(id, self.rng.next());
        (self.tune)(&mut options);

        let node = self.nodes.get_mut(&id).unwrap();
        let (driver, applier) = Driver::open(&options, &mut node.store, List::default(), Instant(self.now))?;
        node.process = Some(Process { driver, applier, jobs: BTreeMap::new() });
        node.stopped = None;
        self.drain(id);
        Ok(())
    }

    pub(super) fn kill(&mut self, id: u64) {
        self.nodes.get_mut(&id).unwrap().process = None;
        for other in self.running() {
            self.report(other, Input::Disconnected { peer: NodeId(id) });
        }
    }

    pub(super) fn restart(&mut self, id: u64) {
        self.kill(id);
        self.start(id);
    }

    pub(super) fn running(&self) -> Vec<u64> {
        self.nodes.iter().filter(|(_, node)| node.process.is_some()).map(|(id, _)| *id).collect()
    }

    pub(super) fn process(&mut self, id: u64) -> &mut Process {
        self.nodes.get_mut(&id).unwrap().process.as_mut().unwrap()
    }

    pub(super) fn raft(&self, id: u64) -> &quorate_core::Raft {
        self.nodes[&id].process.as_ref().unwrap().driver.raft()
    }

    pub(super) fn list(&self, id: u64) -> &[u64] {
        &self.nodes[&id].process.as_ref().unwrap().applier.machine().unwrap().0
    }

    /// Returns the leader of the highest term.
    pub(super) fn leader(&self) -> Option<u64> {
        let leaders = self.running().into_iter().filter(|id| self.raft(*id).role() == RoleKind::Leader);
        leaders.max_by_key(|id| self.raft(*id).term())
    }

    // ---- requests ----

    pub(super) fn request(&mut self, id: u64, input: impl FnOnce(Token) -> Input) -> Result<Token, Rejected> {
        self.counter += 1;
        let token = Token(self.counter);
        let now = Instant(self.now);
        self.process(id).driver.step(now, input(token))?;
        self.drain(id);
        Ok(token)
    }

    pub(super) fn propose(&mut self, id: u64, number: u64) -> Result<Token, Rejected> {
        self.request(id, |token| Input::propose(token, &number.to_le_bytes()))
    }

    pub(super) fn answer(&mut self, token: Token) -> Answer {
        self.run_until("the request ends", |cluster| cluster.answers.contains_key(&token));
        self.answers[&token].clone()
    }

    /// Waits for a leader, and has it apply `number`.
    pub(super) fn commit(&mut self, number: u64) {
        self.run_until("a leader is elected", |cluster| cluster.leader().is_some());
        let token = self.propose(self.leader().unwrap(), number).unwrap();
        let answer = self.answer(token);
        assert!(matches!(answer, Answer::Applied(_)), "{answer:?}");
    }

    // ---- time ----

    pub(super) fn run_for(&mut self, time: u64) {
        let until = self.now + time;
        while self.advance(until) {}
    }

    /// Returns how long it took.
    #[track_caller]
    pub(super) fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> u64 {
        let started = self.now;
        while !is_done(self) {
            assert!(self.advance(started + 120 * SECOND), "timed out waiting until {what}");
        }
        self.now - started
    }

    /// Handles the next delivery, job or timer. Returns `false` if there is none before `until`.
    fn advance(&mut self, until: u64) -> bool {
        let delivery = self.in_flight.first_key_value().map(|((at, _), _)| *at);
        let work = self.running().into_iter().filter_map(|id| self.next_work(id)).min();

        let at = delivery.into_iter().chain(work.map(|(at, ..)| at)).min().unwrap_or(u64::MAX);
        self.now = self.now.max(at.min(until));
        match work {
            _ if at > until => return false,
            _ if delivery == Some(at) => self.deliver(),
            Some((_, id, Some(lane))) => self.run_job(id, lane),
            Some((_, id, None)) => self.drain(id),
            None => {}
        }
        true
    }

    /// Returns when the node's next job ends, or its next timer fires.
    fn next_work(&self, id: u64) -> Option<(u64, u64, Option<Lane>)> {
        let process = self.nodes[&id].process.as_ref()?;
        let lanes = process.jobs.iter().filter(|(lane, _)| !self.stalled.contains(&(id, **lane)));
        let jobs = lanes.filter_map(|(lane, jobs)| Some((jobs.front()?.0, id, Some(*lane))));
        jobs.chain(process.driver.deadline().map(|at| (at.0, id, None))).min()
    }

    fn deliver(&mut self) {
        let (_, (to, delivery)) = self.in_flight.pop_first().unwrap();
        let is_running = self.nodes.get(&to).is_some_and(|node| node.process.is_some());
        match delivery {
            Delivery::Packet { from, .. } if !is_running => {
                self.report(from, Input::ConnectionRefused { peer: NodeId(to) });
            }
            Delivery::Packet { bytes, .. } => self.step(to, Input::Receive(Packet::decode(&bytes).unwrap())),
            Delivery::Input(input) if is_running => self.step(to, input),
            Delivery::Input(_) => {}
        }
    }

    pub(super) fn run_job(&mut self, id: u64, lane: Lane) {
        let Node { store, process, .. } = self.nodes.get_mut(&id).unwrap();
        let process = process.as_mut().unwrap();
        let (_, job) = process.jobs.get_mut(&lane).unwrap().pop_front().unwrap();

        let finished = match job {
            Job::Store(job) => job.run(store),
            Job::Snapshot(job) => job.run(&store.snapshots()),
            Job::Apply(job) => process.applier.run(job, |token, mut count| {
                assert_eq!(self.answers.insert(token, Answer::Applied(count.get_u64_le())), None);
            }),
        };
        self.step(id, finished);
    }

    // ---- the loop ----

    pub(super) fn step(&mut self, id: u64, input: Input) {
        let now = Instant(self.now);
        self.process(id).driver.step(now, input).unwrap();
        self.drain(id);
    }

    pub(super) fn drain(&mut self, id: u64) {
        let now = Instant(self.now);
        while let Some(action) = self.process(id).driver.poll(now) {
            let node = self.nodes.get_mut(&id).unwrap();
            match action {
                Action::Send { to, packet } => self.send(id, to.0, packet),
                Action::Store(job) => self.queue(id, Lane::Store, Job::Store(job)),
                Action::Apply(job) => self.queue(id, Lane::Apply, Job::Apply(job)),
                Action::Snapshot(job) => self.queue(id, Lane::Snapshot, Job::Snapshot(job)),
                Action::Resolve { tokens, outcome } => {
                    let is_read = matches!(outcome, Outcome::Read { .. });
                    let answer =
                        if is_read { Answer::Read(self.list(id).to_vec()) } else { Answer::Other(outcome) };
                    tokens
                        .iter()
                        .for_each(|token| assert_eq!(self.answers.insert(token, answer.clone()), None));
                }
                Action::Event(event) => node.events.push(event),
                Action::Warning(warning) => node.warnings.push(warning.to_string()),
                Action::Stop(error) => {
                    node.stopped = Some(error);
                    assert!(self.process(id).driver.poll(now).is_none(), "a stop is the last action");
                    return self.kill(id);
                }
                other => panic!("unknown action {other:?}"),
            }
        }
        assert!(self.process(id).driver.deadline().is_none_or(|at| at > now), "the loop would spin");
    }

    fn queue(&mut self, id: u64, lane: Lane, job: Job) {
        let ends = self.later();
        self.process(id).jobs.entry(lane).or_default().push_back((ends, job));
    }

    fn send(&mut self, from: u64, to: u64, packet: Packet) {
        let mut bytes = Vec::new();
        packet.encode(&mut bytes);
        assert_eq!(Packet::decode(&bytes).as_ref(), Ok(&packet));
        self.sent.push((from, to, packet));

        let to = self.misrouted.filter(|(meant, _)| *meant == to).map_or(to, |(_, reached)| reached);
        let copies = match self.rng.below(100) {
            _ if self.isolated.contains(&from) || self.isolated.contains(&to) => 0,
            chance if chance < self.loss => 0,
            chance if chance < 2 * self.loss => 2,
            _ => 1,
        };
        for _ in 0..copies {
            self.transmit(to, Delivery::Packet { from, bytes: bytes.clone() });
        }
    }

    fn report(&mut self, to: u64, input: Input) {
        if self.reports_losses {
            self.transmit(to, Delivery::Input(input));
        }
    }

    fn transmit(&mut self, to: u64, delivery: Delivery) {
        self.counter += 1;
        let at = self.later();
        self.in_flight.insert((at, self.counter), (to, delivery));
    }

    fn later(&mut self) -> u64 {
        self.now + 100 + self.rng.below(self.jitter + 1)
    }
}
