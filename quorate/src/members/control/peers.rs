//! Keeps the transport's addresses and allow list in sync with the member list, and detects when peers reject
//! this node as a non-member.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_core::NodeId;
use quorate_runtime_tokio::Transport;
use quorate_transport_quic::{PeerAddress, QuicTransport};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval},
};
use tracing::{info, warn};

use super::{
    Client, Expelled, MayDial, SaveMembers,
    view::{View, Views},
};
use crate::members::Record;

/// How often to check whether peers reject this node.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of members that may have been added while this node was offline.
const NEWCOMERS: u64 = 1000;

/// How long peers must reject this node before it stops. A newly added member is not known to all at once.
const GRACE_PERIOD: Duration = Duration::from_secs(4);

/// A transport with an address book and an allow list. The methods are those of [`QuicTransport`].
pub trait PeerControl: Transport + Any {
    /// Adds a peer or changes its address. Returns whether that succeeded.
    fn set_peer(&self, peer: NodeId, address: PeerAddress) -> bool;
    /// Stops dialling a peer.
    fn remove_peer(&self, peer: NodeId);
    /// Sets the nodes that may connect, or `None` for all.
    fn set_allowed(&self, allowed: Option<BTreeSet<NodeId>>);
    /// Returns the state of the link to each known peer.
    fn links(&self) -> Vec<(NodeId, Link)>;
}

/// The state of the link to a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Link {
    /// There is no connection.
    Down,
    /// The peer is connected.
    Up,
    /// The peer's allow list excludes this node.
    Refused,
}

impl PeerControl for QuicTransport {
    fn set_peer(&self, peer: NodeId, address: PeerAddress) -> bool {
        let result = Self::set_peer(self, peer, address);
        if let Err(error) = &result {
            warn!(%peer, %error, "cannot set the peer's address");
        }
        result.is_ok()
    }

    fn remove_peer(&self, peer: NodeId) {
        Self::remove_peer(self, peer);
    }

    fn set_allowed(&self, allowed: Option<BTreeSet<NodeId>>) {
        Self::set_allowed(self, allowed);
    }

    fn links(&self) -> Vec<(NodeId, Link)> {
        let mut links = Vec::new();
        for peer in &self.stats().peers {
            let link = if peer.disallows {
                Link::Refused
            } else if peer.connected {
                Link::Up
            } else {
                Link::Down
            };
            links.push((peer.peer, link));
        }
        links
    }
}

/// Parses a member's URLs into one address, skipping invalid ones. Schemes are optional and ignored.
pub fn addresses<'a>(urls: impl IntoIterator<Item = &'a String>) -> Option<PeerAddress> {
    let mut all: Vec<PeerAddress> = Vec::new();
    for url in urls {
        let rest = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
        if let Ok(address) = rest.trim().trim_end_matches('/').parse()
            && !all.contains(&address)
        {
            all.push(address);
        }
    }

    match all.len() {
        0 | 1 => all.pop(),
        _ => Some(PeerAddress::Any(all)),
    }
}

/// Tracks what has been passed to the transport.
pub(super) struct PeerSync {
    client: Client,
    transport: Arc<dyn PeerControl>,
    /// The other members in this node's configuration.
    configured: Vec<Record>,
    /// The latest known peer URLs of each peer that the transport has an address for.
    urls: BTreeMap<u64, Vec<String>>,
    addresses_set: BTreeMap<u64, PeerAddress>,
    has_cache: bool,
    save: Option<SaveMembers>,
    saved: Vec<Record>,
    may_dial: Option<MayDial>,
}

impl PeerSync {
    pub(super) fn new(
        client: Client,
        transport: Arc<dyn PeerControl>,
        configured: Vec<Record>,
        cached: &[Record],
        save: Option<SaveMembers>,
        may_dial: Option<MayDial>,
    ) -> Self {
        let urls =
            configured.iter().chain(cached).map(|member| (member.id, member.peer_urls.clone())).collect();
        Self {
            client,
            transport,
            configured,
            urls,
            addresses_set: BTreeMap::new(),
            has_cache: !cached.is_empty(),
            save,
            saved: Vec::new(),
            may_dial,
        }
    }

    pub(super) async fn run(
        &mut self,
        mut views: Views,
        mut hints: watch::Receiver<BTreeMap<u64, String>>,
        expel: &watch::Sender<Option<Expelled>>,
        is_admitted: bool,
    ) {
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut refused_since: Option<Instant> = None;

        loop {
            tokio::select! {
                biased;
                changed = views.changed() => if changed.is_err() { return },
                changed = hints.changed() => if changed.is_err() { return },
                _ = checks.tick() => {}
            }

            let Some(view) = views.borrow_and_update().clone() else { continue };
            let hints = hints.borrow_and_update().clone();
            if view.list.cluster == self.client.cluster {
                self.follow(&view).await;
            }
            self.set_addresses(&hints);

            let refusal = match self.refusal(&view) {
                // A peer refuses a new member until it learns of it, and a partition can preserve that refusal.
                Some(Expelled::Unknown) if is_admitted => None,
                refusal => refusal,
            };
            let Some(why) = refusal else {
                refused_since = None;
                continue;
            };

            let since = refused_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= GRACE_PERIOD {
                expel.send_replace(Some(why));
                return;
            }
        }
    }

    /// Applies changes in the member list.
    async fn follow(&mut self, view: &View) {
        let members = &view.list.members;
        let own_id = self.client.node.id();
        let mut present: BTreeSet<u64> = view.raft.members().into_iter().map(|id| id.0).collect();
        present.extend(members.iter().map(|member| member.id));

        // A stale list knows less than the cache, and cannot catch up without reaching the peers.
        if view.current || !self.has_cache {
            let with_address = members.iter().filter(|member| !member.peer_urls.is_empty());
            self.urls.extend(with_address.map(|member| (member.id, member.peer_urls.clone())));
        }

        if view.current {
            for gone in self.urls.keys().filter(|id| !present.contains(id)) {
                info!(node = %own_id, peer = gone, "removing a peer that is no longer a member");
                self.transport.remove_peer(NodeId(*gone));
                self.addresses_set.remove(gone);
            }
            self.urls.retain(|id, _| present.contains(id));
            self.save(members).await;
        }

        self.transport.set_allowed(self.allow_list(view, &present));
    }

    /// Returns the nodes that may connect, or `None` for all. `members` are those of the list and of Raft.
    fn allow_list(&self, view: &View, members: &BTreeSet<u64>) -> Option<BTreeSet<NodeId>> {
        // A joining node knows only its configured peers, so it allows any peer until it is a member.
        if !view.raft.contains(self.client.node.id()) {
            return None;
        }

        let mut allowed: BTreeSet<NodeId> = members.iter().copied().map(NodeId).collect();
        match self.client.leader() {
            Some(leader) => {
                allowed.insert(leader);
            }
            // This node may have been offline while every member it knows was replaced, so it also allows ids not
            // yet assigned. Ids only increase, so removed members stay out.
            None => {
                let next_id = view.raft.next_id().0;
                allowed.extend((next_id..next_id.saturating_add(NEWCOMERS)).map(NodeId));
            }
        }
        Some(allowed)
    }

    /// Sets each peer's address from its hint and its published and configured URLs.
    fn set_addresses(&mut self, hints: &BTreeMap<u64, String>) {
        for id in hints.keys() {
            self.urls.entry(*id).or_default();
        }

        for (id, urls) in self.urls.iter().filter(|(id, _)| **id != self.client.node.id().0) {
            let configured = self.configured.iter().filter(|known| known.id == *id);
            let all =
                hints.get(id).into_iter().chain(urls).chain(configured.flat_map(|known| &known.peer_urls));
            let allowed = all.filter(|url| self.may_dial.as_ref().is_none_or(|may_dial| may_dial(*id, url)));
            let Some(address) = addresses(allowed) else { continue };
            if self.addresses_set.get(id) == Some(&address) {
                continue;
            }

            let is_set = self.transport.set_peer(NodeId(*id), address.clone());
            if is_set {
                self.addresses_set.insert(*id, address);
            }
        }
    }

    async fn save(&mut self, members: &[Record]) {
        let Some(save) = &self.save else { return };
        if self.saved == members {
            return;
        }

        match save(members.to_vec()).await {
            Ok(()) => members.clone_into(&mut self.saved),
            Err(error) => warn!(%error, "cannot write the peer address cache"),
        }
    }

    /// Detects that peers reject this node. The entry that removed it may never have reached it.
    fn refusal(&self, view: &View) -> Option<Expelled> {
        let id = self.client.node.id();
        let links = self.transport.links();
        let refusing = links.iter().filter(|(_, link)| *link == Link::Refused).map(|(peer, _)| *peer);
        let is_listed = view.member(self.client.cluster, id.0).is_some();
        let is_in_raft = view.raft.contains(id);

        // A joining node may know only a few peers, some of them gone, so every peer it reaches must reject it.
        if !is_listed && !is_in_raft {
            let is_connected = links.iter().any(|(_, link)| *link == Link::Up);
            let is_refused_by_all = refusing.count() > 0 && !is_connected;
            return is_refused_by_all.then_some(Expelled::Unknown);
        }

        // A lagging peer may reject a member it does not know yet, so a majority must reject it. One rejection is
        // enough if this node's own log shows the removal.
        let other_voters = view.raft.voters().iter().filter(|voter| **voter != id).count();
        let needed = if is_in_raft { other_voters / 2 + 1 } else { 1 };
        let refusals = refusing.filter(|peer| view.raft.is_voter(*peer)).count();
        (refusals >= needed).then_some(Expelled::Removed)
    }
}

#[cfg(test)]
mod tests {
    use super::addresses;

    #[test]
    fn invalid_and_repeated_urls_are_skipped() {
        let parse = |urls: &[&str]| addresses(&urls.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(parse(&["http://a:1", " QUIC://a:1/", "nonsense"]).unwrap().to_string(), "a:1");
        assert_eq!(parse(&["nonsense"]), None);
    }
}
