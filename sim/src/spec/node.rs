//! One node's specification variables, updated from its observed behaviour.

use std::collections::{BTreeSet, VecDeque};

use quorate_core::{HardState, Membership, Rebase, RoleKind, Write};
use tla_eval::Value;

use super::{
    checker::Change,
    log::{Log, entries_of},
    value::{int, pair, record, role_value},
};

/// The contents of a disk, now or after a pending write.
#[derive(Clone, Debug)]
pub(super) struct Image {
    pub(super) term: u64,
    pub(super) vote: u64,
    pub(super) log: Log,
}

impl Image {
    /// Returns the image after `write`. The entries of an installed snapshot are copied from `whole`.
    pub(super) fn after(&self, write: &Write, whole: &Log) -> Self {
        let mut image = self.clone();
        if let Some(HardState { term, vote }) = write.hard_state {
            (image.term, image.vote) = (term.0, vote.map_or(0, |vote| vote.0));
        }
        if let Some(Rebase::Install(snapshot)) = write.rebase.as_deref() {
            let (last, membership) = (snapshot.last, snapshot.membership.clone());
            image.log.install(
                last.index.0,
                last.term.0,
                membership,
                Some(whole).filter(|log| log.last() >= last.index.0),
            );
        }
        if let Some(from) = write.truncate {
            image.log.truncate(from.0);
        }
        for entry in write.entries.iter().flat_map(entries_of) {
            image.log.push(&entry);
        }
        // Follow the specification's compaction, which is independent of the node's.
        if whole.base > image.log.base && whole.base <= image.log.last() {
            image.log.compact(whole.base);
        }
        image
    }

    pub(super) fn value(&self) -> Value {
        record([("term", int(self.term)), ("vote", int(self.vote)), ("log", self.log.value())])
    }
}

/// One node.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) term: u64,
    pub(super) vote: u64,
    pub(super) role: RoleKind,
    pub(super) log: Log,
    pub(super) commit: u64,
    pub(super) agreed: u64,
    pub(super) votes: BTreeSet<u64>,
    pub(super) round: (u64, u64),
    /// By slot.
    pub(super) matches: Vec<u64>,
    /// For exports: by slot.
    pub(super) nexts: Vec<u64>,
    pub(super) disk: Image,
    /// Pending writes.
    pub(super) queue: VecDeque<Image>,
    /// The highest index that the state machine has got, in any run.
    pub(super) applied: u64,
}

impl Node {
    pub(super) fn new(id: u64, slots: usize, membership: Membership) -> Self {
        let log = Log::new(membership);
        Self {
            id,
            term: 0,
            vote: 0,
            role: RoleKind::Follower,
            disk: Image { term: 0, vote: 0, log: log.clone() },
            log,
            commit: 0,
            agreed: 0,
            votes: BTreeSet::new(),
            round: (0, 0),
            matches: vec![0; slots],
            nexts: vec![1; slots],
            queue: VecDeque::new(),
            applied: 0,
        }
    }

    /// Returns the image after the newest issued write.
    pub(super) fn issued(&self) -> &Image {
        self.queue.back().unwrap_or(&self.disk)
    }

    /// Returns whether the log is durable up to `index`.
    pub(super) fn is_durable(&self, index: u64) -> bool {
        let disk = &self.disk.log;
        index <= disk.last() && (index < disk.base || disk.term_at(index) == self.log.term_at(index))
    }

    /// Returns the number of entries that the specification sees.
    pub(super) fn shown(&self) -> u64 {
        let logs = self.queue.iter().map(|image| &image.log).chain([&self.log, &self.disk.log]);
        logs.map(|log| log.last().saturating_sub(log.base)).sum()
    }

    /// Returns this node's part of a variable.
    pub(super) fn part(&self, variable: &'static str) -> Change {
        let ints = |numbers: &[u64]| Value::Seq(numbers.iter().map(|number| int(*number)).collect());
        let value = match variable {
            "term" => int(self.term),
            "vote" => int(self.vote),
            "role" => role_value(self.role),
            "log" => self.log.value(),
            "commit" => int(self.commit),
            "agreed" => int(self.agreed),
            "votes" => Value::set(self.votes.iter().map(|id| int(*id))),
            "round" => pair(self.round.0, self.round.1),
            "match" => ints(&self.matches),
            "applied" => int(self.applied),
            "disk" => self.disk.value(),
            _ => Value::Seq(self.queue.iter().map(Image::value).collect()),
        };
        (variable, value)
    }

    pub(super) fn parts<const N: usize>(&self, variables: [&'static str; N]) -> Vec<Change> {
        variables.map(|variable| self.part(variable)).into()
    }
}
