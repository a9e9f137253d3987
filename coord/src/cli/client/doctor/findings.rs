//! What the facts mean. Nothing is asked here.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_coord::{pb::etcdserverpb::StatusResponse, server::expiry};
use serde_json::{Value, json};

use super::facts::{Facts, Node};
use crate::cli::client::{maintenance, size};

/// How much it matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    Ok,
    /// Worth knowing, or not to be found out.
    Note,
    Problem,
}

/// One thing that was looked at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) level: Level,
    /// What was looked at, for programs.
    pub(super) check: &'static str,
    pub(super) what: String,
    /// What to do about it.
    pub(super) advice: &'static str,
}

impl Finding {
    pub(super) fn text(&self) -> String {
        let level = match self.level {
            Level::Ok => "ok      ",
            Level::Note => "note    ",
            Level::Problem => "PROBLEM ",
        };
        let advice =
            if self.advice.is_empty() { String::new() } else { format!("         {}\n", self.advice) };
        format!("{level} {}\n{advice}", crate::cli::escape::escape(&self.what))
    }

    pub(super) fn json(&self) -> Value {
        let level = match self.level {
            Level::Ok => "ok",
            Level::Note => "note",
            Level::Problem => "problem",
        };
        let advice = Some(self.advice).filter(|advice| !advice.is_empty());
        json!({ "level": level, "check": self.check, "what": self.what, "advice": advice })
    }
}

/// Commits that take longer are felt.
const SLOW_COMMIT: f64 = 0.025;

/// And longer than this depose leaders. Seconds.
const STALLED_COMMIT: f64 = 0.1;

/// Clocks may differ by this much before it is said. Seconds.
const CLOCK: f64 = 2.0;

/// Certificates that end so soon are spoken of, and then urgently.
const SOON: Duration = Duration::from_secs(30 * 86_400);
const VERY_SOON: Duration = Duration::from_secs(7 * 86_400);

/// A node may be so many entries short of where the leader was a moment ago.
const BEHIND: u64 = 100;

/// All that there is to say.
pub(super) fn of(facts: &Facts) -> Vec<Finding> {
    let mut found = Found::default();
    reachable(facts, &mut found);
    agreement(facts, &mut found);
    lag(facts, &mut found);
    contents(facts, &mut found);
    room(facts, &mut found);
    snapshots(facts, &mut found);
    disks_and_clocks(facts, &mut found);
    certificates(facts, &mut found);
    found.0
}

#[derive(Default)]
struct Found(Vec<Finding>);

impl Found {
    fn ok(&mut self, check: &'static str, what: impl Into<String>) {
        self.0.push(Finding { level: Level::Ok, check, what: what.into(), advice: "" });
    }

    fn note(&mut self, check: &'static str, what: impl Into<String>, advice: &'static str) {
        self.0.push(Finding { level: Level::Note, check, what: what.into(), advice });
    }

    fn problem(&mut self, check: &'static str, what: impl Into<String>, advice: &'static str) {
        self.0.push(Finding { level: Level::Problem, check, what: what.into(), advice });
    }
}

fn called(node: &Node) -> String {
    let name = if node.name.is_empty() { String::new() } else { format!(" ({})", node.name) };
    let at = node.endpoint.as_ref().map_or_else(String::new, |endpoint| format!(" at {endpoint}"));
    format!("member {}{name}{at}", node.id)
}

/// Those that answered both times, as they were then.
fn answering(facts: &Facts) -> impl Iterator<Item = (&Node, &StatusResponse, &StatusResponse)> {
    facts.nodes.iter().filter_map(|node| match &node.status {
        [Ok(before), Ok(now)] => Some((node, before, now)),
        _ => None,
    })
}

fn reachable(facts: &Facts, found: &mut Found) {
    let check = "reachable";
    for node in &facts.nodes {
        let why = node.status.iter().find_map(|status| status.as_ref().err());
        match why {
            None => {}
            Some(_) if node.endpoint.is_none() => found.problem(
                check,
                format!("{} has not said where it serves clients", called(node)),
                "It was never started, or its configuration has no URL for clients.",
            ),
            Some(why) => found.problem(
                check,
                format!("{} does not answer: {why}", called(node)),
                "Does it run? If so: can its address be reached from here, and is it the one that clients should use?",
            ),
        }
    }
    let voters = facts.nodes.iter().filter(|node| !node.learner);
    let (all, here) = (voters.clone().count(), voters.filter(|node| node.status[1].is_ok()).count());
    let spare = here.saturating_sub(all / 2 + 1);
    if here == all && facts.nodes.len() == 1 {
        found.ok(check, "the only member answers; if it fails, there is none");
    } else if here == all {
        let who = if all == facts.nodes.len() { "members" } else { "voters" };
        found.ok(check, format!("all {all} {who} answer; {spare} may fail"));
    } else if here > all / 2 {
        found.note(
            check,
            format!("{here} of {all} voters answer, which is enough; {spare} more may fail"),
            "",
        );
    }
    for stranger in &facts.strangers {
        found.note(
            check,
            format!("no member says that it serves clients at {stranger}"),
            "Clients that learn the members from the cluster go elsewhere. Is there a proxy, or another name for it?",
        );
    }
    match &facts.read {
        Ok(took) => found
            .ok("quorum", format!("a read that needs a quorum took {:.1} ms", took.as_secs_f64() * 1000.0)),
        Err(why) => found.problem(
            "quorum",
            format!("a read that needs a quorum failed: {why}"),
            "Nothing can be written either. More than half of the voters must run, and reach each other.",
        ),
    }
}

fn agreement(facts: &Facts, found: &mut Found) {
    let set = |field: fn(&StatusResponse) -> u64| {
        answering(facts).map(|(_, _, now)| field(now)).collect::<BTreeSet<_>>()
    };
    let clusters = set(|now| now.header.map_or(0, |header| header.cluster_id));
    if clusters.len() > 1 {
        let shown: Vec<String> = clusters.iter().map(|id| format!("{id:016x}")).collect();
        found.problem(
            "cluster",
            format!("the members are of different clusters: {}", shown.join(", ")),
            "Some were started anew, or restored alone. Those of the wrong one must leave; their data can't be merged.",
        );
    }
    let (leaders, terms) = (set(|now| now.leader), set(|now| now.raft_term));
    match (leaders.first(), leaders.len(), terms.len()) {
        (None, ..) => {}
        (Some(0), 1, _) => found.problem(
            "leader",
            "nobody leads",
            "More than half of the voters must run, and reach each other at the addresses that peers use.",
        ),
        (Some(leader), 1, 1) => {
            let term = terms.first().copied().unwrap_or(0);
            found.ok("leader", format!("member {leader} leads in term {term}, and all who answer agree"));
            if answering(facts).any(|(_, before, now)| before.raft_term != now.raft_term) {
                found.note(
                    "leader",
                    "the leader has just changed",
                    "If that goes on, a disk, a machine or the network stalls.",
                );
            }
        }
        _ => found.problem(
            "leader",
            format!("the members don't agree on who leads: {}", views(facts)),
            "Run this again: an election takes a second. If it stays so, some can't reach the others.",
        ),
    }
    let versions: BTreeSet<_> = answering(facts).map(|(_, _, now)| now.version.as_str()).collect();
    if versions.len() > 1 {
        let versions: Vec<_> = versions.into_iter().collect();
        found.note(
            "version",
            format!("there are several versions: {}", versions.join(", ")),
            "Finish the upgrade.",
        );
    }
    for (node, _, now) in answering(facts) {
        for error in &now.errors {
            // Told below, or above.
            if !error.contains("NOSPACE") && !error.contains("CORRUPT") && !error.contains("no leader") {
                found.problem("status", format!("{} says: {error}", called(node)), "");
            }
        }
    }
}

fn views(facts: &Facts) -> String {
    let view = |(node, _, now): (&Node, &StatusResponse, &StatusResponse)| match now.leader {
        0 => format!("{} knows no leader in term {}", node.id, now.raft_term),
        leader => format!("{} says {leader} in term {}", node.id, now.raft_term),
    };
    answering(facts).map(view).collect::<Vec<_>>().join(", ")
}

/// Who had not even applied at the second look what was committed at the first one is behind.
fn lag(facts: &Facts, found: &mut Found) {
    let committed = answering(facts).map(|(_, before, _)| before.raft_index).max().unwrap_or(0);
    let mut fine = true;
    for (node, _, now) in answering(facts) {
        let behind = committed.saturating_sub(now.raft_applied_index);
        if behind > BEHIND {
            fine = false;
            found.problem(
                "lag",
                format!("{} is {behind} entries behind, and more than a second", called(node)),
                "It catches up after a restart. If it doesn't, its disk, its CPU or its network is too slow.",
            );
        }
    }
    if fine && answering(facts).next().is_some() {
        found.ok("lag", "nobody who answers is more than a second behind");
    }
}

fn contents(facts: &Facts, found: &mut Found) {
    let hashes: Vec<_> = facts.nodes.iter().filter_map(|node| node.hash).collect();
    if maintenance::differ(&hashes) {
        found.problem(
            "hash",
            "the members hold different keys",
            "`quorate hash --cluster` shows which differs. Take a backup of the others, and replace that one.",
        );
    } else if hashes.len() > 1 && hashes.iter().all(|hash| hash.0 == hashes[0].0) {
        found.ok("hash", format!("{} members hold the same keys", hashes.len()));
    } else if hashes.len() > 1 {
        found.note(
            "hash",
            "what members hold can't be compared: a compaction is under way",
            "Run this again.",
        );
    }
}

fn room(facts: &Facts, found: &mut Found) {
    match &facts.alarms {
        Ok(alarms) => {
            for (member, alarm) in alarms {
                found.problem("alarm", format!("alarm {alarm} of member {member}"), match *alarm {
                    "NOSPACE" => "Make room with `quorate compact` and `quorate defrag --cluster`, then `quorate alarm disarm`.",
                    "CORRUPT" => "`quorate hash --cluster` shows which member differs: replace it, then `quorate alarm disarm`.",
                    _ => "`quorate alarm disarm` ends it.",
                });
            }
            if alarms.is_empty() {
                found.ok("alarm", "there are no alarms");
            }
        }
        Err(why) => found.note("alarm", format!("whether there are alarms is not known: {why}"), ""),
    }
    for (node, _, now) in answering(facts) {
        let (used, quota) = (now.db_size, now.db_size_quota);
        if quota > 0 && used > quota / 5 * 4 {
            found.problem(
                "room",
                format!("{} holds {} of {}", called(node), size(used), size(quota)),
                "At the limit nothing can be written. `quorate compact` forgets history; then `quorate defrag --cluster`.",
            );
        }
    }
}

fn snapshots(facts: &Facts, found: &mut Found) {
    for node in &facts.told {
        if node.damaged {
            found.problem(
                "snapshot",
                format!("{} has a damaged snapshot that is not replaced yet", node.from),
                "Keep the node running and check its log. A repair needs free disk space or, at startup, a peer.",
            );
        }
        if node.repairs > 0.0 {
            found.note(
                "snapshot",
                format!("{} has repaired {} damaged snapshot(s) since it started", node.from, node.repairs),
                "No data was lost. Check the node's disk, and replace it if this happens again.",
            );
        }
    }
}

fn disks_and_clocks(facts: &Facts, found: &mut Found) {
    let commits: Vec<_> = facts.told.iter().filter_map(|told| Some((&told.from, told.commit?))).collect();
    for (from, commit) in &commits {
        let what =
            format!("one commit in a hundred takes about {:.0} ms on the disk of {from}", commit * 1000.0);
        if *commit > STALLED_COMMIT {
            found.problem(
                "disk",
                what,
                "Every write waits for it, and a leader that stalls is deposed. Give it a disk of its own.",
            );
        } else if *commit > SLOW_COMMIT {
            found.note("disk", what, "Every write waits for it: a disk of its own makes them faster.");
        }
    }
    if commits.is_empty() {
        found.note(
            "disk",
            "how fast the disks are is not known",
            "--metrics says where nodes tell their metrics.",
        );
    } else if commits.iter().all(|(_, commit)| *commit <= SLOW_COMMIT) {
        found.ok("disk", "disks make commits durable in good time");
    }
    let clocks: Vec<_> = facts.told.iter().filter_map(|told| Some((&told.from, told.ahead?))).collect();
    for (from, ahead) in &clocks {
        if ahead.abs() > CLOCK {
            let (by, way) = (ahead.abs(), if *ahead > 0.0 { "ahead of" } else { "behind" });
            found.note(
                "clock",
                format!("the clock of {from} is {by:.0} s {way} the one here"),
                "The cluster does not rely on it, but certificates and whoever reads logs do. Is NTP running?",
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
            found.problem("certificate", what, advice);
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
    use quorate_coord::pb::etcdserverpb::ResponseHeader;

    use super::{
        super::{certificates::Certificate, metrics::Told},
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
            endpoint: Some(format!("http://n{id}:2379")),
            status: [status(1000), status(1010)],
            hash: Some((5, 99)),
        };
        let told =
            |from: &str| Told { from: from.into(), commit: Some(0.002), ahead: Some(0.3), ..Told::default() };
        Facts {
            nodes: (1..=3).map(node).collect(),
            strangers: vec![],
            read: Ok(Duration::from_millis(2)),
            alarms: Ok(vec![]),
            told: ["n1:2381", "n2:2381"].map(told).into(),
            certificates: vec![Certificate { name: "n1".into(), ends: i64::MAX / 2 }],
        }
    }

    /// What is found that is not well, when this is changed.
    fn found(change: impl FnOnce(&mut Facts)) -> Vec<(Level, &'static str)> {
        let mut facts = healthy();
        change(&mut facts);
        let all = of(&facts).into_iter().filter(|finding| finding.level != Level::Ok);
        all.map(|finding| (finding.level, finding.check)).collect()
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
    fn each_thing_that_can_be_wrong_is_found() {
        use Level::{Note, Problem};
        let down = |facts: &mut Facts, node: usize| {
            facts.nodes[node].status = [Err("refused".into()), Err("it was not asked".into())];
            facts.nodes[node].hash = None;
        };
        assert_eq!(found(|facts| down(facts, 2)), [(Problem, "reachable"), (Note, "reachable")]);
        assert_eq!(
            found(|facts| [1, 2].into_iter().for_each(|node| down(facts, node))),
            [(Problem, "reachable"); 2]
        );
        assert_eq!(found(|facts| facts.strangers.push("http://proxy:1".into())), [(Note, "reachable")]);
        assert_eq!(found(|facts| facts.read = Err("no leader".into())), [(Problem, "quorum")]);
        assert_eq!(
            found(|facts| now(facts, 1).header.as_mut().unwrap().cluster_id = 8),
            [(Problem, "cluster")]
        );
        assert_eq!(found(|facts| (0..3).for_each(|n| now(facts, n).leader = 0)), [(Problem, "leader")]);
        assert_eq!(found(|facts| now(facts, 1).leader = 2), [(Problem, "leader")]);
        assert_eq!(found(|facts| now(facts, 1).raft_term = 5), [(Problem, "leader")]);
        assert_eq!(found(|facts| (0..3).for_each(|n| now(facts, n).raft_term = 5)), [(Note, "leader")]);
        assert_eq!(found(|facts| now(facts, 1).version = "3.4.23".into()), [(Note, "version")]);
        assert_eq!(found(|facts| now(facts, 1).raft_applied_index = 800), [(Problem, "lag")]);
        assert_eq!(found(|facts| now(facts, 1).raft_applied_index = 1000), []);
        assert_eq!(found(|facts| facts.nodes[1].hash = Some((5, 98))), [(Problem, "hash")]);
        assert_eq!(found(|facts| facts.nodes[1].hash = Some((6, 98))), [(Note, "hash")]);
        assert_eq!(found(|facts| facts.alarms = Ok(vec![(1, "NOSPACE")])), [(Problem, "alarm")]);
        assert_eq!(
            found(|facts| (now(facts, 0).db_size, now(facts, 0).db_size_quota) = (90, 100)),
            [(Problem, "room")]
        );
        assert_eq!(found(|facts| facts.told[0].commit = Some(0.05)), [(Note, "disk")]);
        assert_eq!(found(|facts| facts.told[0].commit = Some(0.5)), [(Problem, "disk")]);
        assert_eq!(found(|facts| facts.told[0].repairs = 1.0), [(Note, "snapshot")]);
        assert_eq!(found(|facts| facts.told[0].damaged = true), [(Problem, "snapshot")]);
        assert_eq!(found(|facts| facts.told.clear()), [(Note, "disk")]);
        assert_eq!(found(|facts| facts.told[0].ahead = Some(-9.0)), [(Note, "clock")]);
        let today = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()).unwrap();
        for (days, level) in [(-1, Problem), (3, Problem), (20, Note)] {
            let ends = |facts: &mut Facts| facts.certificates[0].ends = today + days * 86_400;
            assert_eq!(found(ends), [(level, "certificate")]);
        }
    }

    #[test]
    fn findings_are_lines_with_advice() {
        let finding =
            Finding { level: Level::Problem, check: "leader", what: "nobody leads".into(), advice: "Look." };
        assert_eq!(finding.text(), "PROBLEM  nobody leads\n         Look.\n");
        assert_eq!(finding.json()["level"], "problem");
    }
}
