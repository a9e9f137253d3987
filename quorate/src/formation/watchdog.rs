//! Probes the peers that a running member is not connected to: to find its own cluster while it has no leader, and to
//! learn whether it must stop.

use std::{collections::BTreeMap, time::Duration};

use quorate_core::NodeId;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use super::{
    LOST_QUORUM, Reminder,
    address::Address,
    local_node::LocalNode,
    moved, other_cluster,
    protocol::{Answer, statuses},
    state::State,
};
use crate::{
    error::Stopped,
    members::{
        Controllers, Link, PeerControl, Record,
        control::{Client, view::View},
    },
    problem::{Problem, ProblemKind, Problems},
};

/// The time from the start of one round to the next.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// How long a node is without a leader before it logs what to do.
const LEADERLESS: Duration = Duration::from_secs(10);

/// How often a warning about an unchanged condition is repeated.
const REMINDER: Duration = Duration::from_secs(600);

/// Runs until the node must stop, and records the reason in the node file.
pub(super) async fn run(
    local: &LocalNode,
    client: &Client,
    transport: Option<&dyn PeerControl>,
    controllers: &Controllers,
) -> Stopped {
    let Some(transport) = transport else { return std::future::pending().await };
    if local.settings.advertise.is_none() {
        return std::future::pending().await;
    }

    let cluster = local.state().cluster;
    let mut warnings = Warnings::new();
    loop {
        let next_round = Instant::now() + INTERVAL;
        let latest_view = controllers.views.borrow().clone();
        if let Some(view) = &latest_view
            && let Err(error) = local.follow(&view.list).await
        {
            warn!("{error}");
        }
        let view = latest_view
            .filter(|view| view.current && view.list.cluster == cluster && client.leader().is_some());

        // With a current view, the member list has the addresses, and connected members need no probe.
        let mut targets = local.contacts();
        if let Some(view) = &view {
            set_hints(controllers, BTreeMap::new());

            let links = transport.links();
            let is_connected = |member: &&Record| links.contains(&(NodeId(member.id), Link::Up));
            let connected: Vec<&Record> = view.list.members.iter().filter(is_connected).collect();
            targets.retain(|peer| !connected.iter().any(|member| peer.belongs_to(member)));
        }
        let mut answers = local.probe(targets.into_iter().chain(local.callers())).await;

        // Stop if this directory is a copy of a running node, or has been replaced (decisions 42 and 66).
        let state = local.state();
        let has_moved = local.lock().has_moved;
        if has_moved && let Some(copy) = moved::found_original(&state, &answers) {
            record_stop(local, |state| state.is_copy = true).await;
            return copy;
        }
        if let Some(superseded) = other_cluster::find_later_timeline(local, client, &answers).await {
            record_stop(local, |state| state.superseded = Some(superseded.clone())).await;
            return superseded.reason();
        }
        if let Some(peer) = other_cluster::find_claim(local, &answers) {
            if let Err(error) = local.await_peers([peer]).await {
                warn!("{error}");
            }
            return Stopped::OtherCluster { peer: peer.to_string() };
        }

        // This asks Raft and not the view: a node that installs a large snapshot has no current view for minutes, and
        // must not advise a recovery.
        if client.leader().is_some() {
            warnings.had_leader = Instant::now();
        }
        warnings.log(local, view.as_deref());
        warnings.report_foreign_peers(&controllers.problems, other_cluster::foreign_peers(local, &answers));

        // From here on, `answers` holds only those from this node's cluster.
        if let Some(reason) = stop_if_removed(local, &mut answers).await {
            return reason;
        }

        // A node that was removed before it received any entry can learn that in no other way.
        let is_joining =
            controllers.views.borrow().as_ref().is_some_and(|view| !view.raft.contains(client.node.id()));
        if is_joining && statuses(&answers).any(|(_, status)| status.is_caller_removed) {
            return Stopped::Removed(client.node.id());
        }

        if client.leader().is_none() {
            set_hints(controllers, address_hints(&state, &answers));
        }
        sleep_until(next_round).await;
    }
}

/// Drops the answers that are not from this node's cluster. If the rest show that this node is no longer a member,
/// returns why it must stop. If another node has replaced it, also marks its store as lost.
pub(super) async fn stop_if_removed(local: &LocalNode, answers: &mut Vec<Answer>) -> Option<Stopped> {
    let own_address = local.settings.advertise.as_ref()?;
    let state = local.state();
    let has_moved = local.lock().has_moved;

    answers.retain(|(_, answer)| {
        let Ok(status) = answer else { return false };

        // Unless this node has just moved, a peer that knows its id at another address belongs to a copy of this
        // cluster, or to its original.
        let own_record =
            status.members.iter().find(|member| member.id == state.id && !member.peer_urls.is_empty());
        let is_known_elsewhere = own_record.is_some_and(|record| !own_address.belongs_to(record));
        let is_in_copy = is_known_elsewhere && !has_moved;
        status.cluster == state.cluster && !is_in_copy
    });

    let reason = removal(NodeId(state.id), own_address, answers)?;
    record_stop(local, |state| state.lost |= reason.is_lost_state()).await;
    Some(reason)
}

/// Writes the cause of a stop to the node file. The node stops even if that fails.
async fn record_stop(local: &LocalNode, change: impl FnOnce(&mut State)) {
    if let Err(error) = local.update(change).await {
        warn!(%error, "cannot write the node file");
    }
}

/// Returns the reason to stop if a peer's member list shows that this node was removed. If a later node has taken its
/// address, this node's store is an old copy, and counts as lost.
fn removal(id: NodeId, own_address: &Address, answers: &[Answer]) -> Option<Stopped> {
    // Ids only increase, so a list with a later id and without this node's is from after its removal.
    let later_members: Vec<&Record> = statuses(answers)
        .map(|(_, status)| &status.members)
        .filter(|members| members.iter().all(|member| member.id != id.0))
        .flatten()
        .filter(|member| member.id > id.0)
        .collect();
    if later_members.is_empty() {
        return None;
    }

    if later_members.iter().any(|member| own_address.belongs_to(member)) {
        return Some(Stopped::LostState(id));
    }
    // A removed node also stops once the voters reject its connections, but too few of those that it knows may be left.
    Some(Stopped::Removed(id))
}

/// Returns a URL for each member id. With these, nodes find each other even if all addresses have changed at once.
fn address_hints(state: &State, answers: &[Answer]) -> BTreeMap<u64, String> {
    let members = statuses(answers).filter(|(_, status)| status.id != 0);
    let mut hints = BTreeMap::new();

    // The weakest evidence is where the others last saw a member.
    for record in members.clone().flat_map(|(_, status)| &status.members) {
        if let Some(url) = record.peer_urls.first() {
            hints.insert(record.id, url.clone());
        }
    }

    // An address at which the member has answered overrides that.
    for (address, status) in members.clone() {
        hints.insert(status.id, address.url().to_owned());
    }

    // If it has answered at several, it keeps the one that this node knows.
    for (address, status) in members {
        if state.member(status.id).is_some_and(|known| address.belongs_to(known)) {
            hints.insert(status.id, address.url().to_owned());
        }
    }
    hints
}

/// Gives the controllers new address hints, and wakes them only if the hints have changed.
fn set_hints(controllers: &Controllers, hints: BTreeMap<u64, String>) {
    controllers.hints.send_if_modified(|current| {
        let has_changed = *current != hints;
        *current = hints;
        has_changed
    });
}

/// Logs the conditions that need an operator but do not stop this node.
struct Warnings {
    unlisted: Reminder,
    foreign: Reminder,
    leaderless: Reminder,
    had_leader: Instant,
}

impl Warnings {
    fn new() -> Self {
        Self {
            unlisted: Reminder::every(REMINDER),
            foreign: Reminder::every(REMINDER),
            leaderless: Reminder::every(REMINDER / 10),
            had_leader: Instant::now(),
        }
    }

    /// `view` is `None` while the node has no leader.
    fn log(&mut self, local: &LocalNode, view: Option<&View>) {
        let state = local.state();
        match view {
            Some(view) => self.log_unlisted_members(local, &state, view),
            None => self.log_missing_quorum(local),
        }
    }

    fn log_unlisted_members(&mut self, local: &LocalNode, state: &State, view: &View) {
        // A standby need not be listed, because it may be a machine that was replaced.
        let others = state.others().filter(|member| !view.list.standbys.contains(&member.id));
        let missing = missing_from(&local.settings.peers, others);

        // The reminder also sees an empty text, so that an omission that returns is logged at once.
        let is_due = self.unlisted.is_due(&missing);
        if !is_due || missing.is_empty() {
            return;
        }

        let has_moved = local.lock().has_moved;
        let may_be_copy = has_moved || !state.avoided.is_empty();
        let unless =
            if may_be_copy { ". If this cluster is a copy, remove those members instead" } else { "" };
        warn!(
            "the peer list omits the members at {missing}. Add them: if this node loses its data or changes \
             its address, it can only ask the peers that it lists{unless}"
        );
    }

    fn log_missing_quorum(&mut self, local: &LocalNode) {
        if self.had_leader.elapsed() < LEADERLESS {
            return;
        }

        if self.leaderless.is_due("") {
            let has_moved = local.lock().has_moved;
            let moved = if has_moved {
                " Its address has changed, so it contacts only the peers that it lists."
            } else {
                ""
            };
            warn!("this node is waiting for a quorum of its cluster.{moved} {LOST_QUORUM}");
        }
    }

    fn report_foreign_peers(&mut self, problems: &Problems, problem: Option<Problem>) {
        let Some(problem) = problem else { return problems.clear("peers", ProblemKind::Timeline) };
        if self.foreign.is_due(&problem.what) {
            warn!("{problem}");
        }
        problems.set("peers", problem);
    }
}

/// Lists the addresses of the members that `peers` omits.
fn missing_from<'a>(peers: &[Address], members: impl Iterator<Item = &'a Record>) -> String {
    let unlisted = members.filter(|member| !peers.iter().any(|peer| peer.belongs_to(member)));
    let addresses = unlisted.filter_map(|member| Some(Address::all_of(member).next()?.to_string()));
    addresses.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::{super::protocol::Status, *};

    /// Too few of the voters that node 2 knows may be left to reject its connections.
    #[test]
    fn stops_if_a_newer_member_list_omits_this_node() {
        let own = Address::parse("b:1").unwrap();
        let reason = |members: &[(u64, &str)]| {
            let record = |(id, url): &(u64, &str)| Record {
                id: *id,
                peer_urls: vec![url.to_string()],
                ..Record::default()
            };
            let status = Status { members: members.iter().map(record).collect(), ..Status::default() };
            removal(NodeId(2), &own, &[(Address::parse("a:1").unwrap(), Ok(status))])
        };
        assert_eq!(reason(&[(1, "a:1"), (4, "d:1")]), Some(Stopped::Removed(NodeId(2))));
        assert_eq!(reason(&[(1, "a:1"), (4, "b:1")]), Some(Stopped::LostState(NodeId(2))));
        assert_eq!([reason(&[(1, "a:1")]), reason(&[(2, "b:1"), (4, "d:1")])], [None, None]);
    }
}
