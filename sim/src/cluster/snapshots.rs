//! The snapshot model: taking snapshots, sending them outside the core, and staging received ones.

use quorate_core::{Body, Index, Input, Instant, Message, NodeId, SendId, SendSnapshot};

use super::{Carrier, Cluster};
use crate::{
    check::violation::{Broken, Verdict, bail, ensure},
    cluster::{disk::StoredSnapshot, op::Kind},
    report::{observer::Observation, stats::Count},
    workload::{State, user::guard},
};

/// A snapshot in transit.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotTransfer {
    /// Identifies the sending process.
    pub(crate) life: u64,
    /// The id of the `InstallSnapshot` message.
    pub(crate) number: u64,
    id: SendId,
    message: Message,
    stored: StoredSnapshot,
    /// Present if a driver sends it, and has a link to the receiver.
    carrier: Option<Carrier>,
}

impl Cluster {
    /// Starts a snapshot of the state machine's current state.
    pub(super) fn take_snapshot(&mut self, slot: usize) -> Verdict {
        let node = &mut self.nodes[slot];
        let Some(process) = &mut node.process else { return Ok(()) };
        let (index, state) = process.machine;
        let body = match (&mut self.user, &node.machine) {
            // The contents follow when the frozen state is written.
            (Some(user), _) => user.freeze(slot)?.then(|| State::new(Vec::new())),
            (None, Some(machine)) => {
                Some(guard("snapshot", || format!("entry {index}"), || machine.snapshot())?)
            }
            (None, None) => None,
        };
        process.pending_snapshot = body.map(|body| (index, state, body));
        Ok(())
    }

    /// Makes the pending snapshot durable, which allows log compaction.
    pub(super) fn snapshot_durable(&mut self, slot: usize) -> Verdict {
        let node = &mut self.nodes[slot];
        let Some((index, state, body)) =
            node.process.as_mut().and_then(|process| process.pending_snapshot.take())
        else {
            return Ok(());
        };
        let written = self.user.as_mut().map_or(Ok(None), |user| user.write(slot, index))?;
        node.disk.take_snapshot(Index(index), state, written.unwrap_or(body));
        let newest = node.disk.newest();
        self.ghost.on_durable_snapshot(slot, newest)?;
        // The disk ignores a snapshot that is empty or has been superseded.
        if newest == index {
            self.counts.bump(Count::SnapshotsTaken);
            self.observe(&Observation::SnapshotTaken { slot, index })?;
            self.outcome.snapshot = Some(index);
        }
        Ok(())
    }

    /// Starts a snapshot transfer to a peer.
    pub(super) fn send_snapshot(
        &mut self,
        slot: usize,
        send: SendSnapshot,
        carrier: Option<Carrier>,
    ) -> Verdict {
        let Body::InstallSnapshot { snapshot } = &send.message.body else {
            return Err(Broken("contract", "a snapshot is sent without an InstallSnapshot message".into()));
        };
        let node = &self.nodes[slot];
        let Some(stored) = node.disk.snapshot_at(snapshot.last).cloned() else {
            bail!("P3", "node {} sends {snapshot:?}, which is not on its disk", slot + 1);
        };
        ensure!(
            stored.of == **snapshot,
            "P1",
            "node {} sends {snapshot:?}, but its disk holds {:?}",
            slot + 1,
            stored.of
        );
        let (to, life) = (send.to.0 as usize - 1, node.life);
        let (number, nth) = (self.number(), self.count_sent(slot, to, Kind::InstallSnapshot));
        let (stored, message) = match self.relayed(slot, to, number) {
            Some(other) => {
                self.counts.bump(Count::SnapshotsRelayed);
                let body = Body::InstallSnapshot { snapshot: Box::new(other.of.clone()) };
                (other, Message { term: send.message.term, body })
            }
            None => (stored, send.message),
        };
        self.observe(&Observation::Sent { id: number, from: slot, to, message: &message })?;
        let snapshot_transfer = SnapshotTransfer { life, number, id: send.id, message, stored, carrier };
        self.transfers.insert((slot, to, nth), snapshot_transfer);
        self.outcome.transfers.push((to, nth));
        Ok(())
    }

    /// Picks another member's snapshot to send on the leader's behalf, for every third transfer
    /// (`docs/decisions/0014-snapshot-transfer.md`). The member must have applied it,
    /// and it must not precede the leader's log.
    fn relayed(&self, slot: usize, to: usize, number: u64) -> Option<StoredSnapshot> {
        let leader = self.nodes[slot].raft().filter(|_| number.is_multiple_of(3))?;
        let helps = leader.status().base.index..=leader.commit();
        let others = self.nodes.iter().enumerate().filter(|(other, _)| ![slot, to].contains(other));
        let theirs = others.filter_map(|(_, node)| {
            let applied = node.process.as_ref()?.machine.0;
            node.disk.newest_snapshot().filter(|stored| stored.of.last.index.0 <= applied)
        });
        let useful = theirs.filter(|stored| helps.contains(&stored.of.last.index));
        useful.max_by_key(|stored| stored.of.last.index).cloned()
    }

    pub(crate) fn snapshot_transfer(&self, from: usize, to: usize, nth: u32) -> Option<&SnapshotTransfer> {
        self.transfers.get(&(from, to, nth))
    }

    /// Stages a fully received snapshot and notifies the core.
    pub(super) fn receive_snapshot(&mut self, slot: usize, now: Instant, from: usize, nth: u32) -> Verdict {
        let Some(transfer) = self.transfers.get(&(from, slot, nth)).cloned() else { return Ok(()) };
        let SnapshotTransfer { number, message, stored, carrier, .. } = transfer;
        self.nodes[slot].disk.stage(stored);

        if self.setup.driven {
            return self.receive_driven(slot, now, number, message, carrier.as_ref());
        }
        self.step(slot, now, number, Input::Receive { from: NodeId(from as u64 + 1), message })
    }

    /// Reports the result of a transfer to its sender, unless the sender has restarted.
    pub(super) fn finish_transfer(
        &mut self,
        slot: usize,
        now: Instant,
        to: usize,
        nth: u32,
        arrived: bool,
    ) -> Verdict {
        let life = self.nodes[slot].life;
        let Some(id) = self
            .transfers
            .get(&(slot, to, nth))
            .filter(|transfer| transfer.life == life)
            .map(|transfer| transfer.id)
        else {
            return Ok(());
        };
        if arrived {
            self.counts.bump(Count::SnapshotsArrived);
        }
        self.step(slot, now, 0, Input::SnapshotSent { id, arrived })
    }
}
