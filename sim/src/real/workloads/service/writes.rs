//! The clients that propose commands, and what each result says about the command's fate.

use std::{sync::Arc, time::Duration};

use quorate::{Error, Node};

use super::{
    MAX_COMMAND_BYTES, Oracle,
    command::{Applied, Command, Op, Origin, Reply},
    draw,
    model::Fate,
    reads,
    subject::Subject,
    timers::micros,
};
use crate::{
    Count,
    check::violation::{Verdict, bail, ensure},
    real::env::true_time,
    rng::Rng,
};

// The workload's own counters.
const REPEATS: &str = "repeats answered by key";
const EXPIRED: &str = "keys used again after their lifetime";
const CONFLICTS: &str = "conflicts in a unique index";
const PANICKED: &str = "commands that panicked";
const NO_SPACE: &str = "commands refused on a full disk";
const TOO_EARLY: &str = "commands before their version";
pub(super) const COUNTERS: &[&str] = &[REPEATS, EXPIRED, CONFLICTS, PANICKED, NO_SPACE, TOO_EARLY];

/// A larger reply is not remembered with its key.
const MAX_REPLY_BYTES: usize = 4 << 10;

/// How much longer than its timeout a call may take, in µs.
const OVERTIME: u64 = 100_000;

pub(super) async fn client<S: Subject>(
    oracle: Arc<Oracle>,
    node: Node<S>,
    mut rng: Rng,
) -> quorate::Result<()> {
    let ops = oracle.menu.ops(&mut rng, true_time(&oracle.run));
    let applied = match rng.below(100) {
        0..55 => propose(&oracle, &node, ops).await?,
        55..60 => propose(&oracle, &node, vec![Op::Change(oracle.menu.removal_of_one(&mut rng))]).await?,
        60..96 => propose_once(&oracle, &node, ops, &mut rng).await?,
        96..98 => return propose_invalid(&oracle, &node, ops, &mut rng).await,
        _ => return reuse_key(&oracle, &node).await,
    };

    // A follower can have the reply before it has applied the command.
    if applied.is_some() && rng.chance(0.4) {
        reads::read_own_writes(&oracle, &node, &mut rng).await?;
    }
    Ok(())
}

/// One call with a command.
pub(super) struct Call<'a> {
    oracle: &'a Oracle,
    command: Command,
    number: u64,
    has_key: bool,
    began: u64,
    /// The time that jumps had left out by then.
    skipped: u64,
}

/// Proposes a new command, and checks the result. Returns `None` if the command has had no effect, as it should.
pub(super) async fn propose<S: Subject>(
    oracle: &Oracle,
    node: &Node<S>,
    ops: Vec<Op>,
) -> quorate::Result<Option<Applied>> {
    let call = Call::new(oracle, ops, false);
    let result = node.propose(call.command.clone()).await;
    call.finish(node, result)
}

/// Proposes a new command with a key, or repeats a recent one, which may still be on its way through another node.
async fn propose_once<S: Subject>(
    oracle: &Oracle,
    node: &Node<S>,
    ops: Vec<Op>,
    rng: &mut Rng,
) -> quorate::Result<Option<Applied>> {
    let age = rng.magnitude(1, 60) as usize - 1;
    let earlier = oracle.known().keyed.iter().rev().nth(age).cloned().filter(|_| rng.chance(0.6));
    let call =
        earlier.map_or_else(|| Call::new(oracle, ops, true), |command| Call::of(oracle, command, true));

    let result = node.propose_once(call.key(), call.command.clone()).await;
    call.finish(node, result)
}

/// Proposes another command under a key that is in use.
async fn reuse_key<S: Subject>(oracle: &Oracle, node: &Node<S>) -> quorate::Result<()> {
    let is_remembered = |command: &&Command| {
        let Origin::Request(number) = command.origin else { return false };
        matches!(oracle.model().request(number).fates.last(), Some((Fate::Replied(_), _)))
    };
    let first = oracle.known().keyed.iter().rev().find(is_remembered).cloned();
    let Some(first) = first.filter(|_| oracle.rules.key_lifetime > Duration::from_secs(60)) else {
        return Ok(());
    };

    let other = Call::new(oracle, vec![Op::Emit], false);
    oracle.check(oracle.model().rule_out(other.number));
    match node.propose_once(Call::of(oracle, first, true).key(), other.command).await {
        Err(Error::KeyReused) => {}
        result => {
            oracle.run.fail("once", format!("a key that belongs to another command gives {:?}", result?));
        }
    }
    Ok(())
}

/// Proposes a command that must be refused before it is sent.
async fn propose_invalid<S: Subject>(
    oracle: &Oracle,
    node: &Node<S>,
    mut ops: Vec<Op>,
    rng: &mut Rng,
) -> quorate::Result<()> {
    let is_lossy = rng.chance(0.5);
    ops.insert(
        0,
        if is_lossy { draw::note_op(draw::lossy_note()) } else { draw::padding(MAX_COMMAND_BYTES) },
    );
    let call = Call::new(oracle, ops, false);
    oracle.check(oracle.model().rule_out(call.number));

    match node.propose(call.command).await {
        Err(Error::Encode(_)) if is_lossy => {}
        Err(Error::Refused(_)) if !is_lossy => {}
        result => oracle.run.fail("refused", format!("an invalid command gives {:?}", result?)),
    }
    Ok(())
}

impl<'a> Call<'a> {
    pub(super) fn new(oracle: &'a Oracle, ops: Vec<Op>, has_key: bool) -> Self {
        let number = oracle.model().add_request(oracle.run.now(), has_key);
        let command = Command { origin: Origin::Request(number), ops };
        if has_key {
            oracle.known().keyed.push(command.clone());
        }
        Self::of(oracle, command, has_key)
    }

    fn of(oracle: &'a Oracle, command: Command, has_key: bool) -> Self {
        let Origin::Request(number) = command.origin else { unreachable!("clients send only requests") };
        Self { oracle, command, number, has_key, began: oracle.run.now(), skipped: oracle.run.skipped() }
    }

    pub(super) fn into_command(self) -> Command {
        self.command
    }

    /// Keys of all lengths, some of which are prefixes of others.
    fn key(&self) -> String {
        format!("{:0>width$}", self.number, width = [1, 1, 17, 255][self.number as usize % 4])
    }

    fn finish<S: Subject>(
        self,
        node: &Node<S>,
        result: quorate::Result<Reply>,
    ) -> quorate::Result<Option<Applied>> {
        let oracle = self.oracle;
        oracle.run.note(|| format!("request {} on node {} gives {result:?}", self.number, node.id()));
        oracle.run.count(match &result {
            Ok(_) => Count::Acknowledged,
            Err(Error::Unknown(_)) => Count::Unknown,
            Err(_) => Count::Refused,
        });
        oracle.check(self.check_duration().and_then(|()| self.check(&result)));

        match result {
            Ok(Ok(applied)) => {
                let mut known = oracle.known();
                let highest = known.acknowledged.entry(node.id()).or_default();
                *highest = if applied.counters.steps > highest.steps { applied.counters } else { *highest };
                Ok(Some(applied))
            }
            Err(error) if error.is_transient() => Err(error),
            Ok(Err(())) | Err(_) => Ok(None),
        }
    }

    fn check_duration(&self) -> Verdict {
        // No call can end during a jump in time.
        let run = &self.oracle.run;
        let took = (run.now() - self.began).saturating_sub(run.skipped() - self.skipped);

        let limit = micros(self.oracle.rules.propose_timeout) + OVERTIME;
        ensure!(took <= limit, "deadline", "request {} has taken {took} µs", self.number);
        Ok(())
    }

    fn check(&self, result: &quorate::Result<Reply>) -> Verdict {
        let Self { oracle, number, command, .. } = self;
        let count = |name| oracle.run.add_named(name, 1);

        match result {
            Ok(reply) => self.check_fate(&Fate::Replied(reply.clone())),
            Err(Error::Conflict(_)) => {
                count(CONFLICTS);
                self.check_fate(&Fate::Conflict)
            }
            Err(Error::Panicked { .. }) => {
                count(PANICKED);
                self.check_fate(&Fate::Panicked)
            }
            Err(Error::Reply(_)) if self.has_large_reply() => Ok(()),
            Err(Error::NoSpace) => {
                count(NO_SPACE);
                let frees_space = command.only_removes() && !oracle.rules.has_tables;
                ensure!(oracle.rules.fills_disks && !frees_space, "refused", "{command:?} finds no space");
                self.rule_out()
            }
            Err(Error::NeedsVersion { .. }) => {
                count(TOO_EARLY);
                let has_switched = oracle.model().version() == 2 && oracle.is_sound_since(self.began);
                ensure!(
                    command.required_version() > 1 && !has_switched,
                    "version",
                    "{command:?} needs no later version"
                );
                self.rule_out()
            }
            Err(Error::Deposed) => {
                ensure!(
                    matches!(command.ops[..], [Op::Lead | Op::Act(_)]),
                    "refused",
                    "{command:?} has no fence"
                );
                self.rule_out()
            }
            Err(error @ (Error::Unknown(_) | Error::Unavailable(_) | Error::Stopped(_))) => {
                oracle.check_unavailable(self.began, error)?;
                if matches!(error, Error::Unknown(_)) { Ok(()) } else { self.rule_out() }
            }
            Err(error) => bail!("refused", "request {number} fails without a reason: {error}"),
        }
    }

    /// An earlier or a later call with the same key may still be applied.
    fn rule_out(&self) -> Verdict {
        if self.has_key { Ok(()) } else { self.oracle.model().rule_out(self.number) }
    }

    /// Checks that the request has had this fate, and for a repeat, that its key had not expired.
    fn check_fate(&self, told: &Fate) -> Verdict {
        let Self { oracle, number, began, .. } = self;
        let is_sound = oracle.is_sound_since(*began);
        let model = oracle.model();
        let fates = &model.request(*number).fates;
        let Some(position) = fates.iter().rposition(|(fate, _)| fate == told) else {
            bail!("reply", "request {number} gives {told:?}, but has had {fates:?}");
        };

        let then = fates[position].1;
        let is_repeat = then.true_time < *began;

        // Time may be lost with a leader. An expiry is rounded up to a second, and so is the time before it.
        let age = began.saturating_sub(then.true_time);
        let is_known_old =
            is_sound && then.term == model.term() && age > micros(oracle.rules.key_lifetime) + 2_000_000;
        ensure!(
            !(is_repeat && is_known_old),
            "once",
            "the key of request {number} has outlived its lifetime"
        );

        oracle.run.add_named(REPEATS, is_repeat.into());
        oracle.run.add_named(EXPIRED, (position > 0 && !is_repeat).into());
        Ok(())
    }

    fn has_large_reply(&self) -> bool {
        let is_large = |(fate, _): &(Fate, _)| matches!(fate, Fate::Replied(reply) if quorate::encode(reply).is_ok_and(|it| it.len() >= MAX_REPLY_BYTES));
        self.has_key && self.oracle.model().request(self.number).fates.iter().any(is_large)
    }
}

impl Oracle {
    /// Checks that a fault or an overload explains why a call that `began` then has failed.
    pub(super) fn check_unavailable(&self, began: u64, error: &Error) -> Verdict {
        let is_explained = !self.is_sound_since(began) || self.known().buffers.has_short_queues;
        ensure!(is_explained, "liveness", "a call fails in a sound cluster: {error}");
        Ok(())
    }
}
