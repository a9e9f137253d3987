//! A test cluster that prints what happens in it. An invariant violation is an error even if the script expects it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_core::{
    Action, Apply, Config, Index, Input, Membership, NodeId, Raft, Rejected, RoleKind, Run, Term, Token,
    Tokens,
};

use super::show;
use crate::common::{Cluster, Disk, Envelope, Node, Observer};

pub type World = Cluster<Transcript>;

/// How a node is started, each time.
#[derive(Debug, Clone)]
pub struct Setup {
    pub config: Config,
    pub membership: Membership,
    /// What its state machine has applied durably at its first start.
    pub applied: u64,
}

/// Some messages: empty lists mean any.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Filter {
    pub kinds: Vec<String>,
    pub from: Vec<u64>,
    pub to: Vec<u64>,
}

impl Filter {
    pub fn matches(&self, (from, to, message): &Envelope) -> bool {
        let among = |list: &[u64], id: &NodeId| list.is_empty() || list.contains(&id.0);
        let kind = show::kind(&message.body);
        (self.kinds.is_empty() || self.kinds.iter().any(|name| name == kind))
            && among(&self.from, from)
            && among(&self.to, to)
    }
}

/// A script's output, the state of its network, and what the invariants need to remember.
#[derive(Debug, Default)]
pub struct Transcript {
    pub lines: Vec<String>,
    pub violations: Vec<String>,
    pub held: VecDeque<Envelope>,
    /// What is held back as it is sent.
    pub holds: Vec<Filter>,
    /// Nodes that only reach each other.
    pub cut: Vec<BTreeSet<u64>>,
    /// Every request, and its outcome.
    pub requests: BTreeMap<u64, Option<String>>,
    leaders: BTreeMap<Term, u64>,
    applied: BTreeMap<Index, (Term, Bytes)>,
    depth: usize,
}

impl Transcript {
    fn say(&mut self, id: u64, text: &str) {
        let indent = "  ".repeat(self.depth);
        self.lines.push(format!("{indent}n{id} {text}"));
    }

    /// Checks that all nodes apply the same entries.
    fn apply(&mut self, id: u64, apply: &Apply) {
        for entry in apply.entries.iter().flat_map(Run::entries) {
            let this = (entry.id.term, entry.payload.clone());
            if *self.applied.entry(entry.id.index).or_insert_with(|| this.clone()) != this {
                self.violations
                    .push(format!("node {id} applies another entry at {} than others", entry.id.index));
            }
        }
        for done in &apply.done {
            self.end(done.tokens, "done");
        }
    }

    /// Checks that each request ends once.
    fn end(&mut self, tokens: Tokens, outcome: &str) {
        for token in tokens.iter() {
            match self.requests.insert(token.0, Some(outcome.to_owned())) {
                Some(None) => {}
                Some(Some(before)) => {
                    self.violations.push(format!("t{token} ends twice: {before}; {outcome}"));
                }
                None => self
                    .violations
                    .push(format!("an outcome for t{token}, which nobody asked for: {outcome}")),
            }
        }
    }
}

impl Observer for Transcript {
    fn send(&mut self, envelope: Envelope) -> Option<Envelope> {
        let (NodeId(from), to, message) = &envelope;
        let text = format!("→ {} {}", show::node(*to), show::message(message));
        if self.cut.iter().any(|group| group.contains(from) != group.contains(&to.0)) {
            self.say(*from, &format!("{text} (lost)"));
            None
        } else if self.holds.iter().any(|filter| filter.matches(&envelope)) {
            self.say(*from, &format!("{text} (held)"));
            self.held.push_back(envelope);
            None
        } else {
            self.say(*from, &text);
            Some(envelope)
        }
    }

    fn act(&mut self, id: u64, action: &Action) {
        let text = match action {
            Action::Send { .. } => return,
            Action::Write(write) => format!("writes {}", show::write(write)),
            Action::Apply(apply) => {
                self.apply(id, apply);
                format!("applies {}", show::apply(apply))
            }
            Action::Restore(snapshot) => format!("restores {}", show::log_id(snapshot.last)),
            Action::SendSnapshot(send) => format!("sends a snapshot to {}", show::node(send.to)),
            Action::Load(load) => format!("loads {}..{}", load.first, load.last),
            Action::Resolve { tokens, outcome } => {
                let outcome = show::outcome(*outcome);
                self.end(*tokens, &outcome);
                format!("answers {}: {outcome}", show::tokens(*tokens))
            }
            Action::Event(event) => format!("* {}", show::event(event)),
        };
        self.say(id, &text);
    }

    fn refused_load(&mut self, id: u64, why: Rejected) {
        self.violations.push(format!("node {id} refuses what it asked for: {why}"));
    }

    /// Checks that a term has at most one leader.
    fn settled(&mut self, id: u64, raft: &Raft) {
        if raft.role() == RoleKind::Leader {
            let first = *self.leaders.entry(raft.term()).or_insert(id);
            if first != id {
                self.violations.push(format!("nodes {first} and {id} both lead term {}", raft.term()));
            }
        }
    }
}

impl World {
    pub fn say(&mut self, id: u64, text: &str) {
        self.observer.say(id, text);
    }

    pub fn print(&mut self, line: String) {
        self.observer.lines.push(line);
    }

    /// Prints a line, and indents what follows from it.
    pub fn under(&mut self, id: u64, text: &str, then: impl FnOnce(&mut Self)) {
        self.say(id, text);
        self.observer.depth += 1;
        then(self);
        self.observer.depth -= 1;
    }

    /// Returns the id if that node is running.
    pub fn running(&self, id: u64) -> Result<u64, String> {
        if self.nodes.contains_key(&id) { Ok(id) } else { Err(format!("no node {id}")) }
    }

    pub fn boot(&mut self, id: u64, setup: &Setup, mut disk: Disk) -> Result<(), String> {
        let mut recovered = disk.recover(setup.membership.clone());
        recovered.applied = recovered.applied.max(Index(setup.applied));
        let raft = Raft::new(setup.config.clone(), recovered, self.now)
            .map_err(|error| format!("node {id}: {error}"))?;
        self.nodes.insert(id, Node::new(raft, disk));
        Ok(())
    }

    pub fn crash(&mut self, id: u64) -> Disk {
        let node = self.nodes.remove(&id).unwrap();
        let lost: Vec<String> = node.pending.iter().map(|write| format!("w{}", write.seq())).collect();
        let lost = if lost.is_empty() { String::new() } else { format!(" and loses {}", lost.join(" ")) };
        self.say(id, &format!("crashes{lost}"));
        node.disk
    }

    /// Registers `count` requests, and returns the token of the first.
    pub fn tokens(&mut self, count: u64) -> Token {
        let first = self.observer.requests.len() as u64 + 1;
        self.observer.requests.extend((first..first + count).map(|token| (token, None)));
        Token(first)
    }

    /// Steps with a request. A refusal is its outcome.
    pub fn ask(&mut self, id: u64, tokens: Tokens, input: Input) {
        if let Err(rejected) = self.step(id, input) {
            self.say(id, &format!("refuses {}: {rejected}", show::tokens(tokens)));
            self.observer.end(tokens, &format!("refused: {rejected}"));
        }
    }

    /// Steps with an input that is not a request.
    pub fn tell(&mut self, id: u64, input: Input) {
        if let Err(rejected) = self.step(id, input) {
            self.say(id, &format!("refuses: {rejected}"));
        }
    }

    pub fn arrive(&mut self, (from, NodeId(to), message): Envelope) {
        let text = format!("← {} {}", show::node(from), show::brief(&message));
        if self.running(to).is_err() {
            return self.say(to, &format!("{text} (but it is down)"));
        }
        self.under(to, &text, |world| {
            if let Err(rejected) = world.step(to, Input::Receive { from, message }) {
                world.say(to, &format!("rejects it: {rejected}"));
            }
        });
    }

    pub fn tick(&mut self, id: u64) {
        let why = self.raft(id).deadline().filter(|(at, _)| *at <= self.now);
        let why = why.map_or("nothing is due".into(), |(_, reason)| format!("{reason:?}"));
        self.under(id, &format!("wakes: {why}"), |world| world.tell(id, Input::Tick));
    }

    /// Makes the oldest writes of a slow disk durable, as one commit.
    pub fn persist(&mut self, id: u64, count: usize) -> Result<(), String> {
        let node = self.node(id);
        let writes: Vec<String> =
            node.pending.iter().take(count).map(|write| format!("w{}", write.seq())).collect();
        let receipt = node.persist(count).ok_or_else(|| format!("node {id} has nothing to write"))?;
        self.under(id, &format!("persisted {}", writes.join(" ")), |world| {
            world.tell(id, Input::Persisted(receipt));
        });
        Ok(())
    }
}
