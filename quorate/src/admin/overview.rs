//! [`Overview`]: what the members of a cluster say about themselves. It needs no quorum.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_transport_quic::{ClusterId, Credentials};
use tokio::task::JoinSet;

use super::{Failure, arguments::Connection};
use crate::{
    cluster,
    env::admin::{Action, Details, Outcome, Report, Request},
    formation::{address::Address, admin::call},
    members::Record,
    settings::escape::escape,
};

const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// An outdated node may name a member that knows further ones.
const ROUNDS: usize = 3;

/// Each address that was asked, with its report or with why it gave none.
type Answers = BTreeMap<Address, Result<Report, String>>;

pub(super) struct Client {
    pub(super) credentials: Credentials,
    pub(super) peers: Vec<Address>,
    pub(super) timeout: Option<Duration>,
}

impl Client {
    pub(super) fn new(connection: &Connection) -> Result<Self, Failure> {
        Ok(Self {
            peers: connection.peers()?,
            credentials: connection.credentials()?,
            timeout: connection.timeout,
        })
    }

    /// Asks the given peers, and then the members that they name.
    pub(super) async fn overview(&self) -> Result<Overview, Failure> {
        let mut answers = Answers::new();
        let mut unasked = self.peers.clone();

        for _ in 0..ROUNDS {
            answers.extend(self.ask_all(unasked).await);

            let members = newest_report(&answers, &self.peers).into_iter().flat_map(|it| &it.members);
            unasked = members.flat_map(Address::all_of).filter(|it| !answers.contains_key(it)).collect();
        }

        if answers.values().all(Result::is_err) {
            let reasons =
                answers.iter().filter_map(|(address, answer)| Some(at(address, answer.as_ref().err()?)));
            let reasons = reasons.collect::<Vec<_>>().join("; ");
            return Err(Failure::new(format!("no node has answered: {reasons}")));
        }

        Ok(Overview::new(&answers, &self.peers))
    }

    async fn ask_all(&self, addresses: Vec<Address>) -> Vec<(Address, Result<Report, String>)> {
        let mut calls = JoinSet::new();
        for address in addresses {
            let credentials = self.credentials.clone();
            calls.spawn(async move {
                let request = Request { action: Some(Action::Status(())), ..Request::default() };
                let report = match call::send(&credentials, &address, request, STATUS_TIMEOUT).await {
                    Ok(Outcome::Report(report)) => Ok(*report),
                    Ok(Outcome::Done(_)) => Err("unexpected response".into()),
                    Ok(Outcome::Failed(why) | Outcome::Unknown(why)) | Err(why) => Err(why),
                };
                (address, report)
            });
        }

        calls.join_all().await
    }
}

/// Adds the address to a reason that lacks it.
pub(super) fn at(address: &Address, why: &str) -> String {
    if why.contains(address.host_port()) { why.to_owned() } else { format!("{address}: {why}") }
}

/// Returns the report with the latest membership, in the cluster that most of the given `peers` belong to. Of two
/// with as many, it prefers one that serves, such as a recovered one.
fn newest_report<'a>(answers: &'a Answers, peers: &[Address]) -> Option<&'a Report> {
    let clusters: Vec<u64> = clusters_of(answers, peers).collect();
    let size = |cluster: &&u64| clusters.iter().filter(|other| other == cluster).count();
    let serves = |cluster: u64| answers.values().flatten().any(|it| it.cluster == cluster && it.is_ready);
    let cluster = *clusters.iter().max_by_key(|cluster| (size(cluster), serves(**cluster)))?;

    // Readiness counts before the term, because a node that is cut off may have a higher term and an outdated membership.
    let recency = |report: &&Report| {
        let details = report.details.as_ref();
        let is_current = report.is_ready && details.is_some();
        let term = details.map(|it| it.term);
        let rank_in_term = details.map(|it| (report.is_leader(), it.membership_index));
        (is_current, term, rank_in_term)
    };
    answers.values().flatten().filter(|report| report.cluster == cluster).max_by_key(recency)
}

fn clusters_of(answers: &Answers, peers: &[Address]) -> impl Iterator<Item = u64> {
    let reports = peers.iter().filter_map(|peer| answers.get(peer)?.as_ref().ok());
    reports.map(|report| report.cluster).filter(|cluster| *cluster != 0)
}

impl Report {
    pub(super) fn is_leader(&self) -> bool {
        self.role == "leader"
    }
}

pub(super) struct Member {
    pub(super) id: u64,
    pub(super) name: String,
    /// Where it has answered, or else where it is listed.
    pub(super) address: Option<Address>,
    pub(super) report: Result<Report, String>,
}

impl Member {
    fn of(record: &Record, cluster: u64, answers: &Answers) -> Self {
        let is_own = |report: &Report| report.cluster == cluster && report.id == record.id;

        // Prefer its listed address, because another one may be an alias for all nodes.
        let own = answers.iter().filter(|(_, answer)| answer.as_ref().is_ok_and(is_own));
        let found = own.min_by_key(|(address, _)| !address.belongs_to(record));
        let address = found.map(|(address, _)| address.clone()).or_else(|| Address::all_of(record).next());

        let report = match address.as_ref().and_then(|address| answers.get(address)) {
            Some(Ok(other)) if !is_own(other) => Err("another node answers at its address".into()),
            Some(answer) => answer.clone(),
            None => Err("its address is not known".into()),
        };
        Self { id: record.id, name: record.name.clone(), address, report }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.report.as_ref().is_ok_and(|report| report.is_ready)
    }

    pub(super) fn details(&self) -> Option<&Details> {
        self.report.as_ref().ok()?.details.as_ref()
    }
}

pub(super) struct Overview {
    /// 0 if no node has a cluster yet.
    pub(super) cluster: u64,
    /// Sorted by id.
    pub(super) members: Vec<Member>,
    /// The latest membership, unless no node has told one.
    pub(super) membership: Option<Details>,
    /// The addresses at which a node answers that is no member, and the given ones that are silent and no member's.
    pub(super) strangers: Answers,
    /// The given peers belong to several clusters.
    is_ambiguous: bool,
}

impl Overview {
    fn new(answers: &Answers, peers: &[Address]) -> Self {
        let newest = newest_report(answers, peers).cloned().unwrap_or_default();
        let cluster = newest.cluster;

        // A node file can lag behind Raft.
        let mut records: BTreeMap<u64, Record> = newest.members.into_iter().map(|it| (it.id, it)).collect();
        let voters = newest.details.iter().flat_map(|it| it.voters.iter().chain(&it.outgoing));
        for &id in voters.chain([&newest.id]).filter(|id| **id != 0) {
            records.entry(id).or_insert_with(|| Record { id, ..Record::default() });
        }
        let members: Vec<_> = records.values().map(|record| Member::of(record, cluster, answers)).collect();

        let mut strangers = answers.clone();
        strangers.retain(|address, answer| match answer {
            Ok(report) => {
                let is_member = report.cluster == cluster && records.contains_key(&report.id);
                !is_member
            }
            Err(_) => {
                let is_of_member = records.values().any(|record| address.belongs_to(record));
                peers.contains(address) && !is_of_member
            }
        });

        let is_ambiguous = clusters_of(answers, peers).collect::<BTreeSet<_>>().len() > 1;
        Self { cluster, members, membership: newest.details, strangers, is_ambiguous }
    }

    /// Refuses to guess which cluster a command is meant for.
    pub(super) fn unambiguous(self) -> Result<Self, Failure> {
        if !self.is_ambiguous {
            return Ok(self);
        }
        Err(Failure::new(
            "the peers belong to different clusters, which `status` shows. List only the nodes of one in --peers",
        ))
    }

    /// Finds a member by its id, its address or its name. `id=3` can only be an id.
    pub(super) fn find(&self, text: &str) -> Result<&Member, Failure> {
        let address = Address::parse(text).ok();
        let may_be_name = !text.is_empty() && !text.starts_with("id=");

        let is_meant = |member: &&Member| {
            let has_id = id_in(text) == Some(member.id);
            let has_name = may_be_name && member.name == text;
            let has_address = address.is_some() && member.address == address;
            has_id || has_name || has_address
        };
        let ids =
            |members: &[&Member]| members.iter().map(|it| it.id.to_string()).collect::<Vec<_>>().join(", ");

        match self.members.iter().filter(is_meant).collect::<Vec<_>>()[..] {
            [member] => Ok(member),
            [] if self.members.is_empty() => {
                Err(Failure::new("no node that answers belongs to a cluster yet"))
            }
            [] => Err(Failure::new(format!(
                "cluster {} has no member \"{text}\"; its members have the ids [{}]",
                ClusterId(self.cluster),
                ids(&Vec::from_iter(&self.members))
            ))),
            ref several => Err(Failure::new(format!(
                "the members [{}] all match \"{text}\"; name one as in `id={}`",
                ids(several),
                several[0].id
            ))),
        }
    }

    /// Returns the member that leads in the latest term.
    pub(super) fn leader(&self) -> Option<&Member> {
        let membership = self.membership.as_ref()?;
        self.members.iter().find(|member| {
            let is_current = member.details().is_some_and(|own| own.term == membership.term);
            is_current && member.report.as_ref().is_ok_and(Report::is_leader)
        })
    }

    /// Counts the ready voters apart from the member `without`. During a change, it counts the weaker side.
    pub(super) fn quorum(&self, without: Option<u64>) -> Option<ReadyVoters> {
        let Details { voters, outgoing, .. } = self.membership.as_ref()?;
        let is_ready =
            |id: &&u64| Some(**id) != without && self.members.iter().any(|it| it.id == **id && it.is_ready());
        let count =
            |side: &Vec<u64>| ReadyVoters { ready: side.iter().filter(is_ready).count(), voters: side.len() };

        // A joint configuration needs a majority of both sides (§6).
        [voters, outgoing].into_iter().filter(|side| !side.is_empty()).map(count).min_by_key(|it| it.spare())
    }

    /// Returns the ready voters, with the links between them.
    pub(super) fn links(&self) -> Option<cluster::Quorum> {
        let Details { voters, outgoing, .. } = self.membership.as_ref()?;
        let member = |id| self.members.iter().find(|member| member.id == id);

        let is_ready = |id| member(id).is_some_and(Member::is_ready);
        let reaches =
            |from, to| member(from).and_then(Member::details).is_some_and(|it| it.reaches.contains(&to));
        Some(cluster::Quorum::new(
            [voters, outgoing],
            self.leader().map(|leader| leader.id),
            is_ready,
            reaches,
        ))
    }

    /// Returns the answer, and its reason.
    pub(super) fn is_safe_to_stop(&self, id: u64) -> (bool, String) {
        let Some((count, links)) = self.quorum(Some(id)).zip(self.links()) else {
            let why = "no node tells who the voters are, because all are starting";
            return (false, format!("it may not be safe to stop node {id}: {why}"));
        };

        let own_report = self.members.iter().filter(|it| it.id == id).flat_map(|it| &it.report);
        if let Some(problem) = own_report.flat_map(|report| &report.problems).find(|it| it.prevents_restart) {
            let why = escape(&problem.what);
            return (
                false,
                format!("it is not safe to stop node {id}: it could not start again, because {why}"),
            );
        }

        let is_safe = links.can_commit_without(id);
        let ReadyVoters { ready, voters } = count;
        let mut text = format!(
            "it is {}safe to stop node {id}: that leaves {ready} of {voters} voters ready, and a quorum needs {}",
            if is_safe { "" } else { "not " },
            count.needed()
        );
        if !is_safe {
            let cuts = links.cuts().filter(|(a, b)| ![a, b].contains(&&id));
            text.extend(cuts.map(|(a, b)| format!(", but nodes {a} and {b} cannot reach each other")));
        }
        (is_safe, text)
    }
}

/// Returns the id that `text` is, if any.
pub(super) fn id_in(text: &str) -> Option<u64> {
    text.strip_prefix("id=").unwrap_or(text).trim().parse().ok()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ReadyVoters {
    pub(super) ready: usize,
    pub(super) voters: usize,
}

impl ReadyVoters {
    pub(super) const fn needed(self) -> usize {
        self.voters / 2 + 1
    }

    /// Returns how many more voters may fail, or `None` if too many have.
    pub(super) const fn spare(self) -> Option<usize> {
        self.ready.checked_sub(self.needed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(id: u64) -> Address {
        Address::parse(&format!("host{id}:1")).unwrap()
    }

    /// Returns the report of a ready follower, in a cluster with the members 1 to 5.
    fn report(id: u64, term: u64, voters: &[u64], outgoing: &[u64]) -> Report {
        let record = |id| Record { id, peer_urls: vec![address(id).url().into()], ..Record::default() };
        Report {
            cluster: 7,
            id,
            members: (1..=5).map(record).collect(),
            is_ready: true,
            details: Some(Details {
                term,
                voters: voters.into(),
                outgoing: outgoing.into(),
                reaches: voters.into(),
                ..Details::default()
            }),
            ..Report::default()
        }
    }

    fn overview(reports: impl IntoIterator<Item = Report>) -> Overview {
        let answers: Answers = reports.into_iter().map(|report| (address(report.id), Ok(report))).collect();
        Overview::new(&answers, &Vec::from_iter(answers.keys().cloned()))
    }

    #[test]
    fn only_ready_voters_count() {
        let found = overview([1, 2, 4, 5].map(|id| report(id, 1, &[1, 2, 3], &[])));
        assert_eq!(found.quorum(None), Some(ReadyVoters { ready: 2, voters: 3 }));
        assert_eq!([1, 3, 4].map(|id| found.is_safe_to_stop(id).0), [false, true, true]);
    }

    #[test]
    fn a_number_that_is_an_id_and_a_name_is_refused() {
        let mut found = overview([report(1, 1, &[1, 2, 3], &[])]);
        found.members[1].name = "1".into();

        assert!(found.find("1").is_err_and(|failure| failure.why.contains("`id=1`")));
        assert_eq!(["id=1", "2"].map(|text| found.find(text).ok().map(|it| it.id)), [Some(1), Some(2)]);
    }

    #[test]
    fn a_member_keeps_its_listed_address_if_an_alias_leads_to_it_too() {
        let alias = Address::parse("all:1").unwrap();
        let answers = Answers::from([alias.clone(), address(1)].map(|at| (at, Ok(report(1, 1, &[1], &[])))));
        assert_eq!(Overview::new(&answers, &[alias]).members[0].address, Some(address(1)));
    }

    #[test]
    fn a_change_needs_both_majorities() {
        let found = overview([1, 2, 4].map(|id| report(id, 1, &[1, 2, 4], &[1, 2, 3])));
        assert_eq!([2, 4].map(|id| found.is_safe_to_stop(id).0), [false, true]);
    }

    #[test]
    fn a_node_that_is_cut_off_does_not_say_who_votes() {
        let cut_off = Report { is_ready: false, ..report(3, 9, &[1, 2, 3], &[]) };
        let found = overview([report(1, 2, &[1, 2, 4], &[]), cut_off]);
        assert_eq!(found.membership.unwrap().voters, [1, 2, 4]);
    }

    #[test]
    fn a_recovered_node_is_shown_instead_of_a_former_peer() {
        let recovered = Report { cluster: 8, ..report(1, 5, &[1], &[]) };
        let former_peer = Report { is_ready: false, ..report(2, 4, &[1, 2, 3], &[]) };
        assert_eq!(overview([recovered, former_peer]).cluster, 8);
    }

    #[test]
    fn a_node_of_another_cluster_is_no_member_and_prevents_changes() {
        let restored = Report { cluster: 8, ..report(3, 5, &[3], &[]) };
        let found = overview([report(1, 1, &[1, 2, 3], &[]), report(2, 1, &[1, 2, 3], &[]), restored]);

        assert_eq!((found.cluster, found.members[2].is_ready(), found.strangers.len()), (7, false, 1));
        assert!(found.unambiguous().is_err());
    }
}
