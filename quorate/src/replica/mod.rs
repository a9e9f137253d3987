//! [`Replica`]: the application's state machine, with client sessions, the member list and the application's version.
//!
//! A member update or its reply is [`MEMBERS`] followed by a protobuf message. Apart from those and the
//! [`control`] entries, everything belongs to the sessions.

mod checkpoint;
mod confirming;
mod control;
mod deciding;
mod earlier;
mod erased;
mod offline;
mod recording;
mod snapshot;
mod switching;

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
    codec::{
        Step,
        markers::{CONTROL, MEMBERS},
        names::Application,
    },
    confirm::{self, Count, Failure, Outcomes, Repeat, Standing, Unsettled},
    env::{Floor, Kind as StateKind},
    error::{Error, Stopped},
    legacy,
    members::{Change, MemberList, MembershipError, RaftMembers, Receipt, Record, Registry, Update},
    problem::catch,
};
use control::Recorded;
use erased::AnyAdapter;
use switching::Releases;

pub(crate) use confirming::Checks;
pub(crate) use control::{Control, Due, InitialPiece, Migrate, SetHold};
pub(crate) use erased::{AnyReplica, DowncastReplica};
pub(crate) use offline::Runner;
pub(crate) use switching::Announcement;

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
    members: MemberList,
    sessions: Sessions<M>,
    /// `None` until the initial state is recorded or the version is raised.
    recorded: Option<Recorded>,
    /// The part of the initial state that has been applied.
    pieces: Vec<u8>,
    count: Count,
    releases: Releases,

    // The remaining fields are not replicated.
    adapter: Box<dyn AnyAdapter<M>>,
    names: Application,
    monitor: Arc<Monitor>,
    checks: Checks,
    /// What the replay must reproduce.
    expected: Option<confirm::Record>,
    /// What the steps have given since the last confirmation, on a sole voter.
    outcomes: Outcomes,
    /// Those have changed since the record was written.
    is_record_due: bool,
    /// The entries up to here may have been shown before a rebuild applies them again.
    shown_through: u64,
    repeats: Repeat,
    /// The last command or membership, or `None` if none has followed the snapshot.
    last: Option<LogId>,
    /// The last entry that asked for a comparison.
    compare_at: Index,
    error: Option<String>,
    /// How many checkpoints have waited for the replay to be verified.
    postponed: u8,
    /// The latest confirmation that the entries at hand show.
    known_confirmation: u64,
    /// The size of the commands since the oldest open comparison.
    unconfirmed_bytes: u64,
    /// The application's state is no longer maintained, and must be replaced by a snapshot.
    has_given_up: bool,
    /// The steps that have failed here and await their verdicts, in order.
    undecided: Vec<Failure>,
    /// Where the last verdict ends that the entries at hand show.
    decided_ahead: Step,
    /// The entry of a step that has left the state in memory half changed, until the node restores its own snapshot.
    broken_at: Option<Index>,
    /// The log is being applied again up to this entry. The node must not learn of the past meanwhile.
    rebuilds_until: Option<Index>,
}

/// **Advanced.** The reply of a [`Replica`].
#[derive(Debug)]
#[non_exhaustive]
pub enum ReplicaReply {
    /// The reply to a session command.
    Session(sessions::Reply),
    /// The reply to a member update.
    Members(Result<Receipt, MembershipError>),
    /// The session command was not applied, because the cluster is paused for a moment. Repeat it.
    Held,
    /// The session command was applied, but this replica cannot vouch for its reply. Repeat it.
    Withheld,
    /// The reply to a session command, which must not be shown before a verdict.
    Unsettled(UnsettledReply),
}

/// **Advanced.** See [`ReplicaReply::Unsettled`].
#[derive(Debug)]
pub struct UnsettledReply {
    pub(crate) reply: sessions::Reply,
    pub(crate) outcomes: Unsettled,
}

/// The encodings of the replies that ask for a retry.
const HELD: &[u8] = &[CONTROL, 1];
const WITHHELD: &[u8] = &[CONTROL, 2];

/// Follows [`CONTROL`] in an [`UnsettledReply`], and precedes its outcomes with their length, and the reply.
const UNSETTLED: u8 = 3;

#[derive(prost::Message)]
struct MembersReply {
    #[prost(message, optional, tag = "1")]
    receipt: Option<Receipt>,
    #[prost(int32, tag = "2")]
    code: i32,
    #[prost(string, tag = "3")]
    detail: String,
}

impl<M: StateMachine> Replica<M> {
    pub(crate) fn new<S: Replicate<Machine = M>>(machine: M, monitor: Arc<Monitor>) -> Result<Self, Error> {
        // An earlier replica of this start may have tried a backup.
        *monitor.standing() = Standing::default();

        let mut replica = Self {
            members: MemberList::new(),
            sessions: Sessions::new(machine, LIMITS).map_err(|error| Error::Config(error.to_string()))?,
            recorded: None,
            pieces: Vec::new(),
            count: Count::default(),
            releases: Releases::default(),
            adapter: erased::adapter_of::<S>(),
            names: S::PrivateAdapter::names(),
            monitor,
            checks: Checks::DEFAULT,
            expected: None,
            outcomes: Outcomes::default(),
            is_record_due: false,
            shown_through: 0,
            repeats: Repeat::None,
            last: None,
            compare_at: Index(0),
            error: None,
            postponed: 0,
            known_confirmation: 0,
            unconfirmed_bytes: 0,
            has_given_up: false,
            undecided: Vec::new(),
            decided_ahead: Step::default(),
            broken_at: None,
            rebuilds_until: None,
        };

        if matches!(S::PrivateAdapter::KIND, StateKind::Memory { .. }) {
            replica.monitor.origin.set(replica.freeze_unchecked());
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
        self.checks = checks;
        let mut standing = self.monitor.standing();
        standing.departure.take_if(|_| self.monitor.is_accepting.get());
        self.monitor.is_withdrawn.set(standing.departure.is_some());
        drop(standing);

        // The replay passes only the entries after the checkpoint.
        self.expected = record.filter(|record| record.index > self.applied().index.0);
        self.monitor.set_replaying(self.expected.is_some());

        self.publish();
        self
    }

    /// Returns the application's state machine.
    #[must_use]
    pub const fn machine(&self) -> &M {
        self.sessions.machine()
    }

    /// Returns the application's hash. One that panics counts as none.
    fn whole_hash(&self) -> Option<u64> {
        catch(|| self.machine().state_hash()).ok().flatten()
    }

    /// Returns a field whose hash differs between equal states, to explain a difference.
    fn arbitrary_field(&self) -> Option<String> {
        catch(|| self.adapter.arbitrary_field(self.machine())).ok().flatten()
    }

    /// Returns `false` for a hand-written state machine.
    fn is_typed(&self) -> bool {
        self.adapter.kind().is_typed()
    }

    /// Returns whether the entries follow the [`legacy`] rules of a log without confirmations.
    const fn is_legacy(&self) -> bool {
        self.members.cluster != 0 && !self.count.has_begun()
    }

    /// Returns whether an earlier release has appended the entries, which keep their [`legacy`] meaning.
    const fn has_earlier_rules(&self) -> bool {
        self.members.cluster != 0 && self.members.protocol() < PROTOCOL
    }

    /// Fails if the other members have moved on to a protocol that this release does not know.
    fn check_protocol(&self) -> Result<(), StateError> {
        if self.members.protocol() > PROTOCOL {
            return Err("the cluster's data needs a newer release of quorate; upgrade this node".into());
        }
        Ok(())
    }

    /// Passes on what follows from the member list and the version.
    fn publish(&mut self) {
        // A withdrawn state is going to be replaced or chosen, whatever the verdicts are.
        if self.is_withdrawn() {
            self.undecided.clear();
        }

        // A rebuild applies old entries again, which the node must not see.
        if self.rebuilds_until.is_none() {
            self.monitor.is_out_of_space.set(self.is_out_of_space());
            self.monitor.set_version(self.version());
            self.monitor.failures.are_allowed.set(!self.is_legacy() && !self.checks.stops_at_failure);
            self.monitor.set_unknown_to_rollback(self.commands_unknown_to_rollback());
            self.release_settled();
            self.publish_count();
        }
        self.configure();
    }

    fn is_out_of_space(&self) -> bool {
        self.members.full_voters().chain(self.count.full_voters()).next().is_some()
    }

    fn configure(&mut self) {
        let settings = Settings {
            version: self.version(),
            is_legacy: self.is_legacy(),
            has_legacy_timers: self.has_earlier_rules(),
            is_out_of_space: self.is_out_of_space(),
            floor: Floor::of(self.members.timeline()),
            repeats: self.repeats,
            hashes_outcomes: self.is_sole_voter(),
            has_other_past: self.has_other_past(),
        };
        self.adapter.configure(self.sessions.machine_mut(), settings);
    }

    /// Returns whether the operator keeps a state that this release may not compute from the steps so far.
    fn has_other_past(&self) -> bool {
        self.count.rollback.is_some() || self.count.chooser().is_some() || self.monitor.is_accepting.get()
    }

    /// Finishes the entry `id`.
    fn applied_entry(&mut self, id: LogId) {
        self.last = Some(id);
        self.monitor.applied.notify_waiters();
        self.give_up_if_damaged();
        self.finish_rebuild(id.index);

        if !self.pieces.is_empty() && !self.takes_initial_state() {
            self.pieces = Vec::new();
        }

        self.follow_record(id);
    }

    fn update(&mut self, entry: &Entry, update: &[u8]) -> Result<Receipt, MembershipError> {
        let mut update =
            Update::decode(update).map_err(|error| MembershipError::Invalid(error.to_string()))?;

        // A deposed leader must not reject what its successor has done (decision 19).
        let is_from_deposed_leader = update.term != 0 && update.term != entry.id.term.0;
        if is_from_deposed_leader {
            return Err(MembershipError::Invalid(format!("the leader of term {} was deposed", update.term)));
        }

        legacy::convert_update(&mut update, self.count.has_begun());
        let former_cluster = self.members.cluster;
        let had_earlier_rules = self.has_earlier_rules();
        let receipt = self.members.apply(&update)?;

        // A snapshot needs a new confirmation, because decoding may drop a sign that an earlier release has hashed.
        if had_earlier_rules && !self.has_earlier_rules() {
            self.changed(entry.id.index, 0);
        }

        // From here on, the members report their disks to the list.
        if !legacy::is_old(&update) {
            self.count.full_disks.clear();
        }

        if let Some(Change::Initialize(members)) = &update.change {
            // A state that was restored or recovered has new members, which have confirmed nothing yet.
            let is_new_cluster = self.members.cluster != former_cluster;
            let begins = if self.count.has_begun() { is_new_cluster } else { !legacy::is_old(&update) };
            if begins {
                self.releases.retain(|_| false);
                self.begin_confirming(entry.id.index, members);
            }
        }
        Ok(receipt)
    }

    /// Applies any command. A `runner` takes the place of the state machine's own way to run steps.
    pub(crate) fn apply_with(&mut self, entry: &Entry, runner: Option<&mut dyn Runner<M>>) -> ReplicaReply {
        let reply = if let Some(update) = entry.payload.strip_prefix(&[MEMBERS]) {
            let result = self.update(entry, update);
            self.publish();
            ReplicaReply::Members(result)
        } else if self.is_held(entry) {
            ReplicaReply::Held
        } else if let Some((envelope, message)) = self.control_in(entry) {
            self.apply_control(entry, envelope, &message, runner);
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
        if self.has_given_up {
            return ReplicaReply::Withheld;
        }

        let repeats = self.repeats_at(entry.id.index);
        if repeats != self.repeats {
            self.repeats = repeats;
            self.configure();
        }

        let idle_ticks = self.monitor.stopwatch.idle_ticks();
        let reply = match runner {
            Some(runner) => self.sessions.apply_with(entry, |machine, entry| runner.apply(machine, entry)),
            None => self.sessions.apply(entry),
        };

        let is_registration = matches!(reply, sessions::Reply::Registered { .. });
        let is_idle = is_registration || self.monitor.stopwatch.idle_ticks() > idle_ticks;
        if !is_idle {
            self.changed(entry.id.index, entry.payload.len() + ENTRY_OVERHEAD);
            self.follow_steps(entry.id.index);
        }

        // A registration shows nothing of the state.
        if is_registration { ReplicaReply::Session(reply) } else { self.qualify(reply) }
    }

    /// Returns whether commands are not applied for now.
    const fn is_paused(&self) -> bool {
        // In a dispute, each replica would give its own reply.
        self.current_hold().is_some() || (self.count.disputed > 0 && !self.has_earlier_rules())
    }

    /// Returns whether a pause keeps this entry from being applied.
    fn is_held(&self, entry: &Entry) -> bool {
        let is_command = || matches!(entry.payload.clone().try_into(), Ok(sessions::Command::Apply { .. }));
        self.is_paused() && is_command()
    }
}

impl<M: StateMachine> StateMachine for Replica<M> {
    type Command = Bytes;
    type Reply = ReplicaReply;

    fn apply(&mut self, entry: &Entry) -> ReplicaReply {
        self.apply_with(entry, None)
    }

    fn apply_error(&self) -> Option<StateError> {
        if let Some(fault) = self.monitor.fault() {
            return Some(fault.clone().into());
        }
        if let Some(error) = self.error.as_deref() {
            return Some(error.into());
        }
        if let Err(error) = self.check_protocol() {
            return Some(error);
        }

        // An error no longer matters in a state that is going to be replaced.
        self.sessions.apply_error().filter(|_| !self.has_given_up)
    }

    fn is_brief(&self, entry: &Entry) -> bool {
        !self.monitor.is_replaying()
            && !self.has_given_up
            && self.sessions.is_brief(entry)
            && self.control_in(entry).is_none()
    }

    fn look_ahead(&mut self, entries: &[Run]) {
        self.look_at(entries);
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.members.follow(id.index, membership);
        self.sessions.membership(id, membership);
        if !self.is_typed() {
            self.changed(id.index, 0);
        }

        self.follow_members(id.index, &RaftMembers::of(id.index, membership));
        self.releases.retain(|node| membership.contains(NodeId(node)));
        self.publish();
        self.applied_entry(id);
    }

    fn applied(&self) -> LogId {
        self.sessions.applied()
    }

    /// Nothing wraps a replica, so there is no data to keep.
    fn checkpoint_data(&self) -> Option<Bytes> {
        self.sessions.checkpoint_data().map(|_| Bytes::new())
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
        if self.has_given_up { Ok(()) } else { self.sessions.flush() }
    }

    fn is_tidy(&self) -> bool {
        self.sessions.is_tidy()
    }

    fn tidy(&mut self) {
        self.sessions.tidy();
    }

    fn state_hash(&self) -> Option<u64> {
        // Replicas start with their own initial states.
        if self.has_given_up || self.is_forming() {
            return None;
        }

        // An older member list depends on whether it was replayed or read from a snapshot.
        let is_list_comparable = self.members.protocol() >= Self::OLDEST_PROTOCOL;
        let members =
            if is_list_comparable { u64::from(crc32c::crc32c(&self.members.encode_to_vec())) } else { 0 };
        Some(self.current_hash()?.contents ^ members ^ (u64::from(self.version()) << 32))
    }

    /// An unverified replay is not compared: two nodes with the same wrong release could outvote the right one.
    fn is_hash_due(&self, entry: &Entry, scheduled: bool) -> bool {
        let is_comparable = !self.monitor.is_replaying() && !self.has_given_up && !self.is_undecided();

        // The runtime's scheduled hashes only repeat the comparisons in the log, so they must be cheap.
        let scheduled = scheduled && !self.is_hash_slow();
        let is_due = scheduled || entry.id.index == self.compare_at;
        is_due && is_comparable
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
                    self.monitor.fail(reason.clone());
                }
                return Err(error);
            }
        };

        let before = self.last.take().map_or(Index(0), |last| last.index);
        let is_rebuild = self.follow_restore(before);
        if is_whole {
            if !is_rebuild || self.is_withdrawn() {
                self.adapter.report_gap(self.machine());
            }
            self.trust_snapshot(is_rebuild);
        } else {
            self.has_given_up = true;
        }

        if self.members.cluster != 0 {
            self.monitor.origin.set(None);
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
        !self.count.unproven.contains_key(&id)
    }

    fn member_list(&self) -> &MemberList {
        &self.members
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

impl From<ReplicaReply> for Bytes {
    fn from(reply: ReplicaReply) -> Self {
        match reply {
            ReplicaReply::Session(reply) => reply.into(),
            ReplicaReply::Held => Self::from_static(HELD),
            ReplicaReply::Withheld => Self::from_static(WITHHELD),
            ReplicaReply::Unsettled(UnsettledReply { reply, outcomes }) => {
                let outcomes = outcomes.encode_length_delimited_to_vec();
                [&[CONTROL, UNSETTLED][..], &outcomes, &Self::from(reply)].concat().into()
            }
            ReplicaReply::Members(Ok(receipt)) => {
                tagged(MEMBERS, &MembersReply { receipt: Some(receipt), ..MembersReply::default() })
            }
            ReplicaReply::Members(Err(error)) => {
                let (code, detail) = error.code();
                tagged(MEMBERS, &MembersReply { receipt: None, code, detail: detail.into() })
            }
        }
    }
}

impl TryFrom<Bytes> for ReplicaReply {
    type Error = StateError;

    fn try_from(bytes: Bytes) -> Result<Self, StateError> {
        let reply = match &bytes[..] {
            HELD => return Ok(Self::Held),
            WITHHELD => return Ok(Self::Withheld),
            [CONTROL, UNSETTLED, rest @ ..] => {
                let mut rest = bytes.slice_ref(rest);
                let outcomes = Unsettled::decode_length_delimited(&mut rest)?;
                return Ok(Self::Unsettled(UnsettledReply { reply: rest.try_into()?, outcomes }));
            }
            [MEMBERS, reply @ ..] => reply,
            _ => return Ok(Self::Session(bytes.try_into()?)),
        };

        let MembersReply { receipt, code, detail } = MembersReply::decode(reply)?;
        Ok(Self::Members(receipt.ok_or_else(|| MembershipError::from_code(code, detail))))
    }
}
