//! [`NodeRules`]: everything that a [`Driver`](super::Driver) does around its core, in order.
//!
//! Timers are checked only when `wake_at` has passed. Whatever may bring one forward lowers `wake_at`, which keeps their
//! cost out of the path of an entry.

use alloc::{boxed::Box, collections::VecDeque, format, string::String, vec::Vec};
use core::mem::{replace, take};

use super::{
    Action, ApplyJob, Error, Finished, History, Input, Options, Packet, Screen, SnapshotJob, StateMismatch,
    Warning,
    applier::MachineWork,
    group::{Core, GroupRules, HANDOVER_TOKEN, Notice, suggest},
    io::JobResult,
    links::{LinkEvent, Links, Refusal},
    micros,
    packet::{Control, Greeting, Payload},
    snapshot_job::Reader,
    snapshotter::{Snapshotter, Step},
    store_job::{StoreQueue, StoreWork},
    succession::Advantage,
    watchdog::Watchdog,
};
use crate::{
    self as raft, Event, GroupId, Index, Instant, Message, NodeId, Outcome, Raft, Recovered, Rejected,
    Resource, Tokens,
};

/// Progress of the log is followed by a tick within this time, in µs. The tick updates the commit hint and the snapshot
/// schedule.
const FOLLOW_UP: u64 = 20_000;

/// The pause between two steps of the state machine's cleanup, in µs. Inputs are handled in between.
const TIDY_PAUSE: u64 = 1_000;

/// A store or a state machine that finishes nothing for this many election timeouts is reported.
const PATIENCE: u32 = 5;

/// The same for snapshots, each of which may have to write the whole state.
const SNAPSHOT_PATIENCE: u32 = 300;

const NEVER: Instant = Instant(u64::MAX);

/// A [`Driver`](super::Driver) without its core, which each call is given. The simulator uses this to check the core
/// after each of its steps.
#[derive(Debug)]
pub struct NodeRules {
    id: NodeId,
    run: u64,
    group: GroupId,
    rules: GroupRules,
    links: Links,
    store: StoreQueue,
    snapshots: Snapshotter,
    /// Actions that do not come from the core. They are polled first.
    ready: VecDeque<Action>,
    /// What the rules have asked for during a call, until that call handles it.
    notices: Vec<Notice>,
    /// No timer is due before this.
    wake_at: Instant,
    applied: Index,
    reads: Vec<WaitingReads>,
    /// When the state machine's next step of cleanup is due.
    tidy_at: Option<Instant>,
    /// A snapshot that the store has installed, until the core asks to restore it.
    installed: Option<Reader>,
    snapshot_jobs_begun: u64,
    snapshot_jobs_ended: u64,
    store_watchdog: Watchdog,
    apply_watchdog: Watchdog,
    snapshot_watchdog: Watchdog,
    phase: Phase,
}

/// Confirmed reads that wait for the state machine to reach their index.
#[derive(Debug)]
struct WaitingReads {
    index: Index,
    tokens: Tokens,
}

#[derive(Debug)]
enum Phase {
    Running,
    /// The last actions are being polled. A fence must be durable before the error is reported.
    Stopping(Error),
    Stopped,
}

/// What a [`NodeRules`] starts from, besides its options and its core.
#[derive(Debug)]
pub struct Start<'a> {
    /// What the core was created from.
    pub recovered: &'a Recovered,
    /// The history, in which the run has durably [begun](super::links::begin_run).
    pub history: History,
    /// The store's commit hint.
    pub commit_hint: Index,
    /// The size of the newest snapshot.
    pub snapshot_bytes: u64,
}

impl NodeRules {
    /// Creates the rules for a core that has just started.
    #[must_use]
    pub fn new(options: &Options, raft: &Raft, start: Start<'_>) -> Self {
        let config = &options.config;
        let screen = Screen::new(config.id, start.recovered, start.commit_hint);
        let stall_timeout = options.disk_stall_timeout.unwrap_or(config.election_timeout);
        let mut rules = GroupRules::new(raft, screen, stall_timeout);
        rules.prefer(options.leader_preference);

        let mut links = Links::new(options, start.history);
        links.set_members(raft.membership());

        let patience = config.election_timeout.saturating_mul(PATIENCE);
        let snapshot_patience = config.election_timeout.saturating_mul(SNAPSHOT_PATIENCE);

        Self {
            id: config.id,
            run: options.run,
            group: config.group,
            rules,
            links,
            store: StoreQueue::new(options.run, config.group),
            snapshots: Snapshotter::new(options.snapshots, start.recovered, start.snapshot_bytes),
            ready: VecDeque::new(),
            notices: Vec::new(),
            wake_at: Instant(0),
            applied: raft.handed(),
            reads: Vec::new(),
            tidy_at: None,
            installed: None,
            snapshot_jobs_begun: 0,
            snapshot_jobs_ended: 0,
            store_watchdog: Watchdog::new("Store", patience),
            apply_watchdog: Watchdog::new("Apply", patience),
            snapshot_watchdog: Watchdog::new("Snapshot", snapshot_patience),
            phase: Phase::Running,
        }
    }

    /// Implements [`Driver::step`](super::Driver::step).
    ///
    /// # Errors
    /// If a request is rejected.
    #[inline(always)]
    pub fn step(&mut self, core: &mut impl Core, now: Instant, input: Input) -> Result<(), Rejected> {
        match input {
            Input::Receive(packet) => self.receive(core, now, packet),
            Input::Finished(finished) => self.finished(core, now, finished),
            Input::Disconnected { peer } => self.disconnected(core, now, peer),
            Input::ConnectionRefused { peer } => {
                self.disconnected(core, now, peer);
                self.rules.ended(core, now, peer);
            }
            Input::Propose(proposal) => return core.step(now, raft::Input::Propose(proposal)),
            Input::Read { token, kind } => {
                self.check_reads(core.raft())?;
                return self.request(core, now, raft::Input::Read { token, kind });
            }
            Input::CancelRead { token } => suggest(core, now, raft::Input::CancelRead { token }),
            Input::ChangeMembership { token, change } => {
                return self.request(core, now, raft::Input::ChangeMembership { token, change });
            }
            Input::TransferLeadership { token, to } => {
                return self.request(core, now, raft::Input::TransferLeadership { token, to });
            }
        }
        Ok(())
    }

    /// Implements [`Driver::poll`](super::Driver::poll).
    #[inline(always)]
    pub fn poll(&mut self, core: &mut impl Core, now: Instant) -> Option<Action> {
        loop {
            if !self.ready.is_empty() {
                return self.take_ready();
            }

            match core.poll() {
                Some(raft::Action::Send { to, message }) => match self.seal(to, message) {
                    Some(packet) => return Some(Action::Send { to, packet }),
                    None => self.want_link(to),
                },
                Some(raft::Action::Write(write)) => {
                    self.rules.writing(&write, now);
                    self.snapshots.compaction.writing(&write);
                    self.store.write(write);
                }
                Some(raft::Action::Apply(apply)) => {
                    self.snapshots.handing_out(&apply);
                    return Some(Action::Apply(ApplyJob(MachineWork::Apply(apply))));
                }
                Some(action) => self.perform(core, now, action),
                None if self.is_tick_due(now) => self.tick(core, now),
                // The store's job comes last, so that it has every write so far.
                None => return self.store.take_job().map(Action::Store),
            }
        }
    }

    #[cold]
    #[inline(never)]
    fn take_ready(&mut self) -> Option<Action> {
        self.ready.pop_front()
    }

    /// Implements [`Driver::deadline`](super::Driver::deadline).
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        Some(self.wake_at).filter(|at| *at != NEVER)
    }

    /// Returns a packet with `message`, if the link to `to` is up.
    #[must_use]
    #[inline(always)]
    pub fn seal(&self, to: NodeId, message: Message) -> Option<Packet> {
        let link = self.links.to(to)?;
        Some(Packet { from: self.id, link, payload: Payload::Message(message) })
    }

    /// Returns the rules of the group.
    pub const fn group_rules(&mut self) -> &mut GroupRules {
        &mut self.rules
    }

    // ---- peers ----

    #[inline(always)]
    fn receive(&mut self, core: &mut impl Core, now: Instant, Packet { from, link, payload }: Packet) {
        // Only a run that has been admitted may reach the core. Any other may have lost state (decision 34).
        let is_linked = self.links.to(from) == Some(link);
        match payload {
            Payload::Message(message) if is_linked => self.receive_message(core, now, from, message),
            Payload::Message(_) => self.want_link(from),
            Payload::Control(control) => self.receive_control(core, now, from, *control, is_linked),
        }
    }

    #[inline(always)]
    fn receive_message(&mut self, core: &mut impl Core, now: Instant, from: NodeId, message: Message) {
        let notices = &mut self.notices;
        self.rules.receive(core, now, from, message, |notice| notices.push(notice));

        if !self.notices.is_empty() {
            self.handle_notices(core, now);
        }
    }

    #[cold]
    #[inline(never)]
    fn receive_control(
        &mut self,
        core: &mut impl Core,
        now: Instant,
        from: NodeId,
        control: Control,
        is_linked: bool,
    ) {
        if !self.is_running() {
            return;
        }

        match control {
            // A greeting needs no link, because it is what brings one up.
            Control::Greeting(greeting) => self.receive_greeting(core, now, from, greeting),
            _ if !is_linked => self.want_link(from),
            Control::Chunk(chunk) => {
                let step = self.snapshots.chunk(core.raft(), from, chunk);
                self.take_steps(core, now, step);
            }
            Control::Wanted(wanted) => {
                let step = self.snapshots.wanted(core.raft(), from, wanted);
                self.take_steps(core, now, step);
            }
            Control::Report(report) => {
                let declines = false;
                let notify = |notice| self.notices.push(notice);
                self.rules.receive_report(core.raft(), now, (from, report), declines, notify);
                self.handle_notices(core, now);
            }
        }
    }

    fn receive_greeting(&mut self, core: &mut impl Core, now: Instant, peer: NodeId, greeting: Greeting) {
        match self.links.admit(peer, greeting) {
            Ok(()) => {}
            Err(Refusal::Fenced(why)) => self.fence(core, now, why),
            Err(Refusal::Peer { reply, warning }) => {
                if let Some(packet) = reply {
                    self.ready.push_back(Action::Send { to: peer, packet });
                }
                if let Some(warning) = warning {
                    self.ready.push_back(Action::Warning(warning));
                }
            }
        }

        self.poll_links(core, now);
    }

    #[inline(never)]
    fn disconnected(&mut self, core: &mut impl Core, now: Instant, peer: NodeId) {
        self.links.disconnected(peer);
        self.poll_links(core, now);
    }

    /// Drops a packet to or from a peer that is not linked. Raft tolerates the loss.
    #[cold]
    fn want_link(&mut self, peer: NodeId) {
        self.links.want(peer);
        self.wake();
    }

    /// Sends the greetings that are due, and tells the rules which peers are reachable.
    fn poll_links(&mut self, core: &mut impl Core, now: Instant) {
        while self.is_running()
            && let Some(event) = self.links.poll(now)
        {
            match event {
                LinkEvent::Greet { to, packet } => self.ready.push_back(Action::Send { to, packet }),
                LinkEvent::Up(peer) => self.rules.reachable(core, now, peer),
                LinkEvent::Down(peer) => self.rules.unreachable(core, now, peer),
            }
        }

        self.store_history();
        self.wake();
    }

    fn store_history(&mut self) {
        if let Some(metadata) = self.links.take_metadata() {
            self.store.set_metadata(metadata);
        }
    }

    fn send(&mut self, to: NodeId, payload: Payload) {
        let Some(link) = self.links.to(to) else {
            self.want_link(to);
            return;
        };

        let packet = Packet { from: self.id, link, payload };
        self.ready.push_back(Action::Send { to, packet });
    }

    #[cold]
    fn handle_notices(&mut self, core: &mut impl Core, now: Instant) {
        for notice in take(&mut self.notices) {
            match notice {
                // A stopped node is silent.
                _ if !self.is_running() => {}
                Notice::Send { to, message } => self.send(to, Payload::Message(message)),
                Notice::Probe(leader) => self.links.probe(leader),
                Notice::Fence(why) => self.fence(core, now, why),
                // Correct peers cause these, for example with a message that was delayed.
                Notice::Rejected { .. } => {}
                // A delayed message also causes this, if its sender then falls silent. A follower that has really lost
                // entries stops by itself.
                Notice::Regression { .. } => {}
                Notice::Report { to, report } => {
                    self.send(to, Payload::Control(Box::new(Control::Report(report))));
                }
                Notice::HandingOver { why: Advantage::Preference, .. } => {}
                Notice::HandingOver { to, why } => {
                    self.warn(format!("handing leadership to node {to}, because {}", why.describe()));
                }
                // The core reports the change of role.
                Notice::SteppedDown => {}
            }
        }

        self.wake();
    }

    // ---- requests ----

    /// Steps a request that may start a timer.
    #[inline(never)]
    fn request(&mut self, core: &mut impl Core, now: Instant, input: raft::Input) -> Result<(), Rejected> {
        core.step(now, input)?;

        if let Some((at, _)) = core.raft().deadline() {
            self.wake_by(at);
        }
        Ok(())
    }

    /// Bounds the reads that wait for the state machine, which the core no longer counts.
    fn check_reads(&self, raft: &Raft) -> Result<(), Rejected> {
        let bound = raft.config().max_reads;
        if self.reads.len() >= bound {
            return Err(Rejected::Overloaded { what: Resource::Reads, bound: bound as u64 });
        }
        Ok(())
    }

    fn resolve(&mut self, tokens: Tokens, outcome: Outcome) {
        // The rules have started this transfer themselves, so no caller waits for it.
        if tokens == Tokens::one(HANDOVER_TOKEN) {
            return;
        }

        match outcome {
            // The state machine may be on another thread, and behind.
            Outcome::Read { index } if index > self.applied => {
                self.reads.push(WaitingReads { index, tokens });
            }
            Outcome::Read { .. }
            | Outcome::Changed { .. }
            | Outcome::Transferred { .. }
            | Outcome::Refused { .. }
            | Outcome::Unknown => self.ready.push_back(Action::Resolve { tokens, outcome }),
        }
    }

    /// Resolves the reads whose index has been applied. The others go on waiting.
    #[cold]
    #[inline(never)]
    fn release_reads(&mut self) {
        for WaitingReads { index, tokens } in take(&mut self.reads) {
            self.resolve(tokens, Outcome::Read { index });
        }
    }

    // ---- the core's other actions ----

    #[cold]
    #[inline(never)]
    fn perform(&mut self, core: &mut impl Core, now: Instant, action: raft::Action) {
        match action {
            raft::Action::Load(load) => self.store.load(load),
            raft::Action::Restore(snapshot) => {
                let reader = self.installed.take_if(|reader| reader.info().snapshot.last == snapshot.last);
                let bytes = reader.as_ref().map_or(0, |reader| reader.info().bytes);

                self.snapshots.compaction.log.restored(snapshot.last.index, bytes);
                self.ready.push_back(Action::Apply(ApplyJob(MachineWork::Restore(snapshot, reader))));
            }
            raft::Action::SendSnapshot(send) => {
                let step = self.snapshots.send(core.raft(), &send);
                self.take_steps(core, now, Some(step));
            }
            raft::Action::Resolve { tokens, outcome } => self.resolve(tokens, outcome),
            raft::Action::Event(event) => self.event(core, now, event),
            // `poll` handles these.
            raft::Action::Send { .. } | raft::Action::Write(_) | raft::Action::Apply(_) => {}
        }
    }

    fn event(&mut self, core: &mut impl Core, now: Instant, event: Event) {
        self.snapshots.event(&event, core.raft().commit());
        if let Event::Membership { membership, .. } = &event {
            self.links.set_members(membership);
        }

        let notices = &mut self.notices;
        self.rules.event(core, now, &event, |notice| notices.push(notice));
        self.ready.push_back(Action::Event(event));

        // This also wakes the timers, which any event may have moved.
        self.handle_notices(core, now);
    }

    // ---- jobs ----

    #[inline(always)]
    fn finished(&mut self, core: &mut impl Core, now: Instant, Finished { run, result }: Finished) {
        // A job may outlive the driver that issued it.
        if run != self.run {
            return;
        }

        match result {
            JobResult::Stored(work) => self.stored(core, now, work),
            JobResult::Applied { up_to, is_tidy } => self.applied(core, now, up_to, is_tidy),
            JobResult::Machine(_) | JobResult::Snapshot(_) | JobResult::Failed(_) => {
                self.finished_other(core, now, result);
            }
        }

        self.wake_by(now.plus(FOLLOW_UP));
    }

    #[inline(always)]
    fn stored(&mut self, core: &mut impl Core, now: Instant, mut work: Box<StoreWork>) {
        if let Some(receipt) = work.take_receipt() {
            let can_compact = self.snapshots.compaction.durable(receipt.seq());
            if can_compact {
                self.wake();
            }

            // Only a core that has stopped rejects it.
            let _stopped = self.rules.persisted(core, now, receipt);
            self.store.written(now);
        }

        if work.has_other_work {
            work.has_other_work = false;
            self.stored_other(core, now, &mut work);
        }

        self.store.finished(work);
    }

    /// Handles the rarer results of a store job: an installed snapshot, loaded entries and a stored history.
    #[cold]
    #[inline(never)]
    fn stored_other(&mut self, core: &mut impl Core, now: Instant, work: &mut StoreWork) {
        work.settles = false;
        if work.installed.is_some() {
            self.installed = work.installed.take();
        }

        for (id, result) in work.loaded.drain(..) {
            let stepped = core.step(now, raft::Input::Loaded { id, result });
            if let Err(why @ Rejected::BadLoad) = stepped {
                self.stop(core, now, Error::store(why));
            }
        }

        if work.metadata.is_some() {
            work.metadata = None;
            self.links.stored();
            self.poll_links(core, now);
        }
    }

    #[inline(always)]
    fn applied(&mut self, core: &mut impl Core, now: Instant, up_to: Index, is_tidy: bool) {
        // Results may be stepped out of order.
        if up_to > self.applied {
            self.applied = up_to;
            // Only a core that has stopped rejects it.
            let _stopped = core.step(now, raft::Input::Applied { up_to });
        }

        if !self.reads.is_empty() {
            self.release_reads();
        }

        if !is_tidy {
            let at = *self.tidy_at.get_or_insert(now.plus(TIDY_PAUSE));
            self.wake_by(at);
        }
    }

    #[cold]
    #[inline(never)]
    fn finished_other(&mut self, core: &mut impl Core, now: Instant, result: JobResult) {
        let step = match result {
            JobResult::Failed(error) => {
                self.fail(core, now, *error);
                return;
            }
            _ if !self.is_running() => None,
            JobResult::Machine(result) => self.snapshots.frozen(core.raft(), now, *result),
            JobResult::Snapshot(result) => {
                self.snapshot_jobs_ended = self.snapshot_jobs_ended.wrapping_add(1);
                self.snapshots.finished(core.raft(), now, *result)
            }
            // `finished` handles these.
            JobResult::Stored(_) | JobResult::Applied { .. } => None,
        };

        self.take_steps(core, now, step);
        self.wake();
    }

    /// Does what the snapshotter has asked for.
    fn take_steps(&mut self, core: &mut impl Core, now: Instant, steps: impl IntoIterator<Item = Step>) {
        for step in steps {
            match step {
                Step::Freeze => self.ready.push_back(Action::Apply(ApplyJob(MachineWork::Freeze))),
                Step::Job(work) => {
                    let job = SnapshotJob { run: self.run, group: self.group, work: Box::new(work) };
                    self.snapshot_jobs_begun = self.snapshot_jobs_begun.wrapping_add(1);
                    self.ready.push_back(Action::Snapshot(job));
                }
                Step::Send { to, control } => self.send(to, Payload::Control(Box::new(control))),
                Step::Install { from, message } => self.receive_message(core, now, from, message),
                Step::Warn(text) => self.warn(text),
            }
        }
    }

    // ---- timers ----

    /// Makes the next poll check the timers.
    const fn wake(&mut self) {
        self.wake_at = Instant(0);
    }

    #[inline(always)]
    fn wake_by(&mut self, at: Instant) {
        self.wake_at = self.wake_at.min(at);
    }

    #[inline(always)]
    fn is_tick_due(&self, now: Instant) -> bool {
        // At `NEVER`, a tick could not move `wake_at` past `now`, and `poll` would not return.
        now >= self.wake_at && now != NEVER
    }

    /// Fires the timers that are due. No action of the core may be pending.
    #[cold]
    #[inline(never)]
    fn tick(&mut self, core: &mut impl Core, now: Instant) {
        if !self.is_running() {
            self.report_stop();
            return;
        }

        // These two come before anything that steps the core, because they must not run ahead of its actions.
        self.update_commit_hint(core.raft(), now);
        let mut steps = Vec::new();
        self.snapshots.tick(core, now, self.applied, |step| steps.push(step));
        self.take_steps(core, now, steps);

        // The links come before the rules, which campaign only if a quorum is reachable.
        self.links.tick(now);
        self.poll_links(core, now);

        let notices = &mut self.notices;
        self.rules.tick(core, now, |notice| notices.push(notice));
        self.handle_notices(core, now);

        self.store.tick(now);

        if self.tidy_at.is_some_and(|at| at <= now) {
            self.tidy_at = None;
            self.ready.push_back(Action::Apply(ApplyJob(MachineWork::Tidy)));
        }

        self.check_jobs(core.raft(), now);

        // A timer that is still due must not keep `poll` from returning.
        let next = self.earliest_timer(core.raft(), now).unwrap_or(NEVER);
        self.wake_at = next.max(now.plus(1));
    }

    fn earliest_timer(&mut self, raft: &Raft, now: Instant) -> Option<Instant> {
        // A message can draw a new election timeout without an event. It then ends no earlier than this.
        let earliest_election = raft.deadline().map(|_| now.plus(micros(raft.config().election_timeout)));

        let deadlines = [
            self.rules.deadline(raft),
            earliest_election,
            self.links.deadline(),
            self.store.deadline(),
            self.snapshots.deadline(self.applied),
            self.tidy_at,
            self.store_watchdog.deadline(),
            self.apply_watchdog.deadline(),
            self.snapshot_watchdog.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Warns of each kind of job that is outstanding and has stopped making progress.
    fn check_jobs(&mut self, raft: &Raft, now: Instant) {
        if let Some(text) = self.store_watchdog.check(now, self.store.progress()) {
            self.warn(text);
        }

        let is_applying = self.applied < raft.handed();
        let progress = is_applying.then_some(self.applied.0);
        if let Some(text) = self.apply_watchdog.check(now, progress) {
            self.warn(text);
        }

        let has_snapshot_job = self.snapshot_jobs_ended != self.snapshot_jobs_begun;
        let progress = has_snapshot_job.then_some(self.snapshot_jobs_ended);
        if let Some(text) = self.snapshot_watchdog.check(now, progress) {
            self.warn(text);
        }
    }

    fn update_commit_hint(&mut self, raft: &Raft, now: Instant) {
        let screen = self.rules.screen();
        let has_advanced = screen.advance(raft, now);
        if has_advanced {
            self.links.committed(now);
        }

        // The tick itself was delayed, so the hint need not wait any longer. `take_due_hint` comes first because it also
        // clears the hint's timer.
        let mut hint = screen.take_due_hint(now);
        if hint.is_none() {
            hint = screen.take_hint();
        }
        if let Some(hint) = hint {
            self.store.hint(hint, now);
        }
    }

    // ---- stopping ----

    const fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running)
    }

    fn warn(&mut self, text: String) {
        self.ready.push_back(Action::Warning(Warning(text)));
    }

    /// Stops the node for good. A restart could otherwise meet only peers that do not remember what it has lost.
    fn fence(&mut self, core: &mut impl Core, now: Instant, why: StateMismatch) {
        self.links.fence(why);
        self.store_history();
        self.stop(core, now, why.into());
    }

    /// Stops the node after a job has failed.
    fn fail(&mut self, core: &mut impl Core, now: Instant, error: Error) {
        if matches!(error, Error::Store(_)) {
            self.store.close();
        }
        self.stop(core, now, error);
    }

    /// Silences the core, and ends its requests. The first reason is kept.
    fn stop(&mut self, core: &mut impl Core, now: Instant, error: Error) {
        if self.is_running() {
            self.phase = Phase::Stopping(error);

            // What the core had queued is lost as in a crash, except that callers get their outcomes.
            while let Some(action) = core.poll() {
                if let raft::Action::Resolve { tokens, outcome } = action {
                    self.resolve(tokens, outcome);
                }
            }
            suggest(core, now, raft::Input::StorageFailed);
        }

        self.wake();
    }

    /// Reports the stop once the store has the history.
    fn report_stop(&mut self) {
        // The result of the store's job wakes the timers.
        self.wake_at = NEVER;

        // A fence must be durable before the error is reported, unless the store itself has failed.
        let awaits_history = self.links.is_storing() && !self.store.is_closed();
        if awaits_history {
            return;
        }

        self.store.close();
        for WaitingReads { tokens, .. } in take(&mut self.reads) {
            self.resolve(tokens, Outcome::Unknown);
        }

        let previous = replace(&mut self.phase, Phase::Stopped);
        if let Phase::Stopping(error) = previous {
            self.ready.push_back(Action::Stop(error));
        }
    }
}
