//! Follows what every disk holds, and checks it. Nothing here depends on what a node tells its peers.
//!
//! A host *remembers* a cluster while the node file on its disk names that cluster. A cluster is *formed* at the
//! instant that the first disk remembers it. A node is *lost* once a fault has deleted or rolled back its store.
//!
//! - `formation`: When a cluster is formed, no host in its first founder's peer list remembers another. None of them
//!   enters an earlier cluster afterwards, unless another host has remembered that one since.
//! - `identity`: An id of a cluster is given to one directory, which creates no second store after using the first.
//! - `removal`: Only lost nodes are removed or replaced.
//! - `split`: A node leaves its cluster for another only if its own has not begun, and both come from one backup.
//! - `timeline`: A node stops for another cluster of its lineage only if that was restored or recovered later, and has
//!   begun.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use prost::Message as _;
use quorate_core::{Index, NodeId, Status};

use crate::{Count, real::env::Run};

// The counters.
pub(crate) const FORMED: &str = "clusters formed";
pub(crate) const FORMED_AGAIN: &str = "later clusters formed";
pub(crate) const INTERRUPTED: &str = "founders interrupted";
pub(crate) const JOINED: &str = "nodes admitted";
pub(crate) const REPLACED: &str = "self-replacements";
pub(crate) const MERGES: &str = "restores that joined another";

/// The length of the node file's magic number, version and checksum.
const HEADER: usize = 9;

/// The longest time from a peer's confirmation that it is empty to the formation, in µs.
const CONFIRMATION: u64 = 3_000_000;

/// A node id, with its cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct NodeKey {
    pub(crate) cluster: u64,
    pub(crate) id: u64,
}

impl fmt::Display for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} of cluster {:016x}", self.id, self.cluster)
    }
}

/// The simulator's own reading of a node file.
#[derive(Clone, PartialEq, prost::Message)]
struct NodeFile {
    #[prost(fixed64, tag = "1")]
    token: u64,
    #[prost(fixed64, tag = "2")]
    cluster: u64,
    #[prost(uint64, tag = "3")]
    id: u64,
    #[prost(fixed64, repeated, tag = "4")]
    founders: Vec<u64>,
    #[prost(message, repeated, tag = "5")]
    members: Vec<Member>,
    #[prost(uint64, repeated, tag = "6")]
    planned_voters: Vec<u64>,
    #[prost(bytes, optional, tag = "18")]
    timeline: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Member {
    #[prost(uint64, tag = "1")]
    id: u64,
}

/// One host's data directory.
#[derive(Clone, Default)]
pub(crate) struct Directory {
    file: NodeFile,
    /// Changes with every wipe. A copy keeps it.
    serial: u64,
    /// The directory is a restored copy, and has not been given a new id since.
    is_copy: bool,
    /// The node whose store was restored here from a backup.
    restored: Option<NodeKey>,
    /// When it was given its id.
    since: u64,
}

impl Directory {
    pub(crate) fn node(&self) -> Option<NodeKey> {
        (self.file.cluster != 0)
            .then_some(NodeKey { cluster: self.file.cluster, id: self.file.id })
            .or(self.restored)
    }
}

#[derive(Clone, Default)]
struct Cluster {
    formed: u64,
    /// The formed cluster that it descends from.
    lineage: u64,
    /// The number of the backup that it was restored from.
    backup: Option<u64>,
    /// It was restored or recovered, and no node file has its timeline yet.
    is_pending: bool,
    /// The slots in its first founder's peer list.
    listed: Vec<usize>,
    /// The founders' tokens, in the order of their ids.
    tokens: Vec<u64>,
}

#[derive(Clone)]
pub(crate) struct History {
    run: Arc<Run>,
    /// Whether a peer can get an id elsewhere after it has confirmed that it is empty, because the lists differ.
    lists_differ: bool,
    directories: Vec<Directory>,
    /// The slots in the peer list of each slot's last process.
    lists: Vec<Vec<usize>>,
    /// The slots that have lost data, and have not been given an id since.
    emptied: BTreeSet<usize>,
    serials: u64,
    clusters: BTreeMap<u64, Cluster>,
    /// The last time that each slot stopped remembering each cluster.
    forgotten: BTreeMap<(usize, u64), u64>,
    /// The directory that each id was given to.
    owners: BTreeMap<NodeKey, u64>,
    opened: BTreeSet<NodeKey>,
    /// The nodes that have answered a client from their state.
    served: BTreeSet<NodeKey>,
    /// The nodes that are known to have become voters, and not to have lost their vote since.
    voters: BTreeSet<NodeKey>,
    /// The index of each cluster's latest committed membership that is known.
    membership_indexes: BTreeMap<u64, Index>,
    lost: BTreeSet<NodeKey>,
    removed: BTreeSet<NodeKey>,
}

impl History {
    pub(crate) fn new(run: &Arc<Run>, hosts: usize, lists_differ: bool) -> Self {
        Self {
            run: run.clone(),
            lists_differ,
            directories: (0..hosts as u64)
                .map(|serial| Directory { serial, ..Directory::default() })
                .collect(),
            lists: vec![Vec::new(); hosts],
            emptied: BTreeSet::new(),
            serials: hosts as u64,
            clusters: BTreeMap::new(),
            forgotten: BTreeMap::new(),
            owners: BTreeMap::new(),
            opened: BTreeSet::new(),
            served: BTreeSet::new(),
            voters: BTreeSet::new(),
            membership_indexes: BTreeMap::new(),
            lost: BTreeSet::new(),
            removed: BTreeSet::new(),
        }
    }

    pub(crate) fn directory(&self, slot: usize) -> &Directory {
        &self.directories[slot]
    }

    /// Returns the node in `slot`, unless it is lost.
    pub(crate) fn intact(&self, slot: usize) -> Option<NodeKey> {
        self.directories[slot].node().filter(|node| !self.lost.contains(node))
    }

    pub(crate) fn has_had_several_clusters(&self) -> bool {
        self.clusters.len() > 1
    }

    /// Returns the node in `slot`, if it has served.
    pub(crate) fn recoverable(&self, slot: usize) -> Option<NodeKey> {
        self.directories[slot].node().filter(|node| self.served.contains(node))
    }

    /// Returns when the cluster was formed, restored or recovered.
    pub(crate) fn formed(&self, cluster: u64) -> u64 {
        self.clusters[&cluster].formed
    }

    pub(crate) fn lineage(&self, cluster: u64) -> u64 {
        self.clusters.get(&cluster).map_or(cluster, |it| it.lineage)
    }

    /// Notes that the node in `slot` has stopped for a later timeline. Returns whether there is one.
    pub(crate) fn supersede(&mut self, slot: usize) -> bool {
        let Some(node) = self.directories[slot].node() else { return false };
        self.lost.insert(node);

        let own = &self.clusters[&node.cluster];
        let mut others = self.clusters.iter().filter(|(id, _)| **id != node.cluster);
        others.any(|(_, it)| it.lineage == own.lineage && it.formed >= own.formed && !it.is_pending)
    }

    /// Returns whether every lost node of `cluster` has been removed.
    pub(crate) fn is_repaired(&self, cluster: u64) -> bool {
        self.lost.difference(&self.removed).all(|node| node.cluster != cluster)
    }

    /// Returns whether the nodes can certainly recover by themselves, even if `without` loses its data too: no
    /// disk remembers a cluster, or all remember the same one and a majority of its voters is intact.
    pub(crate) fn is_viable(&self, without: Option<usize>) -> bool {
        let slots = || (0..self.directories.len()).filter(|slot| Some(*slot) != without);
        let nodes = self.directories.iter().filter_map(Directory::node);
        let clusters: BTreeSet<u64> = nodes.map(|node| node.cluster).collect();
        let Some(&cluster) = clusters.first() else { return true };
        let tokens = &self.clusters[&cluster].tokens;
        let founder = |position: usize| NodeKey { cluster, id: position as u64 + 1 };
        let mut alive: BTreeSet<NodeKey> = slots().filter_map(|slot| self.intact(slot)).collect();
        if clusters.len() > 1 || alive.is_empty() {
            return false;
        }
        // A founder that has yet to learn of the formation is intact too.
        for file in slots().map(|slot| &self.directories[slot].file) {
            let position = tokens.iter().position(|token| *token == file.token);
            alive.extend(position.map(founder).filter(|node| !self.lost.contains(node)));
        }
        let given = self.owners.keys().copied().filter(|node| node.cluster == cluster);
        let mut dead: BTreeSet<NodeKey> = given.chain((0..tokens.len()).map(founder)).collect();
        dead.retain(|node| !alive.contains(node) && !self.removed.contains(node));
        alive.intersection(&self.voters).count() > dead.len()
    }

    /// Notes that a process with the peers in `list` has started.
    pub(crate) fn started(&mut self, slot: usize, list: Vec<usize>) {
        self.lists[slot] = list;
    }

    /// Notes that a process has ended and left the node file `bytes`.
    pub(crate) fn ended(&mut self, slot: usize, bytes: &[u8]) {
        self.observe(slot, bytes);
        let directory = &self.directories[slot];
        let file = &directory.file;
        let is_interrupted = match directory.node() {
            Some(node) => !file.founders.is_empty() && !self.opened.contains(&node),
            None => self.directories.iter().any(|other| other.file.founders.contains(&file.token)),
        };
        self.run.add_named(INTERRUPTED, is_interrupted.into());
    }

    /// Checks a slot's new node file. Returns whether the slot has been given an id.
    pub(crate) fn observe(&mut self, slot: usize, bytes: &[u8]) -> bool {
        let file = match NodeFile::decode(bytes.get(HEADER..).unwrap_or_default()) {
            Ok(file) => file,
            Err(error) => {
                self.run.fail("stop", format!("the node file of slot {slot} is unreadable: {error}"));
                return false;
            }
        };
        let old = self.directories[slot].clone();
        self.directories[slot].file = file;
        let new = self.directories[slot].clone();
        if let Some(cluster) = self.clusters.get_mut(&new.file.cluster) {
            cluster.is_pending &= new.file.timeline.is_none();
        }
        if let Some(node) = new.node().filter(|node| old.node() == Some(*node)) {
            let is_gone =
                |member: &&Member| !new.file.members.is_empty() && !new.file.members.contains(member);
            for member in old.file.members.iter().filter(is_gone) {
                self.note_removal(NodeKey { id: member.id, ..node });
            }
            return false;
        }
        if let Some(former) = old.node() {
            self.forgotten.insert((slot, former.cluster), self.run.now());
            if !self.opened.contains(&former) {
                // A power loss has undone a write that was not synced.
                self.lost.insert(former);
            } else if let Some(node) = new.node().filter(|node| node.cluster != former.cluster) {
                self.note_merge(former, node.cluster);
            } else if !self.lost.contains(&former) {
                self.run.fail("removal", format!("slot {slot} abandons {former}, whose store is intact"));
            }
        }
        new.node().inspect(|node| self.note_id(slot, *node)).is_some()
    }

    fn note_merge(&mut self, former: NodeKey, cluster: u64) {
        let left = &self.clusters[&former.cluster];
        let joined = self.clusters.get(&cluster).and_then(|joined| joined.backup);
        if !left.is_pending {
            self.run.fail("split", format!("{former} leaves its cluster, which has begun"));
        } else if left.backup.is_none() || left.backup != joined {
            self.run.fail("split", format!("{former} joins a cluster that was not restored from its backup"));
        }
        self.lost.insert(former);
        self.run.add_named(MERGES, 1);
    }

    fn note_id(&mut self, slot: usize, node: NodeKey) {
        self.run.note(|| format!("slot {slot} becomes {node}"));
        self.directories[slot].since = self.run.now();
        let Directory { file, serial, is_copy, .. } = self.directories[slot].clone();
        if self.clusters.contains_key(&node.cluster) {
            self.check_entry(slot, node.cluster);
        } else {
            self.note_formation(slot, node.cluster, file.founders.clone());
        }
        match self.owners.insert(node, serial) {
            Some(owner) if owner != serial => {
                self.run.fail(
                    "identity",
                    format!("slot {slot} becomes {node}, which another directory has been"),
                );
            }
            Some(_) if is_copy || self.opened.contains(&node) => return,
            // A founder repeats a step that a power loss has undone.
            Some(_) => {
                self.lost.remove(&node);
                return;
            }
            // The copy is from before the formation, and its id has been removed since.
            None if is_copy && self.removed.contains(&node) => {
                self.lost.insert(node);
                return;
            }
            None => self.directories[slot].is_copy = false,
        }
        let was_emptied = self.emptied.remove(&slot);
        if file.founders.is_empty() {
            self.run.add_named(JOINED, 1);
            self.run.add_named(REPLACED, was_emptied.into());
            self.run.add(Count::Replaced, was_emptied.into());
        }
    }

    fn note_formation(&mut self, slot: usize, cluster: u64, tokens: Vec<u64>) {
        let listed = self.lists[slot].clone();
        for peer in listed.iter().filter(|peer| **peer != slot) {
            let directory = &self.directories[*peer];
            let is_recent = self.lists_differ && self.run.now() - directory.since < CONFIRMATION;
            if let Some(other) = directory.node().filter(|_| !is_recent) {
                let what =
                    format!("slot {slot} forms cluster {cluster:016x}, but its peer {peer} is {other}");
                self.run.fail("formation", what);
            }
        }
        self.run.add_named(FORMED, 1);
        self.run.add_named(FORMED_AGAIN, (!self.clusters.is_empty()).into());
        self.voters.extend((1..=tokens.len() as u64).map(|id| NodeKey { cluster, id }));
        // A new cluster has no former selves to replace.
        self.emptied.clear();
        let formed =
            Cluster { formed: self.run.now(), lineage: cluster, listed, tokens, ..Cluster::default() };
        self.clusters.insert(cluster, formed);
    }

    fn check_entry(&self, slot: usize, cluster: u64) {
        let has_remembered_since = |peer: usize, time: u64| {
            self.directories[peer].file.cluster == cluster
                || self.forgotten.get(&(peer, cluster)).is_some_and(|at| *at > time)
        };
        for (later, Cluster { formed, listed, .. }) in &self.clusters {
            if *formed > self.clusters[&cluster].formed
                && listed.contains(&slot)
                && !(0..self.lists.len()).any(|peer| peer != slot && has_remembered_since(peer, *formed))
            {
                let what = format!(
                    "slot {slot} enters cluster {cluster:016x} after {later:016x} was formed with it"
                );
                self.run.fail("formation", what);
            }
        }
    }

    fn note_removal(&mut self, node: NodeKey) {
        if self.removed.insert(node) {
            self.run.note(|| format!("{node} is removed"));
            self.run.count(Count::Removed);
        }
        if self.owners.contains_key(&node) && !self.lost.contains(&node) {
            self.run.fail("removal", format!("{node} is removed, but its store is intact"));
        }
    }

    pub(crate) fn created(&self, slot: usize, node: NodeKey) {
        let directory = &self.directories[slot];
        if directory.node() != Some(node) {
            self.run.fail(
                "identity",
                format!("slot {slot} creates a store for {node} without recording that id"),
            );
        } else if self.opened.contains(&node) && !directory.is_copy {
            self.run.fail("identity", format!("slot {slot} creates a second store for {node}"));
        }
    }

    pub(crate) fn opened(&mut self, node: NodeKey) {
        self.opened.insert(node);
    }

    pub(crate) fn served(&mut self, node: NodeKey) {
        self.served.insert(node);
    }

    /// Notes the membership that a node of `cluster` has.
    pub(crate) fn observe_membership(&mut self, cluster: u64, status: &Status) {
        let latest = self.membership_indexes.entry(cluster).or_default();
        if status.membership_index < *latest {
            return;
        }

        let key = |id: &NodeId| NodeKey { cluster, id: id.0 };
        if status.membership_index <= status.commit {
            *latest = status.membership_index;
            self.voters.extend(status.membership.voters().iter().map(key));
        }

        // A demotion takes effect before it is committed.
        for learner in status.membership.learners() {
            self.voters.remove(&key(learner));
        }
    }

    /// Notes that the store in `slot` was deleted, which is harmless if it has yet to be created.
    pub(crate) fn lose_store(&mut self, slot: usize) {
        if self.directories[slot].file.planned_voters.is_empty() {
            self.lose(slot);
            self.directories[slot].restored = None;
        }
    }

    fn lose(&mut self, slot: usize) {
        self.run.count(Count::Forgotten);
        if let Some(node) = self.directories[slot].node() {
            self.lost.insert(node);
            self.forgotten.insert((slot, node.cluster), self.run.now());
            self.emptied.insert(slot);
        }
    }

    pub(crate) fn wipe(&mut self, slot: usize) {
        self.lose(slot);
        self.directories[slot] = Directory { serial: self.serials, ..Directory::default() };
        self.serials += 1;
    }

    /// Notes that `slot` now holds nothing but the store of `node`. Its data is from the cluster `source`, through the
    /// backup with this number or through a recovery.
    pub(crate) fn fork(&mut self, slot: usize, node: NodeKey, source: u64, backup: Option<u64>) {
        self.wipe(slot);
        let (directory, now) = (&mut self.directories[slot], self.run.now());
        (directory.restored, directory.since) = (Some(node), now);
        self.owners.insert(node, directory.serial);
        self.voters.insert(node);

        let lineage = self.lineage(source);
        let forked = Cluster { formed: now, lineage, backup, is_pending: true, ..Cluster::default() };
        self.clusters.insert(node.cluster, forked);
    }

    pub(crate) fn restore(&mut self, slot: usize, copy: Directory) {
        self.lose(slot);
        self.directories[slot] = Directory { is_copy: true, ..copy };
    }
}
