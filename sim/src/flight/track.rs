//! Replays one node: creates a core per incarnation, feeds it the recorded inputs and compares its actions.

use quorate_core::{
    Action, Config, Input, Instant, Raft, Recovered, Rejected,
    recording::{Begin, Digest, Ended, Head, Payloads, Polled, pack},
};

use super::{
    FlightError, FlightViolation, Totals, contract,
    known::Known,
    read::{Item, Recording},
    view::{InputSummary, View},
    wire::Wire,
};
use crate::{
    check::{
        bounds,
        violation::{Broken, Verdict, ensure},
    },
    cluster::as_send,
    report::observer::{Observation, Step, Stimulus},
};

/// The replay of one node's recordings, in incarnation order.
pub(super) struct Track {
    pub(super) node: u64,
    recording: Recording,
    next: Option<Item>,
    /// The start of this incarnation, in µs after the earliest recording.
    begins: u64,
    origin: Instant,
    now: Instant,
    life: Option<Life>,
    view: Option<View>,
    pub(super) totals: Totals,
}

/// The incarnation being replayed.
struct Life {
    raft: Raft,
    incarnation: u64,
    /// The number of the current segment.
    segment: u64,
    /// The step count, including steps missing from the recording.
    steps: u64,
    /// The digest of the actions in this segment.
    digest: Digest,
    clock: contract::Clock,
    /// The last step, held back from observers until the next poll reveals its actions.
    step: Option<(Instant, Stimulus, Result<(), Rejected>)>,
}

impl Track {
    pub(super) fn new(node: u64, recording: Recording) -> Self {
        let totals = Totals { node, ..Totals::default() };
        let zero = Instant(0);
        Self {
            node,
            recording,
            next: None,
            begins: 0,
            origin: zero,
            now: zero,
            life: None,
            view: None,
            totals,
        }
    }

    /// Reads the next item. `epoch` is the wall-clock start of the earliest recording.
    pub(super) fn fetch(&mut self, epoch: u64) -> Result<(), FlightError> {
        if self.next.is_some() {
            return Ok(());
        }
        self.next = self.recording.next()?;
        self.totals.torn |= self.recording.torn;
        match &self.next {
            Some(Item::Begin(head, begin)) if !self.follows(head, begin) => {
                self.begins = head.unix_us.saturating_sub(epoch);
                (self.origin, self.now) = (head.now, head.now);
            }
            Some(Item::Step(now, _)) => self.now = *now,
            Some(Item::Begin(..) | Item::Polled(..) | Item::End(_)) | None => {}
        }
        Ok(())
    }

    /// Returns whether this segment continues the previous one.
    fn follows(&self, head: &Head, begin: &Begin) -> bool {
        let next = |life: &Life| life.incarnation == head.incarnation.0 && life.segment + 1 == head.segment;
        matches!(begin, Begin::Full(_)) && self.life.as_ref().is_some_and(next)
    }

    /// Returns the next item and its time in µs since the earliest start.
    pub(super) fn next(&self) -> Option<(u64, &Item)> {
        self.next.as_ref().map(|item| (self.at(), item))
    }

    fn at(&self) -> u64 {
        self.begins + self.now.since(self.origin)
    }

    /// Replays the next item.
    pub(super) fn advance(&mut self, known: &mut Known, wire: &mut Wire) -> Result<(), FlightError> {
        let Some(item) = self.next.take() else { return Ok(()) };
        match item {
            Item::Begin(head, begin) => self.begin(&head, begin, known, wire),
            Item::End(ended) => {
                if self.life.is_none() {
                    return Err(self.malformed("end note without a start: the recording is corrupt"));
                }
                self.end_life(wire, Some(ended)).map_err(|broken| self.violated(broken))
            }
            Item::Step(..) | Item::Polled(..) if self.life.is_none() => {
                Err(self.malformed("incarnation without a start: the recording is corrupt"))
            }
            Item::Step(now, input) => {
                self.step(now, input, known, wire).map_err(|broken| self.violated(broken))
            }
            Item::Polled(polled, actions) => {
                self.polled(&polled, actions.as_deref(), known, wire).map_err(|broken| self.violated(broken))
            }
        }
    }

    /// Ends the replay. An incarnation without an end note counts as cut off.
    pub(super) fn finish(&mut self, wire: &mut Wire) -> Result<(), FlightError> {
        self.end_life(wire, None).map_err(|broken| self.violated(broken))
    }

    /// Handles the start of a segment.
    fn begin(
        &mut self,
        head: &Head,
        begin: Begin,
        known: &mut Known,
        wire: &mut Wire,
    ) -> Result<(), FlightError> {
        if head.node.0 != self.node {
            let what = format!("a segment of node {} is in the recording of node {}", head.node, self.node);
            return Err(self.malformed(&what));
        }
        let follows = self.follows(head, &begin);
        match begin {
            Begin::Start(start) => {
                self.end_life(wire, None).map_err(|broken| self.violated(broken))?;
                let (config, recovered) = *start;
                self.start(head, &config, &recovered, known, wire)
            }
            Begin::Full(raft) if follows => self.go_on(head, &raft).map_err(|broken| self.violated(broken)),
            Begin::Full(raft) | Begin::Gap(raft) => self.begin_midway(head, *raft, known, wire),
        }
    }

    fn start(
        &mut self,
        head: &Head,
        config: &Config,
        recovered: &Recovered,
        known: &mut Known,
        wire: &mut Wire,
    ) -> Result<(), FlightError> {
        let incarnation = recovered.incarnation.0;
        let raft = Raft::new(config.clone(), recovered.clone(), head.now)
            .map_err(|error| self.malformed(&format!("invalid initial state: {error}")))?;
        if config.id.0 != self.node || recovered.incarnation != head.incarnation {
            return Err(self.malformed("the initial state does not match the header's node or incarnation"));
        }
        let slot = self.slot();
        let at = self.at();
        wire.trace.line(at, || format!("n{} starts, incarnation {incarnation}", self.node));
        let checked = match &self.view {
            None => {
                let seen = Observation::Provisioned { slot, membership: &recovered.base_membership };
                wire.observe(at, &seen)
            }
            Some(view) => self.is_later(incarnation).and_then(|()| {
                // An incarnation in between may not have been recorded.
                let next = incarnation == self.totals.incarnation + 1;
                view.check_next_life(recovered, next && self.totals.ended == Some(Ended::Stopped))
            }),
        };
        self.totals.incarnation = incarnation;
        self.totals.lives += 1;
        self.totals.segments += 1;
        self.totals.ended = None;
        let floor = self.view.as_ref().map_or(0, |view| view.requests.floor);
        let viewed = checked.and_then(|()| View::start(config, recovered, &raft, known));
        let mut view = viewed.map_err(|broken| self.violated(broken))?;
        view.requests.floor = floor;
        self.view = Some(view);
        let seen = wire.observe(at, &Observation::Started { slot, raft: &raft });
        self.life = Some(Life::new(raft, head));
        seen.map_err(|broken| self.violated(broken))
    }

    fn is_later(&self, incarnation: u64) -> Verdict {
        let is_later = incarnation > self.totals.incarnation;
        if is_later { Ok(()) } else { Err(contract::reused_incarnation(self.node, incarnation)) }
    }

    /// Checks that the core state at the start of a consecutive segment equals the replayed state.
    fn go_on(&mut self, head: &Head, raft: &Raft) -> Verdict {
        let n = self.node;
        let Some(life) = &mut self.life else { return Ok(()) };
        ensure!(
            life.steps == head.steps,
            "replay",
            "node {n} has taken {} steps before segment {}, but {} were recorded",
            life.steps,
            head.segment,
            head.steps
        );
        let packed = |raft: &Raft| {
            let mut bytes = Vec::new();
            pack(raft, Payloads::LeftOut, &mut bytes);
            bytes
        };
        ensure!(
            packed(raft) == packed(&life.raft),
            "replay",
            "the core state at the start of segment {} of node {n} differs from the replayed state: {:?}, \
             {:?}",
            head.segment,
            raft.status(),
            life.raft.status()
        );
        (life.segment, life.digest) = (head.segment, Digest::default());
        self.totals.segments += 1;
        Ok(())
    }

    /// Starts the replay in the middle of an incarnation, or resumes it after a gap.
    fn begin_midway(
        &mut self,
        head: &Head,
        raft: Raft,
        known: &mut Known,
        wire: &mut Wire,
    ) -> Result<(), FlightError> {
        raft.config()
            .validate()
            .map_err(|error| self.malformed(&format!("invalid configuration: {error}")))?;
        if raft.id().0 != self.node || raft.status().incarnation != head.incarnation {
            return Err(self.malformed("the core state does not match the header's node or incarnation"));
        }
        let (slot, at, incarnation) = (self.slot(), self.at(), head.incarnation.0);
        let same = self.life.as_ref().is_some_and(|life| life.incarnation == incarnation);
        self.end_life(wire, None).map_err(|broken| self.violated(broken))?;
        let what = if same { "resumes after a gap" } else { "starts midway" };
        wire.trace.line(at, || {
            format!("n{} {what}, incarnation {incarnation}, after {} steps", self.node, head.steps)
        });
        let viewed = View::midway(&raft, known).and_then(|mut view| {
            if let Some(before) = &self.view {
                if same { before.check_gap(&view) } else { self.is_later(incarnation) }?;
                view.requests.floor = before.requests.floor;
            } else {
                let recovered = raft.as_recovered();
                wire.observe(at, &Observation::Provisioned { slot, membership: &recovered.base_membership })?;
            }
            wire.observe(at, &Observation::Started { slot, raft: &raft })?;
            Ok(view)
        });
        self.view = Some(viewed.map_err(|broken| self.violated(broken))?);
        if same {
            self.totals.gaps += 1;
        } else {
            (self.totals.midway, self.totals.lives) = (self.totals.midway + 1, self.totals.lives + 1);
        }
        (self.totals.incarnation, self.totals.ended) = (incarnation, None);
        self.totals.segments += 1;
        self.life = Some(Life::new(raft, head));
        Ok(())
    }

    fn step(&mut self, now: Instant, input: Input, known: &mut Known, wire: &mut Wire) -> Verdict {
        let (at, slot, n) = (self.at(), self.slot(), self.node);
        let (Some(life), Some(view)) = (&mut self.life, &mut self.view) else { return Ok(()) };
        life.tell(slot, at, &[], wire)?;
        life.steps += 1;
        self.totals.steps += 1;
        wire.trace.line(at, || format!("n{n} <- {input:?}"));
        let mut id = 0;
        if let Input::Receive { from, message } = &input {
            id = wire.received(at, *from, n, message)?;
        }
        if let Input::Loaded { result: quorate_core::Loaded::Entries(runs), .. } = &input {
            runs.iter().try_for_each(|run| known.note_run(n, None, run))?;
        }
        life.clock.check(n, &life.raft, now, &input)?;
        let summary = InputSummary::of(&input);
        let asked = view.requests.ask(&input, &life.raft);
        let stimulus = (!wire.observers.is_empty()).then(|| Stimulus::of(&input, id));
        let result = life.raft.step(now, input);
        match result {
            Ok(()) => {
                view.on_taken(&summary, &life.raft);
                view.requests.take(n, asked, &life.raft)?;
                if let InputSummary::Persisted(seq) = summary {
                    view.on_persisted(seq, known, |write| {
                        wire.observe(at, &Observation::Durable { slot, write })
                    })?;
                }
                let seen = match summary {
                    InputSummary::Applied(index) => {
                        Some(Observation::Applied { slot, index, restored: false })
                    }
                    InputSummary::Snapshot(index) => Some(Observation::SnapshotTaken { slot, index }),
                    _ => None,
                };
                seen.map_or(Ok(()), |seen| wire.observe(at, &seen))?;
            }
            Err(rejected) => {
                self.totals.refused += 1;
                wire.trace.line(at, || format!("n{n} rejects: {rejected}"));
                contract::check_rejection(n, &rejected)?;
            }
        }
        life.step = stimulus.map(|stimulus| (now, stimulus, result));
        view.after_step(&life.raft)
    }

    fn polled(
        &mut self,
        polled: &Polled,
        recorded: Option<&[Action]>,
        known: &mut Known,
        wire: &mut Wire,
    ) -> Verdict {
        let (at, slot, n) = (self.at(), self.slot(), self.node);
        let (Some(life), Some(view)) = (&mut self.life, &mut self.view) else { return Ok(()) };
        let mut actions = Vec::new();
        let wanted = usize::try_from(polled.count).unwrap_or(usize::MAX);
        // If the recorded poll emptied the queue, poll once more to check that this queue is empty too.
        while actions.len() < wanted || !polled.more && actions.len() == wanted {
            let Some(action) = life.raft.poll() else { break };
            life.digest.action(&action);
            actions.push(action);
        }
        let same = actions.len() == wanted && life.digest.value().to_le_bytes() == polled.digest;
        let difference = || difference(&actions, polled, recorded);
        if same || recorded.is_none() {
            ensure!(same, "replay", "{}", difference());
        }
        self.totals.actions += actions.len() as u64;
        for action in &actions {
            wire.trace.line(at, || format!("n{n} -> {action:?}"));
        }
        // If the replay diverges, check the invariants on the recorded actions.
        let others = (!same).then_some(recorded).flatten();
        let done = others.unwrap_or(&actions);
        for action in done {
            if let Action::Write(write) = action {
                ensure!(!view.stopped, "D4", "node {n} acts after its disk failed: {action:?}");
                let waiting = view.waiting();
                bounds::check_write(n, &view.config, write, waiting)?;
                view.on_write(write, &life.raft, known)?;
            }
        }
        if same && !polled.more {
            view.settle(&life.raft, known)?;
        }
        for action in done {
            view.on_action(action, &life.raft, known)?;
        }
        // Building a status is slow, so check it only occasionally.
        if same && !polled.more && self.totals.actions.is_multiple_of(8) {
            let status = life.raft.status();
            bounds::check_status(&status, &view.config, view.requests.open(status.pending))?;
        }
        ensure!(same, "replay", "{}", difference());
        if view.stopped && !polled.more {
            view.requests.all_resolved(n)?;
        }
        life.tell(slot, at, &actions, wire)?;
        for (to, message) in actions.iter().filter_map(as_send) {
            wire.sent(at, n, to, message)?;
        }
        view.keep(actions);
        Ok(())
    }

    /// Ends the current incarnation. `ended` is its end note, if it has one.
    fn end_life(&mut self, wire: &mut Wire, ended: Option<Ended>) -> Verdict {
        let (at, slot, n) = (self.at(), self.slot(), self.node);
        let Some(mut life) = self.life.take() else { return Ok(()) };
        self.totals.ended = ended;
        wire.trace.line(at, || format!("n{n} ends: {}", super::how(ended)));
        let lost = self.view.as_ref().map_or(0, |view| view.writes.len());
        life.tell(slot, at, &[], wire)?;
        wire.observe(at, &Observation::Crashed { slot, kept: 0, lost })
    }

    fn slot(&self) -> usize {
        usize::try_from(self.node - 1).unwrap_or(usize::MAX)
    }

    fn malformed(&self, what: &str) -> FlightError {
        self.recording.malformed(what)
    }

    fn violated(&self, Broken(invariant, what): Broken) -> FlightError {
        FlightError::Violated(Box::new(FlightViolation {
            invariant,
            node: self.node,
            incarnation: self.life.as_ref().map_or(self.totals.incarnation, |life| life.incarnation),
            step: self.life.as_ref().map_or(0, |life| life.steps),
            at: self.at(),
            file: self.recording.file(),
            note: self.recording.note,
            what,
        }))
    }
}

impl Life {
    fn new(raft: Raft, head: &Head) -> Self {
        Self {
            raft,
            incarnation: head.incarnation.0,
            segment: head.segment,
            steps: head.steps,
            digest: Digest::default(),
            clock: contract::Clock::default(),
            step: None,
        }
    }

    /// Reports the last step and its actions to the observers.
    fn tell(&mut self, slot: usize, at: u64, actions: &[Action], wire: &mut Wire) -> Verdict {
        let Some((now, stimulus, result)) = self.step.take() else { return Ok(()) };
        let step = Step { slot, now, stimulus: &stimulus, result, actions, raft: &self.raft };
        wire.observe(at, &Observation::Stepped(step))
    }
}

impl View {
    /// Returns the bytes issued but not known to be durable.
    fn waiting(&self) -> usize {
        self.writes.iter().map(quorate_core::Write::bytes).sum()
    }

    /// Keeps the writes until they are durable.
    fn keep(&mut self, actions: Vec<Action>) {
        for action in actions {
            if let Action::Write(write) = action {
                self.writes.push_back(write);
            }
        }
    }
}

/// Describes the first action that differs from the recording.
fn difference(actions: &[Action], polled: &Polled, recorded: Option<&[Action]>) -> String {
    let Some(recorded) = recorded else {
        return format!(
            "the replay diverges: {} actions recorded, {} replayed: {actions:?}",
            polled.count,
            actions.len()
        );
    };
    let mut pairs = recorded.iter().zip(actions);
    match pairs.find(|(then, now)| then != now) {
        Some((then, now)) => {
            format!("the replay diverges: recorded {then:?}, replayed {now:?}")
        }
        None => format!(
            "the replay diverges: {} actions recorded, {} replayed; the digest differs, or {:?} is missing",
            polled.count,
            actions.len(),
            recorded.get(actions.len())
        ),
    }
}
