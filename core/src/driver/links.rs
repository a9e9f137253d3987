//! The greetings that must precede any Raft traffic between two nodes (decision 34).
//!
//! A *link* joins this run to one run of a peer. It is up once each node has checked the other's [`History`] and has
//! durably recorded the other's position. Packets name both runs, so the rule does not depend on connections.
//!
//! ```text
//! A                                       B
//! │── greeting, needs a reply ───────────►│ admits A, and stores that
//! │◄─────────── greeting, needs a reply ──│
//! │ admits B, and stores that: up         │
//! │── greeting ──────────────────────────►│ up
//! ```
//!
//! A node's *run position* also [advances](History::checkpoint) within a run, some seconds after a commit. Further
//! greetings announce that to the members.

use alloc::{boxed::Box, format, string::String, vec::Vec};

use super::{
    History, Options, StateMismatch, Warning,
    history::CHECKPOINT_DELAY,
    micros,
    packet::{Control, Greeting, LinkId, Packet, Payload},
};
use crate::{GroupId, Index, Instant, Membership, NodeId, Recovered};

/// How many links are kept. Beyond that, those that are down and lead to no member are dropped.
const MAX_LINKS: usize = 1024;

/// The first pause between unanswered greetings is this fraction of the heartbeat interval. It doubles up to the whole.
const FIRST_PAUSE_DIVISOR: u64 = 32;

/// This node's links to its peers, and the history behind them.
#[derive(Debug)]
pub(super) struct Links {
    id: NodeId,
    run: u64,
    cluster: String,
    group: GroupId,
    /// The longest pause between unanswered greetings, in µs.
    max_pause: u64,
    links: Vec<Link>,
    /// The links that are up. Every packet is looked up here.
    up: Vec<UpLink>,
    /// What is durable. Greetings reveal only this, so that a crash never looks like a loss.
    stored: History,
    /// What the store is writing.
    storing: Option<History>,
    /// What is durable, with all later changes.
    current: History,
    /// `current` has a change that the store has not been given.
    is_changed: bool,
    /// When to advance this node's run position.
    advance_at: Option<Instant>,
}

#[derive(Debug)]
struct UpLink {
    peer: NodeId,
    id: LinkId,
}

#[derive(Debug, Default)]
struct Link {
    peer: NodeId,
    /// The peer's run, while the link is up.
    up: Option<u64>,
    /// The history of the last greeting that was admitted. Its position is the peer's current run.
    theirs: History,
    /// That run has recorded ours, and has said so since the last connection was lost.
    knows_us: bool,
    is_member: bool,
    /// A packet was dropped because the link is down.
    is_wanted: bool,
    /// The latest position within our run that the peer has recorded.
    known_position: u64,
    /// When to announce our run position, while the peer lacks it.
    announce_at: Option<Instant>,
    /// A greeting is due as soon as the peer's position is durable.
    owes_greeting: bool,
    /// The earliest time of the next greeting that asks for a reply.
    not_before: Instant,
    /// The pause before that greeting, in µs.
    pause: u64,
    /// Whether the link was up when [`Links::poll`] last reported on it.
    reported: Option<bool>,
    /// The last refusal that was reported of the peer's run, because a refused peer keeps greeting.
    refusal: Option<String>,
}

/// What [`Links::poll`] asks for.
pub(super) enum LinkEvent {
    Greet { to: NodeId, packet: Packet },
    Up(NodeId),
    Down(NodeId),
}

/// Why a greeting was not admitted.
pub(super) enum Refusal {
    /// This node is at fault, and must be [fenced](Links::fence).
    Fenced(StateMismatch),
    /// The peer is at fault.
    Peer {
        /// This node's greeting, from which the peer learns why.
        reply: Option<Packet>,
        /// `None` if it was reported before.
        warning: Option<Warning>,
    },
}

/// Begins `run` in a history that was just loaded. The result must be durable before `Links::new` gets it.
pub fn begin_run(history: &mut History, id: NodeId, run: u64, recovered: &Recovered) {
    let is_first_start = history.position().is_none() && recovered.last == Index(0);
    if is_first_start && recovered.base_membership.contains(id) {
        history.founders = recovered.base_membership.voters().iter().map(|voter| voter.0).collect();
    }

    history.owner = id.0;
    history.begin(run);
}

impl Links {
    pub(super) fn new(options: &Options, history: History) -> Self {
        Self {
            id: options.config.id,
            run: options.run,
            cluster: options.cluster.clone(),
            group: options.config.group,
            max_pause: micros(options.config.heartbeat_interval),
            links: Vec::new(),
            up: Vec::new(),
            stored: history.clone(),
            storing: None,
            current: history,
            is_changed: false,
            advance_at: None,
        }
    }

    // ---- traffic ----

    /// Returns the link to `peer`, if it is up.
    #[inline(always)]
    pub(super) fn to(&self, peer: NodeId) -> Option<LinkId> {
        self.up.iter().find(|link| link.peer == peer).map(|link| link.id)
    }

    /// Asks for a link to `peer`, because a packet to or from it was dropped.
    pub(super) fn want(&mut self, peer: NodeId) {
        if let Some(link) = self.link(peer) {
            link.is_wanted = link.up.is_none();
        }
    }

    /// Sends `peer` a greeting that needs no reply. If its process has ended, the transport then notices.
    pub(super) fn probe(&mut self, peer: NodeId) {
        if let Some(link) = self.link(peer) {
            link.owes_greeting = true;
        }
    }

    /// Keeps links to these members, even without traffic. Followers need them for a fast election, and each one makes
    /// this node a witness of the peer's state.
    pub(super) fn set_members(&mut self, membership: &Membership) {
        for link in &mut self.links {
            link.is_member = false;
        }

        for member in membership.members() {
            if let Some(link) = self.link(member) {
                link.is_member = true;
            }
        }
    }

    /// Takes a link down until the peer has greeted again. It may be a virtual machine that has resumed from an image.
    pub(super) fn disconnected(&mut self, peer: NodeId) {
        if let Some(link) = self.links.iter_mut().find(|link| link.peer == peer) {
            link.knows_us = false;
        }
    }

    // ---- greetings ----

    /// Checks a peer's greeting. The link comes up in a later [`Links::poll`].
    pub(super) fn admit(&mut self, peer: NodeId, greeting: Greeting) -> Result<(), Refusal> {
        let Some(position) = greeting.history.position() else { return Ok(()) };
        if let Err(why) = self.check_cluster(peer, &greeting) {
            return Err(self.refuse(peer, &greeting, Some(why)));
        }

        let Some(link) = self.link(peer) else { return Ok(()) };
        let is_same_run = link.theirs.position().is_some_and(|last| last.run == position.run);
        let is_from_ended_run = !is_same_run && link.theirs.has_run(position.run);
        if is_from_ended_run {
            // The greeting was delayed, which is no sign of a loss.
            return Err(self.refuse(peer, &greeting, None));
        }

        self.compare_histories(peer, &greeting)?;

        // A greeting with an older run position was delayed, or comes from a virtual machine that has resumed from an
        // image. It must not end our own greetings, which would fence that machine.
        let is_current = self.current.seen(peer).is_some_and(|seen| seen.checkpoint == position.checkpoint);
        let seen_of_us = greeting.history.seen(self.id).filter(|seen| seen.run == self.run);
        let confirms_us = is_current && seen_of_us.is_some();

        let Some(link) = self.link(peer) else { return Ok(()) };
        if !is_same_run {
            // These were about the peer's previous run.
            link.knows_us = false;
            link.refusal = None;
        }

        link.knows_us |= confirms_us;
        if let Some(seen) = seen_of_us {
            link.known_position = link.known_position.max(seen.checkpoint);
        }
        link.owes_greeting |= greeting.needs_reply;
        link.theirs = greeting.history;
        Ok(())
    }

    /// Records the peer's position, unless either node has lost state or they have different founders.
    fn compare_histories(&mut self, peer: NodeId, greeting: &Greeting) -> Result<(), Refusal> {
        let mut history = self.current.clone();
        let verdict = history.admit(self.id, peer, &greeting.history);

        // This comes first, so that a wiped node also stops if its store was created again with other voters.
        if let Some(why) = history.fenced(self.id) {
            return Err(Refusal::Fenced(why));
        }

        if let Err(why) = verdict {
            let why = format!("{why}. Also check that no second process uses its id");
            return Err(self.refuse(peer, greeting, Some(why)));
        }
        if let Err(why) = self.check_founders(greeting) {
            return Err(self.refuse(peer, greeting, Some(why)));
        }

        // A node that has joined learns who founded the cluster.
        if history.founders.is_empty() && greeting.history.confirmed {
            history.founders.clone_from(&greeting.history.founders);
        }

        self.is_changed |= history != self.current;
        self.current = history;
        Ok(())
    }

    /// Checks that a greeting is meant for this node, and comes from a cluster with its name.
    fn check_cluster(&self, peer: NodeId, greeting: &Greeting) -> Result<(), String> {
        let Self { id, cluster, group, .. } = self;
        if greeting.cluster != *cluster || greeting.group != group.0 {
            return Err(format!(
                "it belongs to group {} of the cluster {:?}, and this node to group {group} of {cluster:?}. Check \
                 both nodes' options and addresses",
                greeting.group, greeting.cluster
            ));
        }

        if peer == *id {
            return Err("it has this node's id. Check that each node has its own id and address".into());
        }

        if greeting.to != id.0 {
            return Err(format!(
                "it takes this node, node {id}, for node {}. Check its addresses",
                greeting.to
            ));
        }
        Ok(())
    }

    /// Two sets of founders would each elect a leader, and write different entries under the same ids.
    fn check_founders(&self, greeting: &Greeting) -> Result<(), String> {
        let ours = &self.current.founders;
        let theirs = &greeting.history.founders;

        let are_both_known = !ours.is_empty() && !theirs.is_empty();
        if are_both_known && ours != theirs {
            return Err(format!(
                "its cluster was created with the voters {theirs:?}, and this node's with {ours:?}. Create the store \
                 of every founding node with the same voters, and that of a later node with voters that exclude it"
            ));
        }
        Ok(())
    }

    /// Refuses a greeting. Without `why`, the operator is not warned.
    fn refuse(&mut self, peer: NodeId, greeting: &Greeting, why: Option<String>) -> Refusal {
        // The reply asks for none, or two nodes that refuse each other would never stop.
        let owes_reply = greeting.needs_reply && peer != self.id;
        let reply = owes_reply.then(|| self.greeting(peer, false));

        // A refused peer keeps greeting, so the same reason is not reported twice in a row.
        let mut warning = None;
        let link = self.any_link(peer);
        if let Some(link) = link
            && let Some(why) = why
            && link.refusal.as_ref() != Some(&why)
        {
            warning = Some(Warning(format!("refusing node {peer}: {why}")));
            link.refusal = Some(why);
        }

        Refusal::Peer { reply, warning }
    }

    fn greeting(&self, peer: NodeId, needs_reply: bool) -> Packet {
        let greeting = Greeting {
            cluster: self.cluster.clone(),
            group: self.group.0,
            to: peer.0,
            needs_reply,
            history: self.stored.greeting(peer),
        };
        let payload = Payload::Control(Box::new(Control::Greeting(greeting)));
        Packet { from: self.id, link: LinkId::NONE, payload }
    }

    /// Returns the next greeting to send or change to report. Call it until it returns `None`, after every change.
    pub(super) fn poll(&mut self, now: Instant) -> Option<LinkEvent> {
        // At the end of time, a greeting could not be postponed, and would be due for ever.
        let now = now.min(Instant(u64::MAX - 1));

        let event = self.next_event(now);
        self.list_up_links();
        event
    }

    /// Polls the links in order, up to the first that has something due.
    fn next_event(&mut self, now: Instant) -> Option<LinkEvent> {
        for link in &mut self.links {
            let peer = link.peer;
            let Some(due) = link.poll(&self.stored, now, self.max_pause) else { continue };

            return Some(match due {
                Due::Greeting { needs_reply } => {
                    LinkEvent::Greet { to: peer, packet: self.greeting(peer, needs_reply) }
                }
                Due::Report { is_up: true } => LinkEvent::Up(peer),
                Due::Report { is_up: false } => LinkEvent::Down(peer),
            });
        }
        None
    }

    fn list_up_links(&mut self) {
        self.up.clear();
        for link in &self.links {
            if let Some(their_run) = link.up {
                self.up.push(UpLink { peer: link.peer, id: LinkId::between(self.run, their_run) });
            }
        }
    }

    /// Returns when a greeting or a new run position is due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let greetings = self.links.iter().flat_map(|link| [link.next_attempt(), link.announce_at]);
        greetings.flatten().chain(self.advance_at).min()
    }

    // ---- the history ----

    /// Notes that an entry has committed.
    pub(super) fn committed(&mut self, now: Instant) {
        // This needs no write of its own.
        self.stored.confirm();
        self.current.confirm();
        if let Some(storing) = &mut self.storing {
            storing.confirm();
        }

        self.advance_at.get_or_insert(now.plus(micros(CHECKPOINT_DELAY)));
    }

    /// Advances the run position if that is due. This exposes a copy of the store that was made during this run.
    pub(super) fn tick(&mut self, now: Instant) {
        let is_due = self.advance_at.is_some_and(|at| at <= now);
        if !is_due {
            return;
        }
        self.advance_at = None;

        // Only a peer can tell that a copy is stale (decision 34).
        let has_witness = !self.current.peers().is_empty();
        if has_witness {
            self.current.checkpoint();
            self.is_changed = true;
        }
    }

    /// Marks the store as unusable.
    pub(super) fn fence(&mut self, why: StateMismatch) {
        self.current.fence(why);
        self.is_changed = true;
    }

    /// Returns whether the history has a change that is not durable yet.
    pub(super) const fn is_storing(&self) -> bool {
        self.is_changed || self.storing.is_some()
    }

    /// Returns the metadata for the store, if the history has changed and its last change is durable.
    pub(super) fn take_metadata(&mut self) -> Option<Vec<u8>> {
        if self.storing.is_some() || !self.is_changed {
            return None;
        }

        self.is_changed = false;
        self.storing = Some(self.current.clone());
        Some(self.current.to_bytes())
    }

    /// Notes that the last metadata is durable.
    pub(super) fn stored(&mut self) {
        if let Some(stored) = self.storing.take() {
            self.stored = stored;
        }
    }

    // ---- the table ----

    /// Finds or adds the entry for `peer`, unless that is this node.
    fn link(&mut self, peer: NodeId) -> Option<&mut Link> {
        if peer == self.id { None } else { self.any_link(peer) }
    }

    /// Finds or adds the entry for `peer`. That of this node's own id only remembers a refusal.
    fn any_link(&mut self, peer: NodeId) -> Option<&mut Link> {
        let is_new = self.links.iter().all(|link| link.peer != peer);
        if is_new {
            if self.links.len() >= MAX_LINKS {
                self.links.retain(|link| link.is_member || link.up.is_some());
            }

            // This node must not be reported as unreachable, so its own entry starts as already reported.
            let reported = (peer == self.id).then_some(false);
            self.links.push(Link { peer, reported, ..Link::default() });
        }

        self.links.iter_mut().find(|link| link.peer == peer)
    }
}

/// What one link needs next.
enum Due {
    Greeting { needs_reply: bool },
    Report { is_up: bool },
}

impl Link {
    /// Brings the link up or down, and returns what is due. `stored` is this node's durable history.
    fn poll(&mut self, stored: &History, now: Instant, max_pause: u64) -> Option<Due> {
        // A node that has not recorded the peer's run would forget it in a crash, and could not witness its loss.
        let theirs = self.theirs.position().unwrap_or_default();
        let recorded = stored.seen(self.peer).filter(|seen| seen.run == theirs.run);
        let is_up = recorded.is_some() && self.knows_us;

        self.up = is_up.then_some(theirs.run);
        if is_up {
            self.is_wanted = false;
            self.not_before = Instant(0);
            self.pause = 0;
        }

        // The greeting goes first, because the peer drops Raft traffic until it has arrived.
        let is_position_durable = recorded.is_some_and(|seen| seen.checkpoint >= theirs.checkpoint);
        if self.owes_greeting && is_position_durable {
            self.owes_greeting = false;
            return Some(Due::Greeting { needs_reply: !is_up });
        }

        if self.next_attempt().is_some_and(|at| at <= now) {
            let first_pause = max_pause / FIRST_PAUSE_DIVISOR;
            self.is_wanted = false;
            self.pause = self.pause.saturating_mul(2).max(first_pause).min(max_pause);
            self.not_before = now.plus(self.pause);
            return Some(Due::Greeting { needs_reply: true });
        }

        // A member needs our run position to detect an older copy, so resend it until the member replies.
        let our_position = stored.position().unwrap_or_default().checkpoint;
        let lacks_position = is_up && self.is_member && self.known_position < our_position;
        if !lacks_position {
            self.announce_at = None;
        } else if self.announce_at.is_none_or(|at| at <= now) {
            self.announce_at = Some(now.plus(max_pause));
            return Some(Due::Greeting { needs_reply: true });
        }

        if self.reported != Some(is_up) {
            self.reported = Some(is_up);
            return Some(Due::Report { is_up });
        }
        None
    }

    /// Returns when to ask the peer for a greeting, if the link is needed and down.
    fn next_attempt(&self) -> Option<Instant> {
        let is_needed = self.is_member || self.is_wanted;
        (is_needed && self.up.is_none()).then_some(self.not_before)
    }
}
