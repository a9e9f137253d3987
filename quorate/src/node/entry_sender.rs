//! [`EntrySender`]: gets one entry into the log, exactly once.
//!
//! Until an attempt may have had an effect, a batch is rebuilt before each attempt from the calls that still wait.
//! After that its contents are fixed, because the session recognizes a retry by its number alone.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::{
    Entry, StateMachine,
    sessions::{self, Sessions},
};
use quorate_runtime_tokio::{
    self as runtime, AnyMachine, AnyReply, ProposeError,
    sessions::{Client, Failure, Propose, SessionError},
};
use tokio::time::{Instant, timeout, timeout_at};

use crate::{
    confirm::{self, UNDECIDED},
    error::{Error, Result, Stopped},
    replica::{ReplicaReply, UnsettledReply},
    task::Call,
    timers::{ConfirmedTime, EnvelopeWriter},
    upgrade::OtherBuilds,
};

/// The delay between two attempts on the same leader starts at this value, and grows up to [`MAX_DELAY`].
const FIRST_DELAY: Duration = Duration::from_millis(1);
const MAX_DELAY: Duration = Duration::from_millis(100);

/// How long one attempt waits for a verdict, before the call can time out.
const VERDICT_PATIENCE: Duration = Duration::from_millis(100);

pub(super) struct EntrySender {
    raft: runtime::Node<AnyMachine>,
    confirm: Arc<confirm::Shared>,
    session: Client<Opaque, Proposer>,
    /// How long a call may take, for messages.
    timeout: Duration,
    pub(super) envelopes: Arc<EnvelopeWriter>,
    /// `None` for a hand-written state machine.
    other_builds: Option<OtherBuilds>,
}

impl EntrySender {
    pub(super) fn new(
        raft: runtime::Node<AnyMachine>,
        confirm: Arc<confirm::Shared>,
        timeout: Duration,
        envelopes: Arc<EnvelopeWriter>,
        other_builds: Option<OtherBuilds>,
    ) -> Self {
        let proposer = Proposer { raft: raft.clone(), confirm: confirm.clone() };

        // These sessions never expire by time, so they need no clock. Each call has its own deadline.
        let session = Client::new(proposer).clock(|| 0).timeout(Duration::MAX);
        Self { raft, confirm, session, timeout, envelopes, other_builds }
    }

    /// Proposes the command that `join` makes of `calls`, and answers each call whose deadline passes first.
    /// Returns the outcome for those that remain in `calls`, or `None` if all have been answered.
    pub(super) async fn deliver(
        &self,
        calls: &mut Vec<Call>,
        join: impl Fn(&[Call], ConfirmedTime) -> Bytes,
    ) -> Option<Result<Bytes>> {
        let timeout = self.timeout;
        let mut delay = FIRST_DELAY;
        let mut last_failure: Option<String> = None;
        loop {
            let leader_changed = self.raft.leader_changed();
            let has_leader = self.raft.leadership().borrow().leader.is_some();

            // No attempt has had an effect so far, so late and cancelled calls can still leave the batch.
            expire(calls, || {
                let why = if has_leader {
                    last_failure.as_deref().unwrap_or("the node is busy")
                } else {
                    "there is no leader"
                };
                Error::Unavailable(format!("the command was not applied within {timeout:?}: {why}"))
            });
            calls.retain(|call| call.caller.as_ref().is_some_and(|caller| !caller.is_closed()));
            let mut wake_at = next_deadline(calls)?;

            if has_leader {
                let Ok(checked) = timeout_at(wake_at, self.ask_other_builds(calls)).await else { continue };
                next_deadline(calls)?;

                // An entry needs a session and a confirmed time. Get whichever is missing, or else send it.
                let error = if let Err(why) = checked {
                    SessionError::NotApplied { waited: Duration::ZERO, last: why }
                } else if self.session.session().is_none() {
                    match timeout_at(wake_at, Box::pin(self.session.register())).await {
                        Ok(Err(error)) => error,
                        Ok(Ok(_)) => continue,
                        Err(_) => {
                            // A registration retries by itself, so it returns no reason for its delay.
                            last_failure = why_paused(&self.confirm);
                            continue;
                        }
                    }
                } else if let Some(time) = self.envelopes.time() {
                    match self.attempt(join(calls, time), calls).await? {
                        Ok(reply) => return Some(Ok(reply)),
                        Err(error) => error,
                    }
                } else {
                    tokio::select! {
                        biased;
                        stopped = self.raft.stopped() => return Some(Err(Stopped::Runtime(stopped).into())),
                        confirmed = timeout_at(wake_at, Box::pin(self.envelopes.until_confirmed())) => {
                            last_failure = confirmed.is_err().then(|| self.envelopes.clock.problem());
                        }
                    }
                    continue;
                };

                // Only an entry that is known to have had no effect may be rebuilt.
                let SessionError::NotApplied { last: why, .. } = error else {
                    return Some(Err(error.into()));
                };
                last_failure = Some(why);
                wake_at = wake_at.min(Instant::now() + delay);
                delay = (delay * 2).min(MAX_DELAY);
            }

            tokio::select! {
                biased;
                stopped = self.raft.stopped() => return Some(Err(Stopped::Runtime(stopped).into())),
                _ = timeout_at(wake_at, leader_changed) => {}
            }
        }
    }

    /// Without a shared build, removes the calls that another member would misread.
    async fn ask_other_builds(&self, calls: &mut Vec<Call>) -> Result<(), String> {
        let Some(others) = self.other_builds.as_ref().filter(|_| self.confirm.holds_results()) else {
            return Ok(());
        };

        let count = self.confirm.findings().count.clone();
        Box::pin(others.check(calls, &count)).await
    }

    /// Sends `command` until its outcome is known. Returns `None` if the deadlines of all calls pass first.
    async fn attempt(
        &self,
        command: Bytes,
        calls: &mut [Call],
    ) -> Option<Result<Bytes, SessionError<ProposeError>>> {
        let mut outcome = pin!(self.session.try_propose(command));
        loop {
            if let Ok(outcome) = timeout_at(next_deadline(calls)?, &mut outcome).await {
                return Some(outcome);
            }

            expire(calls, || {
                Error::Unknown(format!(
                    "it is unknown whether the command was or will be applied: it was sent, and no reply came \
                     within {:?}",
                    self.timeout
                ))
            });
        }
    }
}

/// Answers the calls whose deadline has passed.
fn expire(calls: &mut [Call], error: impl Fn() -> Error) {
    let now = Instant::now();
    for call in calls.iter_mut().filter(|call| call.caller.is_some() && call.deadline <= now) {
        call.answer(Err(error()));
    }
}

fn next_deadline(calls: &[Call]) -> Option<Instant> {
    calls.iter().filter(|call| call.caller.is_some()).map(|call| call.deadline).min()
}

/// Tells the session client that commands and replies are already encoded. It is never run.
enum Opaque {}

impl StateMachine for Opaque {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, _: &Entry) -> Bytes {
        match *self {}
    }
}

/// Submits session commands to a [`Replica`](crate::Replica).
struct Proposer {
    raft: runtime::Node<AnyMachine>,
    confirm: Arc<confirm::Shared>,
}

impl Proposer {
    /// Keeps attempts out of the log while the replicas would not apply them, or would not reply.
    async fn check_not_paused(&self) -> Result<(), ProposeError> {
        if self.confirm.failures.are_undecided.get() {
            let decided = timeout(VERDICT_PATIENCE, Box::pin(self.confirm.until_decided())).await;
            decided.map_err(|_| ProposeError::Overloaded { what: UNDECIDED.into() })?;
        }

        if self.confirm.is_paused() { Err(self.paused()) } else { Ok(()) }
    }

    /// Returns a reply once it may be shown.
    async fn release(&self, reply: AnyReply) -> Result<sessions::Reply, ProposeError> {
        let withheld = || ProposeError::Unknown { why: "the leader cannot vouch for its reply yet".into() };
        match reply.downcast() {
            ReplicaReply::Session(reply) => Ok(reply),
            ReplicaReply::Unsettled(UnsettledReply { reply, outcomes }) => {
                let holds = Box::pin(confirm::until_settled(&self.raft, &self.confirm, &outcomes)).await;
                if holds { Ok(reply) } else { Err(withheld()) }
            }
            ReplicaReply::Paused => Err(self.paused()),
            ReplicaReply::Withheld => Err(withheld()),
            reply @ ReplicaReply::Members(_) => {
                Err(ProposeError::Reply { why: format!("unexpected {reply:?}") })
            }
        }
    }

    fn paused(&self) -> ProposeError {
        ProposeError::Overloaded { what: pause_reason(&self.confirm) }
    }
}

/// Returns why this node keeps commands out of the log, if it does.
fn why_paused(confirm: &confirm::Shared) -> Option<String> {
    if confirm.failures.are_undecided.get() {
        return Some(UNDECIDED.into());
    }
    confirm.is_paused().then(|| pause_reason(confirm))
}

fn pause_reason(confirm: &confirm::Shared) -> String {
    if confirm.findings().is_disputed() {
        confirm::dispute().to_string()
    } else {
        "the cluster is paused to switch its version or to choose a state".into()
    }
}

impl Propose for Proposer {
    type Error = ProposeError;

    async fn propose(&self, command: sessions::Command) -> Result<sessions::Reply, ProposeError> {
        self.check_not_paused().await?;
        self.release(self.raft.propose(command).await?).await
    }

    async fn try_propose(&self, command: sessions::Command) -> Result<sessions::Reply, ProposeError> {
        self.check_not_paused().await?;
        self.release(self.raft.try_propose(command).await?).await
    }

    fn failure(error: &ProposeError) -> Failure {
        <runtime::Node<Sessions<Opaque>> as Propose>::failure(error)
    }
}
