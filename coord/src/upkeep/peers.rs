//! Keeps the transport's addresses and allow list in sync with the member list, and detects when peers reject
//! this node as a non-member.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use quorate_core::NodeId;
use quorate_transport_quic::{PeerAddress, QuicTransport};
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use super::{
    Context, Expelled,
    address_cache::{Book, addresses},
    view::{View, Views},
};
use crate::{pb::command::MemberRecord, server::Member};

/// How often to check whether peers reject this node.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of members that may have been added while this node was offline.
const NEWCOMERS: u64 = 1000;

/// How long peers must reject this node before it stops. A newly added member is not known to all at once.
const GRACE_PERIOD: Duration = Duration::from_secs(4);

/// Syncs the transport with the member list. `configured` lists the other members in this node's
/// configuration.
pub(super) async fn run(
    ctx: Context,
    transport: Arc<QuicTransport>,
    book: Option<Book>,
    configured: Vec<Member>,
    mut views: Views,
) {
    let before = book.iter().flat_map(|book| book.members().to_vec());
    let known = before.chain(configured.iter().cloned()).map(|member| member.id).collect();
    let mut peers = PeerSync {
        ctx,
        transport,
        book,
        configured,
        known,
        addresses_set: BTreeMap::new(),
        saved: Vec::new(),
    };
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut refused: Option<Instant> = None;
    loop {
        tokio::select! {
            seen = views.changed() => if seen.is_err() { return },
            _ = checks.tick() => {}
        }
        let Some(view) = views.borrow_and_update().clone() else { continue };
        peers.follow(&view).await;
        let Some(why) = peers.refusal(&view) else {
            refused = None;
            continue;
        };
        let now = Instant::now();
        if now.duration_since(*refused.get_or_insert(now)) >= GRACE_PERIOD {
            return peers.ctx.expel(why);
        }
    }
}

/// Tracks what has been passed to the transport.
struct PeerSync {
    ctx: Context,
    transport: Arc<QuicTransport>,
    book: Option<Book>,
    configured: Vec<Member>,
    /// The peers that the transport has an address for.
    known: BTreeSet<u64>,
    addresses_set: BTreeMap<u64, PeerAddress>,
    /// The current contents of the address cache.
    saved: Vec<MemberRecord>,
}

impl PeerSync {
    /// Applies changes in the member list to the transport.
    async fn follow(&mut self, view: &View) {
        let (members, me) = (&view.members, self.ctx.node.id());
        if members.cluster != self.ctx.cluster {
            return;
        }
        let mut there: BTreeSet<u64> = view.raft.members().into_iter().map(|id| id.0).collect();
        there.extend(members.members.iter().map(|member| member.id));
        // A stale state knows less than the address cache, and cannot catch up without reaching the peers.
        if view.current || self.book.as_ref().is_none_or(|book| book.members().is_empty()) {
            for member in members.members.iter().filter(|member| member.id != me.0) {
                self.find(member);
            }
        }
        if view.current {
            for gone in self.known.iter().filter(|id| !there.contains(id)) {
                info!(node = %me, peer = gone, "removing a peer that is no longer a member");
                self.transport.remove_peer(NodeId(*gone));
                self.addresses_set.remove(gone);
            }
            self.known.retain(|id| there.contains(id));
            self.save(&members.members).await;
        }
        // A joining node knows only its configured peers, so it allows any peer until it is a member. A node
        // without a leader may have been offline while every member it knows was replaced, so it also allows
        // ids not yet assigned. Ids only increase, so removed members stay out.
        let leader = self.ctx.node.leadership().borrow().leader;
        let next = view.raft.next_id().0;
        let unknown = if leader.is_none() { next..next.saturating_add(NEWCOMERS) } else { 0..0 };
        let allowed = view.raft.contains(me).then(|| {
            let ids = there.iter().copied().chain(unknown).map(NodeId);
            ids.chain(leader).collect()
        });
        self.transport.set_allowed(allowed);
    }

    /// Sets a member's address from its published and configured URLs.
    fn find(&mut self, member: &MemberRecord) {
        let configured = self.configured.iter().filter(|known| known.id == member.id);
        let urls = member.peer_urls.iter().chain(configured.flat_map(|known| &known.peer_urls));
        let Some(address) = addresses(urls) else { return };
        if self.addresses_set.get(&member.id) == Some(&address) {
            return;
        }
        match self.transport.set_peer(NodeId(member.id), address.clone()) {
            Ok(()) => {
                self.known.insert(member.id);
                self.addresses_set.insert(member.id, address);
            }
            Err(error) => warn!(peer = member.id, %error, "cannot set the peer's address"),
        }
    }

    async fn save(&mut self, members: &[MemberRecord]) {
        let Some(book) = self.book.as_ref().filter(|_| self.saved != members) else { return };
        match book.save(members).await {
            Ok(()) => members.clone_into(&mut self.saved),
            Err(error) => warn!(%error, "cannot write the peer address cache"),
        }
    }

    /// Detects that peers reject this node. The entry that removed it may never have reached it.
    ///
    /// A lagging peer may reject a member it does not know yet, so a majority must reject it. One rejection
    /// is enough if this node's own log shows the removal. A joining node may know only a few peers, some of
    /// them gone, so every peer it reaches must reject it.
    fn refusal(&self, view: &View) -> Option<Expelled> {
        let id = self.ctx.node.id();
        let stats = self.transport.stats();
        let refusing = stats.peers.iter().filter(|peer| peer.disallows);
        let in_touch = stats.peers.iter().any(|peer| peer.connected && !peer.disallows);
        let was_member = view.member(self.ctx.cluster, id.0).is_some();
        if !was_member && !view.raft.contains(id) {
            return (refusing.count() > 0 && !in_touch).then_some(Expelled::Unknown { id });
        }
        let others = view.raft.voters().iter().filter(|voter| **voter != id).count();
        let enough = if view.raft.contains(id) { others / 2 + 1 } else { 1 };
        let refusing = refusing.filter(|peer| view.raft.is_voter(peer.peer)).count();
        (refusing >= enough).then_some(Expelled::Removed { id })
    }
}
