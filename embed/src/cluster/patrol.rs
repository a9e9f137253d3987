//! Compares a running member's peer list with its cluster, and looks for the cluster while it has no leader.

use std::{collections::BTreeMap, time::Duration};

use quorate_runtime_tokio::Node;
use quorate_transport_quic::ClusterId;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{
    Reminder,
    address::Address,
    presence::Presence,
    protocol::{self, Answer},
};
use crate::{
    Stopped,
    members::{Controllers, Record, Registry, control::leader},
};

const INTERVAL: Duration = Duration::from_secs(1);

/// How often a node with a leader probes listed addresses that no member has.
const STRANGER_INTERVAL: Duration = Duration::from_secs(60);

const REMINDER: Duration = Duration::from_secs(600);

/// Runs until a peer reports that a later node has taken this node's place, which makes its store an old copy,
/// or that it was removed.
pub(super) async fn until_superseded<M: Registry>(
    presence: &Presence,
    raft: &Node<M>,
    controllers: &Controllers,
) -> Stopped {
    let settings = &presence.settings;
    let (Some(network), Some(own)) = (&presence.environment.network, &settings.advertise) else {
        return std::future::pending().await;
    };
    let (cluster, id) = (presence.state().cluster, raft.id().0);
    let (mut unlisted, mut foreign) = (Reminder::every(REMINDER), Reminder::every(REMINDER));
    let mut next_strangers = Instant::now();
    loop {
        let view = controllers.views.borrow().clone();
        let view = view.filter(|view| view.current && view.list.cluster == cluster && leader(raft).is_some());
        let targets = if let Some(view) = view {
            controllers.hints.send_if_modified(|hints| !std::mem::take(hints).is_empty());
            let members = &view.list.members;
            let missing = missing_from(&settings.peers, members.iter().filter(|member| member.id != id));
            if unlisted.is_due(&missing) && !missing.is_empty() {
                warn!(
                    "the peer list omits the members at {missing}. Add them: if this node loses its data, it can \
                     only ask the peers that it lists, and may form a new cluster"
                );
            }
            let strangers =
                settings.others().filter(|peer| !members.iter().any(|member| peer.belongs_to(member)));
            let is_due = Instant::now() >= next_strangers;
            if is_due {
                next_strangers = Instant::now() + STRANGER_INTERVAL;
            }
            strangers.filter(|_| is_due).cloned().collect()
        } else {
            presence.contacts()
        };
        let answers = protocol::probe_all(network, &targets).await;

        // Ids only increase, so a list with a later id and without this node's is from after its removal.
        let lists = answers.iter().filter_map(|(_, status)| status.as_ref().ok());
        let lists = lists.filter(|status| {
            status.cluster == cluster && status.members.iter().all(|member| member.id != id)
        });
        let later: Vec<&Record> =
            lists.flat_map(|status| &status.members).filter(|member| member.id > id).collect();
        if later.iter().any(|member| own.belongs_to(member)) {
            return Stopped::LostState(raft.id());
        } else if !later.is_empty() {
            // Too few of the voters that this node knows may be left to reject its connections.
            return Stopped::Removed(raft.id());
        }
        let others = in_other_clusters(&answers, cluster);
        if !others.is_empty() && foreign.is_due(&others) {
            warn!(
                "this node belongs to cluster {}, but {others}. Keep the data of one cluster, and start the other \
                 nodes with empty directories",
                ClusterId(cluster)
            );
        }
        if !answers.is_empty() && leader(raft).is_none() {
            controllers.hints.send_replace(hints(&answers, cluster));
        }
        sleep(INTERVAL).await;
    }
}

/// Lists the addresses of the members that `peers` omits.
fn missing_from<'a>(peers: &[Address], members: impl Iterator<Item = &'a Record>) -> String {
    let unlisted = members.filter(|member| !peers.iter().any(|peer| peer.belongs_to(member)));
    let addresses = unlisted.filter_map(|member| Some(Address::all_of(member).next()?.to_string()));
    addresses.collect::<Vec<_>>().join(", ")
}

fn in_other_clusters(answers: &[Answer], cluster: u64) -> String {
    let others = answers.iter().filter_map(|(address, status)| {
        let status = status.as_ref().ok().filter(|status| status.id != 0 && status.cluster != cluster)?;
        Some(format!("its peer {address} belongs to cluster {}", ClusterId(status.cluster)))
    });
    others.collect::<Vec<_>>().join(" and ")
}

/// Returns where each member answered, or else where the others last saw it. With these, nodes find each other
/// even if all addresses have changed at once.
fn hints(answers: &[Answer], cluster: u64) -> BTreeMap<u64, String> {
    let members = || {
        let statuses = answers.iter().filter_map(|(address, status)| Some((address, status.as_ref().ok()?)));
        statuses.filter(move |(_, status)| status.cluster == cluster && status.id != 0)
    };
    let reported = members().flat_map(|(_, status)| &status.members);
    let reported = reported.filter_map(|member| Some((member.id, member.peer_urls.first()?.clone())));
    reported.chain(members().map(|(address, status)| (status.id, address.url().to_owned()))).collect()
}
