//! [`Second`]: a copy of a state in memory, on which steps are executed once more (decision 67).
//!
//! The copy is decoded from the state's bytes, so its hash maps have other orders, and it lacks skipped fields. It is
//! decoded before every step while a budget lasts. Otherwise a sole voter goes on with the last one.

use std::{fmt, sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    app::Service,
    apply::{
        Context, Failure, MAKE_DETERMINISTIC, Monitor, Repeater, differs_in, hash_unordered, name_difference,
    },
    codec::{
        self,
        hash::{StateHash, is_same},
    },
    confirm::Repeat,
    problem::{Problem, ProblemKind, catch},
};

/// A larger state gets no copy, which would pause commands for more than about 100 ms.
const MAX_BYTES: usize = 4 << 20;

/// The budget: each byte that is decoded delays the next decoding by this much, which makes 250 kB a second.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(4);

/// An application's own hash may be slower than its size suggests. A copy needs four, which get 1% of the time.
const PAUSE_PER_HASH: u32 = 400;

/// How much of it may be spent ahead, and what a small state costs.
const BURST: Duration = Duration::from_secs(4);
const MIN_BYTES: usize = 1 << 10;

/// A member of a larger cluster has this many times less of both the size and the budget.
const SAMPLE_DIVISOR: usize = 16;

/// After a difference, a sole voter ignores the budget for this long.
const SUSPICION: Duration = Duration::from_secs(600);

/// How many bytes are decoded again to get another order, and how often.
const SHUFFLE_BYTES: usize = 2 << 10;
const MAX_SHUFFLES: usize = 32;

/// How many more copies tell a result that varies from one that depends on a skipped field.
const EXTRA_COPIES: usize = 4;

/// It is not part of a machine's value.
pub(super) struct Second<A> {
    /// Has had all steps since it was decoded.
    copy: Option<A>,
    /// When the budget is whole again.
    repaid_at: Option<Instant>,
    suspected_until: Option<Instant>,
    /// The size at the last attempt to decode, or `None` if that has failed.
    bytes: Option<usize>,
    /// The last step had a new copy, which shows that hashing the state is within the budget.
    pub(super) was_fresh: bool,
}

/// What one execution has given, besides its state.
struct Execution<A: Service> {
    reply: <A as Service>::Reply,
    timers: u64,
}

impl<A> Second<A> {
    pub(super) const NONE: Self =
        Self { copy: None, repaid_at: None, suspected_until: None, bytes: None, was_fresh: false };

    /// Drops the copy, because the state changes without it.
    pub(super) fn forget(&mut self) {
        self.copy = None;
        self.was_fresh = false;
    }

    /// Returns whether the next step would take long because of its copy.
    pub(super) fn is_slow(&self, repeats: Repeat) -> bool {
        self.bytes.is_none_or(|bytes| bytes > MIN_BYTES) && self.is_decoding_due(repeats)
    }

    fn is_decoding_due(&self, repeats: Repeat) -> bool {
        let now = Instant::now();
        let has_budget = self.repaid_at.is_none_or(|repaid_at| repaid_at <= now + BURST);
        let is_suspected = self.suspected_until.is_some_and(|until| now < until);
        match repeats {
            Repeat::None => false,
            Repeat::Samples => has_budget,
            Repeat::Replay | Repeat::All => {
                has_budget || (self.bytes.is_some() && (self.copy.is_none() || is_suspected))
            }
        }
    }

    /// Pays for a decoding, or an attempt, of `bytes`. The last hash of the state has taken `hash_time`.
    fn spend(&mut self, bytes: usize, hash_time: Duration) {
        let now = Instant::now();
        let cost = PAUSE_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
        let cost = cost.max(hash_time.saturating_mul(PAUSE_PER_HASH));

        // A decoding beyond the budget adds no further debt.
        self.repaid_at = Some(self.repaid_at.unwrap_or(now).clamp(now, now + BURST) + cost);
    }
}

/// A [`Second`] at work on one entry.
pub(super) struct Repeating<'a, A> {
    pub(super) second: &'a mut Second<A>,
    pub(super) repeats: Repeat,
    pub(super) monitor: Arc<Monitor>,
}

impl<A: Service> Repeater<A> for Repeating<'_, A> {
    fn apply(
        &mut self,
        app: &mut A,
        command: <A as Service>::Command,
        encoded: &[u8],
        cx: &mut Context<A>,
    ) -> Result<<A as Service>::Reply, Failure> {
        let is_fresh = self.second.is_decoding_due(self.repeats) && self.decode(app, encoded, cx).is_some();
        self.second.was_fresh = is_fresh;

        // A panic leaves no copy behind.
        let Some(mut copy) = self.second.copy.take() else { return Ok(app.apply(command, cx)) };
        let is_strict = self.repeats == Repeat::All;

        // The copy goes first, so that a panic leaves the state as it is.
        let trial = match try_on(&mut copy, encoded, cx) {
            Ok(trial) => trial,
            Err(why) if is_strict => return Err(Failure::Failed(why)),
            Err(_) => return Ok(app.apply(command, cx)),
        };

        // Only a new copy shows that this very step is at fault.
        let before = if is_fresh && is_strict { catch(|| app.clone()).ok() } else { None };
        let mark = cx.mark(true);
        let reply = app.apply(command, cx);
        let own = Execution { reply, timers: cx.timing.hash() };

        let Some(part) = own.difference(&trial, is_fresh.then_some((&*app, &copy))) else {
            self.second.copy = self.repeats.is_for_sole_voter().then_some(copy);
            return Ok(own.reply);
        };
        let Some(before) = before else {
            // The real context has the step's events by now.
            self.report(&part);
            self.suspect(app, encoded, &mut Context::default());
            return Ok(own.reply);
        };

        *app = before;
        cx.reset_to(mark);
        self.suspect(app, encoded, cx);
        Err(Failure::Failed(format!("has failed, because {}", differs_in(&part))))
    }
}

impl<A: Service> Repeating<'_, A> {
    /// Compares the state with the last copy, and decodes a new one for the step `encoded` if it can.
    fn decode(&mut self, app: &A, encoded: &[u8], cx: &mut Context<A>) -> Option<()> {
        let divisor = if self.repeats.is_for_sole_voter() { 1 } else { SAMPLE_DIVISOR };
        let last = self.second.copy.take().filter(|_| !self.second.was_fresh);

        // A state that cannot be serialized is reported by its next hash or snapshot.
        let state = catch(|| {
            let bytes = codec::encode_up_to(app, MAX_BYTES / divisor)?;
            Some((bytes, hash_of(app)?))
        });
        let state = state.ok().flatten();

        self.second.bytes = None;
        let size = state.as_ref().map_or(MAX_BYTES / divisor, |(bytes, _)| bytes.len());
        self.second.spend(size.max(MIN_BYTES) * divisor, self.monitor.confirm.hash_time());
        let (bytes, hash) = state?;

        if let Some(last) = last.filter(|last| !is_same(hash_of(last), Some(hash))) {
            self.report(&name_difference(app, &last, "the state"));
            self.suspect(app, encoded, cx);
        }

        // A copy with other contents would not be an execution of the same state. That gets no snapshot either, so the log
        // keeps it. One whose lists have an arbitrary order goes on, and fails the step.
        let copy = catch(|| decode_in_another_order::<A>(&bytes)).ok()??;
        if hash_of(&copy).is_none_or(|copied| copied.contents != hash.contents) {
            let why = format!("{} changes when it is decoded", name_difference(app, &copy, "the state"));
            self.monitor.problems.judge_serialization("copy", "copied", Some(&why));
            return None;
        }
        self.monitor.problems.clear("copy", ProblemKind::Application);

        self.second.bytes = Some(size);
        self.second.copy = Some(copy);
        Some(())
    }

    /// Reports a difference that fails no step.
    fn report(&self, part: &str) {
        let what = format!("{part} has differed between two executions of the same commands");
        let problem = Problem::new(ProblemKind::Application, what, MAKE_DETERMINISTIC);
        self.monitor.problems.log_and_set("repeat", problem);
    }

    /// After a difference, has a sole voter check each step, and keep the state that clients have seen.
    fn suspect(&mut self, app: &A, encoded: &[u8], cx: &mut Context<A>) {
        if !self.repeats.is_for_sole_voter() {
            return;
        }
        self.second.suspected_until = Some(Instant::now() + SUSPICION);

        // Earlier steps may have agreed by chance, which takes a snapshot. A skipped field, though, survives only in the log.
        if !needs_skipped_field(app, encoded, cx) {
            self.monitor.confirm.note_unreproducible();
        }
    }
}

impl<A: Service> Execution<A> {
    /// Names what differs from the `other` execution. With `states`, it compares those after the two as well.
    fn difference(&self, other: &Self, states: Option<(&A, &A)>) -> Option<String> {
        if let Some((ours, theirs)) =
            states.filter(|(ours, theirs)| !is_same(hash_of(*ours), hash_of(*theirs)))
        {
            Some(name_difference(ours, theirs, "the state"))
        } else if hash_unordered(&self.reply) != hash_unordered(&other.reply) {
            Some(name_difference(&self.reply, &other.reply, "the reply"))
        } else {
            (self.timers != other.timers).then(|| "a timer".into())
        }
    }
}

/// Decodes a small state until its hash maps have another order. With few keys, the first copy would often have the same.
fn decode_in_another_order<A: Service>(bytes: &[u8]) -> Option<A> {
    let retries = (SHUFFLE_BYTES / bytes.len().max(1)).min(MAX_SHUFFLES);
    let mut copy = codec::decode(bytes).ok()?;
    for _ in 0..retries {
        if !codec::encodes_as(&copy, bytes) {
            break;
        }
        copy = codec::decode(bytes).ok()?;
    }
    Some(copy)
}

/// Applies a step to `copy`, and leaves the context as it was.
fn try_on<A: Service>(copy: &mut A, encoded: &[u8], cx: &mut Context<A>) -> Result<Execution<A>, String> {
    let mark = cx.mark(true);
    let reply = catch(|| codec::decode(encoded).map(|command| copy.apply(command, cx)));
    let timers = cx.timing.hash();
    cx.reset_to(mark);

    match reply {
        Ok(Ok(reply)) => Ok(Execution { reply, timers }),
        Ok(Err(error)) => Err(format!("cannot be decoded again: {error}")),
        Err(panic) => Err(panic.to_string()),
    }
}

/// Returns whether a step has one result on all decoded copies of `app`, and another on its clone.
fn needs_skipped_field<A: Service>(app: &A, encoded: &[u8], cx: &mut Context<A>) -> bool {
    let Ok((Ok(bytes), clone)) = catch(|| (codec::encode(app), app.clone())) else { return false };
    let decode = || catch(|| codec::decode::<A>(&bytes).ok()).ok().flatten();
    let mut result_on = |mut copy: A| {
        let execution = try_on(&mut copy, encoded, cx).ok()?;
        Some((hash_of(&copy).map(StateHash::joined), hash_unordered(&execution.reply), execution.timers))
    };

    let own = result_on(clone);
    let first = decode().and_then(&mut result_on);
    first != own && (0..EXTRA_COPIES).all(|_| decode().and_then(&mut result_on) == first)
}

/// Returns `None` if the application wants no comparison, or the hash fails.
fn hash_of<A: Service>(app: &A) -> Option<StateHash> {
    catch(|| StateHash::of(|| app.state_hash())).ok().flatten()
}

impl<A> Clone for Second<A> {
    fn clone(&self) -> Self {
        Self::NONE
    }
}

impl<A> PartialEq for Second<A> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<A> Eq for Second<A> {}

impl<A> fmt::Debug for Second<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}
