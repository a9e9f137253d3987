//! Requests that are rejected before replication, and their error messages.

use quorate_coord::{
    machine::{
        Command, KvError, MAX_REQUEST_BYTES, MAX_TXN_DEPTH, MAX_TXN_OPS, Machine, check_delete_range,
        check_put, check_range, check_txn, is_read_only, is_serializable,
    },
    pb::etcdserverpb::{
        CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    },
};
use quorate_core::StateMachine as _;

use crate::support::{bytes, delete, entry, get, op, put, range, txn, txn_if};

#[test]
fn only_commands_of_a_few_keys_are_brief() {
    let is_brief = |command: Command| Machine::new().is_brief(&entry(command.encode()));
    for brief in [
        Command::Put(put("a", "1")),
        Command::DeleteRange(delete("a", "")),
        Command::Txn(txn([op(put("a", "1")), op(delete("b", "")), op(get("c"))])),
    ] {
        assert!(is_brief(brief.clone()), "{brief:?}");
    }
    let in_range = Compare { key: bytes("a"), range_end: bytes("b"), ..Compare::default() };
    for long in [
        Command::DeleteRange(delete("a", "b")),
        Command::Txn(txn([op(delete("a", "b"))])),
        Command::Txn(txn([op(range("a", "b"))])),
        Command::Txn(txn([op(txn([op(put("a", "1"))]))])),
        Command::Txn(txn((0..9).map(|key| op(get(&key.to_string()))))),
        Command::Txn(txn_if(in_range, vec![op(put("a", "1"))], vec![])),
        Command::Compact(CompactionRequest::default()),
    ] {
        assert!(!is_brief(long.clone()), "{long:?}");
    }
}

#[test]
fn a_small_write_stays_inline_while_a_view_is_held() {
    let mut machine = Machine::new();
    assert!(machine.apply_command(Command::Put(put("a", "1"))).result.is_ok());
    let changes = [Command::Put(put("a", "2")), Command::Txn(txn([op(delete("a", ""))]))];
    let _view = machine.clone();
    assert!(changes.into_iter().all(|change| machine.is_brief(&entry(change.encode()))));
}

#[test]
fn rejects_empty_keys() {
    assert_eq!(check_range(&RangeRequest::default()), Err(KvError::EmptyKey));
    assert_eq!(check_put(&PutRequest::default()), Err(KvError::EmptyKey));
    assert_eq!(check_delete_range(&DeleteRangeRequest::default()), Err(KvError::EmptyKey));
    let compare = TxnRequest { compare: vec![Compare::default()], ..TxnRequest::default() };
    assert_eq!(check_txn(&compare), Err(KvError::EmptyKey));
    for empty in [op(RangeRequest::default()), op(PutRequest::default()), op(DeleteRangeRequest::default())] {
        assert_eq!(check_txn(&txn([op(txn([empty]))])), Err(KvError::EmptyKey));
    }
    assert_eq!(check_range(&get("a")), Ok(()));
    assert_eq!(check_put(&put("a", "")), Ok(()));
    assert_eq!(check_delete_range(&delete("a", "")), Ok(()));
    assert_eq!(check_txn(&TxnRequest::default()), Ok(()));
}

#[test]
fn rejects_invalid_sort_options() {
    assert_eq!(check_range(&RangeRequest { sort_order: 3, ..get("a") }), Err(KvError::InvalidSort));
    assert_eq!(check_range(&RangeRequest { sort_target: 5, ..get("a") }), Err(KvError::InvalidSort));
    assert_eq!(check_range(&RangeRequest { sort_target: -1, ..get("a") }), Err(KvError::InvalidSort));
    assert_eq!(check_range(&RangeRequest { sort_order: 2, sort_target: 4, ..get("a") }), Ok(()));
}

#[test]
fn rejects_a_put_that_sets_an_ignored_field() {
    let value = PutRequest { ignore_value: true, ..put("a", "1") };
    assert_eq!(check_put(&value), Err(KvError::ValueProvided));
    let lease = PutRequest { ignore_lease: true, lease: 1, ..put("a", "1") };
    assert_eq!(check_put(&lease), Err(KvError::LeaseProvided));
    assert_eq!(check_txn(&txn([op(value)])), Err(KvError::ValueProvided));
    let fine = PutRequest { ignore_value: true, ignore_lease: true, ..put("a", "") };
    assert_eq!(check_put(&fine), Ok(()));
}

#[test]
fn rejects_an_empty_operation() {
    assert_eq!(check_txn(&txn([RequestOp { request: None }])), Err(KvError::KeyNotFound));
}

#[test]
fn requests_are_bounded_in_size() {
    let sized = |bytes: usize| put("a", &"v".repeat(bytes));
    let overhead = 3 + 4; // The key, and the value's tag and length.
    assert_eq!(check_put(&sized(MAX_REQUEST_BYTES - overhead)), Ok(()));
    assert_eq!(check_put(&sized(MAX_REQUEST_BYTES - overhead + 1)), Err(KvError::TooLarge));
    assert_eq!(check_txn(&txn([op(sized(MAX_REQUEST_BYTES))])), Err(KvError::TooLarge));
    let long = "k".repeat(MAX_REQUEST_BYTES);
    assert_eq!(check_delete_range(&delete(&long, "")), Err(KvError::TooLarge));
}

#[test]
fn the_operation_limit_counts_nested_operations() {
    let puts = |count: usize| (0..count).map(|i| op(put(&format!("{i}"), "")));
    assert_eq!(check_txn(&txn(puts(MAX_TXN_OPS))), Ok(()));
    assert_eq!(check_txn(&txn(puts(MAX_TXN_OPS + 1))), Err(KvError::TooManyOps));
    let failure = TxnRequest { failure: puts(MAX_TXN_OPS + 1).collect(), ..TxnRequest::default() };
    assert_eq!(check_txn(&failure), Err(KvError::TooManyOps));
    let compare = Compare { key: bytes("a"), ..Compare::default() };
    let compares = TxnRequest { compare: vec![compare; MAX_TXN_OPS + 1], ..TxnRequest::default() };
    assert_eq!(check_txn(&compares), Err(KvError::TooManyOps));
    assert_eq!(check_txn(&txn([op(txn(puts(MAX_TXN_OPS - 1)))])), Ok(()));
    assert_eq!(check_txn(&txn([op(txn(puts(MAX_TXN_OPS)))])), Err(KvError::TooManyOps));
    // Those side by side count together, or nesting would multiply them.
    let half = || op(txn((0..MAX_TXN_OPS / 2).map(|_| op(get("a")))));
    assert_eq!(check_txn(&txn([half()])), Ok(()));
    assert_eq!(check_txn(&txn([half(), half()])), Err(KvError::TooManyOps));
}

#[test]
fn nesting_is_bounded() {
    let nested = |depth| (1..depth).fold(txn([op(get("a"))]), |inner, _| txn([op(inner)]));
    assert_eq!(check_txn(&nested(MAX_TXN_DEPTH)), Ok(()));
    assert_eq!(check_txn(&nested(MAX_TXN_DEPTH + 1)), Err(KvError::TooManyOps));
}

#[test]
fn rejects_duplicate_keys_in_a_transaction() {
    let dup = Err(KvError::DuplicateKey);
    let check = |ops: Vec<RequestOp>| check_txn(&txn(ops));
    let either = |then: Vec<RequestOp>, otherwise: Vec<RequestOp>| {
        op(TxnRequest { success: then, failure: otherwise, ..TxnRequest::default() })
    };
    let (a, b) = (op(put("a", "")), op(put("b", "")));
    let del = |key, end| op(delete(key, end));

    assert_eq!(check(vec![a.clone(), b.clone()]), Ok(()));
    assert_eq!(check(vec![a.clone(), a.clone()]), dup);
    assert_eq!(check(vec![a.clone(), del("a", "")]), dup);
    assert_eq!(check(vec![del("a", ""), a.clone()]), dup);
    assert_eq!(check(vec![a.clone(), del("b", "")]), Ok(()));
    assert_eq!(check(vec![b.clone(), del("a", "c")]), dup);
    assert_eq!(check(vec![b.clone(), del("a", "b")]), Ok(()), "the end is left out");
    assert_eq!(check(vec![b.clone(), del("b", "c")]), dup);
    assert_eq!(check(vec![b.clone(), del("0", "1"), del("1", "9"), del("9", "b0"), del("x", "z")]), dup);
    assert_eq!(check(vec![b.clone(), del("z", "a")]), Ok(()), "nothing is deleted");
    assert_eq!(check(vec![del("a", "c"), del("a", ""), del("b", "d")]), Ok(()), "deletions may overlap");
    assert_eq!(check(vec![a.clone(), op(get("a"))]), Ok(()));
    assert_eq!(check(vec![a.clone(), del("a", "\0")]), Ok(()), "as in etcd");

    // Only one of the two lists is done.
    let lists = TxnRequest { success: vec![a.clone()], failure: vec![a.clone()], ..TxnRequest::default() };
    assert_eq!(check_txn(&lists), Ok(()));
    assert_eq!(check(vec![either(vec![a.clone()], vec![a.clone()])]), Ok(()));
    assert_eq!(check(vec![either(vec![a.clone()], vec![]), a.clone()]), dup);
    assert_eq!(check(vec![either(vec![], vec![a.clone()]), a.clone()]), dup);
    assert_eq!(check(vec![either(vec![a.clone()], vec![]), either(vec![], vec![a.clone()])]), dup);
    assert_eq!(check(vec![either(vec![a.clone()], vec![]), del("a", "")]), dup);
    assert_eq!(check(vec![either(vec![del("a", "")], vec![]), a.clone()]), dup);
    assert_eq!(check(vec![either(vec![del("a", "b")], vec![]), either(vec![a.clone()], vec![])]), dup);
    assert_eq!(
        check(vec![either(vec![a.clone()], vec![]), either(vec![del("a", "")], vec![])]),
        Ok(()),
        "as in etcd"
    );
    assert_eq!(check(vec![either(vec![a.clone(), a], vec![]), b]), dup);
}

#[test]
fn classifies_read_only_and_serializable_transactions() {
    let serializable = || op(RangeRequest { serializable: true, ..get("a") });
    let yes = txn([op(get("a")), op(txn([serializable()]))]);
    assert!(is_read_only(&yes) && !is_serializable(&yes));
    assert!(is_serializable(&txn([serializable(), op(txn([serializable()]))])));
    let mut no = TxnRequest { failure: vec![op(put("a", ""))], ..yes };
    assert!(!is_read_only(&no) && !is_serializable(&no));
    no.failure = vec![op(txn([op(delete("a", ""))]))];
    assert!(!is_read_only(&no));
    let compare = Compare::version("a").equals(1_i64);
    let only_compares = TxnRequest { compare: vec![compare], ..TxnRequest::default() };
    assert!(is_read_only(&only_compares) && !is_serializable(&only_compares));
}
