//! The event loop. One thread owns the core, the store and the state machine.

use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    hash::{BuildHasher, RandomState},
    io::Write,
    net::SocketAddr,
    path::Path,
    sync::mpsc::{Receiver, Sender, SyncSender, sync_channel},
    thread,
    time::{Duration, Instant as Clock, UNIX_EPOCH},
};

use bytes::Bytes;
use quorate_core::{
    Action, Apply, Config, EntryKind, Index, Input, Instant, LogReader, Message, NodeId, Outcome, Proposal,
    Rejected, Run, SendId, SendSnapshot, StateMachine, Store, Token,
    driver::{FirstVote, History, Screen, SnapshotRules, SnapshotSchedule},
    recording::{Payloads, Recorded},
    sessions::{Limits, Sessions},
};
use quorate_storage_redb::RedbStore;

use crate::{
    GROUP, Result,
    counter::Counter,
    net::{self, Dialer},
    snapshots,
};

const MAX_EVENTS: usize = 256;
const HEARTBEAT: Duration = Duration::from_millis(100);

/// What other threads send to the event loop. It rejects a request by dropping the reply channel.
pub(crate) enum Event {
    /// Asks for this node's greeting to a peer.
    Greet(NodeId, Sender<Bytes>),
    /// Asks whether a peer with this greeting may connect.
    Admit(NodeId, Bytes, Sender<Bytes>),
    Message(NodeId, Message),
    Propose(Bytes, Sender<Bytes>),
    Read(Sender<Bytes>),
    SnapshotSent {
        id: SendId,
        arrived: bool,
    },
}

pub(crate) struct Node {
    /// Outside of tests, use a plain `Raft`: the recording grows without bound.
    raft: Recorded,
    recording: File,
    store: RedbStore,
    machine: Sessions<Counter>,
    history: History,
    screen: Screen,
    first_vote: FirstVote,
    schedule: SnapshotSchedule,
    peers: BTreeMap<NodeId, (Dialer, SyncSender<Message>)>,
    inbox: Receiver<Event>,
    clients: HashMap<Token, Sender<Bytes>>,
    last_token: Token,
    started: Clock,
}

/// These are tiny, so that you can watch the snapshots. The defaults are more typical.
fn snapshot_rules() -> SnapshotRules {
    let mut rules = SnapshotRules::default();
    (rules.entries, rules.keep_entries) = (20, 5);
    rules
}

impl Node {
    /// Recovers the durable state. The first start and a restart are the same.
    pub(crate) fn start(
        id: NodeId,
        mut store: RedbStore,
        dir: &Path,
        addresses: &BTreeMap<NodeId, SocketAddr>,
    ) -> Result<Self> {
        let mut history = History::load(id, &store)?.ok_or("the store keeps no metadata")?;
        // The standard library seeds `RandomState` from the operating system.
        history.begin(RandomState::new().hash_one(id));
        store.set_metadata(&history.to_bytes())?;

        let recovered = store.recover(GROUP)?;
        let mut machine = Sessions::new(Counter::default(), Limits::default())?;
        if let Some(snapshot) = &recovered.snapshot {
            snapshots::restore(&store.snapshots(), snapshot.last, &mut machine)?;
            println!("restored the local snapshot at {}", snapshot.last);
        }
        let screen = Screen::new(id, &recovered, store.commit_hint(GROUP));
        let schedule = SnapshotSchedule::new(recovered.base.index, recovered.applied, 0, recovered.applied);
        let config =
            Config { election_timeout: 5 * HEARTBEAT, heartbeat_interval: HEARTBEAT, ..Config::new(id) };
        let unix_us = u64::try_from(UNIX_EPOCH.elapsed()?.as_micros())?;
        let mut raft = Recorded::new(config, recovered, Instant(0), unix_us, Payloads::Kept)?;
        let mut recording = File::create_new(dir.join(format!("{unix_us}.flight")))?;
        recording.write_all(&raft.take_bytes())?;

        let (events, inbox) = sync_channel(MAX_EVENTS);
        net::listen(addresses[&id], events.clone(), store.snapshots())?;
        let peer = |(&to, &address)| {
            let dialer = Dialer { from: id, to, address, events: events.clone() };
            (to, (dialer.clone(), dialer.spawn_sender()))
        };
        Ok(Self {
            first_vote: FirstVote::new(&raft, HEARTBEAT),
            raft,
            recording,
            store,
            machine,
            history,
            screen,
            schedule,
            peers: addresses.iter().filter(|(peer, _)| **peer != id).map(peer).collect(),
            inbox,
            clients: HashMap::new(),
            last_token: Token(0),
            started: Clock::now(),
        })
    }

    /// Runs until the store or the state machine fails. The process must then exit, without a retry.
    pub(crate) fn run(mut self) -> Result<()> {
        loop {
            let result = self.turn();
            self.recording.write_all(&self.raft.take_bytes())?;
            result?;
        }
    }

    fn turn(&mut self) -> Result<()> {
        // This transport does not know which peers are up.
        if self.first_vote.poll(&self.raft, self.now(), |_| true) {
            let _rejected = self.step(Input::Campaign);
        }
        self.perform_actions()?;

        let wake_at = self.first_vote.deadline().map_or(self.deadline(), |at| at.min(self.deadline()));
        let mut next = self.inbox.recv_timeout(Duration::from_micros(wake_at.since(self.now()))).ok();
        // Handle waiting messages before timers, so that a pause does not depose a live leader.
        let woken = Clock::now();
        while let Some(event) = next {
            self.handle(event)?;
            self.perform_actions()?;
            next = if woken.elapsed() < HEARTBEAT { self.inbox.try_recv().ok() } else { None };
        }
        if self.deadline() <= self.now() {
            self.step(Input::Tick)?;
            self.perform_actions()?;
            self.store.settle()?;
        }
        Ok(())
    }

    fn now(&self) -> Instant {
        Instant(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    fn deadline(&self) -> Instant {
        self.raft.deadline().map_or(Instant(u64::MAX), |(at, _reason)| at)
    }

    fn step(&mut self, input: Input) -> Result<()> {
        let now = self.now();
        Ok(self.raft.step(now, input)?)
    }

    /// Passes an event to the core. The core may reject it, for example if it is stale, with no effect.
    fn handle(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Greet(peer, reply) => {
                let _disconnected = reply.send(self.history.greeting(peer).to_bytes().into());
            }
            Event::Admit(peer, greeting, reply) => {
                let Ok(theirs) = History::from_bytes(&greeting) else { return Ok(()) };
                match self.change_history(|history, id| history.admit(id, peer, &theirs))? {
                    Ok(()) => drop(reply.send(Bytes::new())),
                    Err(why) => eprintln!("refusing node {peer}: {why}"),
                }
            }
            Event::Message(from, message) => {
                let (now, peers) = (self.now(), &self.peers);
                match self
                    .screen
                    .filter(&self.raft, now, from, message, |to, message| send(peers, to, message))
                {
                    Ok(Some((from, message))) => drop(self.step(Input::Receive { from, message })),
                    Ok(None) => {}
                    Err(why) => self.change_history(|history, _| history.fence(why))?,
                }
            }
            Event::Propose(command, reply) => {
                self.request(reply, |token| Input::Propose(Proposal::one(token, &command)));
            }
            Event::Read(reply) => self.request(reply, Input::read),
            Event::SnapshotSent { id, arrived } => {
                let _rejected = self.step(Input::SnapshotSent { id, arrived });
            }
        }
        Ok(())
    }

    /// Changes the history durably. Fails if this node has turned out to be at fault.
    fn change_history<T>(&mut self, change: impl FnOnce(&mut History, NodeId) -> T) -> Result<T> {
        let (before, id) = (self.history.clone(), self.raft.id());
        let result = change(&mut self.history, id);
        if self.history != before {
            self.store.set_metadata(&self.history.to_bytes())?;
        }
        self.history.fenced(id).map_or(Ok(result), |why| Err(why.into()))
    }

    fn request(&mut self, reply: Sender<Bytes>, input: impl FnOnce(Token) -> Input) {
        self.last_token.0 += 1;
        if self.step(input(self.last_token)).is_ok() {
            self.clients.insert(self.last_token, reply);
        }
    }

    fn respond(&mut self, token: Token, reply: Option<Bytes>) {
        if let Some((client, reply)) = self.clients.remove(&token).zip(reply) {
            let _disconnected = client.send(reply);
        }
    }

    fn perform_actions(&mut self) -> Result<()> {
        while let Some(action) = self.raft.poll() {
            match action {
                Action::Send { to, message } => send(&self.peers, to, message),
                Action::Write(write) => {
                    self.store.commit(std::slice::from_ref(&write))?;
                    self.step(Input::Persisted(write.into_receipt()))?;
                }
                Action::Load(load) => {
                    let result = self.store.reader().load(GROUP, &load)?;
                    let now = self.now();
                    match self.raft.step(now, Input::Loaded { id: load.id, result }) {
                        Ok(()) | Err(Rejected::StaleLoad) => {}
                        Err(rejected) => return Err(rejected.into()),
                    }
                }
                Action::Apply(apply) => self.apply(&apply)?,
                Action::Restore(snapshot) => {
                    snapshots::restore(&self.store.snapshots(), snapshot.last, &mut self.machine)?;
                    println!("installed the leader's snapshot at {}", snapshot.last);
                    self.schedule.installed(snapshot.last.index, 0);
                    self.step(Input::Applied { up_to: snapshot.last.index })?;
                }
                Action::SendSnapshot(send) => self.send_snapshot(send)?,
                Action::Resolve { tokens, outcome } => {
                    // Entries are applied as soon as they are handed out, so a read can be served now.
                    let total = matches!(outcome, Outcome::Read { .. })
                        .then(|| Bytes::copy_from_slice(&self.machine.machine().total.to_le_bytes()));
                    tokens.iter().for_each(|token| self.respond(token, total.clone()));
                }
                Action::Event(quorate_core::Event::Leader { term, leader: Some(leader) }) => {
                    println!("node {leader} leads term {term}");
                }
                Action::Event(quorate_core::Event::Compacted { base }) => self.schedule.compacted(base.index),
                Action::Event(_) => {}
            }
        }
        self.screen.advance(&self.raft, self.now());
        if let Some(hint) = self.screen.take_hint() {
            self.store.set_commit_hint(GROUP, hint);
        }
        Ok(())
    }

    fn apply(&mut self, apply: &Apply) -> Result<()> {
        let proposed: BTreeMap<Index, Token> =
            apply.done.iter().flat_map(|done| (done.first.0..).map(Index).zip(done.tokens.iter())).collect();
        for entry in apply.entries.iter().flat_map(Run::entries) {
            if entry.kind != EntryKind::Command {
                continue;
            }
            let reply = self.machine.apply(&entry);
            if let Some(error) = self.machine.apply_error() {
                return Err(format!("cannot apply entry {}: {error}", entry.id).into());
            }
            if let Some(token) = proposed.get(&entry.id.index) {
                self.respond(*token, Some(reply.into()));
            }
        }
        self.machine.flush()?;
        self.history.confirm();
        self.step(Input::Applied { up_to: apply.last() })?;
        self.schedule.submitted(apply.last(), apply.entries.iter().map(Run::bytes).sum::<usize>() as u64);
        self.schedule.applied(apply.last());
        self.compact(apply.last())
    }

    /// Takes a snapshot if one is due. Once it is durable, the core may compact the log.
    fn compact(&mut self, applied: Index) -> Result<()> {
        let rules = snapshot_rules();
        let Some(at) = rules.due_at(&self.schedule).and_then(|_| self.raft.snapshot_at(applied)) else {
            return Ok(());
        };
        match snapshots::take(&self.store.snapshots(), &at, &self.machine) {
            Ok(bytes) => self.schedule.published(applied, bytes),
            Err(error) => {
                // The log is intact, and the next batch of entries causes another attempt.
                eprintln!("cannot take a snapshot: {error}");
                return Ok(());
            }
        }
        println!("took a snapshot at {}", at.last);
        self.step(Input::Compact { snapshot: applied, keep: applied.since(rules.base(&self.schedule, None)) })
    }

    fn send_snapshot(&self, SendSnapshot { id, to, message }: SendSnapshot) -> Result<()> {
        let (peer, _) = self.peers.get(&to).ok_or_else(|| format!("NODES has no address for node {to}"))?;
        let (store, peer) = (self.store.snapshots(), peer.clone());
        thread::spawn(move || {
            // After a failure, the core requests another transfer if the peer still needs one.
            let arrived = snapshots::send(&store, &peer, &message).is_ok();
            let _stopped = peer.events.send(Event::SnapshotSent { id, arrived });
        });
        Ok(())
    }
}

fn send(peers: &BTreeMap<NodeId, (Dialer, SyncSender<Message>)>, to: NodeId, message: Message) {
    if let Some((_, queue)) = peers.get(&to) {
        let _queue_full = queue.try_send(message);
    }
}
