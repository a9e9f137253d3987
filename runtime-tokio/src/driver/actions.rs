//! Dispatches the core's actions to the transport, the store and the apply worker.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use quorate_core::{Action, Apply, Event, Index, Input, RoleKind, Run, Snapshot, driver::internal::Core};
use tokio::time::Instant;
use tracing::debug;

use super::{Driver, apply::Job, events, notices};
use crate::{
    host,
    request::{
        pending::{PendingRead, Responder},
        tickets,
    },
    snapshot::{Rewind, RewindResponder, SnapshotEvent, Taken},
};

/// The commands and reads that may run inline in one iteration, and the largest inline batch. More work than
/// this is worth waking the apply thread.
pub(super) const INLINE_OPS: usize = 16;
const INLINE_BYTES: usize = 64 << 10;
/// The budget on a current-thread runtime, where waking a task from the apply thread costs a system call.
pub(super) const INLINE_OPS_CURRENT_THREAD: usize = 64;

impl Driver {
    /// Dispatches the core's pending actions without waiting for any of them.
    pub(super) fn run_actions(&mut self) {
        while let Some(action) = self.raft.poll() {
            match action {
                Action::Send { to, message } => self.shared.send(to, message),
                Action::Write(write) => {
                    self.snapshots.writing(&write);
                    self.rules.writing(&write, self.now);

                    // If a worker has ended, it has already asked the node to stop.
                    let hint = self.rules.screen().take_hint();
                    drop(self.queues.store.writes.send(host::Job::Write(write, hint)));
                }
                Action::Load(load) => {
                    let request = host::LoadRequest {
                        group: self.shared.group,
                        load,
                        handle: self.shared.clone(),
                        requester: host::Requester::Core,
                    };
                    drop(self.queues.store.loads.send(request));
                }
                Action::Apply(apply) => self.apply(apply),
                Action::Restore(snapshot) => self.restore(snapshot),
                Action::SendSnapshot(send) => {
                    let id = send.id;
                    let has_started = self.snapshots.send(&self.shared, &self.raft, send);
                    if !has_started {
                        self.step(Input::SnapshotSent { id, arrived: false });
                    }
                }
                Action::Resolve { tokens, outcome } => self.resolve(tokens, outcome),
                Action::Event(event) => self.handle_event(&event),
            }
        }
    }

    /// Submits committed entries to the apply worker, together with the proposers that wait for them.
    fn apply(&mut self, apply: Apply) {
        let bytes = apply.entries.iter().map(Run::bytes).sum();
        self.submitted = apply.last();
        self.snapshots.submitted(apply.last(), bytes);

        if let Some(observer) = self.shared.on_commit.get() {
            for run in &apply.entries {
                let own_term = self.last_led.filter(|(term, _)| *term == run.term());
                observer(run.first()..=run.last(), own_term.map(|(_, began)| began));
            }
        }

        let mut waiting = Vec::new();
        for done in &apply.done {
            self.proposals.take(done.tokens, |offset, mut answer| {
                answer.stages.committed();
                waiting.push((done.first.plus(offset), answer));
            });
        }
        self.record_commit_latency(&waiting);

        // The core has no token for a proposal from an earlier term of leadership, or for a forwarded one.
        // Their proposers are found by looking at the entries.
        let with_token = waiting.len();
        let entries = || apply.entries.iter().flat_map(Run::entries);
        self.undecided.decide(entries(), &mut waiting);
        if let Some(tickets) = self.shared.tickets.get() {
            tickets.redeem(entries(), &mut waiting);
        }
        if waiting.len() > with_token {
            waiting.sort_by_key(|(index, _)| *index);
        }

        let count = apply.entries.iter().map(Run::count).sum::<u64>();
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let inline = if bytes <= INLINE_BYTES { self.take_inline_budget(count) } else { false };
        self.submit_job(Job::Apply { entries: apply.entries, waiting, submitted: self.now }, inline);
    }

    /// Tells batching, the snapshot pacer and the metrics how long these proposals took to commit.
    #[inline]
    fn record_commit_latency(&mut self, committed: &[(Index, Responder)]) {
        // Proposals of one batch have the same latency.
        for batch in committed.chunk_by(|(_, a), (_, b)| a.proposed_at == b.proposed_at) {
            let proposed_at = batch.first().map_or(self.now, |(_, answer)| answer.proposed_at);
            let latency = self.now.since(proposed_at);

            self.batching.committed(latency);
            self.shared.host.scheduler.pacer.observe(Duration::from_micros(latency));
            self.shared.meter.committed(Duration::from_micros(latency), batch.len());
        }
    }

    /// Has the apply worker replace its state with an installed snapshot.
    fn restore(&mut self, snapshot: Box<Snapshot>) {
        self.submitted = snapshot.last.index;

        // This node skips the entries that the snapshot covers, so it cannot tell which commands they held.
        self.undecided.abandon(tickets::SKIPPED);
        if let Some(tickets) = self.shared.tickets.get() {
            tickets.forget();
        }

        let opened = self.installed.take_if(|reader| reader.info().snapshot.last == snapshot.last);
        let store = self.queues.store.snapshots.clone();
        self.submit_job(Job::Restore { snapshot, opened, store }, false);
    }

    /// Passes an event of the core to everything that follows the core's state.
    fn handle_event(&mut self, event: &Event) {
        events::report(self.shared.id(), self.shared.group, &self.shared.meter, event);
        self.snapshots.event(event, self.raft.commit());

        match event {
            Event::Role { term, role: RoleKind::Leader } => self.last_led = Some((*term, Instant::now())),
            Event::Membership { .. } => self.sync_unreachable(),
            Event::Transfer { to: None } => self.transfer_ended(),
            _ => {}
        }

        let shared = &self.shared;
        self.rules.event(&mut self.raft, self.now, event, |notice| notices::handle(shared, notice));
    }

    /// Takes `count` operations from this iteration's inline budget. Returns `false`, leaving the budget
    /// unchanged, if too few remain.
    fn take_inline_budget(&mut self, count: usize) -> bool {
        let Some(left) = self.inline_budget.checked_sub(count) else { return false };
        self.inline_budget = left;
        true
    }

    /// Queues a job for the apply worker. With `inline`, the job may run on this task instead.
    pub(super) fn submit_job(&self, job: Job, inline: bool) {
        let sent = if inline { self.queues.jobs.send_or_run(job) } else { self.queues.jobs.send(job) };

        // If the worker has ended, the job is dropped and its callers look up the stop reason.
        drop(sent);
    }

    /// Runs reads whose consistency requirement is met.
    pub(super) fn run_reads(&mut self, reads: impl ExactSizeIterator<Item = Box<dyn PendingRead>>) {
        let within_budget = self.take_inline_budget(reads.len());
        for read in reads {
            let inline = within_budget && read.is_inline();
            self.submit_job(Job::Read(read), inline);
        }
    }

    /// Compacts the log and starts a snapshot, a scrub or a checkpoint, if any is due.
    pub(super) fn poll_snapshots(&mut self) {
        if self.stopping.is_some() {
            return;
        }

        let may_compact = self.snapshots.take_compaction_check(&self.raft);
        if may_compact {
            self.compact();
        }

        self.snapshots.update_urgency(|| self.lacks_voter());
        self.snapshots.poll(&self.shared, &self.raft, self.now, self.applied);

        let Some(checkpoints) = self.snapshots.checkpoints() else { return };
        if let Some(freezes) = checkpoints.poll(self.now, self.applied) {
            self.submit_job(Job::Checkpoint(freezes), false);
        }
    }

    /// Handles the outcome of background work on a snapshot.
    pub(super) fn snapshot_event(&mut self, event: SnapshotEvent) {
        match event {
            SnapshotEvent::Taken(taken) => {
                let waiting = self.snapshots.taken(&self.shared, self.now, &taken);

                let is_new = matches!(taken, Ok(Taken { bytes: Some(_), .. }));
                if is_new {
                    self.compact();
                }

                for answer in waiting {
                    let result = taken.as_ref().map(|taken| taken.last).map_err(Clone::clone);
                    let _gone = answer.send(result);
                }
            }
            SnapshotEvent::Sent { id, arrived } => {
                self.snapshots.sent(id, arrived, self.raft.commit());
                self.step(Input::SnapshotSent { id, arrived: arrived.is_some() });
            }
            SnapshotEvent::Restored { at, bytes } => self.snapshots.restored(at, bytes),
            SnapshotEvent::Damaged => self.snapshots.damaged(self.now, &self.shared.meter),
            SnapshotEvent::FellBack => self.snapshots.fell_back(),
            SnapshotEvent::Scrubbed => self.snapshots.scrubbed(),
            SnapshotEvent::Checkpointed(at) => {
                if let Some(checkpoints) = self.snapshots.checkpoints() {
                    checkpoints.finished(at);
                }
            }
            SnapshotEvent::Rewind(step, answer) => self.rewind(step, answer),
            SnapshotEvent::Freeze(answer) => {
                if let Some(checkpoints) = self.snapshots.checkpoints() {
                    checkpoints.freeze(answer);
                }
            }
        }
    }

    /// Passes a step of replacing the state to the apply worker, unless the step is obsolete.
    fn rewind(&mut self, step: Rewind, answer: RewindResponder) {
        let is_obsolete = match &step {
            // A leader's snapshot has replaced the state meanwhile.
            Rewind::Restore(reader) => reader.info().snapshot.last.index <= self.snapshots.newest(),
            // The log no longer has all the entries that would have to be applied again.
            Rewind::Own(at, _) => at.last.index < self.raft.status().base.index,
            Rewind::Replay(_) => false,
        };
        if is_obsolete {
            let _gone = answer.send(None);
            return;
        }

        if let Rewind::Restore(reader) = &step {
            self.snapshots.rewinding(reader.info());
        }
        self.submit_job(Job::Rewind(step, answer), false);
    }

    /// Runs the next step of log compaction, if one is possible.
    fn compact(&mut self) {
        // The state machine is going to apply the log again.
        if self.shared.is_replacing_state.load(Relaxed) {
            self.snapshots.compact_later();
            return;
        }

        let Some(input) = self.snapshots.next_compaction(&self.raft, self.applied) else { return };
        if let Err(rejected) = self.raft.step(self.now, input) {
            // A newer snapshot was installed.
            debug!(
                node = %self.shared.id(), group = %self.shared.group, %rejected,
                "log compaction deferred"
            );
        }

        self.run_actions();
    }
}
