//! [`Replica`]: the state machine that Raft runs. It wraps the application's, and passes each entry to its feature.
//!
//! There are three kinds of entry. A member update or its reply is [`MEMBERS`] followed by a protobuf message, and changes
//! the member list. A [`control`] entry belongs to a feature, such as [`confirm`](crate::confirm) or
//! [`upgrade`](crate::upgrade). Everything else goes to the sessions, which answer a retry from their cache, and pass a new
//! command to the application's state machine.
//!
//! The features decide, and the replica only connects them. After each entry that may matter to the node, it has them
//! publish what they know.

mod checkpoint;
mod control;
mod earlier;
mod erased;
mod offline;
mod reply;
mod snapshot;
mod state;
mod views;

use std::sync::{Arc, atomic::Ordering::Relaxed};

use bytes::Bytes;
use prost::Message as _;
use quorate_core::{
    Entry, Frozen, Index, LogId, Membership, NodeId, PendingCheckpoint, Run, Source, StateError,
    StateMachine,
    sessions::{self, Limits, Sessions},
};

use crate::{
    apply::{Adapter as _, Monitor, Replicate, Settings},
    codec::markers::{CONTROL, MEMBERS},
    confirm::{self, Checker, Checks, Subject as _},
    env::{Floor, Kind},
    error::{Error, Stopped},
    legacy,
    members::{Change, MemberList, MembershipError, RaftMembers, Receipt, Record, Registry, Update},
    upgrade::{CurrentVersion, Versions},
};
use state::State;

pub(crate) use control::Control;
pub(crate) use offline::Runner;
pub use reply::{ReplicaReply, UnsettledReply};
pub(crate) use views::{Readers, View};

/// The [protocol](MemberList::protocol) of this crate's entries. A change of their meaning needs the next one, and
/// takes effect once the list has that.
pub(crate) const PROTOCOL: u32 = 5;

/// Returns whether `payload` is a member update or a control entry. No command of the server starts like those.
pub(crate) const fn is_own_entry(payload: &[u8]) -> bool {
    matches!(payload, [MEMBERS | CONTROL, ..])
}

/// Part of the format: replicas that started with different limits would diverge.
const LIMITS: Limits = Limits { sessions: 4096, outstanding: 4096, reply_bytes: 16 << 20, idle: None };

/// About what the store needs for an entry, besides its payload.
const ENTRY_OVERHEAD: usize = 64;

/// **Advanced.** The state machine that a [`Node`](crate::Node) runs: `M`, with client sessions and the member list.
#[derive(Debug)]
pub struct Replica<M> {
    state: State<M>,
    pub(crate) checker: Checker,
    monitor: Arc<Monitor>,
}

impl<M: StateMachine> Replica<M> {
    pub(crate) fn new<S: Replicate<Machine = M>>(
        machine: M,
        monitor: Arc<Monitor>,
        version: Arc<CurrentVersion>,
    ) -> Result<Self, Error> {
        let kind = S::PrivateAdapter::KIND;
        let checker =
            Checker::new(kind, monitor.confirm.clone(), monitor.problems.clone(), monitor.fault.clone());
        let state = State {
            members: MemberList::new(),
            sessions: Sessions::new(machine, LIMITS).map_err(|error| Error::Config(error.to_string()))?,
            versions: Versions::new(S::PrivateAdapter::VERSION, S::PrivateAdapter::names(), version),
            adapter: erased::adapter_of::<S>(),
            last: None,
            error: None,
        };
        let mut replica = Self { state, checker, monitor };

        if matches!(kind, Kind::Memory { .. }) {
            replica.checker.set_origin(replica.freeze_unchecked());
        }

        replica.resume().map_err(|error| match error.downcast::<Stopped>() {
            Ok(stopped) => Error::Stopped(*stopped),
            Err(error) => Error::Start(format!("cannot read the state's checkpoint: {error}")),
        })?;
        replica.publish();
        Ok(replica)
    }

    /// Sets the node's checks, and what its replay must reproduce.
    pub(crate) fn with_checks(mut self, checks: Checks, record: Option<confirm::Record>) -> Self {
        self.checker.set_checks(&self.state, checks, record);
        self.publish();
        self
    }

    /// Returns the application's state machine.
    #[must_use]
    pub const fn machine(&self) -> &M {
        self.state.sessions.machine()
    }

    /// Returns the version of the application's state.
    pub(crate) fn version(&self) -> u32 {
        self.state.versions.version()
    }

    /// Returns the last entry that this replica has applied.
    pub(crate) fn last_index(&self) -> Index {
        self.state.last.map_or(Index(0), |last| last.index)
    }

    /// Passes on what follows from the member list, the version and the count.
    fn publish(&mut self) {
        if !self.checker.is_rebuilding() {
            self.monitor.is_out_of_space.set(self.is_out_of_space());
            self.state.versions.publish();
        }
        self.checker.publish(&self.state);
        self.configure();
    }

    fn is_out_of_space(&self) -> bool {
        self.state.members.full_voters().chain(self.checker.count.full_voters()).next().is_some()
    }

    fn configure(&mut self) {
        let settings = Settings {
            version: self.version(),
            is_legacy: self.checker.is_legacy(&self.state),
            has_legacy_timers: self.state.has_earlier_rules(),
            is_out_of_space: self.is_out_of_space(),
            floor: Floor::of(self.state.members.timeline()),
            repeats: self.checker.repeats(),
            hashes_outcomes: self.checker.is_sole_voter(&self.state),
            has_other_past: self.checker.has_other_past(),
        };
        self.state.adapter.configure(self.state.sessions.machine_mut(), settings);
    }

    /// Finishes the entry `id`.
    fn applied_entry(&mut self, id: LogId) {
        self.state.last = Some(id);
        self.monitor.applied.notify_waiters();
        self.checker.give_up_if_damaged();
        if self.checker.finish_rebuild(id.index) {
            self.publish();
        }

        if self.state.versions.has_pieces() && !self.state.takes_initial_state() {
            self.state.versions.drop_pieces();
        }

        self.checker.follow_record(&self.state, id);
    }

    fn update(&mut self, entry: &Entry, update: &[u8]) -> Result<Receipt, MembershipError> {
        let mut update =
            Update::decode(update).map_err(|error| MembershipError::Invalid(error.to_string()))?;

        // A deposed leader must not reject what its successor has done (decision 19).
        let is_from_deposed_leader = update.term != 0 && update.term != entry.id.term.0;
        if is_from_deposed_leader {
            return Err(MembershipError::Invalid(format!("the leader of term {} was deposed", update.term)));
        }

        legacy::convert_update(&mut update, self.checker.count.has_begun());
        let former_cluster = self.state.members.cluster;
        let had_earlier_rules = self.state.has_earlier_rules();
        let receipt = self.state.members.apply(&update)?;

        // A snapshot needs a new confirmation, because decoding may drop a sign that an earlier release has hashed.
        if had_earlier_rules && !self.state.has_earlier_rules() {
            self.checker.changed(entry.id.index, 0);
        }

        // From here on, the members report their disks to the list.
        if !legacy::is_old(&update) {
            self.checker.count.full_disks.clear();
        }

        if let Some(Change::Initialize(members)) = &update.change {
            // A state that was restored or recovered has new members, which have confirmed nothing yet.
            let is_new_cluster = self.state.members.cluster != former_cluster;
            let begins =
                if self.checker.count.has_begun() { is_new_cluster } else { !legacy::is_old(&update) };
            if begins {
                self.state.versions.retain_members(|_| false);
                self.begin_confirming(entry.id.index, members);
            }
        }
        Ok(receipt)
    }

    fn begin_confirming(&mut self, index: Index, members: &RaftMembers) {
        // Commands may have been applied, so it is too late for an initial state.
        if self.state.sessions.open() > 0 {
            self.state.versions.skip_initial_state();
        }
        self.checker.begin_confirming(&mut self.state, index, members);
    }

    /// Applies any command. A `runner` takes the place of the state machine's own way to run steps.
    pub(crate) fn apply_with(&mut self, entry: &Entry, runner: Option<&mut dyn Runner<M>>) -> ReplicaReply {
        let reply = if let Some(update) = entry.payload.strip_prefix(&[MEMBERS]) {
            let result = self.update(entry, update);
            self.publish();
            ReplicaReply::Members(result)
        } else if self.is_paused(entry) {
            ReplicaReply::Paused
        } else if let Some((envelope, message)) = self.control_in(entry) {
            self.apply_control(entry.id, envelope, &message, runner);
            self.publish();
            ReplicaReply::Session(sessions::Reply::Applied(Bytes::new()))
        } else {
            self.apply_session(entry, runner)
        };

        self.applied_entry(entry.id);
        reply
    }

    /// Applies an entry that belongs to the sessions.
    fn apply_session(&mut self, entry: &Entry, runner: Option<&mut dyn Runner<M>>) -> ReplicaReply {
        if self.checker.has_given_up() {
            return ReplicaReply::Withheld;
        }

        if self.checker.update_repeats(&self.state, entry.id.index) {
            self.configure();
        }

        let idle_ticks = self.monitor.stopwatch.idle_ticks();
        let reply = match runner {
            Some(runner) => {
                self.state.sessions.apply_with(entry, |machine, entry| runner.apply(machine, entry))
            }
            None => self.state.sessions.apply(entry),
        };

        let is_registration = matches!(reply, sessions::Reply::Registered { .. });
        let is_idle = is_registration || self.monitor.stopwatch.idle_ticks() > idle_ticks;
        if !is_idle {
            self.checker.changed(entry.id.index, entry.payload.len() + ENTRY_OVERHEAD);
            let has_failure = self.checker.follow_steps(entry.id.index);
            if has_failure {
                self.publish();
            }
        }

        // A registration shows nothing of the state.
        if is_registration { ReplicaReply::Session(reply) } else { self.qualify(reply) }
    }

    /// Adds to a reply how far it can be trusted.
    fn qualify(&self, reply: sessions::Reply) -> ReplicaReply {
        if self.checker.withholds_replies() {
            return ReplicaReply::Withheld;
        }

        match self.checker.unsettled() {
            Some(outcomes) => ReplicaReply::Unsettled(UnsettledReply { reply, outcomes }),
            None => ReplicaReply::Session(reply),
        }
    }

    /// Returns whether a pause keeps this entry from being applied.
    fn is_paused(&self, entry: &Entry) -> bool {
        let is_command = || matches!(entry.payload.clone().try_into(), Ok(sessions::Command::Apply { .. }));
        self.checker.is_paused(&self.state) && is_command()
    }
}

impl<M: StateMachine> StateMachine for Replica<M> {
    type Command = Bytes;
    type Reply = ReplicaReply;

    fn apply(&mut self, entry: &Entry) -> ReplicaReply {
        self.apply_with(entry, None)
    }

    fn apply_error(&self) -> Option<StateError> {
        if let Some(fault) = self.monitor.fault.get() {
            return Some(fault.clone().into());
        }
        if let Some(error) = self.state.error.as_deref() {
            return Some(error.into());
        }
        if let Err(error) = self.state.check_protocol() {
            return Some(error);
        }

        // An error no longer matters in a state that is going to be replaced.
        self.state.sessions.apply_error().filter(|_| !self.checker.has_given_up())
    }

    fn is_brief(&self, entry: &Entry) -> bool {
        !self.checker.is_replaying()
            && !self.checker.has_given_up()
            && self.state.sessions.is_brief(entry)
            && self.control_in(entry).is_none()
    }

    fn look_ahead(&mut self, entries: &[Run]) {
        self.checker.look_at(entries);
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.state.members.follow(id.index, membership);
        self.state.sessions.membership(id, membership);
        if !self.state.is_typed() {
            self.checker.changed(id.index, 0);
        }

        self.checker.follow_members(&self.state, id.index, &RaftMembers::of(id.index, membership));
        self.state.versions.retain_members(|node| membership.contains(NodeId(node)));
        self.publish();
        self.applied_entry(id);
    }

    fn applied(&self) -> LogId {
        self.state.sessions.applied()
    }

    /// Nothing wraps a replica, so there is no data to keep.
    fn checkpoint_data(&self) -> Option<Bytes> {
        self.state.sessions.checkpoint_data().map(|_| Bytes::new())
    }

    fn begin_checkpoint(
        &mut self,
        at: LogId,
        data: Vec<u8>,
    ) -> Result<Option<PendingCheckpoint>, StateError> {
        if !data.is_empty() {
            return Err("a replica cannot keep the checkpoint data of a wrapper".into());
        }
        self.save(at)
    }

    fn flush(&mut self) -> Result<(), StateError> {
        if self.checker.has_given_up() { Ok(()) } else { self.state.sessions.flush() }
    }

    fn is_tidy(&self) -> bool {
        self.state.sessions.is_tidy()
    }

    fn tidy(&mut self) {
        self.state.sessions.tidy();
    }

    fn state_hash(&self) -> Option<u64> {
        // Replicas start with their own initial states.
        if self.checker.has_given_up() || self.state.is_forming() {
            return None;
        }

        // An older member list depends on whether it was replayed or read from a snapshot.
        let is_list_comparable = self.state.members.protocol() >= Self::OLDEST_PROTOCOL;
        let members = if is_list_comparable {
            u64::from(crc32c::crc32c(&self.state.members.encode_to_vec()))
        } else {
            0
        };
        Some(self.checker.current_hash(&self.state)?.contents ^ members ^ (u64::from(self.version()) << 32))
    }

    fn is_hash_due(&self, entry: &Entry, scheduled: bool) -> bool {
        self.checker.is_hash_due(entry, scheduled)
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        self.freeze_all()
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        let mut state = Counted { source: state, monitor: self.monitor.clone() };
        let is_whole = match self.restore_all(&mut state) {
            Ok(is_whole) => is_whole,
            Err(error) => {
                if let Some(reason) = error.downcast_ref::<Stopped>() {
                    self.monitor.fault.set(reason.clone());
                }
                return Err(error);
            }
        };

        let before = self.state.last.take().map_or(Index(0), |last| last.index);
        let is_rebuild = self.checker.follow_restore(before);
        if is_whole {
            if !is_rebuild || self.checker.is_withdrawn() {
                self.state.report_gap();
            }
            self.checker.trust_snapshot(is_rebuild);
        } else {
            self.checker.give_up();
        }

        if self.state.members.cluster != 0 {
            self.checker.set_origin(None);
        }

        self.publish();
        self.monitor.applied.notify_waiters();
        Ok(())
    }
}

/// Shows the node that a restore makes progress.
struct Counted<'a> {
    source: &'a mut dyn Source,
    monitor: Arc<Monitor>,
}

impl Source for Counted<'_> {
    fn read(&mut self, out: &mut [u8]) -> Result<usize, StateError> {
        let read = self.source.read(out)?;
        self.monitor.restored_bytes.fetch_add(read as u64, Relaxed);
        Ok(read)
    }
}

impl<M: StateMachine> Registry for Replica<M> {
    const PROTOCOL: u32 = PROTOCOL;
    const OLDEST_PROTOCOL: u32 = 5;

    fn check_joiner(&self, record: &Record) -> Result<(), String> {
        if record.app_version < self.version() {
            return Err(
                Stopped::Outdated { cluster: self.version(), release: record.app_version }.to_string()
            );
        }
        Ok(())
    }

    fn may_vote(&self, id: u64) -> bool {
        !self.checker.count.unproven.contains_key(&id)
    }

    fn member_list(&self) -> &MemberList {
        &self.state.members
    }

    fn command(update: &Update) -> Bytes {
        tagged(MEMBERS, update)
    }

    fn result(reply: ReplicaReply) -> Result<Receipt, MembershipError> {
        match reply {
            ReplicaReply::Members(result) => result,
            _ => Err(MembershipError::Invalid(format!("unexpected reply {reply:?}"))),
        }
    }
}

fn tagged(tag: u8, message: &impl prost::Message) -> Bytes {
    [&[tag][..], &message.encode_to_vec()].concat().into()
}
