//! The replicated store: etcd's data model as a pure state machine, without I/O, clock or randomness.
//!
//! The store is a map of keys to values with a history. Its *revision* begins at 1 and goes up by one with each
//! command that changes anything; each key knows the revision in which it came into being, the one in which it was
//! last written, and how often it was since. Older revisions can be read until they are compacted away.
//!
//! A change is a [`Command`] in a log entry; [`Machine`] applies it and answers with a [`Reply`]. Reads go to
//! [`Machine::range`] and [`Machine::txn`] directly. Whoever takes requests from clients checks them first with
//! [`check_put`] and its like.
//!
//! ```
//! use quorate_coord::machine::{Command, Machine};
//! use quorate_coord::pb::etcdserverpb::{PutRequest, RangeRequest};
//!
//! let mut machine = Machine::new();
//! let put = PutRequest { key: "a".into(), value: "1".into(), ..PutRequest::default() };
//! let reply = machine.apply_command(Command::Put(put));
//! assert_eq!(reply.revision, 2);
//! let found = machine.range(&RangeRequest { key: "a".into(), ..RangeRequest::default() })?;
//! assert_eq!(found.kvs[0].value, "1");
//! assert_eq!((found.kvs[0].mod_revision, found.kvs[0].version), (2, 1));
//! # Ok::<(), quorate_coord::machine::KvError>(())
//! ```
//!
//! # Its parts
//!
//! Each part of the state is a module that knows nothing of the others: keys with their history (`store`), leases and the time
//! by which they end (`lease`), members (`members`), alarms (`alarm`), users and what they may do (`auth`). What a transaction can
//! change is brought together by `txn::Change`, which makes one revision of it. A new part (a queue, say) is a module with a
//! state message of its own in `proto/quorate/coord/v1/state.proto`, commands in `command.proto` that belong to the next
//! [`FORMAT`], and a place in `Change` if transactions are to reach it.

mod alarm;
mod auth;
mod check;
mod command;
mod cow;
mod error;
mod hash;
mod history;
mod lease;
mod members;
mod range;
mod read;
mod recent;
mod snapshot;
mod store;
mod ticker;
mod txn;

use bytes::Bytes;
use prost::Message as _;
use quorate_core::{Entry, Frozen, LogId, Membership, Source, StateError, StateMachine};

pub use auth::AuthError;
pub use check::{
    MAX_ANSWER_BYTES, MAX_REQUEST_BYTES, MAX_TXN_DEPTH, MAX_TXN_KEYS, MAX_TXN_OPS, RequestLimits,
    check_delete_range, check_put, check_range, check_txn, count_ranges, is_brief, is_read_only,
    is_serializable,
};
use check::{Weight, weigh};
pub use command::{Command, FORMAT, Reply, ReplyError, Response};
pub use error::KvError;
pub use lease::{LeaseInfo, MAX_TTL, MIN_TTL};
pub use members::{FIRST_VERSION, places};
pub use snapshot::{RestoreError, SNAPSHOT_FORMAT, SnapshotHead};
pub use ticker::Ticker;

use crate::pb::{
    command::{Author, ForcedRecovery, LeaseRenewed, MembersState, RaftMembers},
    etcdserverpb::{
        AlarmMember, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse, LeaseGrantResponse,
        LeaseRevokeResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
    },
    mvccpb::Event,
};
use alarm::Alarms;
use auth::Auth;
use hash::Hasher;
use lease::Leases;
use members::Members;
use range::Keys;
use read::header;
use store::Store;
use txn::{Change, Path};

/// What [`Machine::recent`] tells.
#[derive(Clone, PartialEq, Debug)]
pub struct Recent {
    /// In the order in which it was changed.
    pub events: Vec<Event>,
    /// That is all up to and with this revision.
    pub upto: i64,
}

/// The store, as one replica has it. A clone costs little: it shares what neither has changed since.
#[derive(Clone, PartialEq, Debug)]
pub struct Machine {
    store: Store,
    leases: Leases,
    members: Members,
    alarms: Alarms,
    auth: Auth,
    /// Oldest first.
    recoveries: Vec<ForcedRecovery>,
    release: Release,
}

impl Eq for Machine {}

/// The newest format of commands that this replica's release knows. It is no part of the state.
#[derive(Clone, Copy, Debug)]
struct Release(u32);

impl PartialEq for Release {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Default for Machine {
    fn default() -> Self {
        Self::new()
    }
}

impl Machine {
    /// An empty store, at revision 1.
    #[must_use]
    pub fn new() -> Self {
        Self::of_release(FORMAT)
    }

    /// The same, as a release whose newest format of commands is `format`: to see how replicas of several releases get along.
    #[must_use]
    pub fn of_release(format: u32) -> Self {
        Self {
            store: Store::new(),
            leases: Leases::new(),
            members: Members::new(),
            alarms: Alarms::new(),
            auth: Auth::new(),
            recoveries: Vec::new(),
            release: Release(format),
        }
    }

    /// The newest revision.
    #[must_use]
    pub const fn revision(&self) -> i64 {
        self.store.revision()
    }

    /// The revision of the last compaction, which is the oldest that can be read; -1 before the first.
    #[must_use]
    pub const fn compacted(&self) -> i64 {
        self.store.compacted()
    }

    /// Raises the revision by `amount`, compacts all history before it, and returns the new revision. Keys
    /// keep their own revisions. This is for restoring a backup: every replica must start from the result.
    ///
    /// Returns `None` and changes nothing if `amount` is 0 or the revision would exceed 2^62. The limit
    /// leaves room for later writes.
    #[must_use]
    pub fn bump_revision(&mut self, amount: u64) -> Option<i64> {
        let revision = self.revision().checked_add_unsigned(amount)?;
        if amount == 0 || revision > 1 << 62 {
            return None;
        }
        self.store.skip_to(revision);
        Some(revision)
    }

    /// About how many bytes of memory keys and history take. After a compaction it goes down as the machine is [tidied](StateMachine::tidy).
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.store.bytes()
    }

    /// Each time that a node went on alone without a quorum, oldest first.
    #[must_use]
    pub fn recoveries(&self) -> &[ForcedRecovery] {
        &self.recoveries
    }

    /// The cluster's version: the newest format of commands that all of its members know. It begins at [`FIRST_VERSION`] and
    /// never goes down. A command of a newer format is refused, on all replicas alike.
    #[must_use]
    pub const fn version(&self) -> u32 {
        self.members.version()
    }

    /// Would a command of this format be carried out? Ask before it is proposed: else all replicas refuse it.
    ///
    /// # Errors
    /// If there are members that don't know it.
    pub const fn admits(&self, format: u32) -> Result<(), KvError> {
        if format <= self.version() { Ok(()) } else { Err(KvError::NotCapable) }
    }

    /// What is known of the members.
    #[must_use]
    pub const fn members(&self) -> &MembersState {
        self.members.to_state()
    }

    /// The alarms that are raised.
    #[must_use]
    pub fn alarms(&self) -> &[AlarmMember] {
        self.alarms.raised()
    }

    /// Those of this kind, or all if that is `NONE`, as an answer.
    #[must_use]
    pub fn alarms_of(&self, alarm: AlarmType) -> AlarmResponse {
        AlarmResponse { header: Some(header(self.revision())), alarms: self.alarms.of(alarm) }
    }

    /// Answers a read.
    ///
    /// # Errors
    /// If its revision has been compacted away or does not exist yet.
    pub fn range(&self, range: &RangeRequest) -> Result<RangeResponse, KvError> {
        read::check(&self.store, range, false)?;
        Ok(read::range(&self.store, range, self.revision()))
    }

    /// Answers a transaction that only reads ([`is_read_only`]); what it would write is left out.
    ///
    /// # Errors
    /// If one of its reads is of a revision that has been compacted away or does not exist yet; or if they return more than `most` bytes
    /// together, the longest of them left out.
    pub fn txn(&self, txn: &TxnRequest, most: usize) -> Result<TxnResponse, KvError> {
        let path = Path::find(&self.store, &self.leases, txn)?;
        let response = txn::read_only(&self.store, txn, &path, most, &mut txn::Told::default())?;
        Ok(TxnResponse { header: Some(header(self.revision())), ..response })
    }

    /// Would it take too long to look through the ranges of this transaction? Whoever takes one from a client asks that first, with
    /// [`MAX_TXN_KEYS`] or so: every replica carries it out, and does nothing else meanwhile.
    ///
    /// # Errors
    /// [`KvError::TooManyOps`] if they have more than about `most` keys together, the longest of them left out.
    pub fn check_ranges(&self, txn: &TxnRequest, most: usize) -> Result<(), KvError> {
        let Weight { all, heaviest } = weigh(txn, &|key, end| self.store.span(&Keys::of(key, end)));
        if all - heaviest <= most { Ok(()) } else { Err(KvError::TooManyOps) }
    }

    /// Would the reads of this transaction return more than `most` bytes together, but for the longest of them? Whoever takes one from a
    /// client asks that first, with [`MAX_ANSWER_BYTES`] or less: afterwards it is done, though there is no answer.
    ///
    /// # Errors
    /// [`KvError::AnswerTooLarge`] if so.
    pub fn check_answer(&self, txn: &TxnRequest, most: usize) -> Result<(), KvError> {
        match Path::find(&self.store, &self.leases, txn) {
            Ok(path) => path.check_answer(&self.store, txn, most),
            // That it can't be done at all is said by whoever is to do it.
            Err(_) => Ok(()),
        }
    }

    /// What was changed from revision `from` on, in the order in which it was, with what each key was before: for whoever keeps up.
    /// Of about `most` changes and more it tells the first ones, in whole revisions. `None` if `from` is before
    /// [`Machine::recent_from`]: then only [`Machine::history`] knows, or nobody any more. A compaction takes nothing from whoever
    /// is but a little behind.
    #[must_use]
    pub fn recent(&self, from: i64, most: usize) -> Option<Recent> {
        let mut recent = Recent { events: Vec::new(), upto: from.saturating_sub(1) };
        for event in self.store.recent(from)? {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if recent.events.len() >= most && revision > recent.upto {
                return Some(recent);
            }
            recent.upto = revision;
            recent.events.push(event);
        }
        recent.upto = self.revision();
        Some(recent)
    }

    /// The first revision that [`Machine::recent`] can begin with. Replicas may differ in it.
    #[must_use]
    pub const fn recent_from(&self) -> i64 {
        self.store.recent_from()
    }

    /// What was changed of these keys (as in a [`RangeRequest`]) from revision `from` on, in the order in which it was. It looks
    /// at each key there is between them, so do that with a clone, which costs little.
    ///
    /// # Errors
    /// If `from` is before the last compaction.
    pub fn history(
        &self,
        key: &Bytes,
        range_end: &Bytes,
        from: i64,
    ) -> Result<impl Iterator<Item = Event> + use<'_>, KvError> {
        if from < self.compacted() {
            return Err(KvError::Compacted);
        }
        Ok(self.store.history(&Keys::of(key, range_end), from))
    }

    /// The cluster's time in milliseconds: what [`Tick`](crate::pb::command::Tick)s have counted.
    #[must_use]
    pub const fn now(&self) -> u64 {
        self.leases.now()
    }

    /// Must time go on? Only leases need it.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        !self.leases.is_empty()
    }

    /// What there is to say of a lease.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<LeaseInfo> {
        self.leases.info(id)
    }

    /// How many leases there are.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// The ids of all leases.
    #[must_use]
    pub fn leases(&self) -> Vec<i64> {
        self.leases.ids()
    }

    /// Applies one command, as [`Machine::apply_as`] does, of what the cluster does by itself.
    pub fn apply_command(&mut self, command: Command) -> Reply {
        self.apply_as(None, command)
    }

    /// Applies one command, if whoever asks for it may. The same commands in the same order give the same state, digest and
    /// replies, whatever the commands are.
    pub fn apply_as(&mut self, author: Option<&Author>, command: Command) -> Reply {
        self.apply_for(author, command, true)
    }

    /// `heard`: somebody waits for the reply. The state becomes the same if not.
    fn apply_for(&mut self, author: Option<&Author>, command: Command, heard: bool) -> Reply {
        let may = if self.auth_enabled() { self.may(author, &command) } else { Ok(()) };
        let result = may.and_then(|()| self.carry_out(command, heard));
        Reply { revision: self.revision(), result }
    }

    fn apply_entry(&mut self, entry: &Entry, heard: bool) -> Reply {
        let command = Command::decode_upto(entry.payload.clone(), self.version());
        match command.and_then(|(command, author)| Ok((command.in_term(entry.id.term)?, author))) {
            Ok((command, author)) => self.apply_for(author.as_ref(), command, heard),
            Err(error) => Reply { revision: self.revision(), result: Err(error) },
        }
    }

    /// A hash of everything there is: equal on replicas that have applied the same commands.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut hasher = self.begin_digest();
        self.store.hash(i64::MAX, &mut hasher);
        for recovery in &self.recoveries {
            hasher.bytes(&recovery.encode_to_vec());
        }
        self.parts().iter().for_each(|part| hasher.bytes(part));
        hasher.finish()
    }

    fn begin_digest(&self) -> Hasher {
        let mut hasher = Hasher::new();
        hasher.number(self.revision());
        hasher.number(self.compacted());
        hasher
    }

    /// A hash of all keys with their history since the last compaction up to `revision`, and the revision that was
    /// meant: 0 is the newest. Comparable between replicas whose last compaction was the same. It is not the hash that
    /// etcd would give.
    ///
    /// # Errors
    /// If that revision has been compacted away or does not exist yet.
    pub fn hash_kv(&self, revision: i64) -> Result<(u32, i64), KvError> {
        let revision = if revision > 0 { revision } else { self.revision() };
        self.store.readable(revision)?;
        let mut hasher = Hasher::new();
        self.store.hash(revision, &mut hasher);
        Ok((hasher.finish_32(), revision))
    }

    fn carry_out(&mut self, command: Command, heard: bool) -> Result<Response, KvError> {
        self.alarms.admit(&command)?;
        match command {
            Command::Put(put) => {
                txn::check_put(&self.store, &self.leases, &put, false)?;
                let mut change = self.change(heard);
                let response = change.put(&put);
                change.commit();
                Ok(Response::Put(response))
            }
            Command::DeleteRange(delete) => {
                let mut change = self.change(heard);
                let response = change.delete_range(&delete);
                change.commit();
                Ok(Response::DeleteRange(response))
            }
            Command::Txn(txn) => {
                let path = Path::find(&self.store, &self.leases, &txn)?;
                let mut change = self.change(heard);
                let response = change.txn(&txn, &path);
                let too_long = change.is_too_long();
                let revision = change.commit();
                if too_long {
                    return Ok(Response::TooLong);
                }
                Ok(Response::Txn(TxnResponse { header: Some(header(revision)), ..response }))
            }
            Command::Compact(CompactionRequest { revision, physical }) => {
                self.store.compact(revision)?;
                if physical {
                    self.store.sweep_all();
                }
                Ok(Response::Compact(CompactionResponse { header: Some(header(self.revision())) }))
            }
            Command::Recovered(recovery) => {
                self.recoveries.push(recovery);
                Ok(Response::Recovered)
            }
            // Nothing may be written on corrupt replicas, so no lease ends: time stands still.
            Command::Tick(_) if self.alarms.is_raised(AlarmType::Corrupt) => Ok(Response::Ticked),
            Command::Tick(tick) => {
                for id in self.leases.tick(tick) {
                    self.end_lease(id);
                }
                Ok(Response::Ticked)
            }
            Command::LeaseGrant(grant) => {
                let ttl = self.leases.grant(grant.id, grant.ttl)?;
                let header = Some(header(self.revision()));
                Ok(Response::LeaseGrant(LeaseGrantResponse {
                    header,
                    id: grant.id,
                    ttl,
                    error: String::new(),
                }))
            }
            Command::LeaseRevoke(revoke) => {
                if !self.end_lease(revoke.id) {
                    return Err(KvError::LeaseNotFound);
                }
                Ok(Response::LeaseRevoke(LeaseRevokeResponse { header: Some(header(self.revision())) }))
            }
            Command::LeaseRenew(renewal) => {
                let ttls = renewal.ids.into_iter().map(|id| self.leases.renew(id)).collect();
                Ok(Response::LeaseRenew(LeaseRenewed { ttls }))
            }
            Command::Alarm(alarm) => {
                // Who compacts and then ends NOSPACE must not have it back for what is about to go.
                self.store.sweep_all();
                self.alarms.change(&alarm, self.revision()).map(Response::Alarm)
            }
            Command::Members(change) => self.members.change(&change).map(Response::Members),
            Command::Auth(change) => self.auth.change(&change).map(Response::Auth),
        }
    }

    /// A release that was put in the place of a newer one may find that the cluster has gone on.
    fn check_release(&self) -> Result<(), StateError> {
        let (version, Release(known)) = (self.version(), self.release);
        if version <= known {
            return Ok(());
        }
        Err(format!(
            "the cluster is at version {version}, and this release knows versions up to {known}: run one that is as new as the \
             others"
        )
        .into())
    }

    const fn change(&mut self, heard: bool) -> Change<'_> {
        Change::new(&mut self.store, &mut self.leases, heard)
    }

    /// Its keys go in one revision.
    fn end_lease(&mut self, id: i64) -> bool {
        let mut change = self.change(false);
        let there = change.end_lease(id);
        change.commit();
        there
    }
}

impl StateMachine for Machine {
    type Command = Bytes;
    type Reply = Reply;

    fn apply(&mut self, entry: &Entry) -> Reply {
        self.apply_entry(entry, true)
    }

    /// Without what it would read.
    fn apply_unheard(&mut self, entry: &Entry) {
        self.apply_entry(entry, false);
    }

    /// What changes a key or a few is done in some µs, and a deletion of a million isn't; nor a change of what a snapshot under way holds. Where
    /// there are users it may take long to find out who may do it.
    fn is_brief(&self, entry: &Entry) -> bool {
        if self.auth_enabled() {
            return false;
        }
        // Nearly always it is so, and then it needn't be read twice.
        if !self.store.is_held() && Command::looks_like_put(&entry.payload) {
            return true;
        }
        let free = |key: &Bytes| !self.store.is_shared(key);
        Command::decode(entry.payload.clone()).is_ok_and(|it| it.is_brief(free))
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.members.follow(&RaftMembers::of(id.index, membership));
    }

    /// Its state is in memory. But it must not go on where it can't follow.
    fn flush(&mut self) -> Result<(), StateError> {
        self.check_release()
    }

    fn is_tidy(&self) -> bool {
        self.store.is_swept()
    }

    /// Frees some of what a compaction has forgotten.
    fn tidy(&mut self) {
        self.store.sweep();
    }

    /// All but what values are, which leases there are, and who may do what: it is asked for while clients wait. None until it is tidy.
    fn state_hash(&self) -> Option<u64> {
        let mut hasher = self.begin_digest();
        hasher.bytes(&self.store.sum()?.to_le_bytes());
        hasher.bytes(&self.now().to_le_bytes());
        hasher.bytes(&self.members.to_state().encode_to_vec());
        hasher.bytes(&self.alarms.to_state().encode_to_vec());
        Some(hasher.finish())
    }

    /// Costs about as much as there are keys in hundreds, and no value is copied, then or later: with 1,000,000 keys of 20 bytes
    /// and values of 100 it took about 0.6 ms, and 1 to 4 ms (once 45) when many keys had changed since the last time. While
    /// it is held, the first change among each hundred or so neighbouring keys copies the handles of those and of their
    /// history: changes of keys that lie far apart then took 50 to 110 µs instead of 12. (AMD EPYC, 2 shared cores;
    /// `cargo run --release -p quorate-coord --example million_keys`)
    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(self.clone()))
    }

    /// As [`Machine::read_snapshot`], whose error it gives; the machine is as it was then.
    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        *self = Self { release: self.release, ..Self::read_snapshot(state)? };
        self.check_release()
    }
}
