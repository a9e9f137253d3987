//! Size limits on a node process's state and file.

use std::{fs, time::Duration};

use quorate_coord::pb::etcdserverpb::{
    CompactionRequest, DefragmentRequest, PutRequest, maintenance_client::MaintenanceClient,
};
use tonic::Status;

use crate::common::{Cluster, Node, until};

const LIMIT: Duration = Duration::from_secs(60);

async fn put(node: &Node, key: &str, bytes: usize) -> Result<i64, Status> {
    let put = PutRequest::new(key, vec![b'x'; bytes]);
    Ok(node.kv().put(put).await?.into_inner().header.unwrap().revision)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragment_shrinks_the_file_under_load_and_the_quota_holds() {
    let mut cluster = Cluster::make(1);
    let node = &mut cluster.nodes[0];
    // The first snapshot comes during the small writes, so the log still has every large one when it is measured.
    node.configure("", "[snapshots]\nentries = 300\nkeep-entries = 1\n");
    node.start_with(&["--quota-backend-bytes", "8000000"]);
    cluster.wait_for_leader().await;
    let node = &cluster.nodes[0];
    let mut last = 0;
    for _ in 0..120 {
        last = put(node, "a", 200_000).await.unwrap_or(last);
        // Old revisions count against the quota until they are compacted.
        let compact = CompactionRequest { revision: last, physical: false };
        let _nothing_new = node.kv().compact(compact).await;
    }

    let file = node.data().join("quorate.store");
    let len = || fs::metadata(&file).unwrap().len();
    let before = len();
    assert!(before > 20_000_000, "{before}");
    let writes = async {
        for n in 0..200 {
            put(node, &format!("{n}"), 10).await.unwrap();
        }
    };
    let shrinks = until("the file is shorter", LIMIT, async || {
        // The log is compacted in several steps.
        MaintenanceClient::new(node.channel()).defragment(DefragmentRequest {}).await.unwrap();
        len() < before / 4
    });
    tokio::join!(writes, shrinks);

    let mut n = 0;
    until("it is full", LIMIT, async || {
        n += 1;
        let full = put(node, &format!("large-{n}"), 1_000_000).await;
        full.is_err_and(|full| full.message() == "etcdserver: mvcc: database space exceeded")
    })
    .await;
    let status = node.status().await.unwrap();
    assert_eq!(status.db_size_quota, 8_000_000);
    assert_eq!(status.errors, ["memberID:1 alarm:NOSPACE "]);
    // The alarm survives a crash.
    let node = &mut cluster.nodes[0];
    node.kill();
    node.start();
    cluster.wait_for_leader().await;
    let full = put(&cluster.nodes[0], "a", 1).await.unwrap_err();
    assert_eq!(full.message(), "etcdserver: mvcc: database space exceeded");
}

/// KiB that a process has for itself: not those of its program's file.
#[cfg(target_os = "linux")]
fn own_memory(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_json_gateway_is_initialized_on_first_use() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    put(node, "a", 1).await.unwrap();
    let before = own_memory(node.pid());
    let answer =
        crate::server::request(node.port, "POST /v3/kv/range", "Host: localhost", r#"{"key":"YQ=="}"#);
    assert!(answer.contains(r#""count":"1""#), "{answer}");
    let after = own_memory(node.pid());
    assert!(after > before + 1000, "{before} KiB before, {after} after");
}
