//! [`Driver`]: a core together with its rules.

use alloc::format;

use super::{
    Action, Applier, Error, History, Input, Options, StateMismatch,
    applier::open_local,
    group::Core,
    links::begin_run,
    node::{NodeRules, Start},
    options::NOT_RANDOM,
};
#[cfg(feature = "serde")]
use crate::recording::{Payloads, Recorded};
use crate::{Config, Instant, Raft, Recovered, Rejected, StartError, StateMachine, Store};

/// One node, for your own event loop: a [`Raft`] and every rule that must surround it.
///
/// It is as pure as `Raft`. It has three calls, which may come in any order:
///
/// * [`step`](Driver::step) takes a packet, a connection event, a request or the result of a job.
/// * [`poll`](Driver::poll) returns the next [`Action`], and fires the timers that are due.
/// * [`deadline`](Driver::deadline) says how long the loop may wait once `poll` has returned `None`.
///
/// It greets its peers and refuses those that have lost state, elects a leader as soon as a quorum is reachable, replaces
/// one whose process has ended or whose store has stalled, merges writes, and takes and transfers snapshots. It does not
/// forward requests: a follower's error names the leader.
///
/// ```
/// use quorate_core::{
///     Config, Instant, Membership, NodeId, Store, Token,
///     driver::{Action, Driver, Input, Options},
/// };
/// # use bytes::Bytes;
/// # struct Echo;
/// # impl quorate_core::StateMachine for Echo {
/// #     type Command = Bytes;
/// #     type Reply = Bytes;
/// #     fn apply(&mut self, entry: &quorate_core::Entry) -> Bytes { entry.payload.clone() }
/// # }
/// # let random = 0x9e37_79b9_7f4a_7c15;
///
/// // A cluster of one node, whose jobs all run on the loop's thread.
/// let mut store = quorate_storage_memory::MemoryStore::new(Membership::of_voters([NodeId(1)]));
/// let options = Options::new("example", Config::new(NodeId(1)), random);
/// let now = Instant(0);
/// let (mut driver, mut applier) = Driver::open(&options, &mut store, Echo, now)?;
///
/// let mut requests = vec![Input::propose(Token(7), b"hello")];
/// let mut replies = Vec::new();
/// loop {
///     let input = match driver.poll(now) {
///         Some(Action::Store(job)) => job.run(&mut store),
///         Some(Action::Snapshot(job)) => job.run(&store.snapshots()),
///         Some(Action::Apply(job)) => applier.run(job, |token, reply| replies.push((token, reply))),
///         Some(Action::Stop(error)) => return Err(error.into()),
///         Some(_) => continue,
///         // A real loop waits here for a request or a packet, until `driver.deadline()`.
///         None => match requests.pop() {
///             Some(request) => request,
///             None => break,
///         },
///     };
///     driver.step(now, input)?;
/// }
/// assert_eq!(replies, [(Token(7), "hello".into())]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// The repository's `docs/event-loop.md` has a complete loop.
#[derive(Debug)]
pub struct Driver<C = Raft> {
    core: C,
    rules: NodeRules,
}

impl Driver {
    /// Starts a node from its store, and brings `machine` up to the store's snapshot. The first start and a restart are
    /// the same. This blocks on the store and the state machine, which no later call does.
    ///
    /// The store must have the group of `options.config`, and only this driver's jobs may use it from here on. `now`, in
    /// this and all other calls, is a monotonic clock with any epoch, such as `Instant::from(started.elapsed())`.
    ///
    /// # Errors
    /// If the options are invalid, the store or the state machine fails, or an earlier run found that state was lost.
    pub fn open<M: StateMachine>(
        options: &Options,
        store: &mut impl Store,
        machine: M,
        now: Instant,
    ) -> Result<(Self, Applier<M>), Error> {
        Self::open_with(options, store, machine, |config, recovered| Raft::new(config, recovered, now))
    }
}

#[cfg(feature = "serde")]
impl Driver<Recorded> {
    /// Like [`Driver::open`], with a [recording](Recorded) of the run for `quorate-sim flight`. `unix_us` is the
    /// wall-clock time in µs. The recording includes the commands, and grows without bound, so this is for tests.
    ///
    /// # Errors
    /// As [`Driver::open`].
    pub fn open_recorded<M: StateMachine>(
        options: &Options,
        store: &mut impl Store,
        machine: M,
        now: Instant,
        unix_us: u64,
    ) -> Result<(Self, Applier<M>), Error> {
        let start = |config, recovered| Recorded::new(config, recovered, now, unix_us, Payloads::Kept);
        Self::open_with(options, store, machine, start)
    }

    /// Returns the next bytes of the recording. Append them to a file whose name ends in `.flight`, with a new file at
    /// each start.
    pub fn take_recording(&mut self) -> alloc::vec::Vec<u8> {
        self.core.take_bytes()
    }
}

impl<C: Core> Driver<C> {
    fn open_with<M: StateMachine>(
        options: &Options,
        store: &mut impl Store,
        machine: M,
        start_core: impl FnOnce(Config, Recovered) -> Result<C, StartError>,
    ) -> Result<(Self, Applier<M>), Error> {
        options.validate()?;
        let Config { id, group, .. } = options.config;
        let mut history = load_history(options, store)?;

        let mut recovered = store.recover(group).map_err(Error::store)?;
        let snapshot = open_local(&store.snapshots(), group, &recovered)?;
        let snapshot_bytes = snapshot.as_ref().map_or(0, |reader| reader.info().bytes);

        let applier =
            Applier::start(machine, options.run, &recovered, snapshot).map_err(Error::StateMachine)?;
        recovered.applied = applier.applied();

        let core = start_core(options.config.clone(), recovered.clone()).map_err(Error::at_start)?;

        // This comes last, so that starts that keep failing do not push the real runs out of the history.
        begin_run(&mut history, id, options.run, &recovered);
        store.set_metadata(&history.to_bytes()).map_err(Error::store)?;

        let commit_hint = store.commit_hint(group);
        let start = Start { recovered: &recovered, history, commit_hint, snapshot_bytes };
        let rules = NodeRules::new(options, core.raft(), start);
        Ok((Self { core, rules }, applier))
    }

    /// Processes one input. Read the clock after the input has arrived.
    ///
    /// # Errors
    /// If the input is a request that this node rejects. It then has no effect, and the error is its outcome. Packets,
    /// connection events and the results of jobs never fail.
    #[inline(always)]
    pub fn step(&mut self, now: Instant, input: Input) -> Result<(), Rejected> {
        self.rules.step(&mut self.core, now, input)
    }

    /// Returns the next action. Call it until it returns `None` before the loop waits.
    ///
    /// Step everything that has arrived first. Proposals that are stepped together share a write and a packet.
    #[inline(always)]
    pub fn poll(&mut self, now: Instant) -> Option<Action> {
        self.rules.poll(&mut self.core, now)
    }

    /// Returns when to poll again if no input arrives; `None` if no timer is running.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.rules.deadline()
    }

    /// Returns the core, for its getters such as [`Raft::leader`], [`Raft::membership`] and [`Raft::status`].
    #[must_use]
    pub fn raft(&self) -> &Raft {
        self.core.raft()
    }
}

/// Loads the history, and checks that the store suits the options.
fn load_history(options: &Options, store: &impl Store) -> Result<History, Error> {
    let Config { id, group, .. } = options.config;

    let groups = store.groups().map_err(Error::store)?;
    if !groups.contains(&group) {
        let why = format!("the store has no group {group}; create that once, with the cluster's voters");
        return Err(Error::Options(why));
    }

    let history = History::load(id, store).map_err(|error| match error.downcast::<StateMismatch>() {
        Ok(why) => Error::Mismatch(*why),
        Err(error) => Error::Store(error),
    })?;

    let is_owner_known = history.owner != 0;
    if is_owner_known && history.owner != id.0 {
        let why =
            format!("the store belongs to node {}, but `config.id` is {id}; correct either", history.owner);
        return Err(Error::Options(why));
    }

    // A run id that repeats would hide a loss of state from the peers.
    if history.has_run(options.run) {
        return Err(Error::Options(NOT_RANDOM.into()));
    }
    Ok(history)
}

#[cfg(feature = "serde")]
impl Core for Recorded {
    fn raft(&self) -> &Raft {
        self
    }

    fn step(&mut self, now: Instant, input: crate::Input) -> Result<(), Rejected> {
        Self::step(self, now, input)
    }

    fn poll(&mut self) -> Option<crate::Action> {
        Self::poll(self)
    }
}
