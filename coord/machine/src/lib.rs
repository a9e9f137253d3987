//! The replicated store: etcd's data model as a pure state machine, without I/O, clock or randomness.
//!
//! The store is a multi-version map from keys to values. Its *revision* starts at 1 and increases by one with
//! each command that changes a key. After a restore, it jumps ahead. Each key records the revision that created it, the revision that last
//! modified it, and the number of writes since its creation. Old revisions can be read until they are
//! compacted.
//!
//! A write is a [`Command`] in a log entry, which [`Machine`] applies to produce a [`Reply`]. Reads call
//! [`Machine::range`] and [`Machine::txn`] directly. A server first validates client requests with
//! [`check_put`] and the related functions.
//!
//! ```
//! use quorate_coord_machine::{Command, Machine};
//! use quorate_coord_api::pb::etcdserverpb::{PutRequest, RangeRequest};
//!
//! let mut machine = Machine::new();
//! let put = PutRequest { key: "a".into(), value: "1".into(), ..PutRequest::default() };
//! let reply = machine.apply_command(Command::Put(put));
//! assert_eq!(reply.revision, 2);
//! let found = machine.range(&RangeRequest { key: "a".into(), ..RangeRequest::default() })?;
//! assert_eq!(found.kvs[0].value, "1");
//! assert_eq!((found.kvs[0].mod_revision, found.kvs[0].version), (2, 1));
//! # Ok::<(), quorate_coord_machine::KvError>(())
//! ```
//!
//! # Structure
//!
//! Each part of the state is an independent module: keys and their history (`store`), leases and their clock
//! (`lease`), members (`members`), alarms (`alarm`), users and permissions (`auth`), task queues (`queue`) and
//! event streams (`stream`). `txn::Change` commits changes to keys and leases as one revision, and `messaging`
//! extends it to queues and streams. New commands need the next [`NEWEST_VERSION`].

mod alarm;
mod auth;
mod check;
mod command;
mod error;
mod full_disk;
mod hash;
mod import;
mod lease;
mod legacy;
mod members;
mod messaging;
mod queue;
mod range;
mod read;
mod recent;
mod snapshot;
mod store;
mod stream;
mod ticker;
mod timeline;
mod tree;
mod txn;

use bytes::Bytes;
use members::Members;
use prost::Message as _;
use quorate_coord_api::pb::{
    command::{Author, ForcedRecovery, LeaseRenewed, MembersState},
    etcdserverpb::{
        AlarmMember, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse, LeaseGrantResponse,
        LeaseRevokeResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
    },
    mvccpb::Event,
};
use quorate_core::{Entry, Frozen, LogId, Membership, Source, StateError, StateMachine};

use alarm::Alarms;
use auth::Auth;
pub use auth::AuthError;
pub use check::{
    MAX_ANSWER_BYTES, MAX_REQUEST_BYTES, MAX_TXN_DEPTH, MAX_TXN_KEYS, MAX_TXN_OPS, RequestLimits,
    check_delete_range, check_put, check_range, check_txn, count_ranges, is_brief, is_read_only,
    is_serializable,
};
use check::{Weight, weigh};
pub use command::{Command, Reply, ReplyError, Response};
pub use error::KvError;
use hash::Hasher;
#[doc(hidden)]
pub use import::Import;
use lease::Leases;
pub use lease::{LeaseInfo, MAX_TTL, MIN_TTL};
use legacy::Rules;
pub use members::{NEWEST_VERSION, OLDEST_VERSION};
#[doc(hidden)]
pub use messaging::DryRun;
use messaging::{Messaging, Moment};
use range::Keys;
use read::header;
pub use snapshot::{RestoreError, SNAPSHOT_FORMAT, SnapshotHead};
use store::Store;
#[doc(hidden)]
pub use stream::EntryCursor;
pub use ticker::Ticker;
use tree::Garbage;
use txn::{Change, Path};

/// A tick stops ending leases once it has removed this many leases and keys in total. Replicas must agree on
/// it, so changing it needs a new cluster version.
const EXPIRY_STEP: usize = 1_000;

/// A batch of events returned by [`Machine::recent`].
#[derive(Clone, PartialEq, Debug)]
pub struct Recent {
    /// The events, in the order they occurred.
    pub events: Vec<Event>,
    /// The batch is complete up to and including this revision.
    pub upto: i64,
}

/// One replica of the key-value store. Cloning is cheap because the state is copy-on-write.
#[derive(Clone, PartialEq, Debug)]
pub struct Machine {
    store: Store,
    leases: Leases,
    members: Members,
    alarms: Alarms,
    auth: Auth,
    messaging: Messaging,
    /// Oldest first.
    recoveries: Vec<ForcedRecovery>,
    /// The time of the leases' clock at which a paused timeline resumes.
    resumes_at: u64,
    local: Local,
    garbage: Garbage,
}

impl Eq for Machine {}

/// What is not part of the replicated state.
#[derive(Clone, Copy, Debug)]
struct Local {
    /// The newest command format that this replica's release supports.
    release: u32,
}

impl PartialEq for Local {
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
    /// Creates an empty store at revision 1.
    #[must_use]
    pub fn new() -> Self {
        Self::of_release(NEWEST_VERSION)
    }

    /// Creates an empty store that acts as a release whose newest command format is `format`, for testing
    /// mixed-version clusters.
    #[must_use]
    pub fn of_release(format: u32) -> Self {
        Self {
            store: Store::new(),
            leases: Leases::new(),
            members: Members::new(),
            alarms: Alarms::new(),
            auth: Auth::new(),
            messaging: Messaging::default(),
            recoveries: Vec::new(),
            resumes_at: 0,
            local: Local { release: format },
            garbage: Garbage::default(),
        }
    }

    /// Returns the current revision.
    #[must_use]
    pub const fn revision(&self) -> i64 {
        self.store.revision()
    }

    /// Returns the revision of the last compaction, which is the oldest readable one, or -1 if there was
    /// none.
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

    /// Returns the approximate memory used by keys and history, in bytes. After a compaction it decreases as
    /// [`StateMachine::tidy`] frees the old versions.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.store.bytes()
    }

    /// Returns the forced recoveries, in which one node continued without a quorum, oldest first.
    #[must_use]
    pub fn recoveries(&self) -> &[ForcedRecovery] {
        &self.recoveries
    }

    /// Returns the cluster version: the newest command format that all members support. It is at least
    /// [`OLDEST_VERSION`] once this release has written an entry, and never decreases. Every replica rejects commands in a newer format.
    #[must_use]
    pub const fn version(&self) -> u32 {
        self.members.version()
    }

    /// Returns the member list.
    #[must_use]
    pub const fn members(&self) -> &MembersState {
        self.members.to_state()
    }

    /// Returns the active alarms.
    #[must_use]
    pub fn alarms(&self) -> &[AlarmMember] {
        self.alarms.raised()
    }

    /// Returns a response with the active alarms of this type, or all of them for `NONE`. A voter with a full disk has
    /// NOSPACE for as long as that lasts, so that etcd's tools show why writes fail.
    #[must_use]
    pub fn alarms_of(&self, alarm: AlarmType) -> AlarmResponse {
        let mut alarms = self.alarms.of(alarm);
        if matches!(alarm, AlarmType::None | AlarmType::Nospace) {
            let full = self.members.list().full_voters();
            let full = full.map(|member_id| AlarmMember { member_id, alarm: AlarmType::Nospace.into() });
            alarms.extend(full.filter(|full| !self.alarms.raised().contains(full)));
        }
        AlarmResponse { header: Some(header(self.revision())), alarms }
    }

    /// Executes a range request.
    ///
    /// # Errors
    /// If the requested revision has been compacted or does not exist yet.
    pub fn range(&self, range: &RangeRequest) -> Result<RangeResponse, KvError> {
        read::check(&self.store, range, false)?;
        Ok(read::range(&self.store, range, self.revision()))
    }

    /// Returns roughly how many keys [`Machine::range`] visits, in logarithmic time.
    #[doc(hidden)]
    pub fn range_cost(&self, range: &RangeRequest) -> usize {
        read::cost(&self.store, range)
    }

    /// Returns the number of keys in the ranges of a transaction, in logarithmic time.
    #[doc(hidden)]
    pub fn txn_cost(&self, txn: &TxnRequest) -> usize {
        self.weigh(txn).all
    }

    fn weigh(&self, txn: &TxnRequest) -> Weight {
        weigh(txn, &|key, end| self.store.span(&Keys::of(key, end)))
    }

    /// Executes a read-only transaction ([`is_read_only`]). Any writes in it are skipped.
    ///
    /// # Errors
    /// If a read's revision has been compacted or does not exist yet, or if the reads return more than `most`
    /// bytes in total, not counting the largest.
    pub fn txn(&self, txn: &TxnRequest, most: usize) -> Result<TxnResponse, KvError> {
        let path = Path::find(&self.store, &self.leases, txn)?;
        let response = txn::read_only(&self.store, txn, &path, most, &mut txn::ResponseBudget::default())?;
        Ok(TxnResponse { header: Some(header(self.revision())), ..response })
    }

    /// Checks that a transaction's ranges are small enough to scan. A server calls this before proposing,
    /// typically with [`MAX_TXN_KEYS`], because the scan blocks every replica.
    ///
    /// # Errors
    /// [`KvError::TooManyOps`] if the ranges hold more than about `most` keys in total, not counting the
    /// largest range.
    pub fn check_ranges(&self, txn: &TxnRequest, most: usize) -> Result<(), KvError> {
        let Weight { all, heaviest } = self.weigh(txn);
        if all - heaviest <= most { Ok(()) } else { Err(KvError::TooManyOps) }
    }

    /// Checks that a transaction's reads return at most `most` bytes in total, not counting the largest. A
    /// server calls this before proposing, with at most [`MAX_ANSWER_BYTES`]: once proposed, an oversized
    /// transaction is applied but returns no results.
    ///
    /// # Errors
    /// [`KvError::AnswerTooLarge`] if the limit is exceeded.
    pub fn check_answer(&self, txn: &TxnRequest, most: usize) -> Result<(), KvError> {
        match Path::find(&self.store, &self.leases, txn) {
            Ok(path) => path.check_answer(&self.store, txn, most),
            // Other errors are reported when the transaction is executed.
            Err(_) => Ok(()),
        }
    }

    /// Returns events from revision `from` on, in order and with previous values, for watchers that are
    /// nearly up to date.
    ///
    /// The batch ends at the first revision boundary after `most` events. Returns `None` if `from` is before
    /// [`Machine::recent_from`]; use [`Machine::history`] then, unless the revision has been compacted. The
    /// newest events survive a compaction, so a watcher that is only slightly behind misses nothing.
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

    /// Returns the oldest revision that [`Machine::recent`] can start from. It may differ between replicas.
    #[must_use]
    pub const fn recent_from(&self) -> i64 {
        self.store.recent_from()
    }

    /// Returns the events for a key range (as in a [`RangeRequest`]) from revision `from` on, in order. This
    /// scans every key in the range, so call it on a clone, which is cheap.
    ///
    /// # Errors
    /// If `from` is before the last compaction, or was lost in a restore.
    pub fn history(
        &self,
        key: &Bytes,
        range_end: &Bytes,
        from: i64,
    ) -> Result<impl Iterator<Item = Event> + use<'_>, KvError> {
        if self.compacted_after(from).is_some() {
            return Err(KvError::Compacted);
        }
        Ok(self.store.history(&Keys::of(key, range_end), from))
    }

    /// Returns the replicated clock: the milliseconds counted by [`Tick`](quorate_coord_api::pb::command::Tick)s.
    #[must_use]
    pub const fn now(&self) -> u64 {
        self.leases.now()
    }

    /// Returns whether the leader needs to send ticks, which is the case while any lease or queued
    /// message exists.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        self.tick_interval_ms().is_some()
    }

    /// Returns how long after the last tick the next is needed, if one is.
    #[doc(hidden)]
    #[must_use]
    pub fn tick_interval_ms(&self) -> Option<u64> {
        let counts_time = !self.leases.is_empty() || self.timeline().is_paused;
        let leases = counts_time.then_some(Ticker::EVERY_MS);
        let interval = leases.into_iter().chain(self.messaging.tick_interval_ms(self.moment())).min()?;
        // The alarm stops the clock, so a timer would stay due.
        Some(if self.alarms.is_raised(AlarmType::Corrupt) { Ticker::EVERY_MS } else { interval })
    }

    /// Returns whether expired leases are waiting for another tick. While they are, the leader should propose
    /// `Tick::default()`, which ends more of them without advancing the clock.
    #[must_use]
    pub fn has_overdue_leases(&self) -> bool {
        self.leases.overdue().is_some() && !self.alarms.is_raised(AlarmType::Corrupt)
    }

    /// Returns a lease's TTL and attached keys, or `None` if it does not exist.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<LeaseInfo> {
        self.leases.info(id)
    }

    /// Returns the number of leases.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// Returns the ids of all leases.
    #[must_use]
    pub fn leases(&self) -> Vec<i64> {
        self.leases.ids()
    }

    /// Applies an internal command: [`Machine::apply_as`] without an author.
    pub fn apply_command(&mut self, command: Command) -> Reply {
        self.apply_as(None, command)
    }

    /// Authorizes and applies a command. Any sequence of commands, valid or not, produces the same state,
    /// digest and replies on every replica.
    pub fn apply_as(&mut self, author: Option<&Author>, command: Command) -> Reply {
        self.members.upgrade();
        self.apply_for(author, command, true)
    }

    /// `needs_reply` is whether a caller waits for the reply. It does not affect the resulting state.
    fn apply_for(&mut self, author: Option<&Author>, command: Command, needs_reply: bool) -> Reply {
        let may = if self.auth_enabled() { self.may(author, &command) } else { Ok(()) };
        let result = may.and_then(|()| self.execute(author, command, needs_reply));
        Reply { revision: self.revision(), result }
    }

    fn apply_entry(&mut self, entry: &Entry, needs_reply: bool) -> Reply {
        let decoded = Command::decode_at(entry.payload.clone(), self.version());
        let accepted = decoded.and_then(|(format, command, author)| {
            if format >= OLDEST_VERSION {
                self.members.upgrade();
            }
            Ok((command.in_term(entry.id.term)?, author))
        });
        match accepted {
            Ok((command, author)) => self.apply_for(author.as_ref(), command, needs_reply),
            Err(error) => Reply { revision: self.revision(), result: Err(error) },
        }
    }

    fn admit(&self, command: &Command) -> Result<(), KvError> {
        self.alarms.admit(command, self.is_disk_full())
    }

    /// Returns the rules of the entry that is being applied.
    const fn rules(&self) -> Rules {
        Rules::of(self.version())
    }

    /// Returns a hash of the whole state. It is equal on replicas that have applied the same commands.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut hasher = self.begin_digest();
        self.store.hash(i64::MAX, &mut hasher);
        for recovery in &self.recoveries {
            hasher.bytes(&recovery.encode_to_vec());
        }
        self.parts().iter().for_each(|part| hasher.bytes(part));
        self.messaging_records().for_each(|record| hasher.bytes(&record));
        hasher.finish()
    }

    fn begin_digest(&self) -> Hasher {
        let mut hasher = Hasher::new();
        hasher.number(self.revision());
        hasher.number(self.compacted());
        hasher
    }

    /// Hashes all keys and their history from the last compaction up to `revision`, where 0 means the current
    /// revision. Returns the hash and the revision used.
    ///
    /// Hashes are comparable between replicas with the same last compaction, but not with etcd's.
    ///
    /// # Errors
    /// If the revision has been compacted or does not exist yet.
    pub fn hash_kv(&self, revision: i64) -> Result<(u32, i64), KvError> {
        let revision = if revision > 0 { revision } else { self.revision() };
        self.store.readable(revision)?;
        let mut hasher = Hasher::new();
        self.store.hash(revision, &mut hasher);
        Ok((hasher.finish_32(), revision))
    }

    fn execute(
        &mut self,
        author: Option<&Author>,
        command: Command,
        needs_reply: bool,
    ) -> Result<Response, KvError> {
        self.admit(&command)?;
        match command {
            Command::Put(put) => {
                txn::check_put(&self.store, &self.leases, &put, false)?;
                let mut change = self.change(needs_reply);
                let response = change.put(&put);
                change.commit();
                Ok(Response::Put(response))
            }
            Command::DeleteRange(delete) => {
                let mut change = self.change(needs_reply);
                let response = change.delete_range(&delete);
                change.commit();
                Ok(Response::DeleteRange(response))
            }
            Command::Txn(txn) => {
                let path = Path::find(&self.store, &self.leases, &txn)?;
                let mut change = self.change(needs_reply);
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
            // Expiry deletes keys and CORRUPT blocks all writes, so the clock stops.
            Command::Tick(_) if self.alarms.is_raised(AlarmType::Corrupt) => Ok(Response::Ticked),
            Command::Tick(tick) => {
                let before = self.now();
                self.leases.tick(tick);
                self.expire_leases();
                self.resume_if_due();
                if self.now() > before {
                    self.messaging.tick(before, Moment { rules: self.rules(), ..self.moment() });
                }
                Ok(Response::Ticked)
            }
            Command::LeaseGrant(_) if self.timeline().is_paused => Err(KvError::LeasesPaused),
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
                self.end_lease(revoke.id).ok_or(KvError::LeaseNotFound)?;
                Ok(Response::LeaseRevoke(LeaseRevokeResponse { header: Some(header(self.revision())) }))
            }
            Command::LeaseRenew(renewal) => {
                let ttls = renewal.ids.into_iter().map(|id| self.leases.renew(id)).collect();
                Ok(Response::LeaseRenew(LeaseRenewed { ttls }))
            }
            Command::Alarm(alarm) => {
                // Free compacted versions now. Otherwise they could raise NOSPACE again just after an
                // operator has compacted and disarmed it.
                self.store.sweep_all();
                self.alarms.change(&alarm, self.revision()).map(Response::Alarm)
            }
            Command::Members(change) => {
                let before = self.timeline().number;
                let reply = self.members.change(&change)?;
                if self.timeline().number > before {
                    self.begin_timeline();
                }
                Ok(Response::Members(reply))
            }
            Command::Auth(change) => self.auth.change(&change).map(Response::Auth),
            Command::Messaging(command) => self.apply_messaging(author, *command, needs_reply),
        }
    }

    /// Fails if the cluster version is newer than this release supports, as can happen after a downgrade.
    fn check_release(&self) -> Result<(), StateError> {
        let (version, known) = (self.version(), self.local.release);
        if version <= known {
            return Ok(());
        }
        Err(format!(
            "the cluster is at version {version}, but this release supports versions up to {known}: \
             upgrade this node to the release that the other members run"
        )
        .into())
    }

    const fn change(&mut self, needs_reply: bool) -> Change<'_> {
        Change::new(&mut self.store, &mut self.leases, needs_reply)
    }

    /// Revokes a lease and deletes its keys in one revision. Returns their number, or `None` if it does not
    /// exist.
    fn end_lease(&mut self, id: i64) -> Option<usize> {
        let mut change = self.change(false);
        let deleted = change.end_lease(id);
        change.commit();
        deleted
    }

    /// Ends overdue leases in order of deadline, each in its own revision.
    fn expire_leases(&mut self) {
        let mut left = if self.rules().paces_expiry() { EXPIRY_STEP } else { usize::MAX };
        while left > 0
            && let Some(id) = self.leases.overdue()
        {
            let Some(keys) = self.end_lease(id) else { return };
            left = left.saturating_sub(1 + keys);
        }
    }
}

impl StateMachine for Machine {
    type Command = Bytes;
    type Reply = Reply;

    fn apply(&mut self, entry: &Entry) -> Reply {
        self.apply_entry(entry, true)
    }

    /// Skips the reads that only the reply needs.
    fn apply_unheard(&mut self, entry: &Entry) {
        self.apply_entry(entry, false);
    }

    /// A write to a few keys takes microseconds and can run inline. A range delete cannot. Nothing runs inline
    /// while authentication is enabled, because permission checks can be slow.
    fn is_brief(&self, entry: &Entry) -> bool {
        if self.auth_enabled() || Command::looks_like_messaging(&entry.payload) {
            return false;
        }
        // Recognizing a put by its first bytes avoids decoding it twice.
        Command::looks_like_put(&entry.payload)
            || Command::decode(entry.payload.clone()).is_ok_and(|command| command.is_brief())
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.members.follow(id.index, membership);
    }

    fn apply_error(&self) -> Option<StateError> {
        self.check_release().err()
    }

    /// The state is in memory, so this only stops a replica that does not support the cluster version.
    fn flush(&mut self) -> Result<(), StateError> {
        self.check_release()
    }

    fn is_tidy(&self) -> bool {
        self.store.is_swept() && self.garbage.is_empty()
    }

    /// Frees a bounded number of compacted versions and deleted messages.
    fn tidy(&mut self) {
        self.store.sweep();
        self.garbage.free_some();
    }

    /// It is computed while clients wait, so it covers leases and the auth state only by a counter each. Returns
    /// `None` until compacted versions have been freed.
    fn state_hash(&self) -> Option<u64> {
        let mut hasher = self.begin_digest();
        hasher.bytes(&self.store.sum()?.to_le_bytes());
        hasher.bytes(&self.now().to_le_bytes());
        hasher.bytes(&self.members.list().encode_to_vec());
        hasher.bytes(&self.alarms.to_state().encode_to_vec());
        self.messaging.summarize(&mut hasher);
        for number in [self.messaging.contents().0, self.leases.len() as u64, self.auth.revision()] {
            hasher.bytes(&number.to_le_bytes());
        }
        Some(hasher.finish())
    }

    /// Takes a copy-on-write snapshot, in a time that does not depend on the number of keys. While it is held,
    /// a write copies the tree nodes on its path that are still shared. No key or value is ever copied.
    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(self.clone()))
    }

    /// Restores with [`Machine::read_snapshot`]. If that fails, returns its error and leaves the state
    /// unchanged.
    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        *self = Self { local: self.local, ..Self::read_snapshot(state)? };
        self.check_release()
    }
}
