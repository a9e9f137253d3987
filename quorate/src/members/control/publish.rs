//! Publishes this node's record at startup, since its configuration or release may have changed.

use tokio::{sync::watch, time::sleep};

use super::{
    Client, Expelled, RETRY,
    view::{Views, newest},
};
use crate::members::{Change, Record, host_ports};

/// Publishes `own`. After that, changes by others, such as new peer URLs, stand until the next start.
pub(super) async fn run(
    client: Client,
    mut own: Record,
    mut views: Views,
    expel: watch::Sender<Option<Expelled>>,
) {
    own.protocol = client.inspect(|registry| registry.supported_protocol()).await.unwrap_or(own.protocol);

    let mut published = false;
    while let Some(view) = newest(&mut views).await {
        if let Some(known) = view.member(client.cluster, own.id) {
            // The versions are lost when another cluster's list is discarded, and a late update from this node's
            // previous run can overwrite them. So they are checked even after the publication.
            let has_wrong_version = known.protocol != own.protocol || known.app_version != own.app_version;
            let needs_publication = !published && !is_known(&own, known);
            let is_outdated = has_wrong_version || needs_publication;

            // Compare only against a current view: a stale one may hide a later change, and a release that cannot
            // replay the log must not be published.
            if view.current && is_outdated {
                published |= client.attempt(0, Change::Publish(own.clone())).await;
                // Give the record time to appear in the view.
                sleep(RETRY).await;
                continue;
            }
            published |= view.current;
        } else if view.list.was_removed(client.cluster, own.id) {
            expel.send_replace(Some(Expelled::Removed));
            return;
        }

        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Returns whether the replicated record matches this node's own.
fn is_known(own: &Record, known: &Record) -> bool {
    let mut client_urls = own.client_urls.clone();
    client_urls.sort();
    client_urls.dedup();

    // Publishing no peer URLs keeps the stored ones.
    let peer_urls_match =
        own.peer_urls.is_empty() || host_ports(&own.peer_urls) == host_ports(&known.peer_urls);
    own.name == known.name && client_urls == known.client_urls && peer_urls_match
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use quorate_core::{Membership, NodeId};
    use quorate_runtime_tokio::{MemoryStore, Node};
    use tokio::time::timeout;

    use super::{super::view::View, *};
    use crate::{
        app::Nothing,
        machine::Machine,
        members::RaftMembers,
        replica::{PROTOCOL, Replica},
    };

    #[tokio::test]
    async fn a_stale_view_that_matches_does_not_prevent_publication() {
        let raft = Membership::of_voters([NodeId(1)]);
        let builder = Node::builder(NodeId(1)).store(MemoryStore::new(raft.clone()));
        let node = builder
            .start(
                Replica::new::<crate::Plain<_>>(Machine::new(Nothing), Arc::default(), Arc::default())
                    .unwrap(),
            )
            .await
            .unwrap();
        let client = Client::new(&node, 7);
        let view = async |current| {
            let list = client.read(|registry| registry.member_list().clone()).await.unwrap();
            Arc::new(View { current, list, raft: raft.clone(), is_committed: true, unproven: Vec::new() })
        };
        let record =
            |name: &str| Record { id: 1, name: name.into(), protocol: PROTOCOL, ..Record::default() };
        let members = RaftMembers { index: 1, next_id: 2, voters: vec![1], learners: vec![] };
        client.propose(0, Change::Initialize(members)).await.unwrap();
        client.propose(0, Change::Publish(record("configured"))).await.unwrap();
        let (views, seen) = watch::channel(Some(view(false).await));
        client.propose(0, Change::Publish(record("changed since"))).await.unwrap();

        tokio::spawn(run(client.clone(), record("configured"), seen, watch::Sender::default()));
        // On this single-threaded runtime, the task sees the stale view first.
        views.send_replace(Some(view(true).await));
        let published = async {
            while view(true).await.list.members != [record("configured")] {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(30), published).await.expect("the record is published");
    }
}
