//! Pages of leases and of locks. Through the gateway, either would take a request for each lease.
//!
//! Keys and values are in base64, and 64-bit ids are strings, as in the gateway.

use std::collections::BTreeMap;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::request::Parts;
use quorate_coord_api::pb::{command::Author, etcdserverpb::RangeRequest, mvccpb::KeyValue};
use quorate_coord_machine::{KvError, Machine};
use serde_json::{Value, json};
use tonic::Status;

use super::rpc;
use crate::{context::Context, http::pages::query_values};

/// The number of leases or locks on a page.
const PAGE: usize = 100;

/// How many of a lease's keys and of a lock's contenders are listed, and how much of a contender's value.
const MAX_KEYS: usize = 3;
const MAX_CONTENDERS: usize = 11;
const MAX_VALUE_BYTES: usize = 256;

/// Serves `/ui/api/leases?skip=N`.
///
/// `LeaseLeases` refuses a user who may not read every leased key. Such a user gets the leases that have keys,
/// all of them readable: `Range` and `LeaseTimeToLive` would reveal the same.
pub(super) async fn leases(context: &Context, request: &Parts) -> Result<Value, Status> {
    scan(context, request, |machine, author, skip| {
        let mut ids = machine.leases();
        let all = ids.len();
        ids.retain(|id| machine.may_see_lease(author, *id).is_ok());
        if ids.len() < all {
            ids.retain(|id| machine.lease(*id).is_some_and(|lease| !lease.keys.is_empty()));
        }
        Ok(page(ids.into_iter(), skip, |id| {
            let lease = machine.lease(id)?;
            let keys: Vec<_> =
                lease.keys.iter().take(MAX_KEYS).map(|key| BASE64_STANDARD.encode(key)).collect();
            Some(json!({
                "id": id.to_string(),
                "granted": lease.granted,
                "remaining": lease.remaining,
                "keyCount": lease.keys.len(),
                "mayRevoke": machine.may_hold_lease(author, id).is_ok(),
                "keys": keys,
            }))
        }))
    })
    .await
}

/// Serves `/ui/api/locks?skip=N`: the readable keys of the form `NAME/LEASE`, by name and create revision.
pub(super) async fn locks(context: &Context, request: &Parts) -> Result<Value, Status> {
    scan(context, request, |machine, author, skip| {
        let mut locks: BTreeMap<Bytes, Vec<(KeyValue, i64)>> = BTreeMap::new();
        for id in machine.leases() {
            let Some(lease) = machine.lease(id) else { continue };
            let suffix = format!("/{}{:x}", if id < 0 { "-" } else { "" }, id.unsigned_abs());
            for key in lease.keys.into_iter().filter(|key| key.ends_with(suffix.as_bytes())) {
                let name = key.slice(..key.len() - suffix.len());
                // Without all the contenders, a waiter could seem to be the holder.
                let [start, end] = [b"/", b"0"].map(|last| [&name[..], &last[..]].concat());
                if machine.may_read(author, &start, &end).is_ok() {
                    let found = machine.range(&RangeRequest { key, ..RangeRequest::default() })?.kvs;
                    locks.entry(name).or_default().extend(found.into_iter().map(|it| (it, lease.remaining)));
                }
            }
        }
        Ok(page(locks.into_iter(), skip, |(name, mut contenders)| {
            contenders.sort_by_key(|(it, _)| it.create_revision);
            let first: Vec<_> = contenders.iter().take(MAX_CONTENDERS).map(contender).collect();
            Some(json!({ "name": BASE64_STANDARD.encode(name), "count": contenders.len(), "contenders": first }))
        }))
    })
    .await
}

fn contender((entry, remaining): &(KeyValue, i64)) -> Value {
    json!({
        "key": BASE64_STANDARD.encode(&entry.key),
        "value": BASE64_STANDARD.encode(&entry.value[..entry.value.len().min(MAX_VALUE_BYTES)]),
        "lease": entry.lease.to_string(),
        "revision": entry.create_revision.to_string(),
        "remaining": remaining,
    })
}

/// Runs `read` on local state and off the driver task, with the caller and the `skip` parameter.
async fn scan(
    context: &Context,
    request: &Parts,
    read: fn(&Machine, &Author, usize) -> Result<Value, KvError>,
) -> Result<Value, Status> {
    let skip = query_values(&request.uri, "skip").next().map_or(Ok(0), str::parse::<usize>);
    let skip = skip.map_err(|_| Status::invalid_argument("quorate: skip must be a non-negative integer"))?;
    let caller = context.caller(&rpc(request, ()));
    let author = context.read_as(&caller, true, |_machine, author| Ok(author.clone())).await?;
    let read = move |machine: &Machine| machine.is_user(&author).and_then(|()| read(machine, &author, skip));
    context.scan(read).await
}

/// Describes the items after the first `skip`, or the last page if there are not that many.
fn page<T>(
    all: impl ExactSizeIterator<Item = T>,
    skip: usize,
    describe: impl Fn(T) -> Option<Value>,
) -> Value {
    let total = all.len();
    let skipped = skip.min(total.saturating_sub(1) / PAGE * PAGE);
    let items: Vec<_> = all.skip(skipped).take(PAGE).filter_map(describe).collect();
    json!({ "total": total, "skipped": skipped, "items": items })
}
