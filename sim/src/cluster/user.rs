//! Runs a user's `StateMachine` on each node, with the calls that the tokio driver makes.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_core::{Entry, EntryKind, Frozen, Run};

use super::{Answered, Setup, disk::Disk, machines::stripped};
use crate::{
    check::violation::{Broken, Verdict},
    rng::mix,
    workload::{
        Replica, Service, State,
        sessions::{limits, to_answer, to_command},
        user::{Guarded, Probes, Reference, UserMachine, write_snapshot},
    },
};

/// The nodes' state machines, and what they are compared with.
pub(super) struct UserNodes {
    reference: Reference,
    probes: Probes,
    /// By slot. A crashed node's entry stays until its restart, and stands for its storage.
    nodes: BTreeMap<usize, UserNode>,
    sessions: bool,
    seed: u64,
}

struct UserNode {
    machine: Guarded,
    /// The snapshot being written.
    frozen: Option<Box<dyn Frozen>>,
    /// Its applied index before and after the last restore.
    restored: Option<(u64, u64)>,
}

impl UserNode {
    /// Compares the node with the reference.
    fn check(&self, slot: usize, reference: &Reference, reply: Option<&Bytes>) -> Verdict {
        reference.check(&self.machine, reply, || {
            if let Err(fault) = Probes::isolate(reference, self.machine.at(), self.restored) {
                // Keep only the cause. The node's own difference follows it.
                return Broken(fault.0, fault.1.lines().next().unwrap_or_default().to_owned());
            }
            let restored = self.restored.map(|(_, index)| format!(" after it restored the snapshot of entry {index}"));
            let what = format!(
                "node {} diverged{}: check how apply_unheard, flush, tidy, snapshots and restarts affect each \
                 other",
                slot + 1,
                restored.unwrap_or_default()
            );
            Broken("replica", what)
        })
    }
}

impl UserNodes {
    pub(super) fn new(user: UserMachine, setup: &Setup) -> Self {
        let (sessions, seed) = (setup.sessions, setup.config.seed);
        let user = if sessions { user.with_sessions(limits(Service::SESSIONS)) } else { user };
        let probes = Probes::new(&user, seed);
        Self { reference: Reference::new(user), probes, nodes: BTreeMap::new(), sessions, seed }
    }

    pub(super) fn machine(&self, slot: usize) -> Option<&dyn Replica> {
        Some(&self.nodes.get(&slot)?.machine)
    }

    /// Applies to the reference and the probes the committed entries that they have not seen yet.
    pub(super) fn follow(&mut self, runs: &[Run]) -> Verdict {
        for entry in runs.iter().flat_map(Run::entries) {
            if entry.id.index.0 > self.reference.at() {
                self.reference.commit(&unwrapped(entry, self.sessions))?;
                self.probes.follow(&self.reference)?;
            }
        }
        Ok(())
    }

    /// Creates or reopens a node's state machine. Returns whether it resumes from its own storage, at the
    /// index that this stores in `disk`, rather than from the newest snapshot.
    pub(super) fn start(&mut self, slot: usize, disk: &mut Disk) -> Result<bool, Broken> {
        let machine = match self.nodes.remove(&slot).map(|node| node.machine) {
            Some(old) => self.reference.restart(old)?,
            None => {
                let new = Guarded::new(self.reference.user());
                self.reference.check_applied(&new, 0)?;
                new
            }
        };
        disk.applied = machine.at();
        self.nodes.insert(slot, UserNode { machine, frozen: None, restored: None });
        Ok(disk.applied >= disk.newest())
    }

    /// Applies one batch, and adds the replies to the proposals made on this node to `answered`.
    pub(super) fn apply(
        &mut self,
        slot: usize,
        runs: &[Run],
        token_of: impl Fn(u64) -> Option<u64>,
        answered: &mut Vec<Answered>,
    ) -> Verdict {
        let Some(node) = self.nodes.get_mut(&slot) else { return Ok(()) };
        for entry in runs.iter().flat_map(Run::entries) {
            let index = entry.id.index.0;
            let token = token_of(index);
            let reply = node.machine.execute(&unwrapped(entry, self.sessions), token.is_some())?;
            node.check(slot, &self.reference, reply.as_ref())?;
            if let Some((token, reply)) = token.zip(reply) {
                let reply = if self.sessions { to_answer(reply.try_into().ok()).into() } else { reply };
                answered.push(Answered { token, index, reply });
            }
        }
        // A busy driver flushes once for several batches, may freeze in between, and tidies when it has time.
        let bits = mix(self.seed ^ node.machine.at() ^ (slot as u64 + 1) << 56);
        if bits & 3 == 0 {
            return Ok(());
        }
        node.machine.flush()?;
        node.machine.tidy((bits >> 2 & 3) as u32)?;
        node.check(slot, &self.reference, None)
    }

    /// Freezes a node's state. Returns `false` if its state machine takes no snapshots.
    pub(super) fn freeze(&mut self, slot: usize) -> Result<bool, Broken> {
        let Some(node) = self.nodes.get_mut(&slot) else { return Ok(false) };
        node.frozen = node.machine.freeze()?;
        Ok(node.frozen.is_some())
    }

    /// Serializes the state that was frozen at `index`. The node may have applied more entries since.
    pub(super) fn write(&mut self, slot: usize, index: u64) -> Result<Option<State>, Broken> {
        let frozen = self.nodes.get_mut(&slot).and_then(|node| node.frozen.take());
        frozen.map(|frozen| write_snapshot(&*frozen, index).map(State::new)).transpose()
    }

    /// Restores the snapshot at `index` into a node's current state machine.
    pub(super) fn restore(&mut self, slot: usize, index: u64, body: Option<&State>) -> Verdict {
        let Some(node) = self.nodes.get_mut(&slot) else { return Ok(()) };
        let body =
            body.ok_or_else(|| Broken("P1", format!("node {} has no snapshot at {index}", slot + 1)))?;
        node.restored = Some((node.machine.at(), index));
        node.machine.install(index, body.bytes())?;
        node.check(slot, &self.reference, None)
    }
}

/// Returns an entry as the state machine sees it.
fn unwrapped(entry: Entry, sessions: bool) -> Entry {
    let entry = stripped(entry);
    if sessions && entry.kind == EntryKind::Command { to_command(&entry) } else { entry }
}
