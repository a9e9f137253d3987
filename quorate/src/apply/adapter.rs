//! [`Adapter`]: the one way in which this crate reaches an application's state.

#![allow(
    unreachable_pub,
    missing_debug_implementations,
    reason = "`Replicate` needs these items, but does not export them"
)]

use std::{cmp::Ordering, ops::RangeInclusive};

use bytes::Bytes;
use quorate_core::{Entry, Index, LogId, StateError};
use quorate_runtime_tokio::BoxFuture;

use super::{context::Context, executor::Executor, recode::Recoder, replicate::Replicate, sinks::Sinks};
use crate::{
    codec::{CodecError, Declined, envelope::Envelope, names::Application},
    confirm::Repeat,
    env::{Floor, Kind},
    error::{Error, Result, Stopped},
    once::{KeyStore, Keys},
};

/// What differs between a state [in memory](crate::machine::memory), a state [on disk](crate::machine::disk) and a
/// [hand-written](crate::machine::plain) state machine. No other crate can name this trait.
///
/// Its items are not those of [`Replicate`], because there they could be ambiguous with an application's own.
pub trait Adapter<S: Replicate> {
    const KIND: Kind;

    /// The version of the application's release.
    const VERSION: u32;

    // On the node that a caller uses.

    fn required_version(command: &S::Command) -> u32;

    /// Returns whether the command may be proposed while a voter's disk is full.
    fn frees_space(_command: &S::Command) -> bool {
        true
    }

    /// Returns the encoding of a command for [`Adapter::begin_trial`], if this kind of state has trials.
    fn encode_for_trial(_command: &S::Command) -> Option<Bytes> {
        None
    }

    /// Copies the state, and returns the job that applies `entry` to the copy.
    fn begin_trial(_machine: &S::Machine, _entry: Entry) -> Option<Trial> {
        None
    }

    fn encode(command: S::Command) -> Result<Bytes>;

    fn decode(reply: Bytes) -> Result<S::Reply>;

    /// Returns the names in this release's commands and state.
    fn names() -> Application {
        Application::default()
    }

    /// Names a command in a message.
    fn variant_of(_command: &S::Command) -> Option<String> {
        None
    }

    /// Checks commands between builds, unless they are those of a hand-written state machine.
    const RECODER: Option<Recoder> = None;

    /// Runs `read` on the current state, at once or on another thread.
    fn begin_read<R: Send + 'static>(
        machine: &S::Machine,
        read: impl FnOnce(&S::State) -> R + Send + 'static,
    ) -> Reading<R>;

    // For each step of a log entry.

    /// What the steps change.
    type Target;

    /// Announces the encoded command that `apply` gets next.
    fn begin_step(_target: &mut Self::Target, _command: &[u8], _is_timer: bool) {}

    fn apply(
        target: &mut Self::Target,
        command: S::Command,
        cx: &mut Context<S>,
    ) -> Result<S::Reply, Failure>;

    fn migrate(target: &mut Self::Target, version: u32, cx: &mut Context<S>) -> Result<(), Failure>;

    /// Passes the state to `look`, with a function that hashes it.
    fn inspect(
        target: &Self::Target,
        look: impl FnOnce(&S::State, &dyn Fn() -> Option<u64>),
    ) -> Result<(), String>;

    /// Undoes what a step has done before it panicked. Returns `false` if the state cannot do that.
    fn roll_back(_target: &mut Self::Target) -> Result<bool, Failure> {
        Ok(false)
    }

    /// Runs `work` on the idempotency keys, which are `in_memory` unless the state stores them. An error is fatal.
    fn with_keys<T>(
        _target: &mut Self::Target,
        in_memory: &mut Keys,
        work: impl FnOnce(&mut dyn KeyStore) -> Result<T, StateError>,
    ) -> Result<T, String> {
        work(in_memory).map_err(|error| error.to_string())
    }

    // For the replica's own entries. The defaults suit a state machine that has no versions and no clock.

    fn switch_version(_machine: &mut S::Machine, _switch: Switch) {}

    /// Returns why `switch` would fail or lose data, without changing the state. With `twice`, it must also be repeatable.
    fn dry_run(_machine: &S::Machine, _switch: Switch, _twice: bool) -> Result<(), String> {
        Ok(())
    }

    /// Returns why a pending timer could not fire, or with `checks_values` would lose a value.
    fn check_timers(_machine: &S::Machine, _checks_values: bool) -> Result<(), String> {
        Ok(())
    }

    /// Begins a check of the release on a copy of the state, after `switch` if given. Returns `None` if there is none.
    fn check_release(
        _machine: &S::Machine,
        _check: Check,
        _switch: Option<Switch>,
    ) -> Option<BoxFuture<Verdict>> {
        None
    }

    /// Returns the next step of the state's background work, or `None` if it never has any.
    fn maintenance(_machine: &S::Machine, _is_space_low: bool) -> Option<BoxFuture<()>> {
        None
    }

    fn reset_clock(_machine: &mut S::Machine, _entry: LogId, _envelope: Envelope) {}

    fn rebuild_indexes(_machine: &mut S::Machine) -> Result<(), StateError> {
        Ok(())
    }

    /// Returns what connects the machine to its node, unless it is a hand-written one.
    fn sinks(_machine: &S::Machine) -> Option<SinksRef<'_, S>> {
        None
    }

    /// Tells the machine what the log has established.
    fn configure(_machine: &mut S::Machine, _settings: Settings) {}

    /// Returns bytes from which a restore recreates the initial state, or none if every replica starts with the same.
    fn export(_machine: &S::Machine) -> Result<Bytes, CodecError> {
        Ok(Bytes::new())
    }

    /// Names a field whose hash differs between equal states.
    fn arbitrary_field(_machine: &S::Machine) -> Option<String> {
        None
    }

    /// Returns whether the state may be hashed after the current entry, although that is no comparison.
    fn is_cheap_to_hash(_machine: &S::Machine) -> bool {
        false
    }

    // For a replay. A hand-written state machine has neither.

    fn parts(_machine: &S::Machine) -> Option<Parts<&Executor, &Self::Target>> {
        None
    }

    fn parts_mut(_machine: &mut S::Machine) -> Option<Parts<&mut Executor, &mut Self::Target>> {
        None
    }
}

/// Compares the size of a state's copy after a command with that before, unless the command fails. It may take as long as
/// a snapshot.
pub type Trial = Box<dyn FnOnce() -> Option<Ordering> + Send>;

/// What runs the steps of a state machine, and what they change.
pub struct Parts<E, T> {
    pub(crate) executor: E,
    pub(crate) target: T,
}

/// A migration to each of `versions`, as if in the log entry `entry`.
#[derive(Clone, Debug)]
pub struct Switch {
    pub(crate) entry: LogId,
    pub(crate) envelope: Option<Envelope>,
    pub(crate) versions: RangeInclusive<u32>,
    /// The entry that really applies it, to which its events belong.
    pub(crate) applied_at: Index,
    /// Only in a [`legacy`](crate::legacy) entry. A timer that fails would leave a state that had no dry run.
    pub(crate) fires_timers: bool,
}

/// Lets this trait, which is public in name, mention a private type.
pub struct SinksRef<'a, S: Replicate>(pub(crate) &'a Sinks<S>);

/// What the steps of `S` change.
pub(crate) type Target<S> = <<S as Replicate>::PrivateAdapter as Adapter<S>>::Target;

/// Why a step has no result.
#[derive(Debug)]
pub enum Failure {
    /// It has changed nothing, and does the same on every replica.
    Refused(String),
    /// The same, although the release has no fault.
    Declined(Declined),
    /// It has been undone, and fails as if it had panicked. The text continues "the command".
    Failed(String),
    /// This replica must stop, or fetch a peer's state.
    Fatal(String),
}

/// The result of [`Adapter::check_release`].
pub enum Verdict {
    Passed,
    Failed(Stopped),
    /// The state could not be read, or was replaced meanwhile.
    Interrupted,
}

/// A read that has begun.
pub enum Reading<R> {
    Done(R),
    Running(BoxFuture<Result<R>>),
    /// The replica's state is not the confirmed one.
    Withdrawn,
}

impl<R> Reading<R> {
    pub(crate) async fn finish(self) -> Result<R> {
        match self {
            Self::Done(value) => Ok(value),
            Self::Running(result) => result.await,
            Self::Withdrawn => {
                Err(Error::Unavailable("this node is repairing its state; use another one".into()))
            }
        }
    }
}

/// What the log has established so far.
#[derive(Clone, Copy)]
pub struct Settings {
    pub(crate) version: u32,
    /// Whether the entries follow the [`legacy`](crate::legacy) rules of a log without confirmations.
    pub(crate) is_legacy: bool,
    /// Whether a timer that fails is dropped, and its command is not hashed, as in the entries of all earlier releases.
    pub(crate) has_legacy_timers: bool,
    /// Whether a voter's disk is nearly full.
    pub(crate) is_out_of_space: bool,
    pub(crate) floor: Floor,
    pub(crate) repeats: Repeat,
    /// Whether the steps' outcomes are hashed, for the record of a sole voter.
    pub(crate) hashes_outcomes: bool,
    /// The operator has said that this release need not reproduce the steps so far.
    pub(crate) has_other_past: bool,
}

#[derive(Clone, Copy)]
pub enum Check {
    /// Applies the last commands again.
    RecentSteps,
    /// Compares the declared indexes with the stored ones.
    Indexes,
    /// Reads rows as the types that the release declares.
    SomeRows,
    AllRows,
}
