//! The wait queue behind locks and elections, following etcd's recipe.
//!
//! Each waiter puts a key under a common prefix, attached to a lease. The key with the lowest create revision
//! is the holder. Clients that run the recipe themselves, such as etcd's Go client, share the queue with
//! callers of the lock and election services.

use std::time::Duration;

use bytes::Bytes;
use quorate_coord_api::pb::{
    command::Author,
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
        ResponseHeader, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::SortTarget,
    },
    mvccpb::KeyValue,
};
use quorate_coord_machine::{Command, Machine, Response as Applied};
use tokio::time::sleep;
use tonic::Status;

use crate::{
    auth::caller::Caller,
    context::Context,
    status::{mismatch, of_request},
};

/// The TTL in seconds of the lease granted to a caller that has none, as in etcd. It is never renewed.
const TTL: i64 = 60;

/// How many times, and how often, to try removing an abandoned key. There may be no leader at first.
const MAX_ATTEMPTS: usize = 60;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A key in the queue. Dropping it before it becomes the holder removes the key.
pub(super) struct Waiter {
    pub(super) key: Bytes,
    /// The key's create revision.
    pub(super) revision: i64,
    pub(super) lease: i64,
    /// The previous key-value pair, if the key already existed.
    pub(super) previous: Option<KeyValue>,
    /// The revision at which this call wrote the key.
    pub(super) written: i64,
    cleanup: Option<(Context, Caller, Bytes)>,
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if let Some((context, caller, prefix)) = self.cleanup.take() {
            let (key, revision, written) = (self.key.clone(), self.revision, self.written);
            let was_there = self.previous.is_some();
            // Otherwise later waiters would be blocked for as long as the lease is renewed.
            tokio::spawn(async move {
                for _again in 0..MAX_ATTEMPTS {
                    let left = context.abandon(&caller, &prefix, &key, revision, written, was_there).await;
                    if left.is_ok() {
                        return;
                    }
                    tokio::select! {
                        biased;
                        _why = context.node.stopped() => return,
                        () = sleep(RETRY_INTERVAL) => {}
                    }
                }
            });
        }
    }
}

/// Returns the key prefix of a queue.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

impl Context {
    /// Joins the queue, which has one key per lease. If `lease` is 0, a new lease is granted.
    pub(super) async fn enqueue(
        &self,
        caller: &Caller,
        prefix: &Bytes,
        lease: i64,
        value: Bytes,
    ) -> Result<Waiter, Status> {
        let lease = if lease == 0 {
            self.grant(caller, LeaseGrantRequest { ttl: TTL, id: 0 }).await?.id
        } else {
            lease
        };
        // Formatted like Go's `%x`, which keeps the sign.
        let sign = if lease < 0 { "-" } else { "" };
        let key: Bytes =
            [&prefix[..], format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into();
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let get = RangeRequest::key(key.clone());
        // Rewrite an existing key unchanged, so that the cleanup of an earlier, abandoned call leaves it
        // alone.
        let again =
            PutRequest { key: key.clone(), ignore_value: true, ignore_lease: true, ..PutRequest::default() };
        let txn = TxnRequest::new().when(created(&key, 0)).then(put).otherwise(get).otherwise(again);
        let answer = self.transact(caller, txn).await?;
        let written = answer.revision();
        let cleanup = Some((self.clone(), caller.clone(), prefix.clone()));
        if answer.succeeded {
            return Ok(Waiter { key, revision: written, lease, previous: None, written, cleanup });
        }
        let previous = answer.get(0).and_then(|found| found.kvs.first()).cloned().ok_or_else(mismatch)?;
        Ok(Waiter {
            key,
            revision: previous.create_revision,
            lease,
            previous: Some(previous),
            written,
            cleanup,
        })
    }

    /// Waits until no earlier waiter remains. From then on, dropping `waiter` keeps the key.
    ///
    /// The revision in the returned header is a fencing token: it is greater than that of every earlier
    /// holder. Returns `None` if the key has meanwhile been deleted with its lease.
    pub(super) async fn wait_until_first(
        &self,
        prefix: &Bytes,
        waiter: &mut Waiter,
    ) -> Result<Option<ResponseHeader>, Status> {
        loop {
            let (before, own) = self.read_position(prefix, &waiter.key, waiter.revision).await?;
            if own.kvs.first().is_none_or(|kv| kv.create_revision != waiter.revision) {
                return Ok(None);
            }
            let header = before.header.unwrap_or_default();
            // Watch only the predecessor, so that each release wakes one waiter.
            let Some(last) = before.kvs.first() else {
                waiter.cleanup = None;
                return Ok(self.fill(Some(header)));
            };
            tokio::select! {
                biased;
                () = self.watches.until_deleted(&last.key, header.revision.saturating_add(1)) => {}
                // The waiter would get the lock without ever hearing of it.
                stalled = self.stalled() => return Err(stalled),
            }
        }
    }

    /// Reads the last waiter created before `revision`, and the waiter's own key.
    async fn read_position(
        &self,
        prefix: &Bytes,
        key: &Bytes,
        revision: i64,
    ) -> Result<(RangeResponse, RangeResponse), Status> {
        let last = RangeRequest::prefix(prefix.clone()).descending(SortTarget::Create).limit(1).keys_only();
        let before = RangeRequest { max_create_revision: revision.saturating_sub(1), ..last };
        let own = RangeRequest::key(key.clone()).keys_only();
        self.read(false, move |machine| Ok((machine.range(&before)?, machine.range(&own)?))).await
    }

    /// Removes the key of a cancelled call. The same client may have rejoined through another node and be
    /// waiting on this key. In that case the key has changed since `written`, and it stays.
    async fn abandon(
        &self,
        caller: &Caller,
        prefix: &Bytes,
        key: &Bytes,
        revision: i64,
        written: i64,
        was_there: bool,
    ) -> Result<(), Status> {
        loop {
            let mut compare = vec![is(key, CompareTarget::Mod, TargetUnion::ModRevision(written))];
            // A key that already existed may be a lock that the client holds. Delete it only while an earlier
            // waiter exists.
            if was_there {
                let (before, own) = self.read_position(prefix, key, revision).await?;
                let same = own.kvs.first().is_some_and(|own| own.mod_revision == written);
                let Some(last) = before.kvs.first().filter(|_| same) else { return Ok(()) };
                compare.push(created(&last.key, last.create_revision));
            }
            let success = vec![DeleteRangeRequest::key(key.clone()).into()];
            let left = self.transact(caller, TxnRequest { compare, success, failure: vec![] }).await?;
            // Otherwise the predecessor may have just left, and another may remain. Check again.
            if left.succeeded || !was_there {
                return Ok(());
            }
        }
    }

    /// Reads the current holder.
    pub(super) async fn first(&self, caller: &Caller, prefix: &Bytes) -> Result<RangeResponse, Status> {
        let first = RangeRequest::prefix(prefix.clone()).ascending(SortTarget::Create).limit(1);
        let read = move |machine: &Machine, author: &Author| {
            machine.may_read(author, &first.key, &first.range_end)?;
            machine.range(&first)
        };
        self.read_as(caller, false, read).await
    }

    /// Deletes a key if it was created at `revision`. Returns the store's revision afterwards.
    pub(super) async fn leave(&self, caller: &Caller, key: Bytes, revision: i64) -> Result<i64, Status> {
        let delete = DeleteRangeRequest::key(key.clone());
        Ok(self.if_key_exists(caller, &key, revision, delete.into()).await?.revision())
    }

    /// Executes `request` if `key` exists and was created at `revision`.
    pub(super) async fn if_key_exists(
        &self,
        caller: &Caller,
        key: &Bytes,
        revision: i64,
        request: RequestOp,
    ) -> Result<TxnResponse, Status> {
        self.transact(caller, TxnRequest::new().when(created(key, revision)).then(request)).await
    }

    async fn transact(&self, caller: &Caller, txn: TxnRequest) -> Result<TxnResponse, Status> {
        // Keys and values come from clients.
        self.limits.of_requests().check_txn(&txn).map_err(|error| of_request(&error))?;
        match self.propose_as(caller, Command::Txn(txn)).await? {
            Applied::Txn(response) => Ok(response),
            _ => Err(mismatch()),
        }
    }
}

/// Compares the key's create revision. A revision of 0 tests that the key does not exist.
fn created(key: &Bytes, revision: i64) -> Compare {
    is(key, CompareTarget::Create, TargetUnion::CreateRevision(revision))
}

fn is(key: &Bytes, target: CompareTarget, with: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.clone(),
        target_union: Some(with),
        range_end: Bytes::new(),
    }
}
