//! Every queue and buffer stays within its documented bound (B1).

use quorate_core::{Action, Apply, Body, Config, ENTRY_HEADER, NodeId, Run, Status, Write};

use crate::{
    check::violation::{Broken, Verdict, ensure},
    cluster::{
        Cluster,
        node::{Process, Work},
    },
};

impl Cluster {
    /// Checks the sizes and counters in a node's status.
    pub(crate) fn check_bounds(&self, slot: usize) -> Verdict {
        let Some(process) = &self.nodes[slot].process else { return Ok(()) };
        let status = process.raft.status();
        check_status(&status, &self.setup.config, self.ghost.open_requests(slot))?;
        ensure!(
            status.clock_regressions == process.shadow.regressions,
            "contract",
            "node {}'s clock went back {} times, but it counts {}",
            status.id,
            process.shadow.regressions,
            status.clock_regressions
        );
        // Nothing is uncommitted once the whole log has been handed to the state machine.
        let handed = process.raft.handed() >= status.last.index;
        ensure!(
            !handed || status.uncommitted_bytes == 0,
            "B1",
            "node {} has emitted its whole log for applying, but counts {} bytes as uncommitted",
            status.id,
            status.uncommitted_bytes
        );
        Ok(())
    }

    /// Checks that an action stays within its size limit, which a single entry may exceed.
    pub(crate) fn check_size(&self, slot: usize, action: &Action) -> Verdict {
        match action {
            Action::Send { message, .. } => match &message.body {
                Body::Append { entries, .. } => {
                    check_append(slot as u64 + 1, &self.setup.config, entries.as_slice())
                }
                Body::PreVote { .. }
                | Body::PreVoteReply { .. }
                | Body::Vote { .. }
                | Body::VoteReply { .. }
                | Body::Appended { .. }
                | Body::Conflict { .. }
                | Body::Heartbeat { .. }
                | Body::HeartbeatReply { .. }
                | Body::Commit { .. }
                | Body::ReadIndex { .. }
                | Body::ReadIndexReply { .. }
                | Body::TimeoutNow
                | Body::InstallSnapshot { .. } => Ok(()),
            },
            Action::Write(write) => self.check_write(slot, write),
            Action::Apply(apply) => self.check_apply(slot, apply),
            Action::Restore(_)
            | Action::SendSnapshot(_)
            | Action::Load(_)
            | Action::Resolve { .. }
            | Action::Event(_) => Ok(()),
        }
    }

    fn check_write(&self, slot: usize, write: &Write) -> Verdict {
        let waiting = self.processes(slot).flat_map(|process| &process.writes).map(Write::bytes).sum();
        check_write(slot as u64 + 1, &self.setup.config, write, waiting)
    }

    fn check_apply(&self, slot: usize, apply: &Apply) -> Verdict {
        let handed: usize = self
            .processes(slot)
            .flat_map(|process| &process.work)
            .map(|work| match work {
                Work::Apply(apply) => bytes_of(apply.entries.as_slice()),
                Work::Restore(..) => 0,
            })
            .sum();
        check_apply(slot as u64 + 1, &self.setup.config, apply, handed).map(drop)
    }

    fn processes(&self, slot: usize) -> impl Iterator<Item = &Process> {
        self.nodes[slot].process.iter()
    }
}

/// Checks the sizes in a node's status. `open` is the number of unresolved requests other than reads.
pub(crate) fn check_status(status: &Status, config: &Config, open: u64) -> Verdict {
    let n: NodeId = status.id;
    let at_most = |what: &str, held: u64, bound: usize| {
        ensure!(held <= bound as u64, "B1", "node {n} has {held} {what}, but the bound is {bound}");
        Ok(())
    };
    at_most("uncommitted bytes", status.uncommitted_bytes, config.max_uncommitted_bytes)?;
    at_most("parked messages", status.parked, 257)?;
    // Entries that are not durable stay cached, whatever their size.
    let cached = config.max_cached_bytes.max(status.unpersisted_bytes as usize);
    at_most("cached bytes", status.cached_bytes, cached)?;
    ensure!(
        status.pending >= open,
        "T1",
        "node {n} reports {} pending requests, but has {open} unresolved requests other than reads",
        status.pending
    );
    // Reads that wait for an index have a separate limit of the same size.
    at_most("pending reads", status.pending - open, 2 * config.max_reads)?;
    for peer in &status.peers {
        at_most("messages in flight to a peer", peer.inflight_messages, config.max_inflight_messages)?;
        let bytes = config.max_inflight_bytes + config.max_append_bytes + 4096;
        at_most("bytes in flight to a peer", peer.inflight_bytes, bytes)?;
    }
    Ok(())
}

/// Checks the size of one append sent by node `n`.
pub(crate) fn check_append(n: u64, config: &Config, entries: &[Run]) -> Verdict {
    let (bytes, bound) = (bytes_of(entries), config.max_append_bytes);
    ensure!(
        bytes <= bound || is_single(entries),
        "B1",
        "node {n} sends {bytes} bytes in one append, but the bound is {bound}"
    );
    Ok(())
}

/// Checks that a write fits on top of the `waiting` bytes that are not yet durable. A leader's first entry
/// and membership entries are exempt, because at most one of each is pending.
pub(crate) fn check_write(n: u64, config: &Config, write: &Write, waiting: usize) -> Verdict {
    let (bytes, bound) = (write.bytes(), config.max_unpersisted_bytes);
    let own = write.entries.iter().all(|run| run.count() == 1 && run.has_membership());
    ensure!(
        bytes <= ENTRY_HEADER || own || waiting == 0 || waiting + bytes <= bound,
        "B1",
        "node {n} writes {bytes} bytes while {waiting} are not durable, but the bound is {bound}"
    );
    Ok(())
}

/// Checks that an apply batch fits on top of `handed` unapplied bytes, and returns its size.
pub(crate) fn check_apply(n: u64, config: &Config, apply: &Apply, handed: usize) -> Result<usize, Broken> {
    let (bytes, bound) = (bytes_of(apply.entries.as_slice()), config.max_applying_bytes);
    let fits = handed + bytes <= bound || handed < bound && is_single(apply.entries.as_slice());
    ensure!(
        fits,
        "B1",
        "node {n} emits {bytes} bytes to apply while {handed} are unapplied, but the bound is {bound}"
    );
    Ok(bytes)
}

fn bytes_of(runs: &[Run]) -> usize {
    runs.iter().map(Run::bytes).sum()
}

fn is_single(runs: &[Run]) -> bool {
    runs.iter().map(Run::count).sum::<u64>() == 1
}
