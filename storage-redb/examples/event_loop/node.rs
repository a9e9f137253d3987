//! The event loop. One thread owns the core, the store and the state machine.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    sync::mpsc::{Receiver, Sender, SyncSender, sync_channel},
    thread,
    time::{Duration, Instant as Clock},
};

use bytes::Bytes;
use quorate_core::{
    Action, Apply, Config, EntryKind, Index, Input, Instant, LogReader, Message, NodeId, Outcome, Proposal,
    Raft, Rejected, Run, SendId, SendSnapshot, StateMachine, Store, Token,
    sessions::{Limits, Sessions},
};
use quorate_storage_redb::RedbStore;

use crate::{GROUP, Result, counter::Counter, net, snapshots};

/// Entries between snapshots. This is tiny so that you can watch them; 100,000 is more typical.
const SNAPSHOT_EVERY: u64 = 20;
/// Entries kept before a snapshot, for followers that lag slightly.
const KEEP_ENTRIES: u64 = 5;
const MAX_EVENTS: usize = 256;

/// What other threads send to the event loop. It rejects a client's request by dropping the reply channel.
pub(crate) enum Event {
    Message(NodeId, Message),
    Propose(Bytes, Sender<Bytes>),
    Read(Sender<Bytes>),
    SnapshotSent { id: SendId, arrived: bool },
}

pub(crate) struct Node {
    raft: Raft,
    store: RedbStore,
    machine: Sessions<Counter>,
    /// The last index of the newest snapshot.
    snapshot: Index,
    addresses: BTreeMap<NodeId, SocketAddr>,
    peers: BTreeMap<NodeId, SyncSender<Message>>,
    inbox: Receiver<Event>,
    events: SyncSender<Event>,
    clients: HashMap<Token, Sender<Bytes>>,
    last_token: Token,
    started: Clock,
}

impl Node {
    /// Recovers the durable state. The first start and a restart are the same.
    pub(crate) fn start(
        id: NodeId,
        mut store: RedbStore,
        addresses: BTreeMap<NodeId, SocketAddr>,
    ) -> Result<Self> {
        let recovered = store.recover(GROUP)?;
        let mut machine = Sessions::new(Counter::default(), Limits::default())?;
        if let Some(snapshot) = &recovered.snapshot {
            snapshots::restore(&store.snapshots(), snapshot.last, &mut machine)?;
            println!("restored the local snapshot at {}", snapshot.last);
        }
        let snapshot = recovered.applied;
        let (election_timeout, heartbeat_interval) = (Duration::from_millis(500), Duration::from_millis(100));
        let config = Config { election_timeout, heartbeat_interval, ..Config::new(id) };
        let raft = Raft::new(config, recovered, Instant(0))?;

        let (events, inbox) = sync_channel(MAX_EVENTS);
        net::listen(addresses[&id], events.clone(), store.snapshots())?;
        let others = addresses.iter().filter(|(peer, _)| **peer != id);
        let peers = others.map(|(peer, address)| (*peer, net::spawn_sender(id, *address))).collect();
        let (clients, last_token, started) = (HashMap::new(), Token(0), Clock::now());
        Ok(Self {
            raft,
            store,
            machine,
            snapshot,
            addresses,
            peers,
            inbox,
            events,
            clients,
            last_token,
            started,
        })
    }

    /// Runs until the store or the state machine fails. The process must then exit, without a retry.
    pub(crate) fn run(mut self) -> Result<()> {
        loop {
            let wait = Duration::from_micros(self.deadline().since(self.now()));
            let first = self.inbox.recv_timeout(wait).ok();
            // Handle waiting messages before timers, so that a pause does not depose a live leader.
            let events: Vec<_> = first.into_iter().chain(self.inbox.try_iter().take(MAX_EVENTS)).collect();
            for event in events {
                self.handle(event)?;
                self.perform_actions()?;
            }
            if self.deadline() <= self.now() {
                self.step(Input::Tick)?;
                self.perform_actions()?;
                self.store.settle()?;
            }
        }
    }

    fn now(&self) -> Instant {
        Instant(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    fn deadline(&self) -> Instant {
        self.raft.deadline().map_or(Instant(u64::MAX), |(at, _reason)| at)
    }

    fn step(&mut self, input: Input) -> Result<()> {
        Ok(self.raft.step(self.now(), input)?)
    }

    /// Passes an event to the core. The core may reject it, for example if it is stale, with no effect.
    fn handle(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Message(from, message) => {
                if let Some(loss) = self.raft.detect_loss(&message, self.store.commit_hint(GROUP)) {
                    return Err(
                        format!("a message from node {from} shows lost durable state: {loss:?}").into()
                    );
                }
                let _rejected = self.step(Input::Receive { from, message });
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
                Action::Send { to, message } => {
                    if let Some(peer) = self.peers.get(&to) {
                        let _queue_full = peer.try_send(message);
                    }
                }
                Action::Write(write) => {
                    self.store.commit(std::slice::from_ref(&write))?;
                    self.step(Input::Persisted(write.into_receipt()))?;
                }
                Action::Load(load) => {
                    let result = self.store.reader().load(GROUP, &load)?;
                    match self.raft.step(self.now(), Input::Loaded { id: load.id, result }) {
                        Ok(()) | Err(Rejected::StaleLoad) => {}
                        Err(rejected) => return Err(rejected.into()),
                    }
                }
                Action::Apply(apply) => self.apply(&apply)?,
                Action::Restore(snapshot) => {
                    snapshots::restore(&self.store.snapshots(), snapshot.last, &mut self.machine)?;
                    println!("installed the leader's snapshot at {}", snapshot.last);
                    self.snapshot = snapshot.last.index;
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
                Action::Event(_) => {}
            }
        }
        let committed = self.raft.commit().min(self.raft.durable());
        if committed > self.store.commit_hint(GROUP) {
            self.store.set_commit_hint(GROUP, committed);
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
        self.step(Input::Applied { up_to: apply.last() })?;
        self.compact(apply.last())
    }

    /// Takes a snapshot if one is due. Once it is durable, the core may compact the log.
    fn compact(&mut self, applied: Index) -> Result<()> {
        if applied.since(self.snapshot) < SNAPSHOT_EVERY {
            return Ok(());
        }
        let Some(at) = self.raft.snapshot_at(applied) else { return Ok(()) };
        if let Err(error) = snapshots::take(&self.store.snapshots(), &at, &self.machine) {
            // The log is intact, and the next batch of entries causes another attempt.
            eprintln!("cannot take a snapshot: {error}");
            return Ok(());
        }
        println!("took a snapshot at {}", at.last);
        self.snapshot = applied;
        self.step(Input::Compact { snapshot: applied, keep: KEEP_ENTRIES })
    }

    fn send_snapshot(&self, SendSnapshot { id, to, message }: SendSnapshot) -> Result<()> {
        let address =
            *self.addresses.get(&to).ok_or_else(|| format!("NODES has no address for node {to}"))?;
        let (store, from, events) = (self.store.snapshots(), self.raft.id(), self.events.clone());
        thread::spawn(move || {
            // After a failure, the core requests another transfer if the peer still needs one.
            let arrived = snapshots::send(&store, from, address, &message).is_ok();
            let _stopped = events.send(Event::SnapshotSent { id, arrived });
        });
        Ok(())
    }
}
