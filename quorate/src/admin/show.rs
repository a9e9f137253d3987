//! Prints an [`Overview`], as a table and as JSON.

use std::{
    fmt::Write as _,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytesize::ByteSize;
use quorate_transport_quic::ClusterId;
use serde_json::{Value, json};

use super::{
    Output,
    overview::{Member, Overview, ReadyVoters},
};
use crate::{
    env::admin::{Report, ReportedProblem, ReportedRange, Restorable},
    settings::escape::escape,
};

const COLUMNS: [&str; 15] = [
    "ID", "NAME", "ADDRESS", "KIND", "ROLE", "READY", "RELEASE", "BUILD", "QUORATE", "VERSION", "LAG",
    "STATE", "LOG", "FREE", "BACKUP",
];

pub(super) fn status(overview: &Overview) -> Output {
    let problems = problem_lines(overview);

    // Only strangers that answer count, because an outdated peer list does no harm.
    let has_strangers = overview.strangers.values().any(Result::is_ok);
    let is_sound =
        |member: &Member| member.report.as_ref().is_ok_and(|it| it.is_ready && it.problems.is_empty());
    let has_cut = overview.links().is_some_and(|links| links.cuts().next().is_some());
    let is_good = !has_strangers && !has_cut && overview.members.iter().all(is_sound);

    let mut text = format!("{}\n", summary(overview));
    if let Some(archive) = overview.leader().and_then(|leader| leader.details()?.archive.as_ref()) {
        text = format!("{text}{}\n", archive_summary(archive));
    }
    if !overview.members.is_empty() {
        let rows = overview.members.iter().map(|member| row(overview, member));
        text = format!("{text}\n{}", table(&rows.collect::<Vec<_>>()));
    }
    if !problems.is_empty() {
        text = format!("{text}\n{}", problems.iter().map(escape).collect::<Vec<_>>().join("\n"));
    }

    Output::of_check(text, to_json(overview, is_good), is_good)
}

fn summary(overview: &Overview) -> String {
    if overview.cluster == 0 {
        return "No node that answers belongs to a cluster yet.".into();
    }

    let leader =
        overview.leader().map_or("No leader answers".into(), |leader| format!("Node {} leads", leader.id));
    let quorum = match overview.quorum(None) {
        None => "No node tells who the voters are".to_owned(),
        Some(quorum @ ReadyVoters { ready, voters }) => {
            let verdict = match overview.links().and_then(|links| links.spare()) {
                None if quorum.spare().is_some() => "but no majority of them reach each other".to_owned(),
                None => format!("and a quorum needs {}", quorum.needed()),
                Some(0) => "so the cluster survives no further failure".to_owned(),
                Some(1) => "so the cluster survives 1 more failure".to_owned(),
                Some(spare) => format!("so the cluster survives {spare} more failures"),
            };
            format!("{ready} of {voters} voters {} ready, {verdict}", if ready == 1 { "is" } else { "are" })
        }
    };

    format!("Cluster {}. {leader}. {quorum}.", ClusterId(overview.cluster))
}

fn archive_summary(archive: &Restorable) -> String {
    let describe = |range: &ReportedRange| {
        let (first, last) = (exact_time(range.first_time), exact_time(range.last_time));
        format!("from {first} (index {}) to {last} (index {})", range.first_index, range.last_index)
    };

    let ranges: Vec<String> = archive.ranges.iter().map(describe).collect();
    if ranges.is_empty() {
        return "No restore from the archive is known to work.".into();
    }
    format!("The archive restores {}.", ranges.join(", and "))
}

fn kind(overview: &Overview, id: u64) -> Option<&'static str> {
    let membership = overview.membership.as_ref()?;
    let is_voter = membership.voters.contains(&id) || membership.outgoing.contains(&id);

    if is_voter {
        Some("voter")
    } else if membership.standbys.contains(&id) {
        Some("standby")
    } else {
        Some("learner")
    }
}

fn time(seconds: u64) -> String {
    humantime::format_rfc3339_seconds(after_epoch(Duration::from_secs(seconds))).to_string()
}

fn exact_time(micros: u64) -> String {
    humantime::format_rfc3339_micros(after_epoch(Duration::from_micros(micros))).to_string()
}

fn after_epoch(time: Duration) -> SystemTime {
    // The last second of the year 9999, after which formatting fails.
    UNIX_EPOCH + time.min(Duration::from_secs(253_402_300_799))
}

fn row(overview: &Overview, member: &Member) -> [String; COLUMNS.len()] {
    let report = member.report.as_ref().ok();
    let details = member.details();
    let size = |bytes| ByteSize(bytes).to_string();

    let cells = [
        Some(member.id.to_string()),
        Some(member.name.clone()).filter(|name| !name.is_empty()),
        member.address.as_ref().map(ToString::to_string),
        kind(overview, member.id).map(str::to_owned),
        Some(report.map_or("unreachable", |it| &it.role).to_owned()),
        Some(if member.is_ready() { "yes" } else { "no" }.to_owned()),
        report.and_then(|it| it.release).map(|release| release.to_string()),
        details.and_then(|it| it.build).map(|build| format!("{build:08x}")),
        report.map(|it| it.library.clone()),
        report.and_then(|it| it.version).map(|version| version.to_string()),
        report.and_then(|it| it.lag).map(|lag| lag.to_string()),
        details.and_then(|it| it.state_bytes).map(size),
        details.map(|it| it.log_entries.to_string()),
        details.and_then(|it| it.free_bytes).map(size),
        details.and_then(|it| it.last_backup).map(time),
    ];
    cells.map(|cell| cell.map_or("-".to_owned(), escape))
}

fn table(rows: &[[String; COLUMNS.len()]]) -> String {
    let head = COLUMNS.map(str::to_owned);
    let lines = || [&head].into_iter().chain(rows);
    let width = |column: usize| lines().map(|line| line[column].chars().count()).max().unwrap_or(0);

    let mut text = String::new();
    for line in lines() {
        let cells = line.iter().enumerate().map(|(column, cell)| format!("{cell:0$}", width(column)));
        let _infallible = writeln!(text, "{}", cells.collect::<Vec<_>>().join("  ").trim_end());
    }
    text
}

fn problem_lines(overview: &Overview) -> Vec<String> {
    let of_report = |subject: &str, report: &Report| {
        let line =
            |ReportedProblem { kind, what, advice, .. }: &_| format!("{subject} ({kind}): {what}. {advice}");
        report.problems.iter().map(line).collect::<Vec<_>>()
    };

    // The advice for a lost machine would do harm to one that runs.
    let is_running = |why: &str| why.contains("does not trust");

    let has_quorum = overview.quorum(None).and_then(ReadyVoters::spare).is_some();
    let mut lines = Vec::new();
    for Member { id, report, .. } in &overview.members {
        match report {
            Ok(report) => lines.extend(of_report(&format!("node {id}"), report)),
            Err(why) if is_running(why) => lines.push(format!("node {id} runs, but with other credentials: {why}")),
            Err(why) if has_quorum => lines.push(format!(
                "node {id} does not answer: {why}. If it is gone for good, add a new node, and run `remove {id}`"
            )),
            Err(why) => lines.push(format!("node {id} does not answer: {why}")),
        }
    }

    for (a, b) in overview.links().iter().flat_map(crate::cluster::Quorum::cuts) {
        lines.push(format!(
            "nodes {a} and {b} cannot reach each other. Check that UDP gets through between their peer ports"
        ));
    }

    let has_silent_member =
        overview.members.iter().any(|member| member.report.as_ref().is_err_and(|why| !is_running(why)));
    if !has_quorum && has_silent_member {
        lines.push("Start the missing voters. If most are gone for good, see `recover --help`".into());
    }

    for (address, answer) in &overview.strangers {
        match answer {
            Err(why) => lines.push(format!("{address} is no member's address, and does not answer: {why}")),
            Ok(report) => {
                lines.push(match report.cluster {
                    0 => format!("{address} is not a member yet"),
                    own if own == overview.cluster => format!("{address} is not a member"),
                    other => format!("{address} belongs to another cluster, {}", ClusterId(other)),
                });
                lines.extend(of_report(address.host_port(), report));
            }
        }
    }

    lines
}

fn to_json(overview: &Overview, is_healthy: bool) -> Value {
    let member = |member: &Member| {
        let mut fields = json!({
            "id": member.id.to_string(),
            "name": member.name,
            "address": member.address.as_ref().map(ToString::to_string),
            "seat": kind(overview, member.id),
        });
        add_answer(&mut fields, &member.report);
        fields
    };
    let strangers = overview.strangers.iter().map(|(address, answer)| {
        let cluster = answer.as_ref().ok().and_then(|report| cluster_name(report.cluster));
        let mut fields = json!({ "address": address.to_string(), "cluster": cluster });
        add_answer(&mut fields, answer);
        fields
    });

    json!({
        "cluster": cluster_name(overview.cluster),
        "healthy": is_healthy,
        "leader": overview.leader().map(|leader| leader.id.to_string()),
        "survives": overview.links().and_then(|links| links.spare()),
        "members": Vec::from_iter(overview.members.iter().map(member)),
        "others": Vec::from_iter(strangers),
    })
}

fn cluster_name(cluster: u64) -> Option<String> {
    (cluster != 0).then(|| ClusterId(cluster).to_string())
}

/// Every field is present, and `null` if it is not known.
fn add_answer(fields: &mut Value, answer: &Result<Report, String>) {
    let report = answer.as_ref().ok();
    let details = report.and_then(|report| report.details.as_ref());
    let problem = |it: &ReportedProblem| json!({ "kind": it.kind, "what": it.what, "advice": it.advice });

    fields["error"] = json!(answer.as_ref().err());
    fields["role"] = json!(report.map_or("unreachable", |it| &it.role));
    fields["ready"] = json!(report.is_some_and(|it| it.is_ready));
    fields["release"] = json!(report.and_then(|it| it.release));
    fields["build"] = json!(details.and_then(|it| it.build).map(|build| format!("{build:08x}")));
    fields["quorate"] = json!(report.map(|it| &it.library));
    fields["version"] = json!(report.and_then(|it| it.version));
    fields["lag"] = json!(report.and_then(|it| it.lag));
    fields["applied"] = json!(details.map(|it| it.applied));
    fields["confirmed"] = json!(details.and_then(|it| it.confirmed));
    fields["state_bytes"] = json!(details.and_then(|it| it.state_bytes));
    fields["log_entries"] = json!(details.map(|it| it.log_entries));
    fields["free_bytes"] = json!(details.and_then(|it| it.free_bytes));
    fields["last_backup"] = json!(details.and_then(|it| it.last_backup).map(time));
    let archive = details.and_then(|it| it.archive.as_ref());
    fields["restorable"] = json!(archive.map(|it| Vec::from_iter(it.ranges.iter().map(range_json))));
    fields["problems"] = report.iter().flat_map(|it| &it.problems).map(problem).collect();
}

fn range_json(range: &ReportedRange) -> Value {
    json!({
        "first_index": range.first_index,
        "first_time": exact_time(range.first_time),
        "last_index": range.last_index,
        "last_time": exact_time(range.last_time),
    })
}
