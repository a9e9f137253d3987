//! The driver's I/O: persisting writes, loading entries and applying them.

use quorate_core::{Done, Input, Instant, Receipt, Write};

use super::Cluster;
use crate::{
    check::violation::{Broken, Verdict, ensure},
    cluster::node::Work,
    report::{observer::Observation, stats::Count},
};

impl Cluster {
    // ---- the disk ----

    /// Persists a write whose process has already crashed.
    pub(super) fn make_durable(&mut self, slot: usize, write: &Write) -> Verdict {
        self.nodes[slot].disk.apply(write)?;
        self.note_durable(slot, write)
    }

    fn note_durable(&mut self, slot: usize, write: &Write) -> Verdict {
        let newest = self.nodes[slot].disk.newest();
        // Notify observers first, so that they see the write that causes a violation.
        self.observe(&Observation::Durable { slot, write })?;
        self.ghost.on_durable(slot, write, newest)
    }

    /// Persists the `count` oldest writes in one commit, and reports them to the core.
    pub(super) fn persist(&mut self, slot: usize, now: Instant, count: usize) -> Verdict {
        if self.setup.driven {
            return self.persist_driven(slot, now, count);
        }
        let Some(writes) = self.commit(slot, count)? else { return self.storage_failed(slot, now) };

        let mut merged: Option<Receipt> = None;
        for receipt in writes.into_iter().map(Write::into_receipt) {
            merged = Some(match merged {
                None => receipt,
                Some(before) => Receipt::merge(before, receipt)
                    .map_err(|_| Broken("contract", "receipts of consecutive writes don't merge".into()))?,
            });
        }
        match merged {
            Some(receipt) => self.step(slot, now, 0, Input::Persisted(receipt)),
            None => Ok(()),
        }
    }

    /// Commits the `count` oldest writes and returns them, or `None` if the sync fails.
    pub(super) fn commit(&mut self, slot: usize, count: usize) -> Result<Option<Vec<Write>>, Broken> {
        let node = &mut self.nodes[slot];
        let Some(process) = &mut node.process else { return Ok(Some(Vec::new())) };
        let count = count.min(process.writes.len());
        let Ok(done) = node.disk.commit(&process.writes.make_contiguous()[..count]) else { return Ok(None) };
        done?;

        let writes: Vec<Write> = process.writes.drain(..count).collect();
        let failed = node.disk.has_failed();
        ensure!(!failed, "D4", "node {}'s store commits {count} writes after a sync has failed", slot + 1);
        writes.iter().try_for_each(|write| self.note_durable(slot, write))?;
        Ok(Some(writes))
    }

    /// Fails the sync of a commit of `count` writes.
    pub(super) fn disk_fails(&mut self, slot: usize, now: Instant, count: usize) -> Verdict {
        self.report_fault(&[slot], || format!("n{}: sync fails for {count} writes", slot + 1))?;
        self.counts.bump(Count::DiskFailures);
        self.nodes[slot].disk.fail();
        self.persist(slot, now, count)
    }

    /// Reports a failed commit to the core, which must then stay silent. A later crash decides how much of
    /// the commit is durable.
    fn storage_failed(&mut self, slot: usize, now: Instant) -> Verdict {
        self.ghost.on_disk_failed(slot);
        self.step(slot, now, 0, Input::StorageFailed)?;
        self.check_all_resolved(slot)
    }

    pub(super) fn check_all_resolved(&self, slot: usize) -> Verdict {
        let life = self.nodes[slot].life;
        self.ghost.all_resolved(|other| (other == slot).then_some(life))
    }

    /// Completes the `nth` pending log read.
    pub(super) fn load(&mut self, slot: usize, now: Instant, nth: usize) -> Verdict {
        let node = &mut self.nodes[slot];
        let Some(process) = &mut node.process else { return Ok(()) };
        if nth >= process.loads.len() {
            return Ok(());
        }
        let load = process.loads.remove(nth);
        let result = node.disk.load(&load);
        self.step(slot, now, 0, Input::Loaded { id: load.id, result })
    }

    // ---- the state machine ----

    /// Completes the state machine's oldest work item.
    pub(super) fn apply(&mut self, slot: usize, now: Instant) -> Verdict {
        let node = &mut self.nodes[slot];
        let Some(process) = &mut node.process else { return Ok(()) };
        let Some(work) = process.work.pop_front() else { return Ok(()) };
        let restored = matches!(work, Work::Restore(..));
        let up_to = match work {
            // The ghost state has already checked that these are the committed entries.
            Work::Apply(apply) => {
                process.machine = (apply.last().0, self.ghost.state_at(apply.last().0).unwrap_or_default());
                let token_of = |index: u64| {
                    let mut done = apply.done.iter();
                    let has =
                        |done: &&Done| (done.first.0..done.first.0 + done.tokens.count).contains(&index);
                    done.find(has).map(|done| done.tokens.first.0 + (index - done.first.0))
                };
                self.apply_runs(slot, apply.entries.as_slice(), token_of)?;
                apply.last()
            }
            Work::Restore(snapshot, stored) => {
                self.counts.bump(Count::Restores);
                let index = snapshot.last.index;
                let (state, body) = stored.map(|stored| (stored.state, stored.body)).unzip();
                ensure!(
                    state.is_some() && state == self.ghost.state_at(index.0),
                    "P1",
                    "node {} restores {snapshot:?}, whose state {state:?} is not the one at its index",
                    slot + 1
                );
                process.machine = (index.0, state.unwrap_or_default());
                self.restore_machine(slot, index.0, body)?;
                index
            }
        };
        if self.setup.durable_machine {
            self.nodes[slot].disk.applied = up_to.0;
        }
        self.answer_queries(slot)?;
        self.observe(&Observation::Applied { slot, index: up_to.0, restored })?;
        self.step(slot, now, 0, Input::Applied { up_to })
    }
}
