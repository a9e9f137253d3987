//! Measures the protocol alone: three or more nodes in one thread, with instant delivery, instantly durable
//! storage and a fixed leader. What remains is the library's own work per entry.
//!
//! One **drive** submits commands to the leader, in the way that suits its API best, then delivers messages
//! until all nodes are idle. It checks that every node has committed and applied them. Commands are built in
//! advance; a library that copies them into its log pays for the copy, and one that can share them does.
//!
//! [`quorate`](mod@quorate) and `raft_rs` run with and without their codecs on every hop, and `driver`, `omni`
//! and `openraft` without. [`idle`] measures groups that only run their timers.

pub mod cli;
mod driver;
pub mod idle;
mod omni;
mod openraft;
pub mod quorate;
mod raft_rs;

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::ValueEnum;

/// Entries that a store keeps, besides the newest batch: enough for anyone who lags, and no growth without end.
const KEPT_ENTRIES: usize = 1024;

/// The system under test.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum System {
    /// quorate; messages are handed over as they are.
    Quorate,
    /// quorate; every message is encoded to contiguous bytes and decoded again.
    QuorateCodec,
    /// quorate's `Driver`; packets are handed over as they are.
    QuorateDriver,
    /// raft-rs; messages are handed over as they are.
    RaftRs,
    /// raft-rs; every message is encoded to contiguous bytes and decoded again.
    RaftRsCodec,
    /// omnipaxos; messages are handed over as they are.
    Omnipaxos,
    /// openraft; messages are handed over as they are.
    Openraft,
}

/// A set of nodes and their network. The first node is the leader.
pub trait Cluster {
    /// Replicates these commands: when it returns, every node has applied them.
    ///
    /// # Errors
    /// If a node rejects an input, which invalidates the measurement.
    fn drive(&mut self, commands: &[Bytes]) -> Result<()>;

    /// What each node has applied since the start.
    fn applied(&self) -> Vec<Applied>;
}

/// A state machine that reads each command without storing it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Applied {
    /// How many commands.
    pub commands: u64,
    /// Their lengths and their first bytes, summed.
    pub digest: u64,
}

impl Applied {
    /// Applies one command.
    pub fn apply(&mut self, command: &[u8]) {
        self.commands += 1;
        self.digest += command.len() as u64 + u64::from(command.first().copied().unwrap_or_default());
    }
}

/// One case: a system and its workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Case {
    /// The system under test.
    pub system: System,
    /// Nodes of the cluster.
    pub nodes: usize,
    /// Bytes in a command.
    pub payload: usize,
    /// Commands in a drive.
    pub batch: usize,
    /// Drives before the measured ones, so that queues have grown and caches are full.
    pub warmup: usize,
    /// Drives that are measured.
    pub drives: usize,
}

impl Case {
    /// Runs the case. `around` receives the work to measure and must call it once.
    ///
    /// # Errors
    /// If a node rejects an input, or has not applied every command at the end.
    pub fn run<T>(self, around: impl FnOnce(&mut dyn FnMut()) -> T) -> Result<T> {
        match self.system {
            System::Quorate => self.run_on(quorate::Nodes::<quorate::Direct>::new(self)?, around),
            System::QuorateCodec => self.run_on(quorate::Nodes::<quorate::Encoded>::new(self)?, around),
            System::QuorateDriver => self.run_on(driver::Nodes::new(self)?, around),
            System::RaftRs => self.run_on(raft_rs::Nodes::<raft_rs::Direct>::new(self)?, around),
            System::RaftRsCodec => self.run_on(raft_rs::Nodes::<raft_rs::Encoded>::new(self)?, around),
            System::Omnipaxos => self.run_on(omni::Nodes::new(self)?, around),
            System::Openraft => self.run_on(openraft::Nodes::new(self)?, around),
        }
    }

    fn run_on<C: Cluster, T>(self, mut cluster: C, around: impl FnOnce(&mut dyn FnMut()) -> T) -> Result<T> {
        let commands: Vec<_> = (0..self.batch).map(|n| Bytes::from(vec![n as u8; self.payload])).collect();
        for _ in 0..self.warmup {
            cluster.drive(&commands)?;
        }
        let mut result = Ok(());
        let measured = around(&mut || result = measured_workload(&mut cluster, &commands, self.drives));
        result?;

        let mut expected = Applied::default();
        for command in &commands {
            expected.apply(command);
        }
        let rounds = (self.warmup + self.drives) as u64;
        expected.commands *= rounds;
        expected.digest *= rounds;
        for (node, applied) in cluster.applied().into_iter().enumerate() {
            ensure!(applied == expected, "node {node} has applied {applied:?}, not {expected:?}");
        }
        Ok(measured)
    }
}

/// The function that the profiler counts. It is found by name, so it must not be inlined or call a function
/// of the same name.
#[inline(never)]
fn measured_workload<C: Cluster>(cluster: &mut C, commands: &[Bytes], drives: usize) -> Result<()> {
    for _ in 0..drives {
        cluster.drive(commands)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_of_every_system_applies_every_command() {
        for &system in System::value_variants() {
            for (nodes, payload, batch) in [(3, 64, 1), (5, 1, 16), (3, 1024, 256)] {
                let mut measured = 0;
                let case = Case { system, nodes, payload, batch, warmup: 2, drives: 3 };
                case.run(|workload| {
                    measured += 1;
                    workload();
                })
                .unwrap();
                assert_eq!(measured, 1, "{case:?}");
                // Without the measured drives, that they are missing is noticed.
                let lost = case.run(|_workload| {}).unwrap_err();
                assert!(lost.to_string().contains("has applied"), "{case:?}: {lost}");
            }
        }
    }

    #[test]
    fn idle_groups_live_on_without_an_election() {
        let mut groups = idle::Groups::new(3).unwrap();
        groups.idle_workload(5).unwrap();
        assert!(groups.leaders_stay());
    }
}
