//! Three nodes, each on a plain thread, connected by standard channels.
//!
//!     cargo run --example plain_thread -p quorate-core
//!
//! This is the least that a loop must do, and it is safe. With a real store, every job would block the loop, so writes
//! would not overlap with replication. `docs/event-loop.md` shows how to move the jobs to other threads.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the event loop is where time, randomness and threads come from"
)]

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    sync::mpsc::{Receiver, Sender, channel},
    thread,
    time::{Duration, Instant as Clock},
};

use bytes::Bytes;
use quorate_core::{
    Config, Entry, Event, Instant, Membership, NodeId, StateError, StateMachine, Store, Token,
    driver::{Action, Driver, Input, Options},
};
use quorate_storage_memory::MemoryStore;

/// Joins words into a sentence, and replies with it.
#[derive(Default)]
struct Sentence(Vec<u8>);

impl StateMachine for Sentence {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.0.extend_from_slice(&entry.payload);
        Bytes::copy_from_slice(&self.0)
    }
}

/// What the nodes tell the main thread.
enum News {
    Leads(NodeId),
    Reply(Bytes),
}

fn run_node(
    id: NodeId,
    inbox: &Receiver<Input>,
    peers: &BTreeMap<NodeId, Sender<Input>>,
    news: &Sender<News>,
) -> Result<(), StateError> {
    let started = Clock::now();
    let now = || Instant::from(started.elapsed());

    // The standard library seeds `RandomState` from the operating system.
    let options = Options::new("sentence", Config::new(id), RandomState::new().hash_one(id));
    let mut store = MemoryStore::new(Membership::of_voters(peers.keys().copied()));
    let (mut driver, mut applier) = Driver::open(&options, &mut store, Sentence::default(), now())?;

    loop {
        while let Some(action) = driver.poll(now()) {
            match action {
                // A packet to a node that has stopped is lost, which Raft tolerates.
                Action::Send { to, packet } => drop(peers[&to].send(Input::Receive(packet))),
                Action::Store(job) => {
                    let finished = job.run(&mut store);
                    driver.step(now(), finished)?;
                }
                Action::Snapshot(job) => {
                    let finished = job.run(&store.snapshots());
                    driver.step(now(), finished)?;
                }
                Action::Apply(job) => {
                    let finished = applier.run(job, |_token, reply| drop(news.send(News::Reply(reply))));
                    driver.step(now(), finished)?;
                }
                Action::Resolve { tokens, outcome } => {
                    println!("request {} ended: {outcome:?}", tokens.first);
                }
                Action::Event(Event::Leader { leader, .. }) if leader == Some(id) => {
                    news.send(News::Leads(id))?;
                }
                Action::Warning(warning) => eprintln!("node {id}: {warning}"),
                Action::Stop(error) => return Err(error.into()),
                _ => {}
            }
        }

        let timeout = driver.deadline().map_or(Duration::MAX, |at| Duration::from_micros(at.since(now())));
        for input in inbox.recv_timeout(timeout).into_iter().chain(inbox.try_iter()) {
            // Only a request can be rejected. A follower's error names the leader.
            if let Err(rejected) = driver.step(now(), input) {
                eprintln!("node {id}: {rejected}");
            }
        }
    }
}

fn main() -> Result<(), StateError> {
    let channels = [1, 2, 3].map(|id| (NodeId(id), channel()));
    let peers: BTreeMap<_, _> = channels.iter().map(|(id, (sender, _))| (*id, sender.clone())).collect();
    let (news, received) = channel();

    for (id, (_, inbox)) in channels {
        let peers = peers.clone();
        let news = news.clone();
        thread::spawn(move || {
            run_node(id, &inbox, &peers, &news).inspect_err(|error| eprintln!("node {id}: {error}"))
        });
    }

    // Send two words to the leader, and again to its successor if leadership changes.
    loop {
        match received.recv_timeout(Duration::from_secs(30))? {
            News::Leads(leader) => {
                println!("node {leader} leads");
                for (token, word) in [(1, "hello "), (2, "world")] {
                    peers[&leader]
                        .send(Input::propose(Token(token), word.as_bytes()))
                        .or(Err("the leader has stopped"))?;
                }
            }
            News::Reply(sentence) => {
                println!("{}", String::from_utf8_lossy(&sentence));
                if sentence.ends_with(b"world") {
                    return Ok(());
                }
            }
        }
    }
}
