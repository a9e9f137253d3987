//! Event streams and their consumer groups.

use std::{
    ops::{Bound, RangeBounds},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use quorate_coord_api::{
    bytes,
    pb::messaging::{
        self as pb, operation::Target, outcome::Result as Done, stream_operation::Action, trim::Keep,
    },
};

use super::{
    Entry, EntryId,
    request::{Retry, malformed, system_time},
};
use crate::{Client, Error, Result};

impl Client {
    /// Returns a handle to a stream, without sending a request. A name has up to 1,024 bytes.
    #[must_use]
    pub fn stream(&self, name: impl Into<Vec<u8>>) -> Stream {
        Stream { client: self.clone(), name: bytes(name) }
    }

    /// Lists the streams whose names start with `prefix` and that the user may read, in order of their names.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn streams(&self, prefix: impl Into<Vec<u8>>) -> Result<Vec<StreamInfo>> {
        let (prefix, mut all) = (self.stream(prefix), Vec::<StreamInfo>::new());
        loop {
            let after = all.last().map(|stream| stream.name.clone());
            let list = Action::List(pb::ListStreams { after, ..Default::default() });
            let page = prefix.run(list, Retry::Always).await?.streams;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page.into_iter().map(StreamInfo::new));
        }
    }
}

/// An append-only log of entries, which are kept until they are trimmed.
///
/// All methods can fail with the [common errors](super#errors). A read returns up to `limit` entries, and fewer
/// if they exceed the size of one response. A `limit` of 0 leaves only that bound.
#[derive(Clone, Debug)]
pub struct Stream {
    client: Client,
    name: Bytes,
}

impl Stream {
    /// Returns the stream's name.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Appends an entry with these fields, creating the stream if necessary, and returns its id.
    pub async fn append(
        &self,
        fields: impl IntoIterator<Item = (impl Into<Vec<u8>>, impl Into<Vec<u8>>)>,
    ) -> Result<EntryId> {
        Ok(EntryId::decode(self.run(append(fields), Retry::IfNotApplied).await?.id))
    }

    /// Returns the first entries in a range of ids, such as `..` or `first..=last`.
    pub async fn range(&self, ids: impl RangeBounds<EntryId>, limit: u64) -> Result<Vec<Entry>> {
        self.read_range(ids.start_bound().cloned(), ids.end_bound().cloned(), limit, false).await
    }

    /// Returns the last entries in a range of ids, newest first.
    pub async fn reverse_range(&self, ids: impl RangeBounds<EntryId>, limit: u64) -> Result<Vec<Entry>> {
        self.read_range(ids.start_bound().cloned(), ids.end_bound().cloned(), limit, true).await
    }

    async fn read_range(
        &self,
        start: Bound<EntryId>,
        end: Bound<EntryId>,
        limit: u64,
        reverse: bool,
    ) -> Result<Vec<Entry>> {
        let inclusive = |bound: Bound<EntryId>, inward| match bound {
            Bound::Unbounded => Some(None),
            Bound::Included(id) => Some(Some(id.encode())),
            Bound::Excluded(id) => id.offset(inward).map(|id| Some(id.encode())),
        };
        let (Some(first), Some(last)) = (inclusive(start, 1), inclusive(end, -1)) else {
            return Ok(Vec::new());
        };
        let range = pb::ReadRange { first, last, limit, reverse };
        self.run(Action::Range(range), Retry::Always).await.map(entries)
    }

    /// Returns the entries after an id, waiting up to `wait` for the first. The wait may exceed the client's
    /// request timeout. The stream need not exist yet.
    pub async fn read(&self, after: EntryId, limit: u64, wait: Duration) -> Result<Vec<Entry>> {
        self.poll(Action::Read(pb::Read { after: Some(after.encode()), limit }), Retry::Always, wait).await
    }

    /// Returns the highest id so far, or [`EntryId::ZERO`] if the stream does not exist. Read after it to get
    /// only new entries.
    pub async fn last_id(&self) -> Result<EntryId> {
        Ok(EntryId::decode(self.run(Action::Read(pb::Read::default()), Retry::Always).await?.id))
    }

    /// Deletes all but the newest `length` entries, and returns the number deleted.
    pub async fn trim_to(&self, length: u64) -> Result<u64> {
        self.trim(Keep::MaxLength(length)).await
    }

    /// Deletes the entries below an id, and returns their number.
    pub async fn trim_before(&self, id: EntryId) -> Result<u64> {
        self.trim(Keep::MinId(id.encode())).await
    }

    /// Repeats the request until the trim is complete, because the server limits the work per request.
    async fn trim(&self, keep: Keep) -> Result<u64> {
        let (trim, mut deleted) = (pb::Trim { keep: Some(keep), ..Default::default() }, 0);
        loop {
            match self.run(Action::Trim(trim), Retry::IfNotApplied).await {
                Ok(result) if result.more => deleted += result.count,
                Ok(result) => return Ok(deleted + result.count),
                Err(error) if deleted > 0 && error.nothing_done() => {
                    return Err(Error::OutcomeUnknown(format!(
                        "{error} (after {deleted} entries were deleted)"
                    )));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Refuses appends that would make the stream count more than `bytes` against the message quota. 0 removes the
    /// limit. Creates the stream if necessary.
    pub async fn set_max_bytes(&self, bytes: u64) -> Result<()> {
        self.count(Action::SetMaxBytes(bytes)).await.map(drop)
    }

    /// Returns the stream's length and consumer groups.
    pub async fn info(&self) -> Result<StreamInfo> {
        let mut described = self.run(Action::Describe(pb::Empty {}), Retry::Always).await?;
        described.streams.pop().map(StreamInfo::new).ok_or_else(malformed)
    }

    /// Deletes the stream with its entries and groups, and returns whether it existed.
    pub async fn remove(&self) -> Result<bool> {
        Ok(self.count(Action::Remove(pb::Empty {})).await? > 0)
    }

    /// Creates a consumer group, and the stream if necessary. The group receives the entries after an id, or
    /// with `None` only new entries. Returns `false`, and changes nothing, if the group exists.
    pub async fn create_group(&self, group: impl Into<Vec<u8>>, after: Option<EntryId>) -> Result<bool> {
        let (group, after) = (bytes(group), after.map(EntryId::encode));
        let create = pb::CreateGroup { group, after, create_stream: true };
        match self.count(Action::CreateGroup(create)).await {
            Err(Error::Refused { code: tonic::Code::AlreadyExists, .. }) => Ok(false),
            created => created.map(|_| true),
        }
    }

    /// Deletes a consumer group, and returns whether it existed.
    pub async fn remove_group(&self, group: impl Into<Vec<u8>>) -> Result<bool> {
        Ok(self.count(Action::RemoveGroup(bytes(group))).await? > 0)
    }

    /// Returns a handle to a member of a consumer group, without sending a request.
    #[must_use]
    pub fn consumer(&self, group: impl Into<Vec<u8>>, name: impl Into<Vec<u8>>) -> Consumer {
        Consumer { stream: self.clone(), group: bytes(group), name: bytes(name) }
    }

    async fn count(&self, action: Action) -> Result<u64> {
        Ok(self.run(action, Retry::IfNotApplied).await?.count)
    }

    async fn run(&self, action: Action, retry: Retry) -> Result<pb::StreamResult> {
        result(self.client.operate(operation(self.name.clone(), action), retry).await?)
    }

    async fn poll(&self, action: Action, retry: Retry, wait: Duration) -> Result<Vec<Entry>> {
        result(self.client.poll(operation(self.name.clone(), action), retry, wait).await?).map(entries)
    }
}

/// A member of a consumer group. Each entry goes to one member, and is pending until it is acknowledged.
///
/// Pending entries are not delivered again automatically. Call [`pending`](Self::pending) after a restart.
#[derive(Clone, Debug)]
pub struct Consumer {
    stream: Stream,
    group: Bytes,
    name: Bytes,
}

impl Consumer {
    /// Takes entries that the group has not seen, waiting up to `wait` for the first.
    ///
    /// # Errors
    /// After [`Error::OutcomeUnknown`], or if the future is dropped, entries may
    /// have been taken. [`pending`](Self::pending) returns them.
    pub async fn read(&self, limit: u64, wait: Duration) -> Result<Vec<Entry>> {
        self.stream.poll(self.read_group(None, limit), Retry::IfNotApplied, wait).await
    }

    /// Returns the entries after an id that this consumer has taken and not acknowledged.
    pub async fn pending(&self, after: EntryId, limit: u64) -> Result<Vec<Entry>> {
        self.stream.run(self.read_group(Some(after), limit), Retry::Always).await.map(entries)
    }

    /// Acknowledges entries, and returns how many of them were pending in the group.
    pub async fn acknowledge(&self, ids: impl IntoIterator<Item = EntryId>) -> Result<u64> {
        self.stream.count(self.acknowledgement(ids, None)).await
    }

    /// Returns an acknowledgement that fails unless all entries are pending for this consumer.
    pub(super) fn strict_acknowledgement(&self, ids: impl IntoIterator<Item = EntryId>) -> Target {
        operation(self.stream.name.clone(), self.acknowledgement(ids, Some(self.name.clone())))
    }

    fn acknowledgement(&self, ids: impl IntoIterator<Item = EntryId>, consumer: Option<Bytes>) -> Action {
        let ids = ids.into_iter().map(EntryId::encode).collect();
        Action::Acknowledge(pb::AcknowledgeEntries { group: self.group.clone(), ids, consumer })
    }

    fn read_group(&self, pending_after: Option<EntryId>, limit: u64) -> Action {
        Action::ReadGroup(pb::ReadGroup {
            group: self.group.clone(),
            consumer: self.name.clone(),
            limit,
            pending_after: pending_after.map(EntryId::encode),
            ..Default::default()
        })
    }
}

pub(super) const fn operation(stream: Bytes, action: Action) -> Target {
    Target::Stream(pb::StreamOperation { stream, action: Some(action) })
}

pub(super) fn append(fields: impl IntoIterator<Item = (impl Into<Vec<u8>>, impl Into<Vec<u8>>)>) -> Action {
    let fields = fields.into_iter().map(|(name, value)| pb::Field { name: bytes(name), value: bytes(value) });
    Action::Append(pb::Append { fields: fields.collect(), ..Default::default() })
}

fn result(done: Done) -> Result<pb::StreamResult> {
    if let Done::Stream(result) = done { Ok(result) } else { Err(malformed()) }
}

fn entries(result: pb::StreamResult) -> Vec<Entry> {
    result.entries.into_iter().map(Entry::new).collect()
}

/// A stream's length and consumer groups.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct StreamInfo {
    /// The stream's name.
    pub name: Bytes,
    /// The number of entries.
    pub length: u64,
    /// The id of the oldest entry, unless the stream is empty.
    pub first_id: Option<EntryId>,
    /// The highest id so far, even if that entry has been deleted.
    pub last_id: EntryId,
    /// What the stream counts against the message quota.
    pub bytes: u64,
    /// The limit on `bytes`, if the stream has one.
    pub max_bytes: Option<u64>,
    /// When the stream is deleted, if a Redis client has set that.
    pub expires: Option<SystemTime>,
    /// The consumer groups, in order of their names.
    pub groups: Vec<GroupInfo>,
}

/// The progress of a consumer group.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupInfo {
    /// The group's name.
    pub name: Bytes,
    /// The number of consumers.
    pub consumers: u64,
    /// Entries that were delivered and not acknowledged.
    pub pending: u64,
    /// Entries that were not delivered yet.
    pub lag: u64,
    /// The group receives the entries after this id.
    pub last_delivered_id: EntryId,
}

impl StreamInfo {
    #[doc(hidden)]
    pub fn new(info: pb::StreamInfo) -> Self {
        let group = |group: pb::GroupInfo| GroupInfo {
            name: group.name,
            consumers: group.consumers,
            pending: group.pending,
            lag: group.lag,
            last_delivered_id: EntryId::decode(group.last_delivered_id),
        };
        Self {
            name: info.name,
            length: info.length,
            first_id: info.first_id.map(|id| EntryId::decode(Some(id))),
            last_id: EntryId::decode(info.last_id),
            bytes: info.bytes,
            max_bytes: (info.max_bytes > 0).then_some(info.max_bytes),
            expires: (info.expires_ms > 0).then(|| system_time(info.expires_ms)),
            groups: info.groups.into_iter().map(group).collect(),
        }
    }
}
