//! Execution of transactions and their operations.

use std::{cell::Cell, cmp::Ordering};

use quorate_coord_api::pb::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

use super::{
    check::MAX_ANSWER_BYTES,
    error::KvError,
    lease::Leases,
    range::Keys,
    read::{self, header},
    store::{Found, Store},
};

/// The branch that a transaction and each nested transaction takes. It is determined before any operation
/// runs, so nested comparisons see the state before the outer transaction.
pub(super) struct Path {
    succeeded: bool,
    /// The paths of the transactions nested in the chosen branch, in order.
    nested: Vec<Path>,
}

impl Path {
    /// Evaluates the comparisons and validates the chosen operations, so that execution cannot fail halfway.
    pub(super) fn find(store: &Store, leases: &Leases, txn: &TxnRequest) -> Result<Self, KvError> {
        let path = Self::compare(store, txn);
        // If both a put and a read are invalid, etcd 3.5 reports the put.
        path.check(txn, &|op| match op {
            Request::RequestPut(put) => check_put(store, leases, put, true),
            _ => Ok(()),
        })?;
        path.check(txn, &|op| match op {
            Request::RequestRange(range) => read::check(store, range, true),
            _ => Ok(()),
        })?;
        Ok(path)
    }

    pub(super) const fn succeeded(&self) -> bool {
        self.succeeded
    }

    /// Runs the reads until it is known whether they exceed `most` bytes in total.
    pub(super) fn check_answer(&self, store: &Store, txn: &TxnRequest, most: usize) -> Result<(), KvError> {
        let budget = Cell::new(ResponseBudget::default());
        self.check(txn, &|op| match op {
            Request::RequestRange(range) => {
                let now = budget.get().and(&read::range(store, range, store.revision()));
                budget.set(now);
                if now.fits(most) { Ok(()) } else { Err(KvError::AnswerTooLarge) }
            }
            _ => Ok(()),
        })
    }

    fn compare(store: &Store, txn: &TxnRequest) -> Self {
        let succeeded = txn.compare.iter().all(|compare| holds(store, compare));
        let nested = chosen(txn, succeeded).iter().filter_map(|op| match &op.request {
            Some(Request::RequestTxn(txn)) => Some(Self::compare(store, txn)),
            _ => None,
        });
        Self { succeeded, nested: nested.collect() }
    }

    /// Calls `look` on each operation that will run.
    fn check(
        &self,
        txn: &TxnRequest,
        look: &impl Fn(&Request) -> Result<(), KvError>,
    ) -> Result<(), KvError> {
        let mut nested = self.nested.iter();
        for op in chosen(txn, self.succeeded).iter().filter_map(|op| op.request.as_ref()) {
            look(op)?;
            if let Request::RequestTxn(txn) = op
                && let Some(path) = nested.next()
            {
                path.check(txn, look)?;
            }
        }
        Ok(())
    }
}

fn chosen(txn: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Validates a put against the state. [`Change::put`] requires that this has succeeded.
///
/// If both the key and the lease are missing, etcd reports the lease, or the key inside a transaction.
pub(super) fn check_put(
    store: &Store,
    leases: &Leases,
    put: &PutRequest,
    in_txn: bool,
) -> Result<(), KvError> {
    let key_missing = (put.ignore_value || put.ignore_lease) && store.get(&put.key).is_none();
    let lease_missing = put.lease != 0 && !leases.is_usable(put.lease);
    match (key_missing, lease_missing) {
        (true, true) if in_txn => Err(KvError::KeyNotFound),
        (_, true) => Err(KvError::LeaseNotFound),
        (true, false) => Err(KvError::KeyNotFound),
        (false, false) => Ok(()),
    }
}

/// The memory used by a transaction's reads so far.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct ResponseBudget {
    all: usize,
    longest: usize,
}

impl ResponseBudget {
    /// Adds the result of one read.
    fn and(self, found: &RangeResponse) -> Self {
        let weigh = |kv: &KeyValue| size_of::<KeyValue>() + kv.key.len() + kv.value.len();
        let bytes: usize = found.kvs.iter().map(weigh).sum();
        Self { all: self.all.saturating_add(bytes), longest: self.longest.max(bytes) }
    }

    /// The largest read is exempt, because it could also be requested alone.
    const fn fits(self, most: usize) -> bool {
        self.all - self.longest <= most
    }
}

/// A pending revision. It borrows every part of the state that a transaction can change.
pub(super) struct Change<'a> {
    store: &'a mut Store,
    leases: &'a mut Leases,
    /// The revision that is created if anything changes.
    next: i64,
    changed: bool,
    /// Whether a caller waits for the reply. If not, reads are skipped.
    needs_reply: bool,
    budget: ResponseBudget,
}

impl<'a> Change<'a> {
    pub(super) const fn new(store: &'a mut Store, leases: &'a mut Leases, needs_reply: bool) -> Self {
        let next = store.revision().saturating_add(1);
        Self {
            store,
            leases,
            next,
            changed: false,
            needs_reply,
            budget: ResponseBudget { all: 0, longest: 0 },
        }
    }

    /// Completes the change and returns the current revision.
    pub(super) fn commit(self) -> i64 {
        let revision = self.newest();
        self.store.commit(revision);
        revision
    }

    pub(super) fn put(&mut self, put: &PutRequest) -> PutResponse {
        let (mut prev_kv, mut before) = (None, 0);
        let contents =
            ((!put.ignore_value).then_some(&put.value[..]), (!put.ignore_lease).then_some(put.lease));
        self.store.put(&put.key, self.next, contents, |was| {
            prev_kv = put.prev_kv.then(|| was.to_key_value());
            before = was.lease();
        });
        let lease = if put.ignore_lease { before } else { put.lease };
        if before != lease {
            self.leases.unbind(before, &put.key);
            self.leases.bind(lease, &put.key);
        }
        self.changed = true;
        PutResponse { header: Some(header(self.next)), prev_kv }
    }

    pub(super) fn delete_range(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let keys = Keys::of(&delete.key, &delete.range_end);
        let (mut prev_kvs, mut deleted) = (Vec::new(), 0);
        self.store.delete(&keys, self.next, |was| {
            if delete.prev_kv && self.needs_reply {
                prev_kvs.push(was.to_key_value());
            }
            self.leases.unbind(was.lease(), was.key());
            deleted += 1;
        });
        self.changed |= deleted > 0;
        DeleteRangeResponse { header: Some(header(self.newest())), deleted, prev_kvs }
    }

    /// Revokes a lease and deletes its keys in order. Returns their number, or `None` if it does not exist.
    pub(super) fn end_lease(&mut self, id: i64) -> Option<usize> {
        let keys = self.leases.end(id)?;
        let count = keys.len();
        self.changed |= count > 0;
        keys.into_iter().for_each(|key| self.store.delete(&Keys::One(key), self.next, |_| ()));
        Some(count)
    }

    pub(super) fn txn(&mut self, txn: &TxnRequest, path: &Path) -> TxnResponse {
        let mut nested = path.nested.iter();
        let mut responses = Vec::new();
        for op in chosen(txn, path.succeeded) {
            let response = match &op.request {
                Some(Request::RequestRange(range)) => self.read(range).map(Response::ResponseRange),
                Some(Request::RequestPut(put)) => Some(Response::ResponsePut(self.put(put))),
                Some(Request::RequestDeleteRange(delete)) => {
                    Some(Response::ResponseDeleteRange(self.delete_range(delete)))
                }
                Some(Request::RequestTxn(txn)) => {
                    nested.next().map(|path| Response::ResponseTxn(self.txn(txn, path)))
                }
                None => None,
            };
            responses.push(ResponseOp { response });
        }
        // As in etcd, only the outermost header has a revision. The caller sets it after the commit.
        TxnResponse { header: Some(header(0)), succeeded: path.succeeded, responses }
    }

    /// Reads do not affect the state, so they are skipped if no reply is needed or the budget is spent.
    fn read(&mut self, range: &RangeRequest) -> Option<RangeResponse> {
        if !self.needs_reply || self.is_too_long() {
            return None;
        }
        let found = read::range(self.store, range, self.newest());
        self.budget = self.budget.and(&found);
        Some(found)
    }

    /// Returns whether the reads have exceeded the response size limit.
    pub(super) const fn is_too_long(&self) -> bool {
        !self.budget.fits(MAX_ANSWER_BYTES)
    }

    /// Returns the current revision as seen from inside the change.
    const fn newest(&self) -> i64 {
        if self.changed { self.next } else { self.store.revision() }
    }
}

/// Executes a read-only transaction with a response budget of `most` bytes.
pub(super) fn read_only(
    store: &Store,
    txn: &TxnRequest,
    path: &Path,
    most: usize,
    budget: &mut ResponseBudget,
) -> Result<TxnResponse, KvError> {
    let mut nested = path.nested.iter();
    let responses = chosen(txn, path.succeeded).iter().map(|op| {
        let response = match &op.request {
            Some(Request::RequestRange(range)) => {
                let found = read::range(store, range, store.revision());
                *budget = budget.and(&found);
                if !budget.fits(most) {
                    return Err(KvError::AnswerTooLarge);
                }
                Some(Response::ResponseRange(found))
            }
            Some(Request::RequestTxn(txn)) => {
                let answer = nested.next().map(|path| read_only(store, txn, path, most, budget));
                answer.transpose()?.map(Response::ResponseTxn)
            }
            Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => None,
        };
        Ok(ResponseOp { response })
    });
    let responses = responses.collect::<Result<_, _>>()?;
    Ok(TxnResponse { header: Some(header(0)), succeeded: path.succeeded, responses })
}

/// Returns whether the comparison holds for every key in its range.
fn holds(store: &Store, compare: &Compare) -> bool {
    let keys = Keys::of(&compare.key, &compare.range_end);
    let mut found = store.at(&keys, store.revision()).peekable();
    if found.peek().is_some() {
        return found.all(|found| holds_for(Some(&found), compare));
    }
    // A missing key compares as all zeros, but every comparison of its value fails.
    compare.target() != CompareTarget::Value && holds_for(None, compare)
}

fn holds_for(found: Option<&Found<'_>>, compare: &Compare) -> bool {
    let with = compare.target_union.as_ref();
    // An operand whose type does not match the target is treated as zero or empty.
    let number = match (compare.target(), with) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    };
    let value = match with {
        Some(TargetUnion::Value(value)) => &value[..],
        _ => &[],
    };
    let ordering = match compare.target() {
        CompareTarget::Version => found.map_or(0, Found::version).cmp(&number),
        CompareTarget::Create => found.map_or(0, Found::create_revision).cmp(&number),
        CompareTarget::Mod => found.map_or(0, Found::mod_revision).cmp(&number),
        CompareTarget::Lease => found.map_or(0, Found::lease).cmp(&number),
        CompareTarget::Value => found.map_or(&[][..], Found::value).cmp(value),
    };
    match compare.result() {
        CompareResult::Equal => ordering == Ordering::Equal,
        CompareResult::NotEqual => ordering != Ordering::Equal,
        CompareResult::Greater => ordering == Ordering::Greater,
        CompareResult::Less => ordering == Ordering::Less,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read() -> RequestOp {
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
        RequestOp { request: Some(Request::RequestRange(all)) }
    }

    fn write() -> RequestOp {
        let put = PutRequest { key: "b".into(), value: "1".into(), ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    }

    /// Runs `ops` on a store with a 1 MiB value. Returns the store, which operations have a response, and
    /// whether the response limit was exceeded.
    fn done(heard: bool, ops: Vec<RequestOp>) -> (Store, Vec<bool>, bool) {
        let (mut store, mut leases) = (Store::new(), Leases::new());
        let mut change = Change::new(&mut store, &mut leases, heard);
        change.put(&PutRequest { key: "a".into(), value: vec![0; 1 << 20].into(), ..PutRequest::default() });
        change.commit();
        let txn = TxnRequest { success: ops, ..TxnRequest::default() };
        let path = Path::find(&store, &leases, &txn).unwrap();
        let mut change = Change::new(&mut store, &mut leases, heard);
        let answer = change.txn(&txn, &path);
        let too_long = change.is_too_long();
        change.commit();
        (store, answer.responses.iter().map(|response| response.response.is_some()).collect(), too_long)
    }

    #[test]
    fn txn_without_a_reply_skips_reads_and_reaches_the_same_state() {
        let ops = || vec![read(), write(), read()];
        let (heard, answered, _) = done(true, ops());
        assert_eq!(answered, [true, true, true]);
        let (unheard, answered, _) = done(false, ops());
        assert_eq!(answered, [false, true, false]);
        assert!(heard == unheard);
    }

    #[test]
    fn oversized_response_skips_later_reads_but_applies_writes() {
        let ops = |reads| (0..reads).map(|_| read()).chain([write()]).collect::<Vec<_>>();
        let (state, answered, too_long) = done(true, ops(300));
        assert!(too_long && answered[0] && !answered[299] && answered[300]);
        let (expected, _, too_long) = done(true, ops(1));
        assert!(!too_long && state == expected);
    }
}
