//! Range requests.

use std::cmp::Ordering;

use quorate_coord_api::pb::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader,
    range_request::{SortOrder, SortTarget},
};

use super::{
    error::KvError,
    range::Keys,
    store::{Found, Store},
};

/// Checks that the requested revision is readable.
///
/// As in etcd, a negative revision means the current one, except that inside a transaction it is an error if
/// it is below the last compaction.
pub(super) fn check(store: &Store, range: &RangeRequest, in_txn: bool) -> Result<(), KvError> {
    if range.revision == 0 || (range.revision < 0 && !in_txn) {
        return Ok(());
    }
    store.readable(range.revision)
}

/// Executes a request that has passed `check`. `newest` is the current revision, or the pending one inside a
/// transaction that has already written.
pub(super) fn range(store: &Store, range: &RangeRequest, newest: i64) -> RangeResponse {
    let keys = Keys::of(&range.key, &range.range_end);
    let at = if range.revision > 0 { range.revision } else { newest };
    let limit = limit(range);
    let to_key_value = |item: Found<'_>| {
        let mut kv = item.to_key_value();
        if range.keys_only {
            kv.value.clear();
        }
        kv
    };
    let (mut kvs, mut more) = (Vec::new(), false);
    // Set if the scan has passed every key, which makes counting them again unnecessary.
    let mut count = None;
    if !range.count_only {
        let order = Order::of(range);
        let (reverse, mut seen) = (order.as_ref().is_some_and(Order::is_by_key), 0);
        let found =
            store.scan(&keys, at, reverse).inspect(|_| seen += 1).filter(|item| is_wanted(range, item));
        if let Some(order) = order.filter(|order| !order.is_by_key()) {
            // One key beyond the limit tells whether there are more.
            let enough = if sorts_all(range) { usize::MAX } else { limit.saturating_add(1) };
            let mut found: Vec<_> = found.take(enough).collect();
            // The sort is stable, so ties stay in ascending key order in both directions.
            found.sort_by(|a, b| order.compare(a, b));
            more = found.len() > limit;
            kvs = found.into_iter().take(limit).map(to_key_value).collect();
        } else {
            for item in found {
                more = kvs.len() == limit;
                if more {
                    break;
                }
                // Most responses have one key, and `Vec` would allocate room for four.
                if kvs.is_empty() {
                    kvs.reserve_exact(1);
                }
                kvs.push(to_key_value(item));
            }
        }
        count = (!more).then_some(seen);
    }
    let count = count.unwrap_or_else(|| store.count(&keys, at));
    RangeResponse { header: Some(header(newest)), kvs, more, count: i64::try_from(count).unwrap_or(i64::MAX) }
}

/// Returns roughly how many keys a request visits, in logarithmic time.
pub(super) fn cost(store: &Store, range: &RangeRequest) -> usize {
    if range.range_end.is_empty() {
        return 1;
    }
    let is_old = (1..store.revision()).contains(&range.revision);
    let is_sorted = Order::of(range).is_some_and(|order| !order.is_by_key()) && sorts_all(range);
    let most = if is_old || is_sorted || has_bounds(range) {
        usize::MAX
    } else if range.count_only {
        1
    } else {
        limit(range)
    };
    store.span(&Keys::of(&range.key, &range.range_end)).min(most)
}

fn limit(range: &RangeRequest) -> usize {
    usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Returns whether sorting precedes the limit. As in etcd, a sort target alone sorts only the first keys.
fn sorts_all(range: &RangeRequest) -> bool {
    range.sort_order() != SortOrder::None || has_bounds(range)
}

/// Returns a header containing only the revision.
pub(super) fn header(revision: i64) -> ResponseHeader {
    ResponseHeader { revision, ..ResponseHeader::default() }
}

fn has_bounds(range: &RangeRequest) -> bool {
    [range.min_mod_revision, range.max_mod_revision, range.min_create_revision, range.max_create_revision]
        != [0; 4]
}

fn is_wanted(range: &RangeRequest, item: &Found<'_>) -> bool {
    let within = |number: i64, min: i64, max: i64| (min == 0 || number >= min) && (max == 0 || number <= max);
    within(item.mod_revision(), range.min_mod_revision, range.max_mod_revision)
        && within(item.create_revision(), range.min_create_revision, range.max_create_revision)
}

/// A sort order other than ascending by key.
struct Order {
    target: SortTarget,
    descend: bool,
}

impl Order {
    fn of(range: &RangeRequest) -> Option<Self> {
        let (target, descend) = (range.sort_target(), range.sort_order() == SortOrder::Descend);
        (target != SortTarget::Key || descend).then_some(Self { target, descend })
    }

    /// Returns whether a reverse scan produces this order.
    fn is_by_key(&self) -> bool {
        self.target == SortTarget::Key
    }

    fn compare(&self, a: &Found<'_>, b: &Found<'_>) -> Ordering {
        let (a, b) = if self.descend { (b, a) } else { (a, b) };
        match self.target {
            SortTarget::Key => a.key().cmp(b.key()),
            SortTarget::Version => a.version().cmp(&b.version()),
            SortTarget::Create => a.create_revision().cmp(&b.create_revision()),
            SortTarget::Mod => a.mod_revision().cmp(&b.mod_revision()),
            SortTarget::Value => a.value().cmp(b.value()),
        }
    }
}
