//! Keeps a restored or recovered node from serving until no other cluster can serve at its peers (decision 66).

use std::{collections::BTreeSet, time::Duration};

use quorate_core::LogId;
use quorate_transport_quic::ClusterId;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{
    Waiting,
    address::Address,
    enter::join,
    local_node::{LocalNode, Phase, Stage},
    protocol::{Answer, OUTDATED, Status, statuses},
    state::State,
};
use crate::{
    error::{Result, Stopped},
    members::{
        Beginning, MemberList,
        control::{Client, micros},
    },
};

/// A cluster that has a member at this address calls within this time, even if its other probes time out.
const LISTENING: Duration = Duration::from_secs(3);

/// A clock that shows less than this, in µs, has never been set.
const EARLIEST_TIME: u64 = 1_700_000_000_000_000;

const EMPTY_IT: &str = "To replace that data, stop its nodes and start them with empty directories. To keep it, start \
    this node with an empty directory, or undo its recovery. If this is a test copy, give it its own secret and peers";

/// Returns whether the node's data, which has this `list`, was restored or recovered and has yet to serve.
pub(super) const fn is_pending(state: &State, list: &MemberList) -> bool {
    // Data that was imported from etcd has no list, and neither has the very start of a log.
    let has_past = list.cluster != 0 || state.origin != 0 || state.recovered_index != 0;
    has_past && list.cluster != state.cluster
}

/// Returns `None` once the timeline has begun, or the node's new state once a cluster from the same backup has admitted it.
pub(super) async fn run(local: &LocalNode, client: &Client, list: &MemberList) -> Result<Option<State>> {
    let mut waiting = Waiting::begin(&local.settings);
    local.lock().stage = Stage::Pending;

    let is_import = list.cluster == 0;
    if !is_import {
        while now(local) < EARLIEST_TIME {
            waiting
                .because("its clock is not set, and a restored cluster takes its numbers from the time")
                .await;
        }
        if local.environment.network.is_some() {
            local.settings.health.waiting("it listens for the cluster that it replaces");
            sleep(LISTENING).await;
        }
    }

    let time = now(local);
    local.commit(|state| state.requested_at = Some(state.requested_at.unwrap_or(time))).await?;

    loop {
        let callers = local.callers();
        let contacts = local.contacts();
        let answers = local.probe(contacts.iter().chain(&callers).chain(&local.awaited()).cloned()).await;

        let state = local.state();
        let own =
            Pending { state: &state, list, address: local.settings.advertise.as_ref(), contacts, callers };
        let verdicts: Vec<_> =
            answers.iter().map(|answer| (&answer.0, own.judge(answer, &answers))).collect();

        let blocking =
            verdicts.iter().filter(|(_, it)| matches!(it, Verdict::Blocks(_) | Verdict::Admits(_)));
        local.await_peers(blocking.map(|(address, _)| *address)).await?;

        match verdicts.into_iter().max_by(|a, b| a.1.cmp(&b.1)) {
            Some((peer, Verdict::Admits(cluster))) => match give_way(local, peer, cluster).await? {
                Ok(planned) => return Ok(Some(State { abandoned: state.cluster, ..planned })),
                Err(why) => waiting.because(&why).await,
            },
            Some((peer, Verdict::Blocks(why) | Verdict::Unclear(why))) => {
                waiting.because(&format!("it was restored or recovered, and {peer} {why}")).await;
            }
            // A caller that this round has not probed may have found this node pending, and may be about to begin.
            Some((_, Verdict::Clear)) | None => {
                if local.begin_unless_called(&own.callers) {
                    begin(local, client, &mut waiting).await?;
                    return Ok(None);
                }
            }
        }
    }
}

fn now(local: &LocalNode) -> u64 {
    micros(local.environment.clock.wall())
}

/// Asks to join the cluster that was restored from the same backup.
async fn give_way(local: &LocalNode, peer: &Address, cluster: u64) -> Result<Result<State, String>> {
    // If the response is lost, that cluster has a member at this address.
    local.commit(|state| state.is_replacing = true).await?;

    let attempt = join(local, cluster, std::slice::from_ref(peer), 0).await?;
    if attempt.is_ok() {
        warn!("{peer} has restored the same data, so this node joins its cluster {}", ClusterId(cluster));
    } else {
        // The request has made the node busy.
        local.set_phase(Phase::Member(None));
    }
    Ok(attempt)
}

/// Commits the entry that begins the timeline.
async fn begin(local: &LocalNode, client: &Client, waiting: &mut Waiting) -> Result<()> {
    loop {
        let now = now(local);
        let beginning = Beginning { requested_at: local.state().requested_at.unwrap_or(now), now };
        let status = client.node.status().await.map_err(Stopped::Runtime)?;
        let has_begun = client.initialize(&status.raft, beginning).await;
        if !has_begun {
            waiting.because("it has yet to commit the first entry of its timeline").await;
            continue;
        }

        let timeline = client.read(|registry| registry.member_list().timeline()).await?;
        if timeline.floor > now {
            warn!(
                "the clock is behind the numbers in the data, so they continue a billion higher. Check the clock"
            );
        }
        info!(cluster = %ClusterId(client.cluster), timeline = timeline.number, "the restored or recovered cluster begins");

        local.commit(|state| state.begin(timeline)).await?;
        return Ok(());
    }
}

/// What one peer's answer means. The greatest decides.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Verdict {
    Clear,
    /// A later answer will tell.
    Unclear(String),
    /// The node waits until this peer is empty. Its silence will not do, or an election or a short partition would
    /// let a forgotten node take a live cluster's place.
    Blocks(String),
    /// It can admit this node to this cluster.
    Admits(u64),
}

/// What a pending node knows. No I/O.
struct Pending<'a> {
    state: &'a State,
    /// The member list of the cluster that it replaces.
    list: &'a MemberList,
    address: Option<&'a Address>,
    contacts: BTreeSet<Address>,
    callers: Vec<Address>,
}

impl Pending<'_> {
    fn judge(&self, (peer, answer): &Answer, all: &[Answer]) -> Verdict {
        let is_awaited = self.state.awaited.contains(&peer.to_string());
        let status = match answer {
            Ok(status) => status,
            Err(why) if why == OUTDATED => return blocks("runs an earlier release"),
            Err(_) if is_awaited => {
                return Verdict::Blocks(
                    "had other data, and does not answer now. Start it with an empty directory. If it is gone for \
                     good, start this node with a peer list that omits it"
                        .into(),
                );
            }
            Err(_) if self.callers.contains(peer) => {
                return Verdict::Unclear("has called, and has yet to answer".into());
            }
            Err(_) => return Verdict::Clear,
        };

        // An alias in the peer list can lead a node to itself. A copy that merely lists this node must not hold it up.
        let is_self = self.address.is_some_and(|own| own.host_port() == status.address);
        let is_linked = self.contacts.contains(peer) || self.has_run_in(status);
        if is_self || status.token != 0 || !(is_linked || is_awaited) {
            return Verdict::Clear;
        }

        if status.is_pending {
            return self.judge_pending(status);
        }
        match self.judge_member(peer, status, all) {
            Verdict::Clear if is_awaited => blocks("still has other data"),
            verdict => verdict,
        }
    }

    fn judge_pending(&self, status: &Status) -> Verdict {
        if !self.has_same_backup(status) {
            return blocks("was restored or recovered too, from other data");
        }

        // The lowest address goes first, unless another has already decided, or will not wait for this node.
        let is_lower = self.address.is_some_and(|own| *status.address < *own.host_port());
        let goes_first = is_lower || status.is_beginning || !status.knows_caller;
        if goes_first { Verdict::Blocks("is about to serve the same backup".into()) } else { Verdict::Clear }
    }

    fn judge_member(&self, peer: &Address, status: &Status, all: &[Answer]) -> Verdict {
        let starting = || Verdict::Unclear("is starting, and may have other data".into());
        if status.id == 0 {
            return if status.is_opening { starting() } else { Verdict::Clear };
        }
        let Some(timeline) = status.timeline.filter(|_| !status.voters.is_empty()) else { return starting() };
        let requested_at = self.state.requested_at.unwrap_or_default();

        // It must be the same restore, and not an earlier one of that backup, or the original of a test copy.
        let is_recent = timeline.number == 0 || timeline.is_paused || timeline.floor > requested_at;
        let is_mutual = self.contacts.contains(peer) && status.knows_caller;
        let is_new_here = self.state.is_replacing || !self.has_run_in(status);
        if self.has_same_backup(status) && is_recent && is_mutual && is_new_here {
            let has_no_leader =
                || Verdict::Blocks("has the same backup, and no leader to admit this node".into());
            return if status.has_leader { Verdict::Admits(status.cluster) } else { has_no_leader() };
        }

        let cluster = ClusterId(status.cluster);
        if has_quorum(status, all) {
            return blocks(&format!("belongs to cluster {cluster}, which has a quorum"));
        }
        if timeline.lineage == self.list.timeline().lineage && timeline.number > requested_at {
            return blocks(&format!("belongs to cluster {cluster}, which was restored or recovered later"));
        }

        let is_newer = |own: LogId| (status.last_term, status.last_index) > (own.term.0, own.index.0);
        if status.cluster == self.list.cluster && self.state.recovered_log().is_some_and(is_newer) {
            return Verdict::Blocks(
                "has a newer log than this node had. Recover that node instead, and start this one with an empty \
                 directory. To give up the newer entries, start that one with an empty directory"
                    .into(),
            );
        }
        Verdict::Clear
    }

    const fn has_same_backup(&self, status: &Status) -> bool {
        self.state.origin != 0 && status.origin == self.state.origin
    }

    fn has_run_in(&self, status: &Status) -> bool {
        self.address.is_some_and(|own| status.has_member_at(own))
    }
}

fn blocks(what: &str) -> Verdict {
    Verdict::Blocks(format!("{what}. {EMPTY_IT}"))
}

/// Returns whether the cluster of `member` has a leader, or enough running voters to elect one.
fn has_quorum(member: &Status, all: &[Answer]) -> bool {
    let is_running = |id: &&u64| statuses(all).any(|(_, it)| it.cluster == member.cluster && it.id == **id);
    member.has_leader || 2 * member.voters.iter().filter(is_running).count() > member.voters.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::{Record, Timeline};

    /// What a node at b:1 that lists a:1 and c:1 makes of the answer of a:1. It was restored from backup 5 of cluster 7.
    fn verdict(state: &State, of_a: Result<Status, String>, of_c: Result<Status, String>) -> &'static str {
        let [a, b, c] = ["a:1", "b:1", "c:1"].map(|text| Address::parse(text).unwrap());
        let list = MemberList { cluster: 7, ..MemberList::new() };
        let contacts = [a.clone(), c.clone()].into();
        let own = Pending { state, list: &list, address: Some(&b), contacts, callers: Vec::new() };

        let answers = [(a, of_a), (c, of_c)];
        match own.judge(&answers[0], &answers) {
            Verdict::Clear => "clear",
            Verdict::Unclear(_) => "unclear",
            Verdict::Blocks(_) => "blocks",
            Verdict::Admits(_) => "admits",
        }
    }

    fn restored() -> State {
        State { cluster: 8, id: 1, origin: 5, requested_at: Some(100), ..State::default() }
    }

    fn old(id: u64) -> Status {
        let timeline = Some(Timeline::first(7));
        Status { address: "a:1".into(), cluster: 7, id, timeline, voters: vec![1, 2, 3], ..Status::default() }
    }

    fn silent() -> Result<Status, String> {
        Err("no response".into())
    }

    #[test]
    fn a_cluster_blocks_from_the_moment_that_it_could_elect_a_leader_until_it_is_empty() {
        let state = restored();
        assert_eq!(verdict(&state, Ok(old(1)), silent()), "clear");
        assert_eq!(verdict(&state, Ok(old(1)), Ok(old(3))), "blocks");
        assert_eq!(verdict(&state, Ok(Status { has_leader: true, ..old(1) }), silent()), "blocks");
        assert_eq!(verdict(&state, Ok(Status { voters: Vec::new(), ..old(1) }), silent()), "unclear");
        assert_eq!(verdict(&state, Err(OUTDATED.into()), silent()), "blocks");

        let state = State { awaited: vec!["a:1".into()], ..state };
        assert_eq!(verdict(&state, silent(), silent()), "blocks");
        assert_eq!(verdict(&state, Ok(old(1)), silent()), "blocks");
        assert_eq!(verdict(&state, Ok(Status { token: 9, ..Status::default() }), silent()), "clear");
    }

    #[test]
    fn only_the_same_restore_admits_the_node() {
        let timeline = Timeline { number: 50, floor: 60, is_paused: true, ..Timeline::first(7) };
        let same = Status {
            cluster: 9,
            origin: 5,
            has_leader: true,
            knows_caller: true,
            timeline: Some(timeline),
            ..old(1)
        };
        let resumed = Some(Timeline { is_paused: false, ..timeline });
        let members = vec![Record { id: 2, peer_urls: vec!["b:1".into()], protocol: 1, ..Record::default() }];

        for (status, expected) in [
            (same.clone(), "admits"),
            (Status { origin: 6, ..same.clone() }, "blocks"),
            (Status { timeline: resumed, ..same.clone() }, "blocks"),
            (Status { knows_caller: false, ..same.clone() }, "blocks"),
            (Status { members, ..same }, "blocks"),
        ] {
            assert_eq!(verdict(&restored(), Ok(status.clone()), silent()), expected, "{status:?}");
        }
    }

    #[test]
    fn a_recovery_waits_for_a_survivor_with_a_newer_log() {
        let state = State { origin: 0, recovered_term: 3, recovered_index: 20, ..restored() };
        let at =
            |last_term, last_index| verdict(&state, Ok(Status { last_term, last_index, ..old(1) }), silent());
        assert_eq!([at(3, 20), at(2, 99), at(3, 21), at(4, 1)], ["clear", "clear", "blocks", "blocks"]);
    }
}
