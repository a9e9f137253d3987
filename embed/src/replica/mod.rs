//! [`Replica`]: the application's state machine, with client sessions, the member list and the application's version.
//!
//! A member update or its reply is [`MEMBERS`] followed by a protobuf message. Apart from those and the
//! [`control`] entries, everything belongs to the sessions.

mod checkpoint;
mod confirming;
mod control;
mod deciding;
mod erased;
mod offline;
mod release;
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
use tokio::time::Instant;
use tracing::error;

use crate::{
    confirm::{Count, Failure, Standing, Step},
    env::RecordedHash,
    error::{Error, Stopped},
    format::{
        envelope::Envelope,
        markers::{CONTROL, MEMBERS},
        names::Names,
    },
    members::{Change, Kind, MemberList, MembershipError, RaftMembers, Receipt, Registry, Update},
    problem::catch,
    state::{Adapter as _, Kind as StateKind, Monitor, Replicate, disk::Settings},
};
use control::Recorded;
use erased::AnyAdapter;
use switching::Releases;

pub(crate) use confirming::Checks;
pub(crate) use control::{Control, Due, EndHold, InitialPiece, Keep, SpaceReport};
pub(crate) use erased::{AnyReplica, DowncastReplica};
pub(crate) use offline::Runner;
pub(crate) use release::{MAX_APP_VERSION, PROTOCOL, Release};
pub(crate) use switching::Announcement;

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
    /// `None` before the gate: the entry from which states are confirmed in the log (decision 51).
    count: Option<Count>,
    releases: Releases,

    // The remaining fields are not replicated.
    adapter: Box<dyn AnyAdapter<M>>,
    names: Names,
    monitor: Arc<Monitor>,
    checks: Checks,
    /// What the replay must reproduce, according to the node file.
    expected: Option<RecordedHash>,
    /// The last command or membership, or `None` if none has followed the snapshot.
    last: Option<LogId>,
    /// The last entry that asked for a comparison.
    compare_at: Index,
    error: Option<String>,
    /// Whether a client's command has been applied.
    has_writes: bool,
    /// The cluster of the member list in the last restored snapshot.
    restored_from: Option<u64>,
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
}

/// The encodings of the replies that ask for a retry.
const HELD: &[u8] = &[CONTROL, 1];
const WITHHELD: &[u8] = &[CONTROL, 2];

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
            count: None,
            releases: Releases::default(),
            adapter: erased::adapter_of::<S>(),
            names: S::PrivateAdapter::names(),
            monitor,
            checks: Checks::DEFAULT,
            expected: None,
            last: None,
            compare_at: Index(0),
            error: None,
            has_writes: false,
            restored_from: None,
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
        replica.publish(Index(1));
        Ok(replica)
    }

    /// Sets the node's checks, and the hash that its previous run has recorded for the replay.
    pub(crate) fn with_checks(mut self, checks: Checks, hash: Option<RecordedHash>) -> Self {
        self.checks = checks;
        let is_withdrawn = checks.enforces && self.monitor.standing().departure.is_some();
        self.monitor.is_withdrawn.set(is_withdrawn);

        // The replay passes only the entries after the checkpoint.
        self.expected = hash.filter(|hash| hash.index > self.applied().index.0);
        self.monitor.set_replaying(self.expected.is_some());

        self.publish(Index(1));
        self
    }

    /// Returns the application's state machine.
    #[must_use]
    pub const fn machine(&self) -> &M {
        self.sessions.machine()
    }

    /// Hashes the application's state, and passes the hash to the monitor for the node file.
    fn record_hash(&self) -> Option<u64> {
        let began = Instant::now();
        let hash = self.whole_hash();
        let mut hashed = self.monitor.hashed();
        hashed.took = began.elapsed();

        // A hand-written state machine has no versions, so it may change its hash between releases.
        if let Some(last) = self.last
            && let Some(hash) = hash
            && self.is_typed()
        {
            hashed.recorded_hash = Some(RecordedHash { index: last.index.0, term: last.term.0, hash });
        }
        hash
    }

    /// Returns the application's hash. One that panics counts as none.
    fn whole_hash(&self) -> Option<u64> {
        catch(|| self.machine().state_hash()).ok().flatten()
    }

    /// Returns whether equal states can have different hashes, in which case a difference proves nothing.
    fn has_arbitrary_hash(&self) -> bool {
        catch(|| self.adapter.has_arbitrary_hash(self.machine())).unwrap_or(false)
    }

    /// Returns `false` for a hand-written state machine.
    fn is_typed(&self) -> bool {
        self.adapter.kind().is_typed()
    }

    fn release(&self) -> Release {
        Release { protocol: PROTOCOL, app: self.adapter.version() }
    }

    /// Returns whether a member has started, and none runs the first release of this crate.
    fn all_run_this_protocol(&self) -> bool {
        Release::of_started(&self.members).is_some_and(|common| !common.is_first())
    }

    /// Passes on what follows from the member list and the version, as of `index`.
    fn publish(&mut self, index: Index) {
        // A withdrawn state is going to be replaced or chosen, whatever the verdicts are.
        if self.is_withdrawn() {
            self.undecided.clear();
        }

        let version = self.version();
        let is_out_of_space = self.count.as_ref().is_some_and(|count| count.full_voters().next().is_some());

        // A rebuild applies old entries again, which the node must not see.
        if self.rebuilds_until.is_none() {
            self.monitor.is_out_of_space.set(is_out_of_space);
            self.monitor.publish(index, version, self.all_run_this_protocol());
            self.monitor.failures.are_allowed.set(self.count.is_some());
            self.monitor.failures.stop_at_panic.set(self.checks.stops_at_panic);
            self.release_decided();
            self.publish_count();
        }

        let settings = Settings { version, is_past_gate: self.count.is_some(), is_out_of_space };
        self.adapter.configure(self.sessions.machine_mut(), self.monitor.formats(), settings);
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

        if let Some(expected) = self.expected
            && expected.index <= id.index.0
        {
            self.expected = None;
            self.verify_replay(id, expected);
        }
    }

    /// Ends the replay, which has reached or passed the recorded hash with the entry `id`. Stops the node instead if
    /// the state differs from the recorded one (decision 41).
    fn verify_replay(&self, id: LogId, expected: RecordedHash) {
        // It is another entry if a snapshot has skipped that one, or the store is an older copy that never had it.
        let is_recorded_entry = expected.index == id.index.0 && expected.term == id.term.0;
        let has_changed = is_recorded_entry
            && self.monitor.is_replaying()
            && self.apply_error().is_none()
            && self.whole_hash().is_some_and(|own| own != expected.hash)
            && !self.has_arbitrary_hash();

        if has_changed {
            let changed = Stopped::StateChanged { index: Some(id.index), part: None };

            // The hash may be that of a corrupt state. The comparison with the other members then decides.
            let asks_peers = self.checks.adopts && self.members.members.len() > 1;
            if self.checks.enforces && !asks_peers {
                self.monitor.fail(changed);
                return;
            }
            error!("{changed}");
        }

        self.monitor.set_replaying(false);
    }

    /// Returns whether a session entry may hold a client's command, unlike a registration or a tick.
    fn is_write(&self, entry: &Entry) -> bool {
        match sessions::Command::try_from(entry.payload.clone()) {
            Ok(sessions::Command::Apply { command, .. }) => {
                !self.is_typed() || !matches!(Envelope::open(&command), (Some(_), []))
            }
            Ok(_) => false,
            Err(_) => true,
        }
    }

    fn update(&mut self, entry: &Entry, update: &[u8]) -> Result<Receipt, MembershipError> {
        let mut update =
            Update::decode(update).map_err(|error| MembershipError::Invalid(error.to_string()))?;

        // A deposed leader must not reject what its successor has done (decision 19).
        let is_from_deposed_leader = update.term != 0 && update.term != entry.id.term.0;
        if is_from_deposed_leader {
            return Err(MembershipError::Invalid(format!("the leader of term {} was deposed", update.term)));
        }

        // With `Add`, Raft would promote the node as soon as it has the log, whatever it has computed from that.
        if let Some(Change::Request(request)) = &mut update.change
            && request.kind() == Kind::Add
            && self.count.is_some()
        {
            request.set_kind(Kind::Join);
        }

        let former_cluster = self.members.cluster;
        let receipt = self.members.apply(&update)?;

        // The state was restored or recovered into a new cluster, whose members have confirmed nothing yet.
        if let Some(Change::Initialize(members)) = &update.change
            && self.members.cluster != former_cluster
            && self.count.is_some()
        {
            self.releases.retain(|_| false);
            self.publish_variants();
            self.begin_confirming(entry.id.index, members);
        }
        Ok(receipt)
    }

    /// Applies any command. A `runner` takes the place of the state machine's own way to run steps.
    pub(crate) fn apply_with(&mut self, entry: &Entry, runner: Option<&mut dyn Runner<M>>) -> ReplicaReply {
        let reply = if let Some(update) = entry.payload.strip_prefix(&[MEMBERS]) {
            let result = self.update(entry, update);
            self.publish_variants();
            self.publish(entry.id.index);
            ReplicaReply::Members(result)
        } else if self.is_held(entry) {
            ReplicaReply::Held
        } else if let Some((envelope, message)) = self.control_in(entry) {
            self.apply_control(entry, envelope, &message, runner);
            self.publish(entry.id.index);
            ReplicaReply::Session(sessions::Reply::Applied(Bytes::new()))
        } else {
            self.apply_session(entry, runner)
        };

        self.applied_entry(entry.id);
        reply
    }

    /// Applies an entry that belongs to the sessions.
    fn apply_session(&mut self, entry: &Entry, runner: Option<&mut dyn Runner<M>>) -> ReplicaReply {
        self.has_writes = self.has_writes || self.is_write(entry);
        if self.has_given_up {
            return ReplicaReply::Withheld;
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
        }
        self.collect_failures(entry.id.index);
        self.give_up_after_error(entry.id.index);

        // A registration shows nothing of the state.
        let may_reply = self.may_reply() || is_registration;
        if may_reply { ReplicaReply::Session(reply) } else { ReplicaReply::Withheld }
    }

    /// Returns whether a hold keeps this entry from being applied.
    fn is_held(&self, entry: &Entry) -> bool {
        let is_command = || matches!(entry.payload.clone().try_into(), Ok(sessions::Command::Apply { .. }));
        self.current_hold().is_some() && is_command()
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
        self.publish_variants();
        self.publish(id.index);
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
        if self.has_given_up {
            return None;
        }

        let state = if self.count.is_some() { self.current_hash()?.contents } else { self.record_hash()? };
        let members = u64::from(crc32c::crc32c(&self.members.encode_to_vec()));
        if self.all_run_this_protocol() {
            Some(state ^ members ^ (u64::from(self.version()) << 32))
        } else {
            // The hash of the first release, which includes the cached replies.
            Some(self.sessions.state_hash()? ^ members)
        }
    }

    /// An unverified replay is not compared: two nodes with the same wrong release could outvote the right one.
    fn is_hash_due(&self, entry: &Entry, scheduled: bool) -> bool {
        let is_comparable = !self.monitor.is_replaying() && !self.has_given_up && !self.is_undecided();
        let scheduled = scheduled && !self.skips_scheduled_hashes();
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

        self.restored_from = Some(self.members.cluster);
        if self.members.cluster != 0 {
            self.monitor.origin.set(None);
        }

        self.publish(before.plus(1));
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
    const VERSION: u32 = PROTOCOL;

    fn supported_version(&self) -> u32 {
        self.release().pack()
    }

    fn check_joiner(&self, version: u32) -> Result<(), String> {
        let joiner = Release::unpack(version);
        if joiner.app < self.version() {
            return Err(Stopped::Outdated { cluster: self.version(), release: joiner.app }.to_string());
        }

        let excludes_first = self.recorded.is_some() || self.all_run_this_protocol();
        let is_excluded = joiner.is_first() && excludes_first;
        if is_excluded || joiner.protocol < self.required_protocol() {
            return Err(
                "the cluster's data needs a newer release of quorate than this node's; upgrade it".into()
            );
        }
        Ok(())
    }

    fn has_accepted_writes(&self, cluster: u64) -> bool {
        self.has_writes || self.restored_from == Some(cluster)
    }

    fn can_replace_learner(&self) -> bool {
        // A member that has published no version may run the first release, unless that cannot read the log.
        let is_settled = self.recorded.is_some() || !Release::unpack(self.members.version()).is_first();
        is_settled && self.all_run_this_protocol()
    }

    fn has_standbys(&self) -> bool {
        self.count.is_some()
    }

    fn may_vote(&self, id: u64) -> bool {
        self.count.as_ref().is_none_or(|count| !count.unproven.contains_key(&id))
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
            ReplicaReply::Session(_) | ReplicaReply::Held | ReplicaReply::Withheld => {
                Err(MembershipError::Invalid(format!("unexpected reply {reply:?}")))
            }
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
            [MEMBERS, reply @ ..] => reply,
            _ => return Ok(Self::Session(bytes.try_into()?)),
        };

        let MembersReply { receipt, code, detail } = MembersReply::decode(reply)?;
        Ok(Self::Members(receipt.ok_or_else(|| MembershipError::from_code(code, detail))))
    }
}
