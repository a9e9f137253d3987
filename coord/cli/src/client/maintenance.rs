//! Maintenance commands: `move-leader`, `alarm`, `defrag` and `hash`.

use clap::Subcommand;
use quorate_coord_api::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, DefragmentRequest, HashKvRequest, MoveLeaderRequest, StatusRequest,
    alarm_request::AlarmAction,
};
use quorate_coord_client::{Endpoint, Error};
use serde_json::json;

use super::{
    Common, nodes,
    output::{self, header_json},
};
use crate::{Failure, Result, escape::escape};

const MOVE_LEADER: &str = "\
Examples:
  quorate move-leader 2                    transfer to the member with this id or name";

const ALARM: &str = "\
NOSPACE: the store has reached its quota and refuses new data. Delete keys, run
`quorate compact` (and on etcd, `quorate defrag`), then disarm the alarm.
CORRUPT: a member's data differs from the others'; see `quorate hash --cluster`.

Examples:
  quorate alarm list
  quorate alarm disarm";

const DEFRAG: &str = "\
Defragments one node at a time. An etcd node serves no requests meanwhile, so the
command stops at a node that does not answer within --timeout: that node may still
be defragmenting.

Examples:
  quorate defrag --cluster
  quorate defrag --cluster --timeout 300   allow more time for a large store
  quorate defrag --endpoints 10.0.0.2:2379";

const HASH: &str = "\
Hashes the keys and their history up to a revision. Exits with 1 if nodes with the
same compaction revision have different hashes, which means their data differs.

Examples:
  quorate hash --cluster                   up to a revision that all nodes have
  quorate hash --cluster --rev 8000 --json";

/// `quorate move-leader`.
#[derive(Debug, clap::Args)]
#[command(after_help = MOVE_LEADER)]
pub(crate) struct MoveLeaderCommand {
    /// Id or name of the new leader
    member: String,
    #[command(flatten)]
    common: Common,
}

impl MoveLeaderCommand {
    /// Asks the current leader to transfer leadership.
    pub(crate) async fn run(self) -> Result {
        let Self { member, common } = self;
        let client = common.client()?;
        let members = nodes::members(&client).await?.members;
        let target = nodes::find(&members, &member)?;
        let leader = client.run(StatusRequest {}).await?.leader;
        let leader = members.iter().find(|member| member.id == leader);
        let leader = leader.ok_or_else(|| Failure::new("there is no leader now; try again"))?;
        let client = client.only(&nodes::endpoint(&client, leader)?)?;
        let answer = client.run(MoveLeaderRequest { target_id: target.id }).await?;
        output::done(common.json, answer.header.as_ref())
    }
}

/// `quorate alarm`.
#[derive(Debug, clap::Args)]
#[command(after_help = ALARM)]
pub(crate) struct AlarmCommand {
    #[command(subcommand)]
    what: Alarm,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Clone, Copy, Subcommand)]
enum Alarm {
    /// List all alarms
    List,
    /// Clear all alarms and print them
    Disarm,
}

impl AlarmCommand {
    /// Lists or clears the alarms.
    pub(crate) async fn run(self) -> Result {
        let Self { what, common } = self;
        let client = common.client()?;
        let mut answer = client.run(AlarmRequest::default()).await?;
        if matches!(what, Alarm::Disarm) {
            for AlarmMember { member_id, alarm } in answer.alarms.clone() {
                let action = AlarmAction::Deactivate.into();
                answer.header = client.run(AlarmRequest { action, member_id, alarm }).await?.header;
            }
        }
        let shown: Vec<_> =
            answer.alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm().as_str_name())).collect();
        let all = || {
            let alarms = shown
                .iter()
                .map(|(member, alarm)| json!({ "member_id": member.to_string(), "alarm": alarm }));
            json!({ "header": header_json(answer.header.as_ref()), "alarms": alarms.collect::<Vec<_>>() })
        };
        output::either(common.json, all, || {
            shown.iter().map(|(member, alarm)| format!("member {member}: {alarm}\n")).collect()
        })
    }
}

/// `quorate defrag`.
#[derive(Debug, clap::Args)]
#[command(after_help = DEFRAG)]
pub(crate) struct DefragCommand {
    /// Use all cluster members instead of the given endpoints
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    common: Common,
}

impl DefragCommand {
    /// Defragments the nodes one at a time.
    pub(crate) async fn run(self) -> Result {
        let Self { cluster, common } = self;
        let mut failed = 0;
        let client = common.client()?;
        let targets = match cluster {
            true => {
                nodes::statuses(&client, true).await?.into_iter().map(|(at, it)| (at, it.err())).collect()
            }
            false => client.endpoints().into_iter().map(|at| (at, None)).collect::<Vec<_>>(),
        };
        for (endpoint, absent) in targets {
            let error = match absent {
                None => client.only(&endpoint)?.run(DefragmentRequest {}).await.err(),
                absent => absent,
            };
            let is_unsure = matches!(error, Some(Error::OutcomeUnknown(_)));
            let error = error.map(|error| nodes::why(&endpoint, &error));
            failed += usize::from(error.is_some());
            let endpoint = endpoint.to_string();
            let text = || format!("{endpoint}: {}\n", escape(error.as_deref().unwrap_or("OK")));
            output::either(common.json, || json!({ "endpoint": endpoint, "error": error }), text)?;
            if is_unsure {
                let what = "may still be defragmenting, so the remaining nodes were skipped";
                return Err(Failure::unknown(format!("{endpoint} {what}; use a longer --timeout")));
            }
        }
        if failed == 0 { Ok(()) } else { Err(Failure::new(format!("{failed} nodes were not defragmented"))) }
    }
}

/// `quorate hash`.
#[derive(Debug, clap::Args)]
#[command(after_help = HASH)]
pub(crate) struct HashCommand {
    /// Hash up to and including this revision [default: the newest that all nodes have]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Use all cluster members instead of the given endpoints
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    common: Common,
}

impl HashCommand {
    /// Prints and compares the nodes' hashes.
    pub(crate) async fn run(self) -> Result {
        let Self { rev, cluster, common } = self;
        let client = common.client()?;
        let failed = |endpoint: &Endpoint, error| {
            Failure::new(format!("{endpoint}: {}", nodes::why(endpoint, &error)))
        };
        let (mut endpoints, mut headers) = (Vec::new(), Vec::new());
        for (endpoint, report) in nodes::statuses(&client, cluster).await? {
            headers.push(report.map_err(|error| failed(&endpoint, error))?.status.header.unwrap_or_default());
            endpoints.push(endpoint);
        }
        let revision = rev.or(headers.iter().map(|header| header.revision).min()).unwrap_or_default();
        let answers = nodes::ask_all(&nodes::clients(&client, endpoints)?, &HashKvRequest { revision }).await;
        let mut rows = vec![["ENDPOINT", "HASH", "REVISION", "COMPACTED"].map(str::to_owned)];
        let mut hashes = Vec::new();
        let mut all = Vec::new();
        for ((endpoint, answer), sender) in answers.into_iter().zip(headers) {
            let answer = answer.map_err(|error| failed(&endpoint, error))?;
            if cluster {
                let checked = nodes::check_sender(answer.header, sender.cluster_id, sender.member_id);
                checked.map_err(|error| failed(&endpoint, error))?;
            }
            let (hash, compacted) = (answer.hash, answer.compact_revision);
            hashes.push((compacted, hash));
            rows.push([endpoint.to_string(), hash.to_string(), revision.to_string(), compacted.to_string()]);
            all.push(json!({
                "endpoint": endpoint.to_string(),
                "hash": hash,
                "hash_revision": revision,
                "compact_revision": compacted,
            }));
        }
        output::either(common.json, || all.into(), || output::table(&rows))?;
        if differ(&hashes) {
            return Err(Failure::new("the nodes' data differs"));
        }
        Ok(())
    }
}

/// Returns whether any two hashes with the same compaction revision differ. Others are not comparable.
pub(super) fn differ(hashes: &[(i64, u32)]) -> bool {
    hashes.iter().any(|one| hashes.iter().any(|other| one.0 == other.0 && one.1 != other.1))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_hashes_since_the_same_compaction_are_compared() {
        assert!(!super::differ(&[(0, 1), (0, 1), (5, 2)]));
        assert!(super::differ(&[(0, 1), (5, 2), (0, 3)]));
        assert!(!super::differ(&[]));
    }
}
