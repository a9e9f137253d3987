//! A baseline without a protocol: copies a batch into each log and visits its commands once per copy. This is
//! a lower bound for any implementation that makes as many copies.

use std::collections::VecDeque;

use anyhow::Result;
use bytes::Bytes;

use super::{Applied, Case, Cluster};

/// Batches that a log keeps.
const KEPT_BATCHES: usize = 16;

/// The logs.
#[derive(Debug)]
pub struct Nodes(Vec<Node>);

#[derive(Default, Debug)]
struct Node {
    log: VecDeque<Vec<u8>>,
    applied: Applied,
}

impl Nodes {
    /// Empty logs.
    #[must_use]
    pub fn new(case: Case) -> Self {
        Self((0..case.nodes).map(|_| Node::default()).collect())
    }
}

impl Cluster for Nodes {
    fn drive(&mut self, commands: &[Bytes]) -> Result<()> {
        for node in &mut self.0 {
            if node.log.len() >= KEPT_BATCHES {
                node.log.pop_front();
            }
            let mut block = Vec::with_capacity(commands.iter().map(Bytes::len).sum());
            for command in commands {
                block.extend_from_slice(command);
                node.applied.apply(command);
            }
            node.log.push_back(block);
        }
        Ok(())
    }

    fn applied(&self) -> Vec<Applied> {
        self.0.iter().map(|node| node.applied).collect()
    }
}
