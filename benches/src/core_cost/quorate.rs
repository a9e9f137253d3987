//! quorate: several [`Raft`] instances and a minimal driver.

use std::{collections::VecDeque, marker::PhantomData, mem};

use anyhow::{Result, ensure};
use bytes::Bytes;
use quorate_core::{
    Action, Apply, Batch, Config, EntryKind, Few, Incarnation, Input, Instant, Membership, Message, NodeId,
    Proposal, Raft, Recovered, RoleKind, Run, Token, Write, wire,
};

use super::{Applied, Case, Cluster};

/// Writes that a store keeps.
const KEPT_WRITES: usize = 16;

/// How a message gets from node to node.
pub trait Hop {
    /// Returns the message as it arrives, passing it through `buffer` if needed.
    ///
    /// # Errors
    /// If the message cannot be decoded.
    fn hop(message: Message, buffer: &mut Vec<u8>) -> Result<Message>;
}

/// Delivers messages without encoding them.
#[derive(Debug)]
pub struct Direct;

impl Hop for Direct {
    fn hop(message: Message, _: &mut Vec<u8>) -> Result<Message> {
        Ok(message)
    }
}

/// Delivers messages encoded as contiguous bytes.
#[derive(Debug)]
pub struct Encoded;

impl Hop for Encoded {
    fn hop(message: Message, buffer: &mut Vec<u8>) -> Result<Message> {
        buffer.clear();
        wire::encode(&message).write_to(buffer);
        drop(message);
        Ok(wire::decode(buffer)?)
    }
}

/// Some nodes; the first leads.
#[derive(Debug)]
pub struct Nodes<H> {
    nodes: Vec<Node>,
    now: Instant,
    next_token: u64,
    buffer: Vec<u8>,
    hop: PhantomData<H>,
}

#[derive(Debug)]
struct Node {
    core: Raft,
    /// The newest writes, as they would be on a disk.
    store: VecDeque<Few<Run>>,
    applied: Applied,
}

impl<H: Hop> Nodes<H> {
    /// Creates the nodes and elects a leader.
    ///
    /// # Errors
    /// If the first node does not become leader.
    pub fn new(case: Case) -> Result<Self> {
        let ids = (1..=case.nodes as u64).map(NodeId);
        let start = |id: NodeId| -> Result<Raft> {
            let recovered = Recovered::fresh(Incarnation(1), Membership::of_voters(ids.clone()));
            Ok(Raft::new(config(id, case), recovered, Instant(0))?)
        };
        let mut nodes = Self::of(ids.clone().map(start).collect::<Result<Vec<_>>>()?);
        nodes.now = nodes.nodes[0].core.deadline().map_or(nodes.now, |(at, _)| at);
        nodes.nodes[0].core.step(nodes.now, Input::Tick)?;
        nodes.run()?;
        ensure!(nodes.nodes[0].core.role() == RoleKind::Leader, "the first node was not elected");
        Ok(nodes)
    }

    fn of(cores: Vec<Raft>) -> Self {
        let start = |core| Node { core, store: VecDeque::new(), applied: Applied::default() };
        Self {
            nodes: cores.into_iter().map(start).collect(),
            now: Instant(0),
            next_token: 1,
            buffer: Vec::new(),
            hop: PhantomData,
        }
    }

    /// Performs the nodes' actions until none remain. The network is a function call, so a message arrives in
    /// time for its recipient's next step.
    fn run(&mut self) -> Result<()> {
        let (now, nodes, buffer) = (self.now, &mut self.nodes[..], &mut self.buffer);
        // How many, one after the other, have wanted nothing.
        let mut idle = 0;
        while idle < nodes.len() {
            for at in 0..nodes.len() {
                idle += 1;
                while let Some(action) = nodes[at].core.poll() {
                    idle = 1;
                    match action {
                        Action::Send { to, message } => {
                            let from = NodeId(at as u64 + 1);
                            let input = Input::Receive { from, message: H::hop(message, buffer)? };
                            nodes[to.0 as usize - 1].core.step(now, input)?;
                        }
                        Action::Write(write) => nodes[at].write(now, write)?,
                        Action::Apply(apply) => nodes[at].apply(now, &apply)?,
                        // The log is never read back and nothing is asked for but proposals. News of roles may be
                        // ignored.
                        _ => {}
                    }
                }
                if idle == nodes.len() {
                    break;
                }
            }
        }
        Ok(())
    }
}

impl Node {
    // Where the action is, so that it isn't moved once more.
    #[inline(always)]
    fn write(&mut self, now: Instant, mut write: Write) -> Result<()> {
        keep(&mut self.store, mem::take(&mut write.entries));
        Ok(self.core.step(now, Input::Persisted(write.into_receipt()))?)
    }

    #[inline(always)]
    fn apply(&mut self, now: Instant, apply: &Apply) -> Result<()> {
        read_commands(&mut self.applied, apply);
        Ok(self.core.step(now, Input::Applied { up_to: apply.last() })?)
    }
}

pub(super) fn config(id: NodeId, case: Case) -> Config {
    let mut config = Config::new(id);
    // Any batch of ours is one message, as it is for the peers.
    config.max_append_bytes = 1 << 20;
    // Small, so that it is full when the warm-up is over: entries then leave it as fast as they come.
    config.max_cached_bytes = (128 << 10).max(4 * case.batch * (case.payload + 16));
    config
}

/// The store: keeps the entries of the newest writes.
#[inline(always)]
pub(super) fn keep(store: &mut VecDeque<Few<Run>>, entries: Few<Run>) {
    if store.len() >= KEPT_WRITES {
        store.pop_front();
    }
    store.push_back(entries);
}

/// The state machine.
#[inline(always)]
pub(super) fn read_commands(applied: &mut Applied, apply: &Apply) {
    for run in &apply.entries {
        for entry in run {
            if entry.kind == EntryKind::Command {
                applied.apply(entry.payload);
            }
        }
    }
}

impl<H: Hop> Cluster for Nodes<H> {
    fn drive(&mut self, commands: &[Bytes]) -> Result<()> {
        self.now = self.now.plus(1);
        let first_token = Token(self.next_token);
        self.next_token += commands.len() as u64;
        let proposal = Proposal::new(first_token, Batch::from(commands));
        self.nodes[0].core.step(self.now, Input::Propose(proposal))?;
        self.run()
    }

    fn applied(&self) -> Vec<Applied> {
        self.nodes.iter().map(|node| node.applied).collect()
    }
}
