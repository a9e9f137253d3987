//! Turns the collected facts into findings. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use indicatif::HumanBytes;
use quorate_coord_api::pb::etcdserverpb::StatusResponse;
use serde_json::{Value, json};

use quorate::cluster::Quorum;

use super::{Diagnosis, Facts, ListedProblem, Node};
use crate::expiry;

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    Ok,
    /// Worth knowing, or could not be determined.
    Note,
    Problem,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub level: Level,
    /// The name of the check, for JSON output.
    pub check: &'static str,
    pub what: String,
    /// The kind of a problem that a node has reported.
    pub kind: Option<String>,
    /// The suggested remedy.
    pub advice: String,
}

impl Finding {
    pub fn json(&self) -> Value {
        let level = match self.level {
            Level::Ok => "ok",
            Level::Note => "note",
            Level::Problem => "problem",
        };
        let advice = Some(&self.advice).filter(|advice| !advice.is_empty());
        json!({ "level": level, "check": self.check, "kind": self.kind, "what": self.what, "advice": advice })
    }
}

/// Commit latency above which clients notice, in seconds.
const SLOW_COMMIT: f64 = 0.025;

/// Commit latency above which leaders may be deposed, in seconds.
const STALLED_COMMIT: f64 = 0.1;

/// Tolerated clock skew, in seconds.
const CLOCK: f64 = 2.0;

/// A certificate that expires within `SOON` is a note, and within `VERY_SOON` a problem.
const SOON: Duration = Duration::from_secs(30 * 86_400);
const VERY_SOON: Duration = Duration::from_secs(7 * 86_400);

/// How many entries a node may lag behind the first sample's commit index.
const BEHIND: u64 = 100;

const UPGRADE: &str =
    "Finish the upgrade. The changelog says whether these releases can run beside each other.";

/// Runs all checks.
pub fn of(facts: &Facts) -> Vec<Finding> {
    let mut found = Found::default();
    reachable(facts, &mut found);
    peers(facts, &mut found);
    socket_buffers(facts, &mut found);
    agreement(facts, &mut found);
    releases(facts, &mut found);
    lag(facts, &mut found);
    contents(facts, &mut found);
    listed(facts, &mut found);
    etcd_space(facts, &mut found);
    repairs(facts, &mut found);
    backups(facts, &mut found);
    disks_and_clocks(facts, &mut found);
    certificates(facts, &mut found);
    found.0
}

#[derive(Default)]
struct Found(Vec<Finding>);

impl Found {
    fn ok(&mut self, check: &'static str, what: impl Into<String>) {
        self.0.push(Finding {
            level: Level::Ok,
            check,
            kind: None,
            what: what.into(),
            advice: String::new(),
        });
    }

    fn note(&mut self, check: &'static str, what: impl Into<String>, advice: &'static str) {
        self.0.push(Finding {
            level: Level::Note,
            check,
            kind: None,
            what: what.into(),
            advice: advice.into(),
        });
    }

    fn problem(&mut self, check: &'static str, what: impl Into<String>, advice: &'static str) {
        self.0.push(Finding {
            level: Level::Problem,
            check,
            kind: None,
            what: what.into(),
            advice: advice.into(),
        });
    }
}

fn describe(node: &Node) -> String {
    let name = if node.name.is_empty() { String::new() } else { format!(" ({})", node.name) };
    let at = node.endpoint.as_ref().map_or_else(String::new, |endpoint| format!(" at {endpoint}"));
    format!("member {}{name}{at}", node.id)
}

/// Returns the nodes that answered twice, with both samples.
fn answering(facts: &Facts) -> impl Iterator<Item = (&Node, &StatusResponse, &StatusResponse)> {
    facts.nodes.iter().filter_map(|node| match &node.status {
        [Ok(before), Ok(now)] => Some((node, before, now)),
        _ => None,
    })
}

fn diagnosed(facts: &Facts) -> impl Iterator<Item = (&Node, &Diagnosis)> {
    facts.nodes.iter().filter_map(|node| Some((node, node.diagnosis.as_ref()?)))
}

/// Reports the running voters that cannot reach each other, and says how many may fail.
fn spare(facts: &Facts, found: &mut Found) -> String {
    let node = |id| facts.nodes.iter().find(|node| node.id == id);
    let is_running =
        |id| node(id).is_some_and(|it| !it.is_cut_off && (it.status[1].is_ok() || it.witness.is_some()));
    let reaches = |from, to| Some(node(from)?.diagnosis.as_ref()?.reaches.contains(&to));

    let voters: Vec<u64> = facts.nodes.iter().filter(|node| !node.learner).map(|node| node.id).collect();
    let leader = answering(facts).map(|(_, _, now)| now.leader).find(|leader| *leader != 0);
    let quorum =
        |reaches: &dyn Fn(u64, u64) -> bool| Quorum::new([&voters, &[]], leader, is_running, reaches);

    let at_best = quorum(&|from, to| reaches(from, to).unwrap_or(true));

    // Without a leader, `peers` names each member that is cut off.
    for (a, b) in at_best.cuts().filter(|_| leader.is_some()) {
        let advice = "Check that UDP gets through between their peer ports, in both directions.";
        found.problem("peers", format!("members {a} and {b} cannot reach each other"), advice);
    }

    // A ping shows both directions, so one of two members is enough to tell.
    let at_worst = quorum(&|from, to| reaches(from, to).or_else(|| reaches(to, from)).unwrap_or(false));
    let spare = at_best.spare().unwrap_or(0);
    if at_worst.spare().unwrap_or(0) == spare {
        format!("{spare} may fail")
    } else {
        format!("{spare} may fail if the others reach each other, which was not checked")
    }
}

fn reachable(facts: &Facts, found: &mut Found) {
    let check = "reachable";
    for node in &facts.nodes {
        let why = node.status.iter().find_map(|status| status.as_ref().err());
        match (why, node.witness) {
            (None, _) if node.is_cut_off => found.problem(
                check,
                format!("{} answers here, but the leader does not hear from it", describe(node)),
                "Check its peer address and its log. If this cluster is a copy, the original has answered: remove that member.",
            ),
            (None, _) => {}
            (Some(why), Some(witness)) => found.note(
                check,
                format!("{} was not checked: {why}. It is running, because member {witness} hears from it", describe(node)),
                "To check it too, add an address at which it serves clients to --endpoints, or run this on its machine.",
            ),
            (Some(_), None) if node.endpoint.is_none() => found.problem(
                check,
                format!("{} has no client URL", describe(node)),
                "It was never started, or its configuration has no client URL.",
            ),
            (Some(why), None) if node.learner => found.problem(
                check,
                format!("{} does not answer: {why}", describe(node)),
                "It has no vote, so the quorum does not depend on it. Check that it is running, or remove it if its machine is gone.",
            ),
            (Some(why), None) => found.problem(
                check,
                format!("{} does not answer: {why}", describe(node)),
                "Check that it is running, that its address is reachable from here, and that clients should use that address.",
            ),
        }
    }
    let voters = facts.nodes.iter().filter(|node| !node.learner);
    let connected = voters.clone().filter(|node| !node.is_cut_off);
    let answer = connected.clone().filter(|node| node.status[1].is_ok()).count();
    let running = connected.filter(|node| node.status[1].is_ok() || node.witness.is_some());
    let (all, here) = (voters.count(), running.count());
    let verb = if answer == here { "answer" } else { "are running" };
    let spare = spare(facts, found);
    if let Some(why) = &facts.unlisted {
        found.problem(
            check,
            format!("can't list the members: {why}"),
            "Give every member's client address in --endpoints. If a majority is running, check that their peer ports are open for UDP.",
        );
    } else if facts.partial {
        found.note(
            check,
            "this node cannot query all other members, so they were not checked",
            "Open the leader's console, or run `quorate doctor`.",
        );
    } else if here == all && facts.nodes.len() == 1 {
        found.ok(check, "the only member answers; no failure can be tolerated");
    } else if here == all {
        let who = if all == facts.nodes.len() { "members" } else { "voters" };
        found.ok(check, format!("all {all} {who} {verb}; {spare}"));
    } else if here > all / 2 {
        found.note(check, format!("{here} of {all} voters {verb}, which is a quorum; {spare}"), "");
    }
    for (endpoint, failure) in &facts.unknown_endpoints {
        match failure {
            None => found.note(
                check,
                format!("no member advertises the client URL {endpoint}"),
                "Clients that discover members from the cluster will use other URLs. Is this a proxy or an alias?",
            ),
            Some(why) => found.problem(
                check,
                format!("{endpoint} is no member's client URL, and does not answer: {why}"),
                "If a node should run there, read its log. Otherwise remove it from the endpoints.",
            ),
        }
    }
    match &facts.read {
        Ok(took) => {
            found.ok("quorum", format!("a linearizable read took {:.1} ms", took.as_secs_f64() * 1000.0));
        }
        Err(why) => found.problem(
            "quorum",
            format!("a linearizable read failed: {why}"),
            "Writes fail too. A majority of voters must be running and able to reach each other.",
        ),
    }
}

/// Detects a firewall that passes TCP and blocks UDP: members answer clients, but not each other.
fn peers(facts: &Facts, found: &mut Found) {
    let connections = || facts.scrapes.iter().flat_map(|scrape| &scrape.connections);
    let urls = || facts.nodes.iter().flat_map(|node| &node.peer_urls);
    // etcd's peers use TCP, and it lists its members without a leader.
    let uses_udp = facts.unlisted.is_some()
        || connections().next().is_some()
        || urls().any(|url| url.starts_with("quic://"));
    let voters = facts.nodes.iter().filter(|node| !node.learner).count();
    // Without a running majority, having no leader says nothing about the network.
    let could_have_leader = answering(facts).filter(|(node, ..)| !node.learner).count() > voters / 2;
    if facts.partial || !uses_udp || !could_have_leader || facts.nodes.len() < 2 {
        return;
    }
    let has_one_release =
        answering(facts).map(|(node, ..)| &node.release).collect::<BTreeSet<_>>().len() == 1;
    for (node, before, now) in answering(facts) {
        if before.leader != 0 || now.leader != 0 || connections().any(|it| *it == (node.id, true)) {
            continue;
        }
        let ports: Vec<_> = urls().map(|url| url.split_once("://").map_or(url.as_str(), |it| it.1)).collect();
        let at = if ports.is_empty() { String::new() } else { format!(" at {}", ports.join(", ")) };
        found.problem(
            "peers",
            format!("{} answers over TCP, but is cut off from its peers, which use UDP{at}", describe(node)),
            if has_one_release { "A firewall probably blocks UDP. Open each member's peer port for UDP (2380 by default), in both directions. If it is open, check the nodes' logs for a wrong address, secret or certificate." } else { UPGRADE },
        );
    }
}

fn releases(facts: &Facts, found: &mut Found) {
    let mut members: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (node, ..) in answering(facts) {
        if let Some(release) = &node.release {
            members.entry(release).or_default().push(node.id.to_string());
        }
    }

    let groups = members.iter().map(|(release, ids)| match &ids[..] {
        [id] => format!("member {id} runs quorate {release}"),
        _ => format!("members {} run quorate {release}", ids.join(", ")),
    });
    let what = groups.collect::<Vec<_>>().join("; ");
    match members.len() {
        0 => {}
        1 => found.ok("release", what),
        _ => found.note("release", what, UPGRADE),
    }
}

fn socket_buffers(facts: &Facts, found: &mut Found) {
    let wanted = quorate_transport_quic::Limits::default().socket_buffer as u64;
    for node in &facts.scrapes {
        let Some(granted) = node.socket_buffer.filter(|granted| *granted < wanted) else { continue };
        found.note(
            "buffers",
            format!(
                "{} has UDP buffers of {} instead of {}",
                node.from,
                HumanBytes(granted),
                HumanBytes(wanted)
            ),
            "Bursts can lose packets, which slows large writes. On a Linux host, run `sysctl -w \
             net.core.rmem_max=4194304 net.core.wmem_max=4194304` and restart the node.",
        );
    }
}

fn agreement(facts: &Facts, found: &mut Found) {
    let set = |field: fn(&StatusResponse) -> u64| {
        answering(facts).map(|(_, _, now)| field(now)).collect::<BTreeSet<_>>()
    };
    for (endpoint, cluster) in &facts.foreign_endpoints {
        found.problem(
            "cluster",
            format!("the endpoints belong to different clusters: {endpoint} is in cluster {cluster:016x}"),
            "The clusters' data can't be merged. Keep one, and start the other's nodes with empty directories.",
        );
    }
    let (leaders, terms) = (set(|now| now.leader), set(|now| now.raft_term));
    match (leaders.first(), leaders.len(), terms.len()) {
        (None, ..) => {}
        (Some(0), 1, _) => found.problem(
            "leader",
            "there is no leader",
            "A majority of voters must be running and able to reach each other at their peer addresses.",
        ),
        (Some(leader), 1, 1) => {
            let term = terms.first().copied().unwrap_or(0);
            found.ok("leader", format!("member {leader} leads in term {term}, and all responding members agree"));
            if answering(facts).any(|(_, before, now)| before.raft_term != now.raft_term) {
                found.note(
                    "leader",
                    "the leader has just changed",
                    "If this keeps happening, a disk, a machine or the network is stalling.",
                );
            }
        }
        _ => found.problem(
            "leader",
            format!("the members disagree on the leader: {}", views(facts)),
            "Run this again: an election takes about a second. If it persists, some members can't reach the others.",
        ),
    }
    let versions: BTreeSet<_> = answering(facts).map(|(_, _, now)| now.version.as_str()).collect();
    if versions.len() > 1 {
        let versions: Vec<_> = versions.into_iter().collect();
        found.note(
            "version",
            format!("the members run different versions: {}", versions.join(", ")),
            "Finish the upgrade.",
        );
    }
    for (node, _, now) in answering(facts).filter(|(node, ..)| node.diagnosis.is_none()) {
        for error in &now.errors {
            // Other checks report these.
            if !error.contains("NOSPACE") && !error.contains("CORRUPT") && !error.contains("no leader") {
                found.problem("status", format!("{} reports: {error}", describe(node)), "");
            }
        }
    }
}

fn views(facts: &Facts) -> String {
    let view = |(node, _, now): (&Node, &StatusResponse, &StatusResponse)| match now.leader {
        0 => format!("{} knows no leader in term {}", node.id, now.raft_term),
        leader => format!("{} reports leader {leader} in term {}", node.id, now.raft_term),
    };
    answering(facts).map(view).collect::<Vec<_>>().join(", ")
}

/// A node lags if, by the second sample, it has not applied what was committed at the first.
fn lag(facts: &Facts, found: &mut Found) {
    let committed = answering(facts).map(|(_, before, _)| before.raft_index).max().unwrap_or(0);
    let mut fine = true;
    for (node, _, now) in answering(facts) {
        let behind = committed.saturating_sub(now.raft_applied_index);
        if behind > BEHIND {
            fine = false;
            found.problem(
                "lag",
                format!("{} is {behind} entries and more than a second behind", describe(node)),
                "This is normal while it catches up after a restart. Otherwise its disk, CPU or network is too slow.",
            );
        }
    }
    if fine && answering(facts).next().is_some() {
        found.ok("lag", "no responding member is more than a second behind");
    }
}

fn contents(facts: &Facts, found: &mut Found) {
    let hashes: Vec<_> = facts.nodes.iter().filter_map(|node| node.hash).collect();
    if facts.diverged {
        found.problem(
            "hash",
            "the members' data differs",
            "`quorate hash --cluster` shows which member differs. Take a backup from the others, and replace that member.",
        );
    } else if hashes.len() > 1 && hashes.iter().all(|hash| hash.0 == hashes[0].0) {
        found.ok("hash", format!("{} members have identical data", hashes.len()));
    } else if hashes.len() > 1 {
        found.note(
            "hash",
            "the members' data can't be compared while a compaction is in progress",
            "Run this again.",
        );
    }
}

/// Shows the nodes' own problems, each once with all the members that have it.
fn listed(facts: &Facts, found: &mut Found) {
    let mut all: Vec<(&ListedProblem, Vec<String>)> = Vec::new();
    for (node, diagnosis) in diagnosed(facts) {
        for problem in &diagnosis.problems {
            match all.iter_mut().find(|(known, _)| *known == problem) {
                Some((_, members)) => members.push(node.id.to_string()),
                None => all.push((problem, vec![node.id.to_string()])),
            }
        }
    }

    if all.is_empty() && diagnosed(facts).next().is_some() {
        found.ok("status", "no member reports a problem");
    }
    for (ListedProblem { kind, what, advice }, members) in all {
        let who = if members.len() == 1 { "member" } else { "members" };
        found.0.push(Finding {
            level: Level::Problem,
            check: "status",
            kind: Some(kind.clone()),
            what: format!("{who} {} ({kind}): {what}", members.join(", ")),
            advice: format!("{advice}."),
        });
    }
}

/// etcd has no list of problems, so its alarms and its quota are checked here.
fn etcd_space(facts: &Facts, found: &mut Found) {
    if diagnosed(facts).next().is_some() {
        return;
    }

    match &facts.alarms {
        Ok(alarms) if alarms.is_empty() => found.ok("alarm", "there are no alarms"),
        Ok(alarms) => {
            for (member, alarm) in alarms {
                found.problem("alarm", format!("alarm {alarm} of member {member}"), match *alarm {
                    "NOSPACE" => "Delete keys, run `quorate compact` and `quorate defrag --cluster`, then `quorate alarm disarm`.",
                    _ => "`quorate hash --cluster` shows which member differs. Replace it, then run `quorate alarm disarm`.",
                });
            }
        }
        Err(why) => found.note("alarm", format!("can't list alarms: {why}"), ""),
    }

    for (node, _, now) in answering(facts) {
        let (used, quota) = (now.db_size, now.db_size_quota);
        if quota > 0 && used > quota / 5 * 4 {
            let [used, quota] = [used, quota].map(|bytes| HumanBytes(bytes.unsigned_abs()));
            found.problem(
                "room",
                format!("{} uses {used} of its {quota} quota", describe(node)),
                "Writes fail at the quota. Delete keys, and run `quorate compact` and `quorate defrag --cluster`.",
            );
        }
    }
}

fn repairs(facts: &Facts, found: &mut Found) {
    for node in facts.scrapes.iter().filter(|node| node.repairs > 0.0) {
        found.note(
            "snapshot",
            format!("{} has repaired {} damaged snapshot(s) since it started", node.from, node.repairs),
            "No data was lost. Check the node's disk, and replace it if this happens again.",
        );
    }
}

fn backups(facts: &Facts, found: &mut Found) {
    let is_sound = |diagnosis: &Diagnosis| diagnosis.problems.iter().all(|problem| problem.kind != "Backup");
    let expects_archive = diagnosed(facts).any(|(_, diagnosis)| diagnosis.has_archive);
    for (node, diagnosis) in diagnosed(facts) {
        if expects_archive && !diagnosis.has_archive {
            let what = format!("{} has no archive, so nothing is uploaded while it leads", describe(node));
            found.problem("archive", what, "Give all nodes the same --archive.");
        }

        if is_sound(diagnosis) && diagnosis.has_backups {
            found.ok("backup", format!("the backups of {} are on schedule", describe(node)));
        }
    }

    // The nodes share one archive, and a follower may hear of its outage minutes later.
    if expects_archive && diagnosed(facts).all(|(_, diagnosis)| diagnosis.has_archive && is_sound(diagnosis))
    {
        found.ok("archive", "no node reports a problem with the archive".to_owned());
    }
}

fn disks_and_clocks(facts: &Facts, found: &mut Found) {
    let commits: Vec<_> =
        facts.scrapes.iter().filter_map(|scrape| Some((&scrape.from, scrape.commit?))).collect();
    for (from, commit) in &commits {
        let what = format!("p99 commit latency is about {:.0} ms on the disk of {from}", commit * 1000.0);
        if *commit > STALLED_COMMIT {
            found.note(
                "disk",
                what,
                "Every write waits for the disk, and a stalled leader is deposed. Give the node a dedicated disk.",
            );
        } else if *commit > SLOW_COMMIT {
            found.note("disk", what, "Every write waits for the disk. A dedicated disk makes writes faster.");
        }
    }
    if commits.is_empty() {
        found.note("disk", "disk latency is unknown", "Give the nodes' metrics endpoints with --metrics.");
    } else if commits.iter().all(|(_, commit)| *commit <= SLOW_COMMIT) {
        found.ok("disk", "disk commit latency is normal");
    }
    let clocks: Vec<_> =
        facts.scrapes.iter().filter_map(|scrape| Some((&scrape.from, scrape.ahead?))).collect();
    for (from, ahead) in &clocks {
        if ahead.abs() > CLOCK {
            let (by, way) = (ahead.abs(), if *ahead > 0.0 { "ahead of" } else { "behind" });
            found.note(
                "clock",
                format!("the clock of {from} is {by:.0} s {way} the local clock"),
                "Certificates and log timestamps depend on it. So do the idle times of streams, if most clocks are wrong or the node has an --id. Is NTP running?",
            );
        }
    }
    if !clocks.is_empty() && clocks.iter().all(|(_, ahead)| ahead.abs() <= CLOCK) {
        found.ok("clock", "clocks agree");
    }
}

fn certificates(facts: &Facts, found: &mut Found) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut first_to_expire = None;
    for certificate in &facts.certificates {
        let left = certificate.ends.saturating_sub_unsigned(now);
        let what = format!("the {} {}", certificate.name, expiry::describe(left));
        let advice = "Renew it, or remove it from its CA file if it is unused. Nodes reload changed files without a restart.";
        if left <= 0 || left.unsigned_abs() < VERY_SOON.as_secs() {
            if !certificate.is_watched {
                found.problem("certificate", what, advice);
            }
        } else if left.unsigned_abs() < SOON.as_secs() {
            found.note("certificate", what, advice);
        }
        first_to_expire = Some(first_to_expire.map_or(left, |first| left.min(first)));
    }
    if let Some(left) = first_to_expire.filter(|left| *left > 0 && left.unsigned_abs() >= SOON.as_secs()) {
        found.ok("certificate", format!("all certificates are valid; the first {}", expiry::describe(left)));
    }
}

#[cfg(test)]
mod tests {
    use quorate_coord_api::pb::etcdserverpb::ResponseHeader;

    use super::{
        super::{Certificate, Scrape},
        *,
    };

    fn status(index: u64) -> Result<StatusResponse, String> {
        let header = ResponseHeader { cluster_id: 7, ..ResponseHeader::default() };
        Ok(StatusResponse {
            header: Some(header),
            version: "3.5.21".into(),
            leader: 1,
            raft_term: 4,
            raft_index: index,
            raft_applied_index: index,
            ..StatusResponse::default()
        })
    }

    fn healthy() -> Facts {
        let node = |id: u64| Node {
            id,
            name: format!("n{id}"),
            learner: false,
            diagnosis: Some(Diagnosis { reaches: vec![1, 2, 3], ..Diagnosis::default() }),
            release: Some("1.1.0".into()),
            endpoint: Some(format!("http://n{id}:2379")),
            peer_urls: vec![format!("quic://n{id}:2380")],
            status: [status(1000), status(1010)],
            hash: Some((5, 99)),
            witness: None,
            is_cut_off: false,
        };
        let scrape = |from: &str| Scrape {
            from: from.into(),
            commit: Some(0.002),
            ahead: Some(0.3),
            ..Scrape::default()
        };
        Facts {
            nodes: (1..=3).map(node).collect(),
            partial: false,
            diverged: false,
            unlisted: None,
            unknown_endpoints: vec![],
            foreign_endpoints: vec![],
            read: Ok(Duration::from_millis(2)),
            alarms: Ok(vec![]),
            scrapes: ["n1:2381", "n2:2381"].map(scrape).into(),
            certificates: vec![Certificate { name: "n1".into(), ends: i64::MAX / 2, is_watched: false }],
        }
    }

    /// Applies `change` to a healthy cluster and returns the findings that are not `Ok`.
    fn found(change: impl FnOnce(&mut Facts)) -> Vec<(Level, &'static str)> {
        let mut facts = healthy();
        change(&mut facts);
        let all = of(&facts).into_iter().filter(|finding| finding.level != Level::Ok);
        all.map(|finding| (finding.level, finding.check)).collect()
    }

    #[test]
    fn a_member_without_the_archive_is_a_problem() {
        let with = |count: usize| {
            found(|facts| {
                facts.nodes[..count].iter_mut().for_each(|node| diagnosis(node).has_archive = true);
            })
        };
        assert_eq!(with(2), [(Level::Problem, "archive")]);
        assert_eq!(with(3), []);
    }

    #[test]
    fn the_archive_is_not_called_sound_while_any_node_reports_it() {
        let mut facts = healthy();
        facts.nodes.iter_mut().for_each(|node| diagnosis(node).has_archive = true);
        let is_ok = |facts: &Facts| of(facts).iter().any(|it| it.level == Level::Ok && it.check == "archive");
        assert!(is_ok(&facts));

        let problem = ListedProblem { kind: "Backup".into(), ..ListedProblem::default() };
        diagnosis(&mut facts.nodes[0]).problems.push(problem);
        assert!(!is_ok(&facts));
    }

    #[test]
    fn small_socket_buffers_are_noted() {
        let with = |bytes: u32| {
            let page = format!("quorate_transport_socket_buffer_bytes{{node=\"1\"}} {bytes}\n");
            found(|facts| facts.scrapes[0] = Scrape::parse("n1:2381".into(), &page))
        };
        assert_eq!(with(212_992), [(Level::Note, "buffers")]);
        assert_eq!(with(4_194_304), []);
    }

    fn diagnosis(node: &mut Node) -> &mut Diagnosis {
        node.diagnosis.as_mut().unwrap()
    }

    fn etcd(facts: &mut Facts) -> &mut Facts {
        facts.nodes.iter_mut().for_each(|node| node.diagnosis = None);
        facts
    }

    fn says(facts: &Facts, text: &str) -> bool {
        of(facts).iter().any(|finding| finding.what.ends_with(text))
    }

    #[test]
    fn a_problem_of_several_members_is_shown_once() {
        let mut facts = healthy();
        let problem =
            ListedProblem { kind: "Space".into(), what: "it is full".into(), advice: "Delete".into() };
        facts.nodes[1..].iter_mut().for_each(|node| diagnosis(node).problems.push(problem.clone()));
        assert!(
            says(&facts, "members 2, 3 (Space): it is full") && !says(&facts, "no member reports a problem")
        );
    }

    #[test]
    fn a_member_may_fail_only_if_the_others_reach_each_other() {
        assert!(says(&healthy(), "answer; 1 may fail"));
        assert!(says(
            etcd(&mut healthy()),
            "1 may fail if the others reach each other, which was not checked"
        ));

        let mut facts = healthy();
        diagnosis(&mut facts.nodes[1]).reaches = vec![1];
        assert!(
            says(&facts, "answer; 0 may fail") && says(&facts, "members 2 and 3 cannot reach each other")
        );
    }

    fn now(facts: &mut Facts, node: usize) -> &mut StatusResponse {
        facts.nodes[node].status[1].as_mut().unwrap()
    }

    #[test]
    fn a_healthy_cluster_has_nothing_but_good_findings() {
        assert_eq!(found(|_| ()), []);
        assert!(of(&healthy()).len() >= 8);
    }

    #[test]
    fn each_kind_of_problem_is_detected() {
        use Level::{Note, Problem};
        let down = |facts: &mut Facts, node: usize| {
            facts.nodes[node].status = [Err("refused".into()), Err("not queried".into())];
            (facts.nodes[node].hash, facts.nodes[node].diagnosis) = (None, None);
        };
        assert_eq!(found(|facts| down(facts, 2)), [(Problem, "reachable"), (Note, "reachable")]);
        assert_eq!(
            found(|facts| [1, 2].into_iter().for_each(|node| down(facts, node))),
            [(Problem, "reachable"); 2]
        );
        assert_eq!(
            found(|facts| facts.unknown_endpoints.push(("http://proxy:1".into(), None))),
            [(Note, "reachable")]
        );
        assert_eq!(
            found(|facts| facts.unknown_endpoints.push(("http://n4:1".into(), Some("refused".into())))),
            [(Problem, "reachable")]
        );
        let heard = |facts: &mut Facts| {
            down(facts, 2);
            facts.nodes[2].witness = Some(1);
        };
        assert_eq!(found(heard), [(Note, "reachable")]);
        assert_eq!(
            found(|facts| facts.nodes[2].is_cut_off = true),
            [(Problem, "reachable"), (Note, "reachable")]
        );
        assert_eq!(found(|facts| facts.read = Err("no leader".into())), [(Problem, "quorum")]);
        assert_eq!(
            found(|facts| facts.foreign_endpoints.push(("http://n4:1".into(), 8))),
            [(Problem, "cluster")]
        );
        assert_eq!(found(|facts| (0..3).for_each(|n| now(facts, n).leader = 0)), [(Problem, "leader")]);
        assert_eq!(found(|facts| now(facts, 1).leader = 2), [(Problem, "leader")]);
        assert_eq!(found(|facts| now(facts, 1).raft_term = 5), [(Problem, "leader")]);
        assert_eq!(found(|facts| (0..3).for_each(|n| now(facts, n).raft_term = 5)), [(Note, "leader")]);
        assert_eq!(found(|facts| now(facts, 1).version = "3.4.23".into()), [(Note, "version")]);
        assert_eq!(found(|facts| now(facts, 1).raft_applied_index = 800), [(Problem, "lag")]);
        assert_eq!(found(|facts| now(facts, 1).raft_applied_index = 1000), []);
        assert_eq!(found(|facts| facts.nodes[1].release = Some("1.0.0".into())), [(Note, "release")]);
        assert_eq!(found(|facts| facts.diverged = true), [(Problem, "hash")]);
        assert_eq!(found(|facts| facts.partial = true), [(Note, "reachable")]);
        assert_eq!(found(|facts| facts.nodes[1].hash = Some((6, 98))), [(Note, "hash")]);
        assert_eq!(found(|facts| etcd(facts).alarms = Ok(vec![(1, "NOSPACE")])), [(Problem, "alarm")]);
        assert_eq!(
            found(|facts| (now(etcd(facts), 0).db_size, now(facts, 0).db_size_quota) = (90, 100)),
            [(Problem, "room")]
        );
        assert_eq!(found(|facts| facts.scrapes[0].commit = Some(0.05)), [(Note, "disk")]);
        assert_eq!(found(|facts| facts.scrapes[0].commit = Some(0.5)), [(Note, "disk")]);
        assert_eq!(found(|facts| facts.scrapes[0].repairs = 1.0), [(Note, "snapshot")]);
        assert_eq!(found(|facts| facts.scrapes.clear()), [(Note, "disk")]);
        assert_eq!(found(|facts| facts.scrapes[0].ahead = Some(-9.0)), [(Note, "clock")]);
        let today = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()).unwrap();
        for (days, level) in [(-1, Problem), (3, Problem), (20, Note)] {
            let ends = |facts: &mut Facts| facts.certificates[0].ends = today + days * 86_400;
            assert_eq!(found(ends), [(level, "certificate")]);
        }
    }

    #[test]
    fn distinguishes_blocked_udp_from_other_causes_of_no_leader() {
        let suspected = |leaderless: &[usize], change: fn(&mut Facts)| {
            let all = found(|facts| {
                for node in leaderless {
                    facts.nodes[*node].status.iter_mut().flatten().for_each(|status| status.leader = 0);
                }
                change(facts);
            });
            all.into_iter().filter(|finding| *finding == (Level::Problem, "peers")).count()
        };
        assert_eq!(suspected(&[0, 1, 2], |_| ()), 3);
        assert_eq!(suspected(&[2], |_| ()), 1);
        assert_eq!(suspected(&[2], |facts| facts.scrapes[0].connections = vec![(3, false), (3, true)]), 0);
        let down = |facts: &mut Facts| (1..3).for_each(|n| facts.nodes[n].status[1] = Err("refused".into()));
        assert_eq!(suspected(&[0], down), 0);
        let etcd =
            |facts: &mut Facts| (0..3).for_each(|n| facts.nodes[n].peer_urls = vec!["http://a:1".into()]);
        assert_eq!(suspected(&[0, 1, 2], etcd), 0);
    }
}
