//! Event streams with the semantics of Redis Streams.
//!
//! An operation is first planned against the unchanged state, which is the only step that can fail. A
//! [`Plan`] holds the result and the change, if there is one. [`Streams::query`] stops there, and
//! [`Streams::apply`] makes the change.
//!
//! This module authorizes and dispatches operations. `entries` has the log of a stream, `group` its consumer groups,
//! and `delivery` their reads and claims. All times are the Unix time of a command, which may go backwards.

mod budget;
mod cursor;
mod delivery;
mod discard;
mod entries;
mod expiry;
mod group;
mod idempotency;
mod info;
mod snapshot;

use std::sync::Arc;

use quorate_coord_api::pb::messaging::{
    EntryId, Failure, StreamBatch, StreamOperation, StreamResult, failure::Code, stream_operation::Action,
};

use super::{
    auth::Access,
    hash::Sum,
    messaging::{Kind, Payload, Scope},
    tree::{Garbage, Tree},
};
pub use cursor::EntryCursor;
use expiry::Schedule;
use group::Group;
use idempotency::Keys;

const MAX_STREAMS: usize = 100_000;

/// The limit on names of all kinds, and on idempotency keys.
const MAX_NAME_BYTES: usize = 1024;

/// What a stream counts against the quota besides its name and contents.
const STREAM_BYTES: u64 = 512;

/// Consumers and pending entries may exceed the quota until they are as large as the rest of the streams, or
/// as this.
const MIN_DELIVERY_BYTES: u64 = 16 << 20;

/// An entry's id, with the milliseconds in the upper half.
type Id = u128;

/// A copy of a name, which does not keep the log entry that it came from in memory.
type Name = Arc<[u8]>;

/// All streams. Cloning takes constant time.
///
/// # Invariants
/// - `by_serial` has every stream, `expiries` exactly those whose `expires_ms` is not 0, and `key_expiries` exactly those
///   that have idempotency keys.
/// - `bytes`, `delivery_bytes` and `contents` are the sums of the streams' sizes, delivery sizes and hashes.
/// - In every stream, `1 <= serial <= signal <= last_signal`. [`Streams::next_signal`] issues each number once.
///
/// Streams change only through [`Streams::insert`], [`Streams::remove`] and [`Streams::edit`], which maintain the
/// indexes and the sums.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Streams {
    streams: Tree<Name, Arc<Stream>>,
    /// The order of creation, which gives scans a stable numeric cursor.
    by_serial: Tree<u64, Name>,
    /// The streams that expire, by Unix time in milliseconds.
    expiries: Schedule,
    /// The streams that have idempotency keys, by [`Keys::sweep_ms`].
    key_expiries: Schedule,
    /// Shared by all streams, so that a recreated stream repeats no signal.
    last_signal: u64,
    bytes: u64,
    /// The part of `bytes` that consumers and pending entries take.
    delivery_bytes: u64,
    contents: Sum,
}

/// One stream.
///
/// # Invariants
/// - Every entry's id is in `1..=last_id`, `max_deleted_id <= last_id`, and `entries.len() <= entries_added`.
///   Appends raise `last_id` and `entries_added`. [`Stream::set_last_id`] may lower them, but only within these bounds.
/// - The sizes and `contents` are sums over `entries` and `groups`. Entries change only through [`Stream::insert`]
///   and [`Stream::account_for_removal`], and an existing group only through [`Stream::edit_group`].
#[derive(Clone, Default, PartialEq, Debug)]
struct Stream {
    /// The stream's key in `by_serial`. It never changes.
    serial: u64,
    /// Changes with each append, and when a group is moved or removed. Blocked readers watch it.
    signal: u64,
    entries: Tree<Id, Payload>,
    entry_bytes: u64,
    /// The id that the next entry must exceed. Deleting entries does not lower it.
    last_id: Id,
    /// The highest id that was deleted explicitly. Trims do not raise it.
    max_deleted_id: Id,
    entries_added: u64,
    groups: Tree<Name, Group>,
    /// The size of the groups without `delivery_bytes`.
    group_bytes: u64,
    /// The size of the groups' consumers and pending entries.
    delivery_bytes: u64,
    keys: Keys,
    /// The stream's own size limit, or 0. Only appends check it, so the stream can be larger.
    max_bytes: u64,
    /// The Unix time at which it is deleted, or 0.
    expires_ms: u64,
    /// The hash of the entries and the groups.
    contents: Sum,
}

impl Stream {
    const fn bytes(&self, name: &[u8]) -> u64 {
        let contents = self.entry_bytes + self.group_bytes + self.delivery_bytes + self.keys.bytes();
        STREAM_BYTES + name.len() as u64 + contents
    }

    fn hash(&self, name: &[u8]) -> Sum {
        Sum::of(halves(self.last_id).chain([self.contents.0, self.max_bytes, self.expires_ms]), name)
    }
}

fn halves(id: Id) -> impl Iterator<Item = u64> {
    [(id >> 64) as u64, id as u64].into_iter()
}

/// The outcome of an operation. Its change cannot fail, and is valid only for the state that it was planned against.
struct Plan {
    result: StreamResult,
    change: Option<Change>,
}

enum Change {
    /// Edits the stream, after creating it if necessary.
    Edit(Box<dyn FnOnce(&mut Stream)>),
    Remove,
}

impl Plan {
    const fn answer(result: StreamResult) -> Self {
        Self { result, change: None }
    }

    fn edit(result: StreamResult, edit: impl FnOnce(&mut Stream) + 'static) -> Self {
        Self { result, change: Some(Change::Edit(Box::new(edit))) }
    }

    /// Drops the change unless it is `needed`.
    fn only_if(self, needed: bool) -> Self {
        if needed { self } else { Self::answer(self.result) }
    }
}

impl Streams {
    /// Returns what the streams count against the message quota.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) const fn contents(&self) -> Sum {
        self.contents
    }

    /// Returns a number that changes whenever a blocked read of the stream may have a result.
    pub(super) fn signal(&self, stream: &[u8]) -> Option<u64> {
        self.streams.get(stream).map(|stream| stream.signal)
    }

    /// Authorizes an operation, and answers it if that needs no change.
    pub(super) fn query(
        &self,
        operation: &StreamOperation,
        scope: &Scope<'_>,
    ) -> Result<Option<StreamResult>, Failure> {
        let Some(Action::Batch(batch)) = &operation.action else {
            let Plan { result, change } = self.plan(operation, scope)?;
            return Ok(change.is_none().then_some(result));
        };
        // The parts after one that needs a change still count towards the size of the response.
        let results = Vec::from_iter(each_part(batch, |part| self.query(part, scope)));
        let parts: Result<Option<_>, _> = results.into_iter().collect();
        Ok(parts?.map(|parts| StreamResult { parts, ..StreamResult::default() }))
    }

    /// Runs an operation. If it fails, nothing has changed.
    pub(super) fn apply(
        &mut self,
        operation: &StreamOperation,
        scope: &Scope<'_>,
    ) -> Result<StreamResult, Failure> {
        if let Some(Action::Batch(batch)) = &operation.action {
            // A part that fails changes nothing, so only earlier parts need to be undone.
            let before = (batch.parts.len() > 1).then(|| self.clone());
            let parts: Result<_, _> = each_part(batch, |part| self.apply(part, scope)).collect();
            if parts.is_err()
                && let Some(before) = before
            {
                *self = before;
            }
            return Ok(StreamResult { parts: parts?, ..StreamResult::default() });
        }
        let name = &*operation.stream;
        let Plan { result, change } = self.plan(operation, scope)?;
        match change {
            Some(Change::Edit(edit)) => {
                if let Some(Action::RemoveGroup(group)) = &operation.action
                    && let Some(stream) = self.streams.get(name)
                    && let Some(group) = stream.groups.get(&**group)
                {
                    group.discard(&mut scope.garbage.borrow_mut());
                }
                if self.streams.get(name).is_none() {
                    let serial = self.next_signal();
                    self.insert(name, Stream { serial, signal: serial, ..Stream::default() });
                }
                let wakes = matches!(
                    operation.action,
                    Some(Action::Append(_) | Action::MoveGroup(_) | Action::RemoveGroup(_))
                );
                let signal = wakes.then(|| self.next_signal());
                self.edit(name, |stream| {
                    stream.signal = signal.unwrap_or(stream.signal);
                    edit(stream);
                });
            }
            Some(Change::Remove) => self.remove(name, &mut scope.garbage.borrow_mut()),
            None => {}
        }
        Ok(result)
    }

    /// Authorizes and validates an operation other than a batch, and works out its result and its change.
    fn plan(&self, operation: &StreamOperation, scope: &Scope<'_>) -> Result<Plan, Failure> {
        let name = &*operation.stream;
        let action = operation.action.as_ref().ok_or_else(|| Code::Invalid.with("the action is missing"))?;
        check_name("a stream's name", name)?;
        // A trim would delete the entries of others, and a high id would keep them from appending.
        let only_adds = match action {
            Action::Append(it) => it.trim.is_none() && it.ms.is_none() && it.sequence.is_none(),
            _ => false,
        };
        if only_adds {
            scope.authorize_producer(Kind::Append, Kind::Stream, name)?;
        } else {
            needs(action).iter().try_for_each(|access| scope.authorize(*access, Kind::Stream, name))?;
        }
        scope.begin_operation();

        let existing = self.streams.get(name).map(|stream| &**stream);
        let found = existing.is_some();
        // Some actions treat a missing stream as empty. Those that call `stream` fail instead.
        let empty = Stream::default();
        let or_empty = existing.unwrap_or(&empty);
        let stream = || {
            let name = name.escape_ascii();
            existing.ok_or_else(|| Code::NotFound.with(format!("the stream {name} does not exist")))
        };
        // The cost of creating the stream, if that is necessary.
        let creation = || match existing {
            Some(_) => Ok(0),
            None if self.streams.len() < MAX_STREAMS => Ok(empty.bytes(name)),
            None => Err(Code::Limit.with(format!("a cluster can have {MAX_STREAMS} streams: delete one"))),
        };
        let exempt_bytes = self.exempt_bytes();
        Ok(match action {
            Action::Append(it) if it.only_if_exists && !found => Plan::answer(StreamResult::default()),
            Action::Append(it) => or_empty.append(name, it, creation()?, scope)?,
            Action::Range(it) => Plan::answer(StreamResult { found, ..or_empty.range(it, scope) }),
            Action::Read(it) => Plan::answer(or_empty.read(it, scope)),
            Action::Length(_) => Plan::answer(StreamResult { found, ..or_empty.length(scope) }),
            Action::Trim(it) => or_empty.trim(it, scope)?,
            Action::Delete(it) => or_empty.delete(&it.ids),
            Action::Discard(it) => or_empty.discard(it, scope)?,
            Action::Expire(it) => {
                existing.map_or(Plan::answer(counted(0)), |stream| stream.expire(*it, scope))
            }
            &Action::SetMaxBytes(bytes) => {
                scope.reserve(creation()?)?;
                Plan::edit(StreamResult::default(), move |stream| stream.max_bytes = bytes)
            }
            Action::SetLastId(it) => stream()?.set_last_id(it)?,
            Action::Configure(it) => stream()?.keys.configure(*it, scope.at)?,
            Action::Remove(_) => {
                Plan { result: counted(found.into()), change: found.then_some(Change::Remove) }
            }

            Action::CreateGroup(it) if it.create_stream => or_empty.create_group(it, creation()?, scope)?,
            Action::CreateGroup(it) => stream()?.create_group(it, 0, scope)?,
            Action::MoveGroup(it) => stream()?.move_group(it)?,
            Action::RemoveGroup(group) => or_empty.remove_group(group, found),
            Action::CreateConsumer(it) => stream()?.create_consumer(it, exempt_bytes, scope)?,
            Action::RemoveConsumer(it) => stream()?.remove_consumer(it, scope)?,
            Action::ReadGroup(it) => stream()?.read_group(it, exempt_bytes, scope)?,
            Action::Claim(it) => stream()?.claim(it, exempt_bytes, scope)?,
            Action::ClaimIdle(it) => stream()?.claim_idle(it, exempt_bytes, scope)?,
            Action::Acknowledge(it) => stream()?.acknowledge(it)?,

            Action::Describe(_) => Plan::answer(stream()?.describe(name, scope)?),
            Action::Inspect(it) => Plan::answer(stream()?.inspect(name, *it, scope)?),
            Action::DescribeGroup(group) => Plan::answer(stream()?.group(group)?.describe(scope)?),
            Action::ListPending(it) => Plan::answer(stream()?.group(&it.group)?.list_pending(it, scope)),
            Action::List(it) => Plan::answer(self.list(name, it, scope)?),
            Action::Scan(it) => Plan::answer(self.scan(*it, scope)?),
            Action::Batch(_) => return Err(Code::Invalid.with("batches cannot be nested")),
        })
    }

    /// Returns how many bytes of consumers and pending entries can be added even if the quota is used up.
    fn exempt_bytes(&self) -> u64 {
        let other_bytes = self.bytes - self.delivery_bytes;
        MIN_DELIVERY_BYTES.max(other_bytes).saturating_sub(self.delivery_bytes)
    }

    /// Adds a stream that has no groups or idempotency keys yet. Its name and serial number must not be in use.
    fn insert(&mut self, name: &[u8], stream: Stream) {
        let name = Name::from(name);
        self.bytes += stream.bytes(&name);
        self.contents.add(stream.hash(&name));
        self.by_serial.insert(stream.serial, name.clone());
        self.expiries.reschedule(&name, 0, stream.expires_ms);
        self.streams.insert(name, Arc::new(stream));
    }

    fn remove(&mut self, name: &[u8], garbage: &mut Garbage) {
        if let Some(stream) = self.streams.remove(name) {
            self.contents.subtract(stream.hash(name));
            self.bytes -= stream.bytes(name);
            self.delivery_bytes -= stream.delivery_bytes;
            self.by_serial.remove(&stream.serial);
            self.expiries.reschedule(name, stream.expires_ms, 0);
            self.key_expiries.reschedule(name, stream.keys.sweep_ms(), 0);
            garbage.keep(&stream.entries);
            stream.keys.discard(garbage);
            stream.groups.iter().for_each(|(_, group)| group.discard(garbage));
        }
    }

    /// Changes a stream, if it exists, and keeps the total sizes, the hash and the schedules up to date.
    fn edit<T>(&mut self, name: &[u8], change: impl FnOnce(&mut Stream) -> T) -> Option<T> {
        let stream = Arc::make_mut(self.streams.get_mut(name)?);
        self.bytes -= stream.bytes(name);
        self.delivery_bytes -= stream.delivery_bytes;
        let old_expires_ms = stream.expires_ms;
        let old_sweep_ms = stream.keys.sweep_ms();
        self.contents.subtract(stream.hash(name));
        let result = change(stream);
        self.contents.add(stream.hash(name));
        self.bytes += stream.bytes(name);
        self.delivery_bytes += stream.delivery_bytes;
        self.expiries.reschedule(name, old_expires_ms, stream.expires_ms);
        self.key_expiries.reschedule(name, old_sweep_ms, stream.keys.sweep_ms());
        Some(result)
    }

    const fn next_signal(&mut self) -> u64 {
        self.last_signal += 1;
        self.last_signal
    }
}

/// Returns the permissions that an action needs on its stream. Lists check each stream that they return.
const fn needs(action: &Action) -> &'static [Access] {
    match action {
        Action::List(_) | Action::Scan(_) => &[],
        Action::Range(_)
        | Action::Read(_)
        | Action::Length(_)
        | Action::Describe(_)
        | Action::Inspect(_)
        | Action::DescribeGroup(_)
        | Action::ListPending(_) => &[Access::Read],
        Action::ReadGroup(_) | Action::Claim(_) | Action::ClaimIdle(_) => &[Access::Read, Access::Write],
        _ => &[Access::Write],
    }
}

/// Runs the parts of a batch as the iterator advances.
fn each_part<T>(
    batch: &StreamBatch,
    mut run: impl FnMut(&StreamOperation) -> Result<T, Failure>,
) -> impl Iterator<Item = Result<T, Failure>> {
    use Action::{Length, Range, Read, ReadGroup, Remove};
    batch.parts.iter().enumerate().map(move |(index, part)| {
        let result = match part.action {
            Some(Range(_) | Read(_) | ReadGroup(_) | Length(_) | Remove(_)) => run(part),
            _ => Err(Code::Invalid.with("a batch can only read and delete streams")),
        };
        result.map_err(|failure| failure.code().with(format!("part {index}: {}", failure.message)))
    })
}

fn check_name(what: &str, name: &[u8]) -> Result<(), Failure> {
    if name.len() <= MAX_NAME_BYTES {
        return Ok(());
    }
    Err(Code::Invalid.with(format!("{what} has {} bytes, but the limit is {MAX_NAME_BYTES}", name.len())))
}

fn counted(count: usize) -> StreamResult {
    StreamResult { count: count as u64, ..StreamResult::default() }
}

/// Converts a limit in which 0 means none.
fn at_most(limit: u64) -> usize {
    usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

const fn pack(EntryId { ms, sequence }: EntryId) -> Id {
    ((ms as Id) << 64) | sequence as Id
}

const fn unpack(id: Id) -> EntryId {
    EntryId { ms: (id >> 64) as u64, sequence: id as u64 }
}
