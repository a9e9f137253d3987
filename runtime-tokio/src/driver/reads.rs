//! Tracks reads that wait for the core to confirm them. Reads that arrived together share one token.

use std::{collections::BTreeMap, mem};

use quorate_core::{ReadKind, Token};

use crate::request::pending::PendingRead;

pub(super) type ReadBatch = Vec<Box<dyn PendingRead>>;

/// Pending reads by token.
pub(super) struct Reads {
    /// The latest read index request until it resolves, even if all of its callers have gone.
    outstanding: Option<Token>,
    /// Linearizable and lease reads.
    waiting: BTreeMap<Token, ReadBatch>,
    /// Reads that wait for a given index, which may never be reached.
    at_least: BTreeMap<Token, ReadBatch>,
}

impl Reads {
    pub(super) const fn new() -> Self {
        Self { outstanding: None, waiting: BTreeMap::new(), at_least: BTreeMap::new() }
    }

    pub(super) fn insert(&mut self, token: Token, kind: ReadKind, reads: ReadBatch) {
        if kind == ReadKind::Linearizable {
            self.outstanding = Some(token);
        }

        let map = if matches!(kind, ReadKind::AtLeast(_)) { &mut self.at_least } else { &mut self.waiting };
        map.insert(token, reads);
    }

    pub(super) fn remove(&mut self, token: Token) -> Option<ReadBatch> {
        if self.outstanding == Some(token) {
            self.outstanding = None;
        }

        self.waiting.remove(&token).or_else(|| self.at_least.remove(&token))
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Box<dyn PendingRead>> {
        let waiting = mem::take(&mut self.waiting);
        let at_least = mem::take(&mut self.at_least);
        waiting.into_values().chain(at_least.into_values()).flatten()
    }

    /// Drops the reads whose callers have gone, and returns the tokens to cancel in the core.
    ///
    /// Only reads that wait for a given index are cancelled. A read index request keeps running, because its
    /// replacement would have to wait just as long.
    pub(super) fn drop_cancelled(&mut self) -> Vec<Token> {
        self.waiting.retain(|_, reads| {
            reads.retain(|read| !read.is_closed());
            !reads.is_empty()
        });

        let mut cancelled = Vec::new();
        for (token, reads) in &mut self.at_least {
            reads.retain(|read| !read.is_closed());
            if reads.is_empty() {
                cancelled.push(*token);
            }
        }
        cancelled
    }

    pub(super) const fn has_read_index_request(&self) -> bool {
        self.outstanding.is_some()
    }

    /// Returns whether no linearizable or lease read is waiting.
    pub(super) fn is_drained(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.is_drained() && self.at_least.is_empty()
    }
}
