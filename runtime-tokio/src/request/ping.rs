//! Finds out which peers a node can exchange messages with, and asks them questions.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::NodeId;
use tokio::{task::JoinSet, time::timeout};

use super::Shared;
use crate::transport::{BoxFuture, forward::Kind};

impl Shared {
    /// Implements [`Node::ask_peer`](crate::Node::ask_peer).
    pub(crate) fn ask_peer(&self, peer: NodeId, question: &[u8]) -> BoxFuture<Option<Bytes>> {
        let request = Bytes::from([&Kind::Question.head()[..], question].concat());
        let response = self.host.transport.as_ref().map(|it| it.forward(self.group, peer, request));
        Box::pin(async move { response?.await.ok().filter(|answer| !answer.is_empty()) })
    }

    /// Implements [`Node::reachable_peers`](crate::Node::reachable_peers).
    pub(crate) async fn reachable_peers(self: Arc<Self>, limit: Duration) -> Vec<NodeId> {
        let Some(transport) = &self.host.transport else { return Vec::new() };
        let Ok(status) = self.driver_status().await else { return Vec::new() };

        let mut pings = JoinSet::new();
        for peer in status.raft.membership.members().into_iter().filter(|peer| *peer != self.id()) {
            let response = transport.forward(self.group, peer, Bytes::from_iter(Kind::Ping.head()));
            pings.spawn(async move { matches!(timeout(limit, response).await, Ok(Ok(_))).then_some(peer) });
        }

        let mut peers: Vec<NodeId> = pings.join_all().await.into_iter().flatten().collect();
        peers.sort_unstable();
        peers
    }
}
