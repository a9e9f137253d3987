//! The driver's side of the recorder. Encodes steps into a buffer without blocking.

use std::{sync::Arc, thread};

use quorate_core::{
    Action, Config, Input, Instant, Raft, Recovered,
    recording::{Ended, Head, NoteRef, Origin, Payloads, Polls, pack},
};

use super::queue::{RecordQueue, Waiting};
use crate::{exec::clock, types::error::StopReason};

/// Records the steps of one core.
pub(crate) struct Recorder {
    /// The header of the current segment.
    head: Head,
    record_queue: Arc<RecordQueue>,
    /// The ring's size limit.
    max_bytes: u64,
    /// Whether to record actions.
    actions: bool,
    /// Whether recording has stopped.
    ended: bool,
    /// Whether the node is stopping abnormally.
    failed: bool,
    /// The size of this segment, and of its initial state.
    bytes: u64,
    begin_bytes: u64,
    /// Whether steps are being dropped until the writer catches up.
    lost: bool,
    /// Steps since the node started, including dropped ones.
    steps: u64,
    polls: Polls,
}

impl Recorder {
    pub(super) fn new(
        head: Head,
        config: &Config,
        recovered: &Recovered,
        record_queue: Arc<RecordQueue>,
        max_bytes: u64,
        actions: bool,
    ) -> Self {
        let mut recorder = Self {
            head,
            record_queue,
            max_bytes,
            actions,
            ended: false,
            failed: false,
            bytes: 0,
            begin_bytes: 0,
            lost: false,
            steps: 0,
            polls: Polls::default(),
        };
        recorder.begin_segment(Origin::Start(config, recovered));
        recorder
    }

    /// Records an input.
    pub(crate) fn step(&mut self, now: Instant, input: &Input) {
        self.steps += 1;
        self.head.now = now;
        if self.lost {
            self.count_missing_step();
            return;
        }

        let before = self.polls.before_step();
        self.put(|note, waiting| {
            if let Some(polled) = before {
                note(&NoteRef::Polled(polled), waiting);
            }
            note(&NoteRef::Step(now, input), waiting);
            waiting.status.steps += 1;
        });
    }

    /// Records a poll of the action queue.
    pub(crate) fn polled(&mut self, raft: &Raft, action: Option<&Action>) {
        if self.lost {
            if action.is_none() {
                self.begin_segment_if_due(raft);
            }
            return;
        }

        if let Some(polled) = self.polls.polled(action) {
            self.put(|note, waiting| note(&NoteRef::Polled(polled), waiting));
            self.begin_segment_if_due(raft);
        } else if let Some(action) = action
            && self.actions
        {
            self.put(|note, waiting| note(&NoteRef::Action(action), waiting));
        }
    }

    /// Returns whether recording has stopped.
    pub(crate) const fn is_over(&self) -> bool {
        self.ended
    }

    /// Notes why the node stopped.
    pub(crate) const fn stopped(&mut self, why: &StopReason) {
        self.failed = !matches!(why, StopReason::Shutdown | StopReason::Dropped);
    }

    /// Starts a new segment if one is due. Requires an empty action queue, so that a replay of the segment
    /// needs no earlier actions.
    fn begin_segment_if_due(&mut self, raft: &Raft) {
        // A segment takes a quarter of the ring. It grows larger if it would otherwise be mostly core state.
        let input_bytes = self.bytes - self.begin_bytes;
        let has_enough_inputs = input_bytes >= self.begin_bytes.max(self.max_bytes / 8);
        let is_full = self.bytes >= self.max_bytes / 4 && has_enough_inputs;
        if !is_full && !self.lost {
            return;
        }

        // Queued core states take space too. Without free space, the following steps would be dropped as
        // well.
        if !self.record_queue.lock().has_room() {
            return;
        }

        let origin = if self.lost { Origin::Gap(raft) } else { Origin::Full(raft) };
        self.lost = false;
        self.begin_segment(origin);
    }

    fn begin_segment(&mut self, origin: Origin<'_>) {
        if !matches!(origin, Origin::Start(..)) {
            self.head.segment += 1;
            self.head.unix_us = clock::wall();
        }
        self.head.steps = self.steps;
        self.polls = Polls::default();
        self.bytes = 0;

        let head = self.head.clone();
        self.put(|_, waiting| {
            let offset = waiting.notes.len();
            waiting.begins.push(offset);

            // Always omit payloads from the core's state. A replay does not need them, and they would make it
            // a hundred times larger.
            pack(&NoteRef::Begin(&head, origin), Payloads::LeftOut, &mut waiting.notes);
            waiting.begin_bytes += waiting.notes.len() - offset;
        });
        self.begin_bytes = self.bytes;
    }

    /// Adds notes unless the queue is full.
    fn put(&mut self, put: impl FnOnce(&dyn Fn(&NoteRef<'_>, &mut Waiting), &mut Waiting)) {
        let payloads = self.head.payloads;
        let record_queue = &*self.record_queue;
        let mut waiting = record_queue.lock();
        if waiting.status.ended.is_some() {
            self.ended = true;
            return;
        }

        let before = waiting.notes.len();
        put(&|note, waiting| pack(note, payloads, &mut waiting.notes), &mut waiting);
        self.bytes += (waiting.notes.len() - before) as u64;

        if waiting.is_full() && !self.lost {
            self.lost = true;
            waiting.status.gaps += 1;
        }
        record_queue.added(waiting);
    }

    fn count_missing_step(&mut self) {
        self.record_queue.lock().status.missing += 1;
    }
}

/// Runs when the node stops, its runtime drops it, or its driver panics.
impl Drop for Recorder {
    fn drop(&mut self) {
        if self.lost {
            self.put(|note, waiting| note(&NoteRef::End(Ended::Gap), waiting));
        } else {
            let polled = self.polls.before_step();
            self.put(|note, waiting| {
                if let Some(polled) = polled {
                    note(&NoteRef::Polled(polled), waiting);
                }
                note(&NoteRef::End(Ended::Stopped), waiting);
            });
        }

        self.record_queue.over(self.failed || thread::panicking());
    }
}
