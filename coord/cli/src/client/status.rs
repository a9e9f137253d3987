//! `status`: the status of each node.

use serde_json::{Value, json};

use super::{
    Common,
    nodes::{self, Answer},
    output,
    report::Report,
};
use crate::{Failure, Result};

const STATUS: &str = "\
RELEASE is the version of quorate. It is unknown for etcd.
Exits with 1 if none of the endpoints answered.

Examples:
  quorate status --cluster                 every member of the cluster
  quorate status --endpoints localhost:2379,localhost:2389,localhost:2399
  quorate status --cluster --json | jq '.[] | select(.error)'";

/// `quorate status`.
#[derive(Debug, clap::Args)]
#[command(after_help = STATUS)]
pub(crate) struct StatusCommand {
    /// Query all cluster members, as listed by the first endpoint that answers
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    common: Common,
}

impl StatusCommand {
    /// Queries all nodes concurrently.
    pub(crate) async fn run(self) -> Result {
        let Self { cluster, common } = self;
        let answers = nodes::statuses(&common.client()?, cluster).await?;
        if common.json {
            output::print_json(&status_json(&answers))?;
        } else {
            output::print(status_table(&answers).as_bytes())?;
        }
        if answers.iter().any(|(_, answer)| answer.is_ok()) {
            return Ok(());
        }
        Err(Failure::new(
            "no endpoint returned its status; is the cluster running? (`quorate dev` starts one)",
        ))
    }
}

fn status_table(answers: &[Answer]) -> String {
    let head =
        ["ENDPOINT", "ID", "LEADER", "TERM", "INDEX", "APPLIED", "DB SIZE", "ETCD API", "RELEASE", "ERROR"];
    let mut rows = vec![head.map(str::to_owned)];
    rows.extend(answers.iter().map(|(endpoint, answer)| match answer {
        Ok(report @ Report { status, .. }) => {
            let id = report.sender();
            let leader = match status.leader {
                0 => "none".to_owned(),
                leader if leader == id => format!("{leader} (this)"),
                leader => leader.to_string(),
            };
            [
                endpoint.to_string(),
                id.to_string(),
                leader,
                status.raft_term.to_string(),
                status.raft_index.to_string(),
                status.raft_applied_index.to_string(),
                size(status.db_size),
                status.version.clone(),
                report.release.as_deref().unwrap_or("unknown").to_owned(),
                status.errors.join("; "),
            ]
        }
        Err(why) => {
            let mut row: [String; 10] = std::array::from_fn(|_| "-".to_owned());
            row[0] = endpoint.to_string();
            row[9] = nodes::why(endpoint, why);
            row
        }
    }));
    output::table(&rows)
}

fn status_json(answers: &[Answer]) -> Value {
    let nodes = answers.iter().map(|(endpoint, answer)| match answer {
        Ok(report @ Report { status, .. }) => json!({
            "endpoint": endpoint.to_string(),
            "header": output::header_json(status.header.as_ref()),
            "version": status.version,
            "release": report.release,
            "leader": status.leader.to_string(),
            "raft_term": status.raft_term,
            "raft_index": status.raft_index,
            "raft_applied_index": status.raft_applied_index,
            "db_size": status.db_size,
            "db_size_in_use": status.db_size_in_use,
            "learner": status.is_learner,
            "errors": status.errors,
            "error": Value::Null,
        }),
        Err(why) => json!({ "endpoint": endpoint.to_string(), "error": nodes::why(endpoint, why) }),
    });
    nodes.collect()
}

/// Formats a byte count with a unit.
pub(crate) fn size(bytes: impl TryInto<i64>) -> String {
    let bytes: i64 = bytes.try_into().unwrap_or(i64::MAX);
    let kib = bytes as f64 / 1024.0;
    match bytes {
        ..1024 => format!("{bytes} B"),
        1024..1_048_576 => format!("{kib:.1} KiB"),
        1_048_576..1_073_741_824 => format!("{:.1} MiB", kib / 1024.0),
        _ => format!("{:.1} GiB", kib / 1024.0 / 1024.0),
    }
}

#[cfg(test)]
mod tests {
    use quorate_coord_api::pb::etcdserverpb::{ResponseHeader, StatusResponse};
    use quorate_coord_client::Error;

    use super::*;

    #[test]
    fn an_unreachable_endpoint_gets_a_row_with_its_error() {
        let header = ResponseHeader { member_id: 2, ..ResponseHeader::default() };
        let status =
            StatusResponse { header: Some(header), leader: 2, db_size: 2048, ..StatusResponse::default() };
        let answers = [
            ("127.0.0.1:1".parse().unwrap(), Ok(Report { status, ..Report::default() })),
            ("127.0.0.1:2".parse().unwrap(), Err(Error::Unavailable("refused".to_owned()))),
        ];
        let table = status_table(&answers);
        let row = |n: usize| -> Vec<&str> {
            let cells = table.lines().nth(n).unwrap().split("  ").map(str::trim);
            cells.filter(|cell| !cell.is_empty()).collect()
        };
        assert_eq!(row(1)[1..3], ["2", "2 (this)"]);
        assert!(row(1).contains(&"2.0 KiB"), "{table}");
        assert_eq!(row(2).last(), Some(&"refused"));
        assert_eq!(status_json(&answers)[1]["error"], "refused");
    }

    #[test]
    fn sizes_are_readable() {
        assert_eq!([500_i64, 1536, 3 << 20, 5 << 30].map(size), ["500 B", "1.5 KiB", "3.0 MiB", "5.0 GiB"]);
    }
}
