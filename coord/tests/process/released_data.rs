//! Data directories and a backup written by the released binary open with all their contents.
//!
//! `../fixtures/generate` wrote them. Keys, leases and users named `snapshot` are in the store's snapshot;
//! those named `log` are in the entries after it.

use std::{collections::BTreeMap, fs, path::PathBuf, process::Command, time::Duration};

use quorate_coord::{
    client::{Client, Error, Get, KeyValue, Options},
    pb::etcdserverpb::{AuthUserListRequest, LeaseTimeToLiveRequest},
};

use crate::common::{CLUSTER, Cluster, Node, quorate};

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/2a930b5.tar.gz");
const COMPACTED: i64 = 3;

/// The key, value and lease written at each revision from 2 on. `None` is a deletion.
const HISTORY: [(&str, Option<&str>, i64); 12] = [
    ("compacted", Some("first"), 0),
    ("compacted", Some("second"), 0),
    ("snapshot/key", Some("first"), 0),
    ("snapshot/key", Some("second"), 0),
    ("snapshot/deleted", Some("gone"), 0),
    ("snapshot/deleted", None, 0),
    ("snapshot/leased", Some("held"), 1),
    ("log/key", Some("first"), 0),
    ("log/key", Some("second"), 0),
    ("log/deleted", Some("gone"), 0),
    ("log/deleted", None, 0),
    ("log/leased", Some("held"), 2),
];

#[tokio::test]
async fn the_directory_of_a_stopped_node_opens() {
    check_directory("stopped").await;
}

#[tokio::test]
async fn the_directory_of_a_killed_node_opens() {
    check_directory("killed").await;
}

#[tokio::test]
async fn the_backup_restores() {
    let cluster = Cluster::make_as(CLUSTER + 1, 1);
    let (backup, config) = (extract(&cluster, "backup"), cluster.nodes[0].config());
    let output = quorate().arg("restore").arg(backup).arg("--config").arg(config).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    check(cluster).await;
}

fn extract(cluster: &Cluster, name: &str) -> PathBuf {
    let output =
        Command::new("tar").args(["-xzof", ARCHIVE, name]).current_dir(&cluster.dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    cluster.dir.path().join(name)
}

async fn check_directory(name: &str) {
    let cluster = Cluster::make(1);
    fs::rename(extract(&cluster, name), cluster.nodes[0].data()).unwrap();
    check(cluster).await;
}

/// Checks the contents and writes a key. Does so twice, because the first start may convert the store.
async fn check(mut cluster: Cluster) {
    let node = &mut cluster.nodes[0];
    node.started = true;
    for next_revision in (2..).skip(HISTORY.len()).take(2) {
        node.start();
        let root = log_in(node, "root");
        check_history(&root).await;
        check_leases(&root).await;
        check_users(node, &root).await;
        assert_eq!(root.put("new", "value").await.unwrap(), next_revision);
        node.kill();
    }
}

fn log_in(node: &Node, user: &str) -> Client {
    let options = Options::new().timeout(Duration::from_secs(60)).user(user, format!("{user}-password"));
    options.connect_lazy([node.endpoint()]).unwrap()
}

async fn check_history(root: &Client) {
    let mut expected = BTreeMap::new();
    for (revision, (key, value, lease)) in (2..).zip(HISTORY) {
        if let Some(value) = value {
            let created = KeyValue { key: key.into(), create_revision: revision, ..KeyValue::default() };
            let kv = expected.entry(key).or_insert(created);
            (kv.value, kv.lease, kv.mod_revision) = (value.into(), lease, revision);
            kv.version += 1;
        } else {
            expected.remove(key);
        }
        let found = root.run(Get::all().revision(revision)).await;
        if revision < COMPACTED {
            assert!(matches!(found, Err(Error::Compacted { .. })), "{found:?}");
        } else {
            assert_eq!(found.unwrap().kvs, Vec::from_iter(expected.values().cloned()), "revision {revision}");
        }
    }
}

async fn check_leases(root: &Client) {
    for (id, key) in [(1, "snapshot/leased"), (2, "log/leased")] {
        let lease = root.run(LeaseTimeToLiveRequest { id, keys: true }).await.unwrap();
        assert_eq!(lease.keys, [key]);
        assert!(lease.granted_ttl == 1_000_000_000 && lease.ttl > 0, "{lease:?}");
    }
}

async fn check_users(node: &Node, root: &Client) {
    assert_eq!(root.run(AuthUserListRequest {}).await.unwrap().users, ["log", "root", "snapshot"]);
    for name in ["snapshot", "log"] {
        let (user, key) = (log_in(node, name), format!("{name}/key"));
        assert_eq!(user.get(&*key).await.unwrap().unwrap().value, "second");
        for error in [user.put(key, "third").await.unwrap_err(), user.get("compacted").await.unwrap_err()] {
            assert!(error.is_permission_denied(), "{error}");
        }
    }
}
