//! A session client, which retries a command until it knows the outcome.

use std::{
    collections::BTreeSet,
    fmt,
    marker::PhantomData,
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use quorate_core::StateMachine;
use tokio::{
    sync::{Notify, futures::Notified},
    time::{Instant, sleep_until, timeout_at},
};

use crate::{api::Node, host::lock, types::error::ProposeError};
use quorate_core::sessions::{Command, Reply, SessionId, Sessions};

/// Submits a [`Client`]'s proposals: either a local node, or a connection to a remote one.
pub trait Propose: Send + Sync {
    /// The error of a failed proposal.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Replicates and applies `command`, and returns the reply.
    fn propose(&self, command: Command) -> impl Future<Output = Result<Reply, Self::Error>> + Send;

    /// Like [`Propose::propose`], which the default calls, but fails instead of waiting for a leader.
    fn try_propose(&self, command: Command) -> impl Future<Output = Result<Reply, Self::Error>> + Send {
        self.propose(command)
    }

    /// Classifies an error. Reporting no effect for a command that may have been applied can make the client
    /// apply it twice.
    fn failure(error: &Self::Error) -> Failure;
}

/// The classification of a proposal error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The command may have been, or may still be, applied.
    pub maybe_applied: bool,
    /// A retry could succeed.
    pub again: bool,
}

impl<M: StateMachine> Propose for Node<Sessions<M>> {
    type Error = ProposeError;

    async fn propose(&self, command: Command) -> Result<Reply, ProposeError> {
        Self::propose(self, command).await
    }

    async fn try_propose(&self, command: Command) -> Result<Reply, ProposeError> {
        Self::try_propose(self, command).await
    }

    fn failure(error: &ProposeError) -> Failure {
        match error {
            ProposeError::NoLeader { .. } | ProposeError::Overloaded { .. } => {
                Failure { maybe_applied: false, again: true }
            }
            ProposeError::Unknown { .. } => Failure { maybe_applied: true, again: true },
            // A retry would return the same cached, undecodable reply.
            ProposeError::Reply { .. } => Failure { maybe_applied: true, again: false },
            ProposeError::TooBig { .. } | ProposeError::Refused { .. } | ProposeError::Stopped(_) => {
                Failure { maybe_applied: false, again: false }
            }
        }
    }
}

/// Why a session command failed.
///
/// After [`SessionError::NotApplied`] and [`SessionError::Refused`], the command was not applied and never
/// will be. After [`SessionError::Unreadable`], it was applied. After any other error the outcome is unknown.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SessionError<E: std::error::Error + 'static> {
    /// No leader accepted the command in time. It was not applied.
    #[error("the command was not applied: no leader accepted it within {waited:?} ({last})")]
    NotApplied {
        /// The time spent on all attempts.
        waited: Duration,
        /// How the last attempt ended.
        last: String,
    },
    /// The command failed with an error that is not retryable. It was not applied.
    #[error("the command was not applied: {0}")]
    Refused(#[source] E),
    /// The call timed out or can't be retried, and an attempt may have succeeded or may still succeed.
    #[error("it is unknown whether the command was or will be applied, after {waited:?} ({last})")]
    Unknown {
        /// The time spent on all attempts.
        waited: Duration,
        /// How the last attempt ended.
        last: String,
    },
    /// The session expired after an attempt that may have succeeded. It is unknown whether the command was
    /// applied, but it will not be applied from now on.
    #[error("session {session} has expired: it is unknown whether the command was applied ({last})")]
    Expired {
        /// The expired session.
        session: SessionId,
        /// How the previous attempt ended.
        last: String,
    },
    /// The command was applied, but its reply can't be decoded.
    #[error("the command was applied, but its reply can't be read: {why}")]
    Unreadable {
        /// The error from the reply's `TryFrom<Bytes>`.
        why: String,
    },
    /// The reply does not match the command, for example because another client uses the same session.
    #[error("it is unknown whether the command was applied: unexpected reply ({reply:?})")]
    Unexpected {
        /// The reply received.
        reply: Reply,
    },
}

/// A client for a state machine wrapped in [`Sessions`]. It owns a session, so each command is applied
/// exactly once, however often it is retried.
///
/// Tasks may share a client. The limit on commands in flight is set when the session is registered
/// ([`Limits::outstanding`](super::Limits::outstanding)), and further commands wait. Concurrent commands are
/// applied in any order. A command proposed after another's reply arrived is applied after it.
///
/// A call can be cancelled by dropping its future. The command may still be applied, at most once.
pub struct Client<M, P = Node<Sessions<M>>> {
    proposer: P,
    state: Mutex<State>,
    /// Held during registration, so that only one task registers.
    registering: tokio::sync::Mutex<()>,
    /// Notified when a slot becomes free.
    slot_freed: Notify,
    timeout: Duration,
    clock: Box<dyn Fn() -> u64 + Send + Sync>,
    machine: PhantomData<fn(M)>,
}

#[derive(Default)]
struct State {
    session: Option<OpenSession>,
}

struct OpenSession {
    id: SessionId,
    /// How far the newest command may be ahead of what is acknowledged.
    outstanding: u64,
    /// The sequence number of the next command.
    next: u64,
    /// Sequence numbers whose replies are still awaited.
    waiting: BTreeSet<u64>,
}

impl OpenSession {
    /// Returns the sequence number up to which no reply is awaited.
    fn acknowledged(&self) -> u64 {
        self.waiting.first().copied().unwrap_or(self.next) - 1
    }

    /// Returns whether the next command would be within the session's limit.
    fn has_free_slot(&self) -> bool {
        self.next - self.acknowledged() <= self.outstanding
    }
}

/// The retry state of one command.
struct Attempts {
    began: Instant,
    timeout: Duration,
    deadline: Instant,
    /// The wait before the next attempt.
    pause: Duration,
    /// How the last attempt ended.
    last: String,
    /// Give up at a failure that had no effect, unless an earlier attempt may have had one.
    fail_fast: bool,
}

/// How an attempt ended.
enum AttemptOutcome<E> {
    Replied(Reply),
    Failed(E, Failure),
    /// The deadline passed first.
    TimedOut,
}

impl<M: StateMachine, P: Propose> Client<M, P> {
    /// Creates a client that proposes through `proposer`. It registers a session on first use.
    pub fn new(proposer: P) -> Self {
        Self {
            proposer,
            state: Mutex::default(),
            registering: tokio::sync::Mutex::default(),
            slot_freed: Notify::new(),
            timeout: Duration::from_secs(30),
            clock: Box::new(unix_ms),
            machine: PhantomData,
        }
    }

    /// Sets the timeout for a call, including all retries. Default 30 s, which is several times a node's
    /// [`Builder::request_timeout`](crate::Builder::request_timeout), so that a call survives a lost reply.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the clock, in milliseconds, used for [`Limits::idle`](super::Limits::idle). Default: system time
    /// since the Unix epoch.
    #[must_use]
    pub fn clock(mut self, clock: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        self.clock = Box::new(clock);
        self
    }

    /// Returns the current session, if the client believes that one is open.
    #[must_use]
    pub fn session(&self) -> Option<SessionId> {
        lock(&self.state).session.as_ref().map(|open| open.id)
    }

    /// Opens a session now instead of at the first command. Does nothing if one is open.
    ///
    /// # Errors
    /// See [`SessionError`]. A session whose registration reply was lost is eventually evicted as others are
    /// used.
    pub async fn register(&self) -> Result<SessionId, SessionError<P::Error>> {
        self.open(&mut Attempts::new(self.timeout)).await
    }

    /// Applies `command` exactly once, and returns the state machine's reply.
    ///
    /// If the session has expired and no earlier attempt can have succeeded, opens a new session and retries.
    ///
    /// # Errors
    /// See [`SessionError`].
    pub async fn propose(&self, command: impl Into<M::Command>) -> Result<M::Reply, SessionError<P::Error>> {
        self.run(command.into().into(), Attempts::new(self.timeout)).await
    }

    /// Like [`Client::propose`], but returns [`SessionError::NotApplied`] as soon as an attempt has had no
    /// effect, for example because there is no leader. Once an attempt may have been applied, it retries as usual.
    ///
    /// # Errors
    /// See [`SessionError`].
    pub async fn try_propose(
        &self,
        command: impl Into<M::Command>,
    ) -> Result<M::Reply, SessionError<P::Error>> {
        self.run(command.into().into(), Attempts { fail_fast: true, ..Attempts::new(self.timeout) }).await
    }

    async fn run(&self, command: Bytes, mut attempts: Attempts) -> Result<M::Reply, SessionError<P::Error>> {
        loop {
            let slot = self.slot(&mut attempts).await?;
            let Some(reply) = self.apply(&slot, &command, &mut attempts).await? else {
                // The session expired before the command was applied, so a retry in a new one is safe.
                continue;
            };

            return M::Reply::try_from(reply)
                .map_err(|error| SessionError::Unreadable { why: error.to_string() });
        }
    }

    /// Ends the session, if any. Commands in flight may then fail with [`SessionError::Expired`]. A later
    /// command opens a new session.
    ///
    /// # Errors
    /// See [`SessionError`]. The session still expires eventually.
    pub async fn close(&self) -> Result<(), SessionError<P::Error>> {
        let Some(open) = lock(&self.state).session.take() else { return Ok(()) };
        let mut attempts = Attempts::new(self.timeout);

        // Expiry is idempotent.
        let expire = || Command::Expire { session: open.id, time: (self.clock)() };
        match self.send(expire, &mut attempts, &mut false).await? {
            Reply::Expired => Ok(()),
            reply => Err(SessionError::Unexpected { reply }),
        }
    }

    /// Returns the open session, registering one if necessary.
    async fn open(&self, attempts: &mut Attempts) -> Result<SessionId, SessionError<P::Error>> {
        let Ok(_registering) = timeout_at(attempts.deadline, self.registering.lock()).await else {
            return Err(attempts.not_applied());
        };
        // Another task may have registered while this one waited for the lock.
        if let Some(id) = self.session() {
            return Ok(id);
        }

        // A lost reply only leaves an unused session behind.
        let register = || Command::Register { time: (self.clock)() };
        let registered = self.send(register, attempts, &mut false).await.map_err(|error| match error {
            SessionError::Unknown { waited, last } => SessionError::NotApplied { waited, last },
            error => error,
        });

        match registered? {
            Reply::Registered { session: id, outstanding } => {
                let open = OpenSession {
                    id,
                    outstanding: outstanding.max(1).into(),
                    next: 1,
                    waiting: BTreeSet::new(),
                };
                lock(&self.state).session = Some(open);
                self.slot_freed.notify_waiters();
                Ok(id)
            }
            reply => Err(SessionError::Unexpected { reply }),
        }
    }

    /// Waits for a free slot in the session.
    async fn slot(&self, attempts: &mut Attempts) -> Result<Slot<'_>, SessionError<P::Error>> {
        loop {
            // Register before checking, so that no wakeup is missed.
            let slot_freed: Notified<'_> = self.slot_freed.notified();
            match self.try_reserve() {
                Reservation::Reserved(slot) => return Ok(slot),
                Reservation::Full => {
                    attempts.last = "blocked by the session's other pending commands".to_owned();
                    let timed_out = timeout_at(attempts.deadline, slot_freed).await.is_err();
                    if timed_out {
                        return Err(attempts.not_applied());
                    }
                }
                Reservation::NoSession => {
                    self.open(attempts).await?;
                }
            }
        }
    }

    /// Takes the next sequence number, if the session has a free slot.
    fn try_reserve(&self) -> Reservation<'_> {
        let mut state = lock(&self.state);
        let Some(open) = state.session.as_mut() else { return Reservation::NoSession };
        if !open.has_free_slot() {
            return Reservation::Full;
        }

        let seq = open.next;
        open.next += 1;
        open.waiting.insert(seq);

        // Waiters are woken one at a time: when a slot is released, and by a waiter that sees another free
        // slot.
        if open.has_free_slot() {
            self.slot_freed.notify_one();
        }

        Reservation::Reserved(Slot {
            state: &self.state,
            slot_freed: &self.slot_freed,
            session: open.id,
            seq,
        })
    }

    /// Sends the command in this slot until it gets a reply. Returns `None` if the session expired and the
    /// command was not applied.
    async fn apply(
        &self,
        slot: &Slot<'_>,
        command: &Bytes,
        attempts: &mut Attempts,
    ) -> Result<Option<Bytes>, SessionError<P::Error>> {
        let session = slot.session;
        let seq = slot.seq;
        let mut maybe_applied = false;

        loop {
            let apply = || Command::Apply {
                session,
                seq,
                acknowledged: slot.acknowledged(),
                time: (self.clock)(),
                command: command.clone(),
            };

            match self.send(apply, attempts, &mut maybe_applied).await? {
                Reply::Applied(reply) => return Ok(Some(reply)),
                Reply::UnknownSession => {
                    self.forget(session);

                    // A new session could not detect a duplicate, so a retry might apply the command twice.
                    if maybe_applied {
                        return Err(SessionError::Expired { session, last: attempts.last.clone() });
                    }

                    attempts.last = format!("session {session} has expired");
                    let has_time = attempts.pause().await;
                    if !has_time {
                        return Err(attempts.not_applied());
                    }
                    return Ok(None);
                }
                // Not applied yet. There will be room once other commands are acknowledged.
                reply @ (Reply::TooFarAhead | Reply::Full) => {
                    attempts.last = format!("refused: {reply:?}");
                    let has_time = attempts.pause().await;
                    if !has_time {
                        return Err(attempts.failed(maybe_applied));
                    }
                }
                reply => return Err(SessionError::Unexpected { reply }),
            }
        }
    }

    /// Proposes until there is a reply. Sets `maybe_applied` once an attempt has an unknown outcome.
    async fn send(
        &self,
        command: impl Fn() -> Command,
        attempts: &mut Attempts,
        maybe_applied: &mut bool,
    ) -> Result<Reply, SessionError<P::Error>> {
        loop {
            let fail_fast = attempts.fail_fast && !*maybe_applied;
            let (error, failure) = match self.attempt(command(), attempts.deadline, fail_fast).await {
                AttemptOutcome::Replied(reply) => return Ok(reply),
                AttemptOutcome::TimedOut => {
                    // The abandoned proposal may still be applied.
                    "timed out waiting for a reply".clone_into(&mut attempts.last);
                    return Err(attempts.failed(true));
                }
                AttemptOutcome::Failed(error, failure) => (error, failure),
            };

            // A later attempt that is refused says nothing about an earlier one.
            *maybe_applied |= failure.maybe_applied;
            attempts.last = error.to_string();

            let had_no_effect = !*maybe_applied;
            if had_no_effect && !failure.again {
                return Err(SessionError::Refused(error));
            }
            if had_no_effect && fail_fast {
                let last = attempts.last.clone();
                return Err(SessionError::NotApplied { waited: Duration::ZERO, last });
            }
            if !failure.again {
                return Err(attempts.failed(*maybe_applied));
            }

            let has_time = attempts.pause().await;
            if !has_time {
                return Err(attempts.failed(*maybe_applied));
            }
        }
    }

    async fn attempt(
        &self,
        command: Command,
        deadline: Instant,
        fail_fast: bool,
    ) -> AttemptOutcome<P::Error> {
        let proposal = async {
            if fail_fast {
                self.proposer.try_propose(command).await
            } else {
                self.proposer.propose(command).await
            }
        };

        match timeout_at(deadline, proposal).await {
            Ok(Ok(reply)) => AttemptOutcome::Replied(reply),
            Ok(Err(error)) => {
                let failure = P::failure(&error);
                AttemptOutcome::Failed(error, failure)
            }
            Err(_elapsed) => AttemptOutcome::TimedOut,
        }
    }

    /// Forgets an ended session, so that the next command opens a new one.
    fn forget(&self, session: SessionId) {
        let mut state = lock(&self.state);
        if state.session.as_ref().is_some_and(|open| open.id == session) {
            state.session = None;
            drop(state);
            self.slot_freed.notify_waiters();
        }
    }
}

impl<M, P> fmt::Debug for Client<M, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let session = lock(&self.state).session.as_ref().map(|open| open.id);
        f.debug_struct("Client")
            .field("session", &session)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// The result of [`Client::try_reserve`].
enum Reservation<'a> {
    Reserved(Slot<'a>),
    /// The next command would be too far ahead of what is acknowledged.
    Full,
    NoSession,
}

/// A command's sequence number. While the slot lives, neither it nor any later number is acknowledged.
struct Slot<'a> {
    state: &'a Mutex<State>,
    slot_freed: &'a Notify,
    session: SessionId,
    seq: u64,
}

impl Slot<'_> {
    fn acknowledged(&self) -> u64 {
        match &lock(self.state).session {
            Some(open) if open.id == self.session => open.acknowledged(),
            // The session is gone, or about to be.
            Some(_) | None => 0,
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        if let Some(open) = &mut lock(self.state).session
            && open.id == self.session
        {
            open.waiting.remove(&self.seq);
        }
        self.slot_freed.notify_one();
    }
}

impl Attempts {
    /// Replacing a lost leader takes about an election timeout, so much faster retries would not help.
    const MAX_PAUSE: Duration = Duration::from_millis(100);

    /// Effectively infinite, yet small enough not to overflow a deadline.
    const FOREVER: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

    fn new(timeout: Duration) -> Self {
        let pause = Duration::from_millis(1);
        let last = "another task is registering the session".to_owned();
        let began = Instant::now();
        Self { began, timeout, deadline: began + timeout.min(Self::FOREVER), pause, last, fail_fast: false }
    }

    /// Returns the time spent so far, or the timeout if no time remains for another attempt.
    fn waited(&self) -> Duration {
        let is_out_of_time = Instant::now() + self.pause >= self.deadline;
        if is_out_of_time { self.timeout } else { self.began.elapsed() }
    }

    /// Waits before the next attempt. Returns `false` if no time remains for one.
    async fn pause(&mut self) -> bool {
        let until = Instant::now() + self.pause;
        if until >= self.deadline {
            return false;
        }

        sleep_until(until).await;
        self.pause = (self.pause * 2).min(Self::MAX_PAUSE);
        true
    }

    fn failed<E: std::error::Error>(&self, maybe_applied: bool) -> SessionError<E> {
        if maybe_applied {
            return SessionError::Unknown { waited: self.waited(), last: self.last.clone() };
        }
        self.not_applied()
    }

    fn not_applied<E: std::error::Error>(&self) -> SessionError<E> {
        SessionError::NotApplied { waited: self.waited(), last: self.last.clone() }
    }
}

fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
