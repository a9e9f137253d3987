//! The snapshot model: taking snapshots, sending them outside the core, and staging received ones.

use quorate_core::{Body, Index, Input, Instant, Message, NodeId, SendId, SendSnapshot};

use super::Lab;
use crate::{
    check::violation::{Broken, Verdict, hold},
    cluster::{disk::Picture, op::Kind},
    report::{observer::Seen, stats::Count},
};

/// A snapshot in transit.
#[derive(Clone, Debug)]
pub(crate) struct Shipment {
    /// Identifies the sending process.
    pub(crate) life: u64,
    /// The id of the `InstallSnapshot` message.
    pub(crate) number: u64,
    id: SendId,
    message: Message,
    picture: Picture,
}

impl Lab {
    /// Starts a snapshot of the state machine's current state.
    pub(super) fn take_snapshot(&mut self, slot: usize) -> Verdict {
        let node = &mut self.nodes[slot];
        if let (Some(process), Some(machine)) = (&mut node.process, &node.machine) {
            let (index, state) = process.machine;
            process.picture = Some((index, state, machine.snapshot()));
        }
        Ok(())
    }

    /// Makes the pending snapshot durable, which allows log compaction.
    pub(super) fn snapshot_durable(&mut self, slot: usize) -> Verdict {
        let node = &mut self.nodes[slot];
        let Some((index, state, body)) = node.process.as_mut().and_then(|process| process.picture.take())
        else {
            return Ok(());
        };
        node.disk.take_picture(Index(index), state, body);
        let newest = node.disk.newest();
        self.ghost.on_durable_snapshot(slot, newest)?;
        // The disk ignores a snapshot that is empty or has been superseded.
        if newest == index {
            self.counts.bump(Count::SnapshotsTaken);
            self.see(&Seen::SnapshotTaken { slot, index })?;
            self.outcome.snapshot = Some(index);
        }
        Ok(())
    }

    /// Starts a snapshot transfer to a peer.
    pub(super) fn send_snapshot(&mut self, slot: usize, send: SendSnapshot) -> Verdict {
        let Body::InstallSnapshot { snapshot } = &send.message.body else {
            return Err(Broken("contract", "a snapshot is sent without an InstallSnapshot message".into()));
        };
        let node = &self.nodes[slot];
        let Some(picture) = node.disk.picture(snapshot.last).cloned() else {
            return Err(Broken(
                "P3",
                format!("node {} sends {snapshot:?}, which is not on its disk", slot + 1),
            ));
        };
        hold!(
            picture.of == **snapshot,
            "P1",
            "node {} sends {snapshot:?}, but its disk holds {:?}",
            slot + 1,
            picture.of
        );
        let (to, life) = (send.to.0 as usize - 1, node.life);
        let (number, nth) = (self.number(), self.count_sent(slot, to, Kind::InstallSnapshot));
        let (picture, message) = match self.relayed(slot, to, number) {
            Some(other) => {
                self.counts.bump(Count::SnapshotsRelayed);
                let body = Body::InstallSnapshot { snapshot: Box::new(other.of.clone()) };
                (other, Message { term: send.message.term, body })
            }
            None => (picture, send.message),
        };
        if !self.watchers.is_empty() {
            self.see(&Seen::Sent { id: number, from: slot, to, message: &message })?;
        }
        let shipment = Shipment { life, number, id: send.id, message, picture };
        self.ships.insert((slot, to, nth), shipment);
        self.outcome.ships.push((to, nth));
        Ok(())
    }

    /// Picks another member's snapshot to send on the leader's behalf, for every third transfer
    /// (`docs/decisions/0014-snapshot-transfer.md`). The member must have applied it,
    /// and it must not precede the leader's log.
    fn relayed(&self, slot: usize, to: usize, number: u64) -> Option<Picture> {
        let leader = self.nodes[slot].raft().filter(|_| number.is_multiple_of(3))?;
        let helps = leader.status().base.index..=leader.commit();
        let others = self.nodes.iter().enumerate().filter(|(other, _)| ![slot, to].contains(other));
        let theirs = others.filter_map(|(_, node)| {
            let applied = node.process.as_ref()?.machine.0;
            node.disk.newest_picture().filter(|picture| picture.of.last.index.0 <= applied)
        });
        let useful = theirs.filter(|picture| helps.contains(&picture.of.last.index));
        useful.max_by_key(|picture| picture.of.last.index).cloned()
    }

    pub(crate) fn shipment(&self, from: usize, to: usize, nth: u32) -> Option<&Shipment> {
        self.ships.get(&(from, to, nth))
    }

    /// Stages a fully received snapshot and notifies the core.
    pub(super) fn ship(&mut self, slot: usize, now: Instant, from: usize, nth: u32) -> Verdict {
        let Some(shipment) = self.ships.get(&(from, slot, nth)).cloned() else {
            return Ok(());
        };
        self.nodes[slot].disk.stage(shipment.picture);
        let from = NodeId(from as u64 + 1);
        self.step(slot, now, shipment.number, Input::Receive { from, message: shipment.message })
    }

    /// Reports the result of a transfer to its sender, unless the sender has restarted.
    pub(super) fn shipped(
        &mut self,
        slot: usize,
        now: Instant,
        to: usize,
        nth: u32,
        arrived: bool,
    ) -> Verdict {
        let life = self.nodes[slot].life;
        let Some(id) = self.ships.get(&(slot, to, nth)).filter(|ship| ship.life == life).map(|ship| ship.id)
        else {
            return Ok(());
        };
        if arrived {
            self.counts.bump(Count::SnapshotsArrived);
        }
        self.step(slot, now, 0, Input::SnapshotSent { id, arrived })
    }
}
