//! Taking turns, by etcd's recipe: whoever wants one puts a key under a common prefix, bound to a lease, and it is the turn of the key
//! that was created first. Clients that do this by themselves, as etcd's for Go, and those of the services for locks and
//! elections stand in the same line.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;
use tonic::Status;

use crate::{
    machine::{Command, Machine, Response as Applied},
    pb::{
        command::Author,
        etcdserverpb::{
            Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse,
            RequestOp, ResponseHeader, TxnRequest, TxnResponse,
            compare::{CompareResult, CompareTarget, TargetUnion},
            range_request::{SortOrder, SortTarget},
            request_op::Request,
            response_op::Response,
        },
        mvccpb::KeyValue,
    },
    server::{
        auth::caller::Caller,
        context::Context,
        status::{mismatch, of_request},
    },
};

/// How long a lease lives that is made for whoever comes without one, in seconds: as in etcd. Nobody renews it.
const TTL: i64 = 60;

/// How often it is tried to take a place out of the line whose client has gone, and the time between: there may be no leader just now.
const MAX_ATTEMPTS: usize = 60;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A key in the line. If the client goes before it is its turn, it is taken out again.
pub(super) struct Waiter {
    pub(super) key: Bytes,
    /// The revision that created it.
    pub(super) revision: i64,
    pub(super) lease: i64,
    /// What was there, if it was there before.
    pub(super) previous: Option<KeyValue>,
    /// The revision that wrote it for this client.
    pub(super) written: i64,
    cleanup: Option<(Context, Caller, Bytes)>,
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if let Some((context, caller, prefix)) = self.cleanup.take() {
            let (key, revision, written) = (self.key.clone(), self.revision, self.written);
            let was_there = self.previous.is_some();
            // Else those behind it would wait for as long as the lease is renewed.
            tokio::spawn(async move {
                for _again in 0..MAX_ATTEMPTS {
                    let left = context.abandon(&caller, &prefix, &key, revision, written, was_there).await;
                    if left.is_ok() {
                        return;
                    }
                    tokio::select! {
                        _why = context.node.stopped() => return,
                        () = sleep(RETRY_INTERVAL) => {}
                    }
                }
            });
        }
    }
}

/// What the keys of a line begin with.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The first key after a line: its prefix ends with a slash, and the character after that is a zero.
pub(super) fn prefix_end(prefix: &Bytes) -> Bytes {
    [prefix.split_last().map_or(&[][..], |(_, name)| name), b"0"].concat().into()
}

impl Context {
    /// Gets into the line, once for each lease; 0 makes one.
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
        // As Go writes a number in hexadecimal, with its sign.
        let sign = if lease < 0 { "-" } else { "" };
        let key: Bytes =
            [&prefix[..], format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into();
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        // A place that is there is taken again as it is: whoever had it before, and was given up, leaves it now.
        let again =
            PutRequest { key: key.clone(), ignore_value: true, ignore_lease: true, ..PutRequest::default() };
        let txn = TxnRequest {
            compare: vec![created(&key, 0)],
            success: vec![op(Request::RequestPut(put))],
            failure: vec![op(Request::RequestRange(get)), op(Request::RequestPut(again))],
        };
        let TxnResponse { header, succeeded, responses } = self.transact(caller, txn).await?;
        let written = header.map_or(0, |header| header.revision);
        let cleanup = Some((self.clone(), caller.clone(), prefix.clone()));
        if succeeded {
            return Ok(Waiter { key, revision: written, lease, previous: None, written, cleanup });
        }
        let previous = match responses.into_iter().next().and_then(|response| response.response) {
            Some(Response::ResponseRange(found)) => found.kvs.into_iter().next(),
            _ => None,
        };
        let previous = previous.ok_or_else(mismatch)?;
        Ok(Waiter {
            key,
            revision: previous.create_revision,
            lease,
            previous: Some(previous),
            written,
            cleanup,
        })
    }

    /// Waits until nobody is left who got into the line before. From then on the place is kept, and the answer's header has a fencing
    /// token: the revision is above those that the holders before were given. `None` if the place was lost meanwhile, with its lease.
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
            // Only the next one is waited for: when one leaves, one wakes.
            let Some(last) = before.kvs.first() else {
                waiter.cleanup = None;
                return Ok(self.fill(Some(header)));
            };
            self.watches.until_deleted(&last.key, header.revision.saturating_add(1)).await;
        }
    }

    /// Who got into the line last before this revision, and what is in the place itself.
    async fn read_position(
        &self,
        prefix: &Bytes,
        key: &Bytes,
        revision: i64,
    ) -> Result<(RangeResponse, RangeResponse), Status> {
        let before = RangeRequest {
            max_create_revision: revision.saturating_sub(1),
            limit: 1,
            keys_only: true,
            ..sorted(prefix, SortOrder::Descend)
        };
        let own = RangeRequest { key: key.clone(), keys_only: true, ..RangeRequest::default() };
        self.read(false, move |machine| Ok((machine.range(&before)?, machine.range(&own)?))).await
    }

    /// Takes a place out of the line in which nobody waits any more. The same client may be back, by way of another node, and wait in this
    /// very place: then it was `written` since, and stays.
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
            // What was there already may be what the client holds: it goes only as long as it is somebody else's turn.
            if was_there {
                let (before, own) = self.read_position(prefix, key, revision).await?;
                let same = own.kvs.first().is_some_and(|own| own.mod_revision == written);
                let Some(last) = before.kvs.first().filter(|_| same) else { return Ok(()) };
                compare.push(created(&last.key, last.create_revision));
            }
            let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
            let success = vec![op(Request::RequestDeleteRange(delete))];
            let left = self.transact(caller, TxnRequest { compare, success, failure: vec![] }).await?;
            // Else whoever was before may have left just now, and another one may still be.
            if left.succeeded || !was_there {
                return Ok(());
            }
        }
    }

    /// Who is first in the line.
    pub(super) async fn first(&self, caller: &Caller, prefix: &Bytes) -> Result<RangeResponse, Status> {
        let first = RangeRequest { limit: 1, ..sorted(prefix, SortOrder::Ascend) };
        let read = move |machine: &Machine, author: &Author| {
            machine.may_read(author, &first.key, &first.range_end)?;
            machine.range(&first)
        };
        self.read_as(caller, false, read).await
    }

    /// Takes a key out of the line, if it is the one that `revision` created; says the store's revision then.
    pub(super) async fn leave(&self, caller: &Caller, key: Bytes, revision: i64) -> Result<i64, Status> {
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        let left = self.if_key_exists(caller, &key, revision, Request::RequestDeleteRange(delete)).await?;
        Ok(left.header.map_or(0, |header| header.revision))
    }

    /// Does something if the key is there that `revision` created.
    pub(super) async fn if_key_exists(
        &self,
        caller: &Caller,
        key: &Bytes,
        revision: i64,
        request: Request,
    ) -> Result<TxnResponse, Status> {
        let compare = vec![created(key, revision)];
        self.transact(caller, TxnRequest { compare, success: vec![op(request)], failure: vec![] }).await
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

/// Was the key created by this revision? 0: isn't it there?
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

const fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// All keys of a line, by when they were created.
fn sorted(prefix: &Bytes, order: SortOrder) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}
