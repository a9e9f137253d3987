//! Output formatting: plain text, or one JSON object per line.

use std::io::{self, Write};

use bytes::Bytes;
use quorate_coord_api::pb::{
    etcdserverpb::{
        DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use serde_json::{Value, json};

use super::{
    super::{Failure, Result, escape::escape},
    keys::show_lease,
};

/// Which parts of a key-value pair to print.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Show {
    /// The key on one line, its value on the next.
    Both,
    /// Only keys.
    Keys,
    /// Only values.
    Values,
    /// Only the count.
    Count,
}

/// Writes `text` to stdout.
///
/// # Errors
/// If the write fails. A broken pipe (`| head`) is not an error.
pub(crate) fn print(text: &[u8]) -> Result {
    try_print(text).map(drop)
}

/// Like [`print()`], but returns whether stdout is still open.
///
/// # Errors
/// As [`print()`].
pub(crate) fn try_print(text: &[u8]) -> Result<bool> {
    let mut out = io::stdout().lock();
    match out.write_all(text).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::new(format!("can't write to stdout: {error}"))),
    }
}

/// Prints one JSON value on one line.
///
/// # Errors
/// As [`print()`].
pub(crate) fn print_json(value: &Value) -> Result {
    print(format!("{value}\n").as_bytes())
}

/// Prints `value` if `json` is set, and `text` otherwise.
///
/// # Errors
/// As [`print()`].
pub(crate) fn either(json: bool, value: impl FnOnce() -> Value, text: impl FnOnce() -> String) -> Result {
    if json { print_json(&value()) } else { print(text().as_bytes()) }
}

/// Prints `OK`, or the response header as JSON.
///
/// # Errors
/// As [`print()`].
pub(crate) fn done(json: bool, header: Option<&ResponseHeader>) -> Result {
    if json { print_json(&json!({ "header": header_json(header) })) } else { print(b"OK\n") }
}

/// Formats rows in aligned columns, with every cell escaped. The first row is the heading.
pub(crate) fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let rows: Vec<[String; N]> = rows.iter().map(|row| row.each_ref().map(escape)).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(width);
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(widths) {
            line.push_str(&format!("{cell:width$}  "));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats key-value pairs as text.
pub(crate) fn write_kvs(out: &mut Vec<u8>, kvs: &[KeyValue], show: Show) {
    for kv in kvs {
        if show != Show::Values {
            out.extend_from_slice(&kv.key);
            out.push(b'\n');
        }
        if show != Show::Keys {
            out.extend_from_slice(&kv.value);
            out.push(b'\n');
        }
    }
}

/// Formats a transaction response as text.
pub(crate) fn write_txn(out: &mut Vec<u8>, answer: &TxnResponse) {
    out.extend_from_slice(if answer.succeeded { b"SUCCESS\n" } else { b"FAILURE\n" });
    for ResponseOp { response } in &answer.responses {
        out.push(b'\n');
        match response {
            Some(Response::ResponseRange(range)) => write_kvs(out, &range.kvs, Show::Both),
            Some(Response::ResponsePut(put)) => write_put(out, put),
            Some(Response::ResponseDeleteRange(deleted)) => write_deleted(out, deleted),
            Some(Response::ResponseTxn(txn)) => write_txn(out, txn),
            None => {}
        }
    }
}

/// Formats a put response as text.
pub(crate) fn write_put(out: &mut Vec<u8>, answer: &PutResponse) {
    out.extend_from_slice(b"OK\n");
    write_kvs(out, answer.prev_kv.as_slice(), Show::Both);
}

/// Formats a delete response as text.
pub(crate) fn write_deleted(out: &mut Vec<u8>, answer: &DeleteRangeResponse) {
    out.extend_from_slice(format!("{}\n", answer.deleted).as_bytes());
    write_kvs(out, &answer.prev_kvs, Show::Both);
}

/// Converts a range response to JSON.
pub(crate) fn range_json(answer: &RangeResponse) -> Value {
    json!({
        "header": header_json(answer.header.as_ref()),
        "kvs": answer.kvs.iter().map(kv_json).collect::<Vec<_>>(),
        "count": answer.count,
        "more": answer.more,
    })
}

/// Converts a put response to JSON.
pub(crate) fn put_json(answer: &PutResponse) -> Value {
    json!({ "header": header_json(answer.header.as_ref()), "prev_kv": answer.prev_kv.as_ref().map(kv_json) })
}

/// Converts a delete response to JSON.
pub(crate) fn deleted_json(answer: &DeleteRangeResponse) -> Value {
    json!({
        "header": header_json(answer.header.as_ref()),
        "deleted": answer.deleted,
        "prev_kvs": answer.prev_kvs.iter().map(kv_json).collect::<Vec<_>>(),
    })
}

/// Converts a transaction response to JSON.
pub(crate) fn txn_json(answer: &TxnResponse) -> Value {
    let responses = answer.responses.iter().map(|ResponseOp { response }| match response {
        Some(Response::ResponseRange(range)) => json!({ "get": range_json(range) }),
        Some(Response::ResponsePut(put)) => json!({ "put": put_json(put) }),
        Some(Response::ResponseDeleteRange(deleted)) => json!({ "del": deleted_json(deleted) }),
        Some(Response::ResponseTxn(txn)) => json!({ "txn": txn_json(txn) }),
        None => Value::Null,
    });
    json!({
        "header": header_json(answer.header.as_ref()),
        "succeeded": answer.succeeded,
        "responses": responses.collect::<Vec<_>>(),
    })
}

/// Converts a response header to JSON. Ids are strings, because not every JSON parser has 64-bit integers.
pub(crate) fn header_json(header: Option<&ResponseHeader>) -> Value {
    header.map_or(Value::Null, |header| {
        json!({
            "cluster_id": format!("{:016x}", header.cluster_id),
            "member_id": header.member_id.to_string(),
            "revision": header.revision,
            "raft_term": header.raft_term,
        })
    })
}

/// Converts a key-value pair to JSON. Data that is not UTF-8 is hexadecimal, in `key_hex` and `value_hex`.
pub(crate) fn kv_json(kv: &KeyValue) -> Value {
    let mut fields = with_bytes(with_bytes(json!({}), "key", &kv.key), "value", &kv.value);
    fields["create_revision"] = kv.create_revision.into();
    fields["mod_revision"] = kv.mod_revision.into();
    fields["version"] = kv.version.into();
    if kv.lease != 0 {
        fields["lease"] = show_lease(kv.lease).into();
    }
    fields
}

/// Adds a field that holds text, or a `_hex` field if the bytes are not UTF-8.
pub(crate) fn with_bytes(mut object: Value, name: &str, bytes: &Bytes) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => object[name] = text.into(),
        Err(_) => {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            object[format!("{name}_hex")] = hex.into();
        }
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(key: &'static [u8], value: &'static [u8]) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), mod_revision: 3, ..KeyValue::default() }
    }

    #[test]
    fn a_table_is_aligned_and_has_no_trailing_blanks() {
        let rows = [["id", "state"], ["10", "ok"], ["1", ""]].map(|row| row.map(str::to_owned));
        assert_eq!(table(&rows), "id  state\n10  ok\n1\n");
    }

    #[test]
    fn cells_are_escaped_before_they_are_aligned() {
        let rows = [["name", "id"], ["a\nroot", "1"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(&rows), "name     id\na\\nroot  1\n");
    }

    #[test]
    fn binary_keys_and_values_are_told_apart_from_text() {
        let shown = kv_json(&kv(b"k\xFF", b"text"));
        assert_eq!(shown["key_hex"], "6bff");
        assert_eq!(shown["value"], "text");
        assert!(shown.get("key").is_none());
    }

    #[test]
    fn a_transaction_is_shown_operation_by_operation() {
        let range = RangeResponse { kvs: vec![kv(b"a", b"1")], count: 1, ..RangeResponse::default() };
        let deleted = DeleteRangeResponse { deleted: 2, ..DeleteRangeResponse::default() };
        let responses = [Response::ResponseRange(range), Response::ResponseDeleteRange(deleted)];
        let responses = responses.map(|response| ResponseOp { response: Some(response) }).into();
        let answer = TxnResponse { succeeded: true, responses, ..TxnResponse::default() };
        let mut text = Vec::new();
        write_txn(&mut text, &answer);
        assert_eq!(text, b"SUCCESS\n\na\n1\n\n2\n");
        let shown = txn_json(&answer);
        assert_eq!(shown["responses"][0]["get"]["kvs"][0]["value"], "1");
        assert_eq!(shown["responses"][1]["del"]["deleted"], 2);
    }
}
