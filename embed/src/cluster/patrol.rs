//! Probes the peers that a running member is not connected to: to find its own cluster while it has no leader, and to
//! learn whether it must stop.

use std::{collections::BTreeMap, time::Duration};

use quorate_core::NodeId;
use quorate_transport_quic::ClusterId;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use super::{
    LOST_QUORUM, Reminder,
    address::Address,
    moved,
    presence::Presence,
    protocol::{Answer, Standing, statuses},
    rival,
    state::State,
};
use crate::{
    error::Stopped,
    members::{
        Controllers, Link, PeerControl, Record,
        control::{Client, view::View},
    },
};

/// The time from the start of one round to the next.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// How long a node is without a leader before it logs what to do.
const LEADERLESS: Duration = Duration::from_secs(10);

const REMINDER: Duration = Duration::from_secs(600);

/// Runs until the node must stop, and records the reason in the node file.
pub(super) async fn run(
    presence: &Presence,
    client: &Client,
    transport: Option<&dyn PeerControl>,
    controllers: &Controllers,
) -> Stopped {
    let (Some(transport), Some(_)) = (transport, &presence.settings.advertise) else {
        return std::future::pending().await;
    };
    let (cluster, mut warnings) = (presence.state().cluster, Warnings::new());
    loop {
        let next = Instant::now() + INTERVAL;
        let view = controllers.views.borrow().clone();
        let view =
            view.filter(|view| view.current && view.list.cluster == cluster && client.leader().is_some());
        let mut targets = presence.contacts();
        if let Some(view) = &view {
            controllers.hints.send_if_modified(|hints| !std::mem::take(hints).is_empty());
            measure(presence, client, view).await;
            let links = transport.links();
            let is_up = |member: &&Record| links.contains(&(NodeId(member.id), Link::Up));
            targets.retain(|peer| !view.list.members.iter().filter(is_up).any(|it| peer.belongs_to(it)));
        }
        let mut answers = presence.probe(targets.into_iter().chain(presence.callers())).await;
        let (state, has_moved) = (presence.state(), presence.lock().has_moved);

        if let Some(copy) = moved::found_original(&state, &answers).filter(|_| has_moved) {
            return stop(presence, copy, |state| state.is_copy = true).await;
        }
        if let Some(view) = &view {
            measure(presence, client, view).await;
            if let Some(defeat) = rival::find_defeat(presence, &answers) {
                return stop(presence, defeat.reason, |state| state.rival = Some(defeat.rival)).await;
            }
        }

        // A node that installs a large snapshot has no current view for minutes, and must not advise a recovery.
        if client.leader().is_some() {
            warnings.had_leader = Instant::now();
        }
        warnings.log(presence, view.as_deref(), &answers);

        if let Some(reason) = stop_if_superseded(presence, &mut answers).await {
            return reason;
        }

        // A node that was removed before it received any entry can learn that in no other way.
        let is_joining =
            controllers.views.borrow().as_ref().is_some_and(|view| !view.raft.contains(client.node.id()));
        if is_joining && statuses(&answers).any(|(_, status)| status.is_caller_removed) {
            return Stopped::Removed(client.node.id());
        }

        if client.leader().is_none() {
            let hints = hints(&state, &answers);
            controllers.hints.send_if_modified(|known| std::mem::replace(known, hints) != *known);
        }
        sleep_until(next).await;
    }
}

/// Keeps the answers from this node's cluster. If they show that it is no member any more, records and returns why.
pub(super) async fn stop_if_superseded(presence: &Presence, answers: &mut Vec<Answer>) -> Option<Stopped> {
    let (own, state, has_moved) =
        (presence.settings.advertise.as_ref()?, presence.state(), presence.lock().has_moved);
    // A peer that knows this id at another address belongs to a copy of this cluster, or to its original.
    answers.retain(|(_, status)| {
        status.as_ref().is_ok_and(|status| {
            let known = status.members.iter().find(|it| it.id == state.id && !it.peer_urls.is_empty());
            status.cluster == state.cluster && (has_moved || known.is_none_or(|known| own.belongs_to(known)))
        })
    });
    let reason = superseded(NodeId(state.id), own, answers)?;
    Some(stop(presence, reason.clone(), |state| state.lost |= reason.is_lost_state()).await)
}

async fn stop(presence: &Presence, reason: Stopped, record: impl FnOnce(&mut State)) -> Stopped {
    if let Err(error) = presence.update(record).await {
        warn!(%error, "cannot write the node file");
    }
    reason
}

async fn measure(presence: &Presence, client: &Client, view: &View) {
    let (cluster, mut has_writes) = (view.list.cluster, presence.lock().measured.has_writes);
    if !has_writes {
        let Ok(read) = client.inspect(move |registry| registry.has_accepted_writes(cluster)).await else {
            return;
        };
        has_writes = read;
    }
    let members = view.list.members.len() as u64;
    presence.lock().measured = Standing { is_active: true, has_writes, members, ..Standing::default() };
}

/// Returns the reason to stop if a peer reports that a later node has taken this node's place, which makes its store
/// an old copy, or that it was removed.
fn superseded(id: NodeId, own: &Address, answers: &[Answer]) -> Option<Stopped> {
    // Ids only increase, so a list with a later id and without this node's is from after its removal.
    let lists = statuses(answers).map(|(_, status)| &status.members);
    let lists = lists.filter(|members| members.iter().all(|member| member.id != id.0));
    let later: Vec<&Record> = lists.flatten().filter(|member| member.id > id.0).collect();
    if later.iter().any(|member| own.belongs_to(member)) {
        return Some(Stopped::LostState(id));
    }
    // Too few of the voters that this node knows may be left to reject its connections.
    (!later.is_empty()).then_some(Stopped::Removed(id))
}

/// Returns where each member answered, or else where the others last saw it. With these, nodes find each other
/// even if all addresses have changed at once. A member that answers at its known address keeps it.
fn hints(state: &State, answers: &[Answer]) -> BTreeMap<u64, String> {
    let members = statuses(answers).filter(|(_, status)| status.id != 0);
    let reported = members.clone().flat_map(|(_, status)| &status.members);
    let reported = reported.filter_map(|member| Some((member.id, member.peer_urls.first()?.clone())));
    let unmoved =
        members.clone().filter(|(at, it)| state.member(it.id).is_some_and(|known| at.belongs_to(known)));
    let answered = members.chain(unmoved).map(|(address, status)| (status.id, address.url().to_owned()));
    reported.chain(answered).collect()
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
        let [unlisted, foreign, leaderless] = [REMINDER, REMINDER, REMINDER / 10].map(Reminder::every);
        Self { unlisted, foreign, leaderless, had_leader: Instant::now() }
    }

    /// `view` is `None` while the node has no leader.
    fn log(&mut self, presence: &Presence, view: Option<&View>, answers: &[Answer]) {
        let state = presence.state();
        if let Some(view) = view {
            // A standby may be a machine that was replaced.
            let others = state.others().filter(|member| !view.list.standbys.contains(&member.id));
            let missing = missing_from(&presence.settings.peers, others);

            if self.unlisted.is_due(&missing) && !missing.is_empty() {
                let may_be_copy = presence.lock().has_moved || !state.avoided.is_empty();
                let unless = if may_be_copy {
                    ". If this cluster is a copy, remove those members instead"
                } else {
                    ""
                };
                warn!(
                    "the peer list omits the members at {missing}. Add them: if this node loses its data or changes \
                     its address, it can only ask the peers that it lists{unless}"
                );
            }
        } else if self.had_leader.elapsed() >= LEADERLESS && self.leaderless.is_due("") {
            let moved = match presence.lock().has_moved {
                true => " Its address has changed, so it contacts only the peers that it lists.",
                false => "",
            };
            warn!("this node is waiting for a quorum of its cluster.{moved} {LOST_QUORUM}");
        }
        let others =
            statuses(answers).filter(|(_, status)| status.id != 0 && status.cluster != state.cluster);
        let others = others.map(|(at, it)| format!("{at} belongs to cluster {}", ClusterId(it.cluster)));
        let others = others.collect::<Vec<_>>().join(" and ");
        if !others.is_empty() && self.foreign.is_due(&others) {
            warn!(
                "this node belongs to cluster {}, but its peer {others}. Only one of the clusters will serve",
                ClusterId(state.cluster)
            );
        }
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
            superseded(NodeId(2), &own, &[(Address::parse("a:1").unwrap(), Ok(status))])
        };
        assert_eq!(reason(&[(1, "a:1"), (4, "d:1")]), Some(Stopped::Removed(NodeId(2))));
        assert_eq!(reason(&[(1, "a:1"), (4, "b:1")]), Some(Stopped::LostState(NodeId(2))));
        assert_eq!([reason(&[(1, "a:1")]), reason(&[(2, "b:1"), (4, "d:1")])], [None, None]);
    }
}
