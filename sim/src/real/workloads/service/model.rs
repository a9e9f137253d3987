//! [`Model`]: what the built-in service must do. It follows the steps of whichever replica takes them first.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Rules,
    command::{Applied, Clocks, Command, Counters, Op, Origin, Reply},
    rows::{Answer, Query, Rows},
    timers::{Conditions, Timers, micros},
};
use crate::{
    check::violation::{Broken, Verdict, bail, ensure},
    real::{checks::journal::Position, env::START},
};

/// How far the time may be behind, in µs. A peer's answer can take 2 s, and a time can be passed on from peer to peer.
const MAX_LAG: u64 = 4_000_000;

/// When a step was first taken.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Moment {
    pub(super) index: u64,
    pub(super) term: u64,
    /// The service's time, since the Unix epoch.
    pub(super) now: Duration,
    /// The µs since the run began.
    pub(super) true_time: u64,
}

impl Moment {
    /// Returns the µs by which the service's time is behind.
    pub(super) fn lag(self) -> u64 {
        self.true_time.saturating_sub(micros(self.now.saturating_sub(START)))
    }
}

/// A command that a client has sent, once or with its key several times.
pub(super) struct Request {
    /// When it was first sent, in µs.
    sent: u64,
    has_key: bool,
    /// Its caller was told that it has had no effect.
    is_ruled_out: bool,
    /// What became of it each time that it was applied.
    pub(super) fates: Vec<(Fate, Moment)>,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Fate {
    Replied(Reply),
    /// A unique index has refused it, or a full disk.
    Conflict,
    NoSpace,
    Panicked,
}

/// The part of the state that a refusal or a panic undoes.
#[derive(Clone, Default)]
struct State {
    counters: Counters,
    rows: Rows,
    timers: Timers,
    /// The items of the outbox, and the last id.
    outbox: BTreeMap<u64, u64>,
    last_id: u64,
    /// The number of leader tasks that have started, and the term of the last.
    leaders: u64,
    leader_term: u64,
    clocks: Clocks,
}

pub(super) struct Model {
    rules: Rules,
    state: State,
    version: u32,
    /// The counters and the rows after each step that has had an effect, and its true time.
    history: Vec<(Counters, Rows, u64)>,
    requests: Vec<Request>,
    /// The last step that has begun, and the last that has ended.
    begun: Option<Position>,
    ended: Option<Position>,
    moment: Moment,
    /// A time before the proposal of the step that has begun.
    proposed: u64,
    random_numbers: BTreeSet<u64>,
    /// The ids of the items that the receiver has acknowledged.
    pub(super) delivered: BTreeSet<u64>,
    /// The number of steps that have begun with a panic in them.
    pub(super) panics: u64,
    /// Since when there have been no faults, unless time has jumped since.
    pub(super) sound_since: Option<u64>,
}

impl Model {
    pub(super) fn new(rules: Rules) -> Self {
        Self {
            rules,
            state: State::default(),
            version: 1,
            history: vec![Default::default()],
            requests: Vec::new(),
            begun: None,
            ended: None,
            moment: Moment::default(),
            proposed: 0,
            random_numbers: BTreeSet::new(),
            delivered: BTreeSet::new(),
            panics: 0,
            sound_since: None,
        }
    }

    // ---- what the clients ask ----

    pub(super) const fn counters(&self) -> Counters {
        self.state.counters
    }

    pub(super) const fn version(&self) -> u32 {
        self.version
    }

    /// Returns the term of the last step.
    pub(super) const fn term(&self) -> u64 {
        self.moment.term
    }

    pub(super) const fn timers(&self) -> &Timers {
        &self.state.timers
    }

    pub(super) const fn outbox(&self) -> &BTreeMap<u64, u64> {
        &self.state.outbox
    }

    /// Returns the true time of a step, if it has been taken.
    pub(super) fn time_of(&self, step: u64) -> Option<u64> {
        self.history.get(step as usize).map(|(.., time)| *time)
    }

    /// Returns the number of a new request.
    pub(super) fn add_request(&mut self, sent: u64, has_key: bool) -> u64 {
        self.requests.push(Request { sent, has_key, is_ruled_out: false, fates: Vec::new() });
        self.requests.len() as u64 - 1
    }

    pub(super) fn request(&self, number: u64) -> &Request {
        &self.requests[number as usize]
    }

    /// Notes that a request must never have an effect.
    pub(super) fn rule_out(&mut self, number: u64) -> Verdict {
        let request = &mut self.requests[number as usize];
        request.is_ruled_out = true;

        let fate = request.fates.iter().find(|(fate, _)| matches!(fate, Fate::Replied(_)));
        ensure!(
            fate.is_none(),
            "refused",
            "request {number} is said to have had no effect, but it has: {fate:?}"
        );
        Ok(())
    }

    /// Checks what a read has found in a state with these counters.
    pub(super) fn check_read(&self, counters: Counters, query: &Query, answer: &Answer) -> Verdict {
        let Some((expected_counters, rows, _)) = self.history.get(counters.steps as usize) else {
            bail!("read", "a read finds step {}, which no replica has taken", counters.steps);
        };
        let expected = rows.query(query);
        ensure!(
            counters == *expected_counters && *answer == expected,
            "read",
            "{query:?} finds {answer:?} with {counters:?}, and not {expected:?} with {expected_counters:?}"
        );
        Ok(())
    }

    // ---- the beginning of a step ----

    pub(super) fn begin(
        &mut self,
        position: Position,
        moment: Moment,
        command: &Command,
        is_timer: bool,
    ) -> Verdict {
        if self.begun >= Some(position) {
            return Ok(());
        }
        self.begun = Some(position);
        let previous = std::mem::replace(&mut self.moment, moment);

        // No replica gets to the end of such a step, unless an earlier operation fails.
        let panics = command.panics() && !self.would_conflict(command);

        self.proposed = match command.origin {
            Origin::Request(number) => self.requests[number as usize].sent,
            Origin::Timer(number) => self.state.timers.fire(number, panics, moment, self.conditions())?,
            Origin::Delivery | Origin::Migration => 0,
        };
        ensure!(
            is_timer == matches!(command.origin, Origin::Timer(_)),
            "step",
            "{command:?} has the wrong cause"
        );
        ensure!(
            command.required_version() <= self.version,
            "version",
            "{command:?} is applied before the switch"
        );

        if matches!(command.origin, Origin::Request(_) | Origin::Delivery) {
            self.state.timers.check_none_overtaken(moment, self.proposed)?;
        }
        self.check_time(previous.now)?;

        if panics {
            self.panics += 1;
            self.record(command.origin, Fate::Panicked)?;
        }
        Ok(())
    }

    fn conditions(&self) -> Conditions {
        Conditions {
            sound_since: self.sound_since,
            slack: self.rules.slack,
            slack_per_failure: self.rules.slack_per_failure,
            has_wrong_time: self.rules.has_wrong_time,
        }
    }

    fn check_time(&self, previous: Duration) -> Verdict {
        let Moment { now, true_time, .. } = self.moment;
        let since_start = micros(now.saturating_sub(START));

        // After a reset, only a node that has applied it can make up for the time that is lost between two leaders.
        let is_jumping = self.state.clocks == Clocks::Jumping;
        let earliest = if is_jumping { 0 } else { self.proposed };
        ensure!(
            now >= START - Duration::from_micros(MAX_LAG) && since_start + MAX_LAG >= earliest,
            "time",
            "the time is {now:?}, for a step that was proposed {} µs after {START:?}",
            self.proposed
        );

        if !is_jumping {
            ensure!(now >= previous, "time", "the time goes back from {previous:?} to {now:?}");
            ensure!(since_start <= true_time, "time", "the time is {} µs ahead", since_start - true_time);
        }
        Ok(())
    }

    fn would_conflict(&self, command: &Command) -> bool {
        let mut rows = self.state.rows.clone();
        let mut changes =
            command.ops.iter().filter_map(|op| if let Op::Change(change) = op { Some(change) } else { None });
        self.rules.has_tables
            && changes.any(|change| {
                let is_conflict = rows.would_conflict(change);
                rows.change(change, 0);
                is_conflict
            })
    }

    /// Notes what has become of a request, which must not have been applied before.
    fn record(&mut self, origin: Origin, fate: Fate) -> Verdict {
        let Origin::Request(number) = origin else { return Ok(()) };
        let request = &mut self.requests[number as usize];
        let has_effect = matches!(fate, Fate::Replied(_));
        ensure!(
            !(request.is_ruled_out && has_effect),
            "refused",
            "request {number} is applied after its error"
        );

        // A key stays unused if the disk was full, which a conflict may hide.
        let may_be_unused =
            |fate: &Fate| *fate == Fate::NoSpace || (*fate == Fate::Conflict && self.rules.fills_disks);
        if let Some((earlier, then)) = request.fates.last() {
            let has_expired = self.moment.now >= then.now + self.rules.key_lifetime;
            let is_new = request.has_key && (has_expired || may_be_unused(earlier));
            ensure!(is_new, "once", "request {number} is applied again, after {earlier:?} at {then:?}");
        }
        request.fates.push((fate, self.moment));
        Ok(())
    }

    // ---- the end of a step ----

    /// `reply` is `None` for a migration, and if quorate has declined the command.
    pub(super) fn end(
        &mut self,
        position: Position,
        command: &Command,
        reply: Option<&Reply>,
        events: &[u64],
    ) -> Verdict {
        if self.ended >= Some(position) || self.begun != Some(position) {
            return Ok(());
        }
        self.ended = Some(position);

        let is_migration = command.origin == Origin::Migration;
        if is_migration {
            ensure!(self.version == 1, "version", "the state is migrated twice");
            self.version = 2;
        }

        let before = self.state.counters;
        let fate = match reply {
            _ if self.would_conflict(command) => Fate::Conflict,
            None if !is_migration => self.check_no_space(command).map(|()| Fate::NoSpace)?,
            _ if command.is_refused() => Fate::Replied(Err(())),
            _ => Fate::Replied(Ok(self.apply(command, reply)?)),
        };

        let expected = if let Fate::Replied(reply) = &fate { Some(reply) } else { None };
        ensure!(
            is_migration || reply == expected,
            "step",
            "{command:?} returns {reply:?}, and not {expected:?}"
        );
        let emitted = before.events + 1..=self.state.counters.events;
        ensure!(
            events.iter().copied().eq(emitted.clone()),
            "step",
            "{command:?} emits {events:?}, and not {emitted:?}"
        );
        self.record(command.origin, fate)
    }

    fn check_no_space(&self, command: &Command) -> Verdict {
        let mut rows = self.state.rows.clone();
        for op in &command.ops {
            if let Op::Change(change) = op {
                rows.change(change, 0);
            }
        }

        // A key takes room too.
        let has_key = matches!(command.origin, Origin::Request(number) if self.request(number).has_key);
        let frees_space = command.only_removes() && rows.len() < self.state.rows.len() && !has_key;
        let is_timer = matches!(command.origin, Origin::Timer(_));
        ensure!(
            self.rules.fills_disks && !frees_space && !is_timer,
            "step",
            "{command:?} is declined without a reason"
        );
        Ok(())
    }

    /// Returns the reply that the command must have. Only its random numbers are taken from the `actual` one.
    fn apply(&mut self, command: &Command, actual: Option<&Reply>) -> Result<Applied, Broken> {
        let actual = actual.and_then(|reply| reply.as_ref().ok()).map_or(&[][..], |applied| &applied.answers);
        self.state.counters.steps += 1;

        let mut answers = Vec::new();
        for op in &command.ops {
            let answer = self.perform(op, actual.get(answers.len()))?;
            answers.extend(answer);
        }

        let Moment { index, now, true_time, .. } = self.moment;
        let counters = self.state.counters;
        self.history.push((counters, self.state.rows.clone(), true_time));
        Ok(Applied { counters, index, version: self.version, now, answers })
    }

    fn perform(&mut self, op: &Op, actual: Option<&Answer>) -> Result<Option<Answer>, Broken> {
        let state = &mut self.state;
        let step = state.counters.steps;
        match op {
            Op::Query(query) => return Ok(Some(state.rows.query(query))),
            Op::Change(change) => return Ok(Some(state.rows.change(change, step))),
            Op::Cancel(age) => return Ok(Some(Answer::Flag(state.timers.cancel(*age)))),
            Op::Note(..) => return Ok(Some(Answer::Flag(true))),
            Op::Random => {
                let is_new =
                    matches!(actual, Some(Answer::Number(number)) if self.random_numbers.insert(*number));
                ensure!(is_new, "step", "the random number {actual:?} has been drawn before");
                return Ok(actual.cloned());
            }
            Op::Push => {
                state.last_id += 1;
                state.outbox.insert(state.last_id, step);
                return Ok(Some(Answer::Number(state.last_id)));
            }
            Op::Lead => {
                state.leaders += 1;
                state.leader_term = self.moment.term;
                return Ok(Some(Answer::Number(state.leaders)));
            }
            Op::Act(leader) => {
                let is_current = *leader == state.leaders && self.moment.term == state.leader_term;
                ensure!(
                    is_current,
                    "fence",
                    "a command of leader task {leader} is applied after its leadership"
                );
            }
            Op::Delivered(ids) => {
                for id in ids {
                    ensure!(
                        self.delivered.contains(id),
                        "outbox",
                        "item {id} is removed before its delivery"
                    );
                    state.outbox.remove(id);
                }
            }
            Op::Emit => state.counters.events += 1,
            Op::Schedule(due, _) => state.timers.set(*due, self.moment, self.proposed),
            Op::Clocks(stage) => state.clocks = state.clocks.max(*stage),
            Op::Pad(_) => {}
            Op::Refuse | Op::Panic => bail!("step", "a command has had an effect in spite of {op:?}"),
        }
        Ok(None)
    }
}
