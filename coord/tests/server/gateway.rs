//! etcd's HTTP/JSON gateway over TCP. The expected responses are those of etcd 3.5.1 on a new store, except
//! for the ids in the headers.

use http::StatusCode;
use http_body_util::BodyExt as _;
use quorate_coord::{machine::MAX_REQUEST_BYTES, server::Limits};

use crate::{
    http::text,
    support::{Served, alone, put, until_some, within},
};

/// Sends the requests in order. In an expected response, `@N` stands for the header at revision N. It also
/// does inside a transaction, where headers hold only the revision.
async fn answers(served: &Served, expected: &[(&str, &str, u16, &str)]) {
    for (path, asked, status, answer) in expected {
        let (found, text) = served.post(path, asked).await;
        let header = "\"header\":{\"cluster_id\":\"193\",\"member_id\":\"1\",\"revision\":\"";
        let text = text.replace(header, "@").replace("\",\"raft_term\":\"1\"}", "");
        assert_eq!((found.as_u16(), text.as_str()), (*status, *answer), "{path} {asked}");
    }
}

#[tokio::test]
async fn gateway_responses_match_etcd() {
    let served = alone().await;
    answers(
        &served,
        &[
            ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#, 200, "{@2}"),
            ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmF6","prev_kv":true}"#, 200,
             r#"{@3,"prev_kv":{"key":"Zm9v","create_revision":"2","mod_revision":"2","version":"1","value":"YmFy"}}"#),
            ("/v3/kv/range", r#"{"key":"Zm9v"}"#, 200,
             r#"{@3,"kvs":[{"key":"Zm9v","create_revision":"2","mod_revision":"3","version":"2","value":"YmF6"}],"count":"1"}"#),
            ("/v3beta/kv/range", r#"{"key":"AA==","range_end":"AA==","count_only":true}"#, 200, r#"{@3,"count":"1"}"#),
            ("/v3/kv/range", r#"{"key":"bm9uZQ=="}"#, 200, "{@3}"),
            ("/v3/kv/txn",
             r#"{"compare":[{"target":"VALUE","key":"Zm9v","value":"YmF6"}],
                 "success":[{"requestRange":{"key":"Zm9v"}},{"request_put":{"key":"YQ==","value":"Yg=="}},
                            {"request_delete_range":{"key":"eg=="}}]}"#, 200,
             r#"{@4,"succeeded":true,"responses":[{"response_range":{"header":{"revision":"3"},"kvs":[{"key":"Zm9v","create_revision":"2","mod_revision":"3","version":"2","value":"YmF6"}],"count":"1"}},{"response_put":{"header":{"revision":"4"}}},{"response_delete_range":{"header":{"revision":"4"}}}]}"#),
            ("/v3/kv/txn",
             r#"{"compare":[{"result":"EQUAL","target":"CREATE","key":"Zm9v","create_revision":"0"}],
                 "success":[{"request_put":{"key":"YQ==","value":"Yg=="}}]}"#, 200, "{@4}"),
            ("/v3/kv/deleterange", r#"{"key":"YQ==","prev_kv":true}"#, 200,
             r#"{@5,"deleted":"1","prev_kvs":[{"key":"YQ==","create_revision":"4","mod_revision":"4","version":"1","value":"Yg=="}]}"#),
            ("/v3/kv/compaction", r#"{"revision":"2"}"#, 200, "{@5}"),
            ("/v3/kv/compaction", r#"{"revision":"1"}"#, 400,
             r#"{"error":"etcdserver: mvcc: required revision has been compacted","code":11,"message":"etcdserver: mvcc: required revision has been compacted"}"#),
            ("/v3/kv/range", "{}", 400,
             r#"{"error":"etcdserver: key is not provided","code":3,"message":"etcdserver: key is not provided"}"#),
            ("/v3/kv/range", "", 400,
             r#"{"error":"etcdserver: key is not provided","code":3,"message":"etcdserver: key is not provided"}"#),
            ("/v3/kv/put", r#"{"key":"bA==","value":"YmFy","lease":"99"}"#, 404,
             r#"{"error":"etcdserver: requested lease not found","code":5,"message":"etcdserver: requested lease not found"}"#),
            ("/v3/maintenance/alarm", r#"{"action":"GET"}"#, 200, "{@5}"),
            ("/v3/no/such", "{}", 404, "Not Found\n"),
            ("/v3/kv/range/", "{}", 404, "Not Found\n"),
        ],
    )
    .await;
    let refused = served.http("GET", "/v3/kv/range", "").await;
    assert_eq!(refused.status(), StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(text(refused).await, "Method Not Allowed\n");
    served.stop().await;
}

/// Parsing it would take a hundred times its size in memory.
#[tokio::test]
async fn rejects_a_request_with_too_many_json_objects() {
    let served = alone().await;
    let asked = format!(r#"{{"key":"Zm9v","x":[{}0]}}"#, "{},".repeat(50_000));
    let (status, text) = served.post("/v3/kv/range", &asked).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    assert!(text.contains("a JSON request may have at most 100000 objects"), "{text}");
}

#[tokio::test]
async fn the_largest_value_round_trips() {
    let served = alone().await;
    let value = "A".repeat((MAX_REQUEST_BYTES - 64) / 3 * 4);
    let (status, answer) = served.post("/v3/kv/put", &format!(r#"{{"key":"Zm9v","value":"{value}"}}"#)).await;
    assert_eq!(status, StatusCode::OK, "{answer}");
    let (_, found) = served.post("/v3/kv/range", r#"{"key":"Zm9v"}"#).await;
    assert!(found.contains(&value));
    let value = "A".repeat(MAX_REQUEST_BYTES / 3 * 4);
    let (status, refused) =
        served.post("/v3/kv/put", &format!(r#"{{"key":"Zm9v","value":"{value}"}}"#)).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    assert!(refused.starts_with("{\"error\":\"etcdserver: request is too large\""), "{refused}");
    served.stop().await;
}

#[tokio::test]
async fn a_snapshot_is_streamed_in_lines_and_a_disconnect_frees_its_slot() {
    let served = alone().await;
    let mut kv = served.kv().await;
    for n in 0..8 {
        kv.put(put(&format!("{n}"), &"v".repeat(1 << 20))).await.unwrap();
    }
    let mut held = Vec::new();
    for _ in 0..Limits::default().snapshots {
        let mut answer = served.http("POST", "/v3/maintenance/snapshot", "{}").await;
        assert_eq!(answer.status(), StatusCode::OK);
        let first = within(answer.frame()).await.unwrap().unwrap().into_data().unwrap();
        assert!(first.starts_with(b"{\"result\":{\"header\":{\"cluster_id\":\"193\""), "{first:?}");
        held.push(answer);
    }
    let (status, refused) = served.post("/v3/maintenance/snapshot", "{}").await;
    assert_eq!(status, StatusCode::TOO_MANY_REQUESTS);
    assert!(
        refused
            .starts_with("{\"error\":{\"grpc_code\":8,\"http_code\":429,\"message\":\"etcdserver: too many"),
        "{refused}"
    );
    drop(held);
    let whole = until_some("a slot is free", async || {
        let (status, whole) = served.post("/v3/maintenance/snapshot", "{}").await;
        (status == StatusCode::OK).then_some(whole)
    })
    .await;
    let results: Vec<serde_json::Value> =
        whole.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(results.len() > 8 && results.iter().all(|line| line["result"]["blob"].is_string()));
    served.stop().await;
}
