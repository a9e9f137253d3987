//! Watches, leases, locks and elections when another cluster takes over the endpoint.

use std::{process::Stdio, time::Duration};

use quorate_coord::{
    client::{Claim, Error, Watch},
    machine::Machine,
    pb::etcdserverpb::LeaseGrantRequest,
    server::Cluster,
};
use quorate_core::{Membership, NodeId};
use quorate_runtime_tokio::{MemoryStore, Node};
use tokio::{io::AsyncReadExt as _, net::TcpListener, process::Command};

use crate::{
    common::{free_ports, quorate},
    lock::waiting,
    server::{LONG, Served, Setup, within},
    support::client,
};

async fn serve(port: u16, id: u64, machine: Machine) -> Served {
    let store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
    let node = Node::builder(NodeId(1)).store(store).start(machine).await.unwrap();
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    let cluster = Cluster { id, members: vec![], quota_bytes: u64::MAX };
    Served::start_at(listener, node, cluster, Setup::default())
}

/// Replaces cluster 1 with cluster 2. All keys and leases survive, so only the id reveals the change.
async fn replace(port: u16, old: Served, bump: Option<u64>) -> Served {
    let mut machine = old.node.read(Machine::clone).await.unwrap();
    if let Some(bump) = bump {
        machine.bump_revision(bump).unwrap();
    }
    old.stop().await;
    serve(port, 2, machine).await
}

#[track_caller]
fn assert_changed<T>(result: Result<T, Error>) {
    let error = result.err();
    assert!(matches!(error, Some(Error::ClusterChanged { old: 1, new: 2, .. })), "{error:?}");
}

#[tokio::test]
async fn watches_locks_and_elections_end() {
    for bump in [None, Some(1_000)] {
        let port = free_ports(1);
        let old = serve(port, 1, Machine::new()).await;
        let client = client([old.url.clone()]);
        // No renewal is due during the test.
        let claim = |name| Claim::new(name).ttl(10 * LONG);
        let mut watcher = client.watch(Watch::key("a")).await.unwrap();
        let lock = client.lock(claim("job")).await.unwrap();
        let waiter = tokio::spawn({
            let client = client.clone();
            async move { client.lock(claim("job")).await }
        });
        waiting(&client, "job/", 2).await;
        let leadership = client.campaign(claim("primary").value("me")).await.unwrap();
        let mut observer = client.observe("primary");
        observer.next().await.unwrap();
        assert_eq!(lock.check(), Ok(()));

        let _new = replace(port, old, bump).await;
        assert_changed(within(watcher.next()).await.unwrap());
        assert_eq!(within(watcher.next()).await, None);
        for held in [&lock, &*leadership] {
            within(held.lost()).await;
            assert_changed(held.check());
        }
        assert_eq!(leadership.proclaim("still me").await, Err(Error::Lost));
        assert_changed(within(waiter).await.unwrap());
        assert_changed(within(observer.next()).await);

        // The same client works with the new cluster.
        assert_eq!(within(observer.next()).await.unwrap().value, "me");
        let mut watcher = client.watch(Watch::key("a")).await.unwrap();
        let revision = client.put("a", "1").await.unwrap();
        assert_eq!(within(watcher.next()).await.unwrap().unwrap().revision, revision);
        lock.release().await.unwrap();
        let lock = within(client.lock("job")).await.unwrap();
        client.delete(lock.key()).await.unwrap();
        within(lock.lost()).await;
        assert_eq!(lock.check(), Err(Error::Lost));
    }
}

#[tokio::test]
async fn leases_end() {
    let port = free_ports(1);
    let old = serve(port, 1, Machine::new()).await;
    let lease = client([old.url.clone()]).lease(Duration::from_secs(9)).await.unwrap();
    assert_eq!(lease.check(), Ok(()));
    let _new = replace(port, old, None).await;
    within(lease.lost()).await;
    assert_changed(lease.check());
}

#[tokio::test]
async fn commands_report_the_change() {
    let port = free_ports(1);
    let old = serve(port, 1, Machine::new()).await;
    let client = client([old.url.clone()]);
    client.put("a", "1").await.unwrap();
    client.run(LeaseGrantRequest { id: 7, ttl: 9 }).await.unwrap();
    let mut running = Vec::new();
    for (args, code) in [
        (&["lease", "keep-alive", "7"][..], 1),
        (&["watch", "a", "--rev", "1"], 1),
        (&["lock", "job", "--ttl", "60", "--", "sh", "-c", "echo held; sleep 600"], 4),
        (&["elect", "primary", "me", "--ttl", "60"], 4),
        (&["elect", "primary", "--listen"], 1),
    ] {
        let mut command = Command::from(quorate());
        command.args(args).env("QUORATE_ENDPOINTS", &old.url).kill_on_drop(true);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        within(child.stdout.as_mut().unwrap().read_u8()).await.unwrap();
        running.push((args, code, child));
    }
    let _new = replace(port, old, None).await;
    for (args, code, child) in running {
        let output = within(child.wait_with_output()).await.unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {stderr}");
        assert!(stderr.contains("changed from 0000000000000001 to 0000000000000002"), "{args:?}: {stderr}");
    }
}
