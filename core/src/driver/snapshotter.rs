//! Takes a [`Driver`](super::Driver)'s snapshots, compacts its log, and transfers snapshots between nodes.
//!
//! A transfer has one part in flight. The leader *offers* a snapshot, the follower asks for the offset that it needs, and
//! each part is answered by a request for the next. After a silence the leader offers again, which also resumes a
//! transfer that a restart has interrupted. It ends when the follower's core acknowledges the snapshot.

use alloc::{boxed::Box, format, string::String};
use core::{
    mem::{replace, take},
    time::Duration,
};

use bytes::Bytes;

use super::{
    SnapshotRules, SnapshotSchedule,
    applier::MachineResult,
    compaction::Compaction,
    error::chain,
    group::{Core, suggest},
    micros,
    packet::{Chunk, Control, Wanted},
    snapshot_job::{Part, Reader, SnapshotResult, SnapshotWork, Staged, Writer},
};
use crate::{
    Apply, Body, Event, Index, Input, Instant, Message, NodeId, Raft, Recovered, SendId, SendSnapshot,
    Snapshot, SnapshotInfo, StateError, Term,
};

/// A transfer is given up after this many offers in a row without an answer. They are an election timeout apart.
const MAX_OFFERS: u32 = 10;

/// A snapshot that has failed is taken again after this many election timeouts.
const RETRY_TIMEOUTS: u32 = 10;

/// What the [`Snapshotter`] asks for.
pub(super) enum Step {
    /// Have the state machine freeze its state.
    Freeze,
    Job(SnapshotWork),
    Send {
        to: NodeId,
        control: Control,
    },
    /// Pass this `InstallSnapshot` message to the core.
    Install {
        from: NodeId,
        message: Message,
    },
    Warn(String),
}

#[derive(Debug)]
pub(super) struct Snapshotter {
    rules: SnapshotRules,
    pub(super) compaction: Compaction<Outgoing>,
    /// The size of the entries that were handed out since the schedule was last updated.
    handed_bytes: u64,
    taking: Taking,
    /// The newest snapshot could not be read, so it is replaced as soon as anything was applied.
    needs_refresh: bool,
    incoming: Incoming,
    /// The failure to receive that was reported last, because the leader keeps trying.
    receive_error: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Taking {
    Idle,
    Running,
    /// The state machine takes no snapshots.
    Never,
}

#[derive(Debug)]
enum Incoming {
    /// No job is running. A transfer that has begun keeps its writer here.
    Idle(Option<Writer>),
    Staging,
}

/// A snapshot on its way to a follower.
#[derive(Debug)]
pub(super) struct Outgoing {
    id: SendId,
    to: NodeId,
    /// The term in which this node led. The core's may be later, before its events have ended the transfer.
    term: Term,
    state: Sending,
    /// The offset of the last part that was sent since the last offer.
    served: Option<u64>,
    /// The offers since the follower last answered.
    offers: u32,
}

#[derive(Debug)]
enum Sending {
    /// A job has the snapshot.
    Reading,
    /// Waits for the follower's answer, until it is time for another offer.
    Waiting { reader: Reader, until: Instant },
    /// The snapshot cannot be read. The core retries at once, so it is told only after a pause.
    Failed { until: Instant },
}

impl Snapshotter {
    pub(super) fn new(rules: SnapshotRules, recovered: &Recovered, snapshot_bytes: u64) -> Self {
        let snapshot = recovered.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.last.index);
        let log = SnapshotSchedule::new(recovered.base.index, snapshot, snapshot_bytes, recovered.applied);
        Self {
            rules,
            compaction: Compaction::new(log),
            handed_bytes: 0,
            taking: Taking::Idle,
            needs_refresh: false,
            incoming: Incoming::Idle(None),
            receive_error: None,
        }
    }

    /// Counts entries that go to the state machine. The next tick passes them on to the schedule.
    #[inline(always)]
    pub(super) fn handing_out(&mut self, apply: &Apply) {
        let bytes = apply.entries.bytes();
        self.handed_bytes = self.handed_bytes.saturating_add(bytes as u64);
    }

    pub(super) fn event(&mut self, event: &Event, commit: Index) {
        if matches!(event, Event::Installed { .. }) {
            self.handed_bytes = 0;
        }
        self.compaction.event(event, commit);
    }

    /// Does what is due. No action of the core may be pending.
    pub(super) fn tick(
        &mut self,
        core: &mut impl Core,
        now: Instant,
        applied: Index,
        mut out: impl FnMut(Step),
    ) {
        let handed_bytes = take(&mut self.handed_bytes);
        self.compaction.log.submitted(core.raft().handed(), handed_bytes);
        self.compaction.log.applied(applied);

        let is_snapshot_due = self.snapshot_due(applied).is_some_and(|at| at <= now);
        if is_snapshot_due {
            self.taking = Taking::Running;
            self.needs_refresh = false;
            out(Step::Freeze);
        }

        self.compact(core, now, applied);
        self.tick_transfers(core, now, &mut out);
    }

    /// Removes the next piece of the log, if that may have become possible.
    fn compact(&mut self, core: &mut impl Core, now: Instant, applied: Index) {
        let Self { rules, compaction, .. } = self;
        let is_check_due = compaction.take_check(core.raft(), rules);
        if !is_check_due {
            return;
        }
        let is_ready = compaction.is_ready(applied);
        if !is_ready {
            return;
        }

        let needed = compaction.needed(core.raft(), rules);
        let input = compaction.next_piece(rules, needed);
        // The core refuses this if a newer snapshot was installed.
        suggest(core, now, input);
    }

    /// Repeats the offers that are due, and ends the transfers that have succeeded or must be given up.
    fn tick_transfers(&mut self, core: &mut impl Core, now: Instant, out: &mut impl FnMut(Step)) {
        while let Some((id, index)) = self.find_arrived(core.raft()) {
            self.compaction.sent(id, Some(index), core.raft().commit());
            suggest(core, now, Input::SnapshotSent { id, arrived: true });
        }

        while let Some(id) = self.repeat_offers(core.raft(), now, out) {
            self.compaction.sent(id, None, core.raft().commit());
            suggest(core, now, Input::SnapshotSent { id, arrived: false });
        }
    }

    pub(super) fn deadline(&mut self, applied: Index) -> Option<Instant> {
        let snapshot = self.snapshot_due(applied);
        self.compaction.sends().filter_map(|outgoing| outgoing.deadline()).chain(snapshot).min()
    }

    /// Takes the result of a job.
    pub(super) fn finished(&mut self, raft: &Raft, now: Instant, result: SnapshotResult) -> Option<Step> {
        match result {
            SnapshotResult::Taken(taken) => self.taken(raft, now, taken),
            SnapshotResult::Read { id, part } => self.send_part(raft, now, id, part),
            SnapshotResult::Staged { from, term, progress } => self.staged(from, term, progress),
        }
    }

    // ---- taking ----

    fn snapshot_due(&self, applied: Index) -> Option<Instant> {
        let log = &self.compaction.log;
        // The state machine may not have restored an installed snapshot yet.
        let can_take = self.taking == Taking::Idle && applied > log.snapshot();
        if !can_take {
            return None;
        }

        let mut rules = self.rules;
        if self.needs_refresh {
            rules.entries = 1;
            rules.size_percent = 0;
        }
        rules.due_at(log).map(|due| Instant(micros(due)))
    }

    /// Takes the state machine's answer to [`Step::Freeze`].
    pub(super) fn frozen(&mut self, raft: &Raft, now: Instant, result: MachineResult) -> Option<Step> {
        match result {
            MachineResult::Frozen(state) => Some(Step::Job(SnapshotWork::Take(state))),
            MachineResult::Postponed => {
                self.retry_after(now, raft.config().election_timeout);
                None
            }
            MachineResult::Unsupported => {
                self.taking = Taking::Never;
                let why = "the state machine takes no snapshots, so the log will grow without bound; implement \
                           `freeze` and `restore`";
                Some(Step::Warn(why.into()))
            }
        }
    }

    fn taken(
        &mut self,
        raft: &Raft,
        now: Instant,
        taken: Result<Option<SnapshotInfo>, StateError>,
    ) -> Option<Step> {
        let election_timeout = raft.config().election_timeout;
        match taken {
            Ok(Some(info)) => {
                self.taking = Taking::Idle;
                self.compaction.log.published(info.snapshot.last.index, info.bytes);
                self.compaction.check_again();
                None
            }
            // The store has received a snapshot that is as new.
            Ok(None) => {
                self.retry_after(now, election_timeout);
                None
            }
            Err(error) => {
                self.retry_after(now, election_timeout.saturating_mul(RETRY_TIMEOUTS));
                Some(Step::Warn(format!("cannot take a snapshot, so the log grows: {}", chain(&*error))))
            }
        }
    }

    fn retry_after(&mut self, now: Instant, pause: Duration) {
        self.taking = Taking::Idle;
        self.compaction.log.attempted(Duration::from_micros(now.0), pause);
    }

    // ---- sending ----

    /// Starts the transfer that the core has asked for.
    pub(super) fn send(&mut self, raft: &Raft, send: &SendSnapshot) -> Step {
        let SendSnapshot { id, to, .. } = *send;
        let term = send.message.term;
        let outgoing = Outgoing { id, to, term, state: Sending::Reading, served: None, offers: 0 };

        self.compaction.sending(id, to, raft.snapshot_id().index, outgoing);
        Step::Job(SnapshotWork::Open { id, commit: raft.commit() })
    }

    /// Sends a part that a job has read, unless its transfer has ended meanwhile.
    fn send_part(
        &mut self,
        raft: &Raft,
        now: Instant,
        id: SendId,
        part: Result<Part, StateError>,
    ) -> Option<Step> {
        let outgoing = self.compaction.sends().find(|outgoing| outgoing.id == id)?;
        let until = now.plus(micros(raft.config().election_timeout));
        let to = outgoing.to;

        match part {
            Ok(Part { reader, offset, data }) => {
                let chunk = Chunk { term: outgoing.term, info: reader.info().clone(), offset, data };
                outgoing.state = Sending::Waiting { reader, until };
                Some(Step::Send { to, control: Control::Chunk(chunk) })
            }
            Err(error) => {
                outgoing.state = Sending::Failed { until };
                self.needs_refresh = true;
                Some(Step::Warn(format!("cannot send a snapshot to node {to}: {}", chain(&*error))))
            }
        }
    }

    /// Takes a follower's request for a part.
    pub(super) fn wanted(
        &mut self,
        raft: &Raft,
        from: NodeId,
        Wanted { index, offset }: Wanted,
    ) -> Option<Step> {
        let outgoing = self.compaction.sends().find(|outgoing| outgoing.to == from)?;
        let Sending::Waiting { reader, .. } = &outgoing.state else { return None };

        let info = reader.info();
        let is_in_snapshot = index == info.snapshot.last.index.0 && offset < info.bytes;
        // Answering a duplicate would double every later part.
        let is_new = outgoing.served.is_none_or(|served| offset > served);
        if !is_in_snapshot || !is_new {
            return None;
        }

        outgoing.served = Some(offset);
        outgoing.offers = 0;

        // The job takes the reader, and returns it with the part.
        let previous = replace(&mut outgoing.state, Sending::Reading);
        let Sending::Waiting { reader, .. } = previous else { return None };
        let max_bytes = raft.config().max_append_bytes;
        Some(Step::Job(SnapshotWork::Read { id: outgoing.id, reader, offset, max_bytes }))
    }

    /// Returns a transfer whose snapshot the follower has acknowledged, and that snapshot's index. The core ends it by
    /// itself, unless the log has since been compacted beyond the snapshot.
    fn find_arrived(&mut self, raft: &Raft) -> Option<(SendId, Index)> {
        self.compaction.sends().find_map(|outgoing| {
            let Sending::Waiting { reader, .. } = &outgoing.state else { return None };
            let index = reader.info().snapshot.last.index;
            let peer = raft.progress().find(|peer| peer.id == outgoing.to)?;
            (peer.match_index >= index).then_some((outgoing.id, index))
        })
    }

    /// Offers their snapshots again to the followers that are silent. Returns a transfer that must be given up.
    fn repeat_offers(&mut self, raft: &Raft, now: Instant, out: &mut impl FnMut(Step)) -> Option<SendId> {
        for outgoing in self.compaction.sends() {
            let is_due = outgoing.deadline().is_some_and(|at| at <= now);
            if !is_due {
                continue;
            }

            let Sending::Waiting { reader, until } = &mut outgoing.state else {
                // The snapshot could not be read, and the pause after that failure is over.
                return Some(outgoing.id);
            };
            if outgoing.offers >= MAX_OFFERS {
                return Some(outgoing.id);
            }

            *until = now.plus(micros(raft.config().election_timeout));
            outgoing.offers = outgoing.offers.saturating_add(1);
            outgoing.served = None;

            let offer =
                Chunk { term: outgoing.term, info: reader.info().clone(), offset: 0, data: Bytes::new() };
            out(Step::Send { to: outgoing.to, control: Control::Chunk(offer) });
        }
        None
    }

    // ---- receiving ----

    /// Takes a part of a leader's snapshot.
    pub(super) fn chunk(&mut self, raft: &Raft, from: NodeId, chunk: Chunk) -> Option<Step> {
        // Parts are accepted only in the current term, once that is durable. So every stored snapshot was committed in
        // the node's durable term or earlier, and any leader that the node still follows has its entries. That allows
        // installing a stored snapshot in place of an older offer.
        let is_of_durable_term = chunk.term == raft.term() && raft.outbox.is_hard_state_durable();
        if !is_of_durable_term {
            return None;
        }

        // The core needs no data if it has the last entry. It only acknowledges that.
        let last = chunk.info.snapshot.last;
        let has_last_entry = last.index <= raft.commit() || raft.term_at(last.index) == Some(last.term);
        if has_last_entry {
            return Some(install(from, chunk.term, chunk.info.snapshot));
        }

        // One job stages at a time. A part that arrives meanwhile is dropped, like one that the network has lost.
        let previous = replace(&mut self.incoming, Incoming::Staging);
        let Incoming::Idle(writer) = previous else { return None };
        Some(Step::Job(SnapshotWork::Stage { from, chunk, writer }))
    }

    /// Takes the result of staging a part. Asks for the next part, or installs the snapshot if it is complete.
    fn staged(&mut self, from: NodeId, term: Term, progress: Result<Staged, StateError>) -> Option<Step> {
        self.incoming = Incoming::Idle(None);

        match progress {
            Ok(Staged::Partly(writer)) => {
                let wanted = Wanted { index: writer.info.snapshot.last.index.0, offset: writer.staged() };
                self.incoming = Incoming::Idle(Some(writer));
                Some(Step::Send { to: from, control: Control::Wanted(wanted) })
            }
            Ok(Staged::Wholly(snapshot)) => {
                self.receive_error = None;
                Some(install(from, term, snapshot))
            }
            Err(error) => {
                let why = format!("cannot receive a snapshot from node {from}: {}", chain(&*error));
                let was_reported = self.receive_error.as_ref() == Some(&why);
                if was_reported {
                    return None;
                }

                self.receive_error = Some(why.clone());
                Some(Step::Warn(why))
            }
        }
    }
}

fn install(from: NodeId, term: Term, snapshot: Snapshot) -> Step {
    Step::Install {
        from,
        message: Message { term, body: Body::InstallSnapshot { snapshot: Box::new(snapshot) } },
    }
}

impl Outgoing {
    const fn deadline(&self) -> Option<Instant> {
        match self.state {
            Sending::Reading => None,
            Sending::Waiting { until, .. } | Sending::Failed { until } => Some(until),
        }
    }
}
