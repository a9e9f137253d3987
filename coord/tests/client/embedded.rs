//! The service inside the test's process.

use std::time::Duration;

use quorate_coord::{client::Watch, embedded};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_embedded_nodes_share_keys_watches_locks_and_elections() {
    let (root, secret) = (tempfile::tempdir().unwrap(), quorate::Secret::generate().unwrap().expose());
    let port = crate::common::free_ports(2);
    let peers = [port + 1, port + 11].map(|port| format!("127.0.0.1:{port}"));
    let start = |node: usize| {
        let builder = embedded::builder(root.path().join(node.to_string())).advertise(&peers[node]);
        embedded::start(builder.peers(&peers).secret(&secret).election_timeout(Duration::from_millis(500)))
    };
    let test = async {
        let (a, b) = tokio::try_join!(start(0), start(1)).unwrap();
        let mut changes = b.watch(Watch::prefix("config/")).await.unwrap();
        let revision = a.put("config/color", "blue").await.unwrap();
        assert_eq!(changes.next().await.unwrap().unwrap().revision, revision);
        assert_eq!(b.get("config/color").await.unwrap().unwrap().value, "blue");

        let lock = a.lock("jobs").await.unwrap();
        assert!(b.try_lock("jobs").await.unwrap().is_none());
        lock.release().await.unwrap();
        let _leadership = b.campaign("scheduler").await.unwrap();
        assert!(a.leader("scheduler").await.unwrap().is_some());

        a.shutdown().await;
        let a = start(0).await.unwrap();
        assert_eq!(a.get("config/color").await.unwrap().unwrap().mod_revision, revision);
    };
    tokio::time::timeout(Duration::from_secs(120), test).await.expect("timed out");
}
