//! Leases live while they are renewed, and a client that cannot renew one finds out before it expires.

use std::time::Duration;

use quorate_coord::{
    client::Put,
    pb::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest},
};
use tokio::time::sleep;

use crate::{
    common::until,
    proxy::{Proxy, Way},
    support::{Cluster, client},
};

against_both! {
    a_lease_is_renewed_until_it_is_dropped_or_revoked(1);
    a_partitioned_holder_sees_the_loss_before_the_lease_expires(1);
    remaining_time_counts_from_when_the_renewal_was_sent(1);
    an_externally_revoked_lease_is_reported_lost(1);
    a_lease_survives_repeated_disconnects(3);
}

const TTL: Duration = Duration::from_secs(2);

async fn a_lease_is_renewed_until_it_is_dropped_or_revoked(cluster: &Cluster) {
    let client = cluster.client();
    let kept = client.lease(TTL).await.unwrap();
    let dropped = client.lease(Duration::from_secs(600)).await.unwrap();
    assert!(kept.ttl() >= TTL && kept.remaining() <= kept.ttl());
    client.run(Put::new("kept", "").lease(kept.id())).await.unwrap();
    client.run(Put::new("dropped", "").lease(dropped.id())).await.unwrap();
    // A lease that is not renewed shows when two TTLs have passed on the cluster's clock.
    let timer = client.run(LeaseGrantRequest { id: 0, ttl: 2 * kept.ttl().as_secs() as i64 }).await.unwrap();
    client.run(Put::new("timer", "").lease(timer.id)).await.unwrap();
    until("the timer expires", Duration::from_secs(60), async || {
        client.get("timer").await.unwrap().is_none()
    })
    .await;
    assert!(client.get("kept").await.unwrap().is_some());
    let other = dropped.clone();
    drop(dropped);
    assert!(client.get("dropped").await.unwrap().is_some());
    drop(other);
    client.settled().await;
    assert!(client.get("dropped").await.unwrap().is_none());
    let clone = kept.clone();
    kept.revoke().await.unwrap();
    assert!(client.get("kept").await.unwrap().is_none());
    clone.lost().await;
    assert_eq!(clone.remaining(), Duration::ZERO);
}

async fn a_partitioned_holder_sees_the_loss_before_the_lease_expires(cluster: &Cluster) {
    let proxy = Proxy::to(&cluster.urls()[0]).await;
    let (holder, other) = (client([proxy.url.clone()]), cluster.client());
    let lease = holder.lease(Duration::from_secs(3)).await.unwrap();
    other.run(Put::new("a", "").lease(lease.id())).await.unwrap();
    proxy.set(Way::Silent);
    lease.lost_within(Duration::from_secs(1)).await;
    assert!(lease.remaining() > Duration::ZERO && lease.remaining() <= Duration::from_secs(1));
    lease.lost().await;
    assert!(other.get("a").await.unwrap().is_some(), "it ended in the cluster first");
    // What is lost stays lost.
    proxy.set(Way::Open);
    until("the key is gone", Duration::from_secs(30), async || other.get("a").await.unwrap().is_none()).await;
    assert_eq!(lease.remaining(), Duration::ZERO);
}

async fn remaining_time_counts_from_when_the_renewal_was_sent(cluster: &Cluster) {
    let proxy = Proxy::to(&cluster.urls()[0]).await;
    let (holder, other) = (client([proxy.url.clone()]), cluster.client());
    let lease = holder.lease(Duration::from_secs(4)).await.unwrap();
    other.run(Put::new("a", "").lease(lease.id())).await.unwrap();
    // Renewals succeed, but their answers come a second later.
    proxy.set(Way::Late);
    for _ in 0..3 {
        let mut before = lease.remaining();
        let renewed = async || std::mem::replace(&mut before, lease.remaining()) < lease.remaining();
        until("the lease is renewed", 2 * lease.ttl(), renewed).await;
    }
    assert!(lease.remaining() <= lease.ttl() - Duration::from_secs(1), "{:?}", lease.remaining());
    // It has a connection of its own for that, which no other request can hold up.
    assert_eq!(proxy.made(), 2);
    proxy.set(Way::Silent);
    lease.lost().await;
    assert!(other.get("a").await.unwrap().is_some(), "it ended in the cluster first");
}

async fn an_externally_revoked_lease_is_reported_lost(cluster: &Cluster) {
    let client = cluster.client();
    let lease = client.lease(Duration::from_secs(6)).await.unwrap();
    client.run(LeaseRevokeRequest { id: lease.id() }).await.unwrap();
    lease.lost().await;
    assert!(client.run(LeaseRevokeRequest { id: lease.id() }).await.unwrap_err().is_lease_not_found());
}

async fn a_lease_survives_repeated_disconnects(cluster: &Cluster) {
    let urls = cluster.urls();
    let proxies = [Proxy::to(&urls[0]).await, Proxy::to(&urls[1]).await, Proxy::to(&urls[2]).await];
    let client = client(proxies.each_ref().map(|proxy| proxy.url.clone()));
    let lease = client.lease(TTL).await.unwrap();
    client.run(Put::new("a", "").lease(lease.id())).await.unwrap();
    for n in 0..40 {
        proxies[n % 3].cut().await;
        sleep(TTL / 10).await;
        assert!(!lease.remaining().is_zero());
    }
    assert!(cluster.client().get("a").await.unwrap().is_some());
}
