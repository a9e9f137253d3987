//! `quorate recover --force-single`: recovery after a permanent loss of quorum.

use std::path::{Path, PathBuf};

use quorate::{Error, admin::ServerData};
use quorate_coord_api::pb::command::ForcedRecovery;
use quorate_coord_machine::Command;
use quorate_coord_server::node::cluster_id;
use quorate_core::NodeId;
use quorate_storage_redb::Forced;
use serde_json::json;

use super::backup_file;
use crate::{Failure, Result, client, escape::escape_path};

const EXAMPLES: &str = "\
Turns one surviving node into a single-node cluster with a new cluster id. Use it
only when a majority of nodes is permanently lost. If they can come back, start
them instead: that loses nothing.

  - Acknowledged writes that this node never received are LOST. Choose the node
    with the newest log: run `quorate inspect` on each, and compare the last
    entry's term first, then its index.
  - Unacknowledged writes in this node's log may be COMMITTED.
  - From a damaged directory it takes what is intact, and says what is not.

Then start the node as usual, and the others with empty directories. It waits while
the old cluster has a quorum, and old nodes that return later stop. Revisions
continue above those of the lost writes, and locks are released.

The node's files are kept in DIR/before-recovery-1. Until the new cluster has
served, `quorate cluster recover --undo DIR` puts them back.

The node must be stopped. The recovery is recorded in the log; `quorate inspect`
shows the record, and backups include it.

Examples:
  quorate inspect node-3/store                     show the last log entry
  quorate recover --force-single node-3/store      asks for confirmation
  quorate recover --force-single --yes --json node-3/store | jq -r .cluster";

pub(crate) const SERVER_DATA: ServerData =
    ServerData { record: |forced| Command::Recovered(record(forced)).encode().to_vec() };

/// `quorate recover`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Data directory of the surviving node
    #[arg(value_name = "DIR", value_parser = crate::values::path())]
    dir: PathBuf,
    /// Make the node the only voter of a new cluster
    #[arg(long, required = true)]
    force_single: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

/// Prints the warnings, asks for confirmation, and recovers the node.
pub(crate) fn run(args: &Args) -> Result {
    let Args { dir, force_single: _, yes, json } = args;
    let recovered = quorate::admin::recover(dir, *yes, Some(SERVER_DATA));
    let (forced, is_application) = recovered.map_err(|error| match error {
        Error::Unknown(why) => Failure::unknown(why),
        error => error.into(),
    })?;
    print_result(dir, &forced, *json, is_application)
}

fn record(forced: &Forced) -> ForcedRecovery {
    let Forced { before, after, membership_before, last_before, .. } = forced;
    let ids = |ids: &[NodeId]| ids.iter().map(|id| id.0).collect();
    ForcedRecovery {
        node: after.node.0,
        // `Recovery` takes and makes only ids of 64 bits.
        old_cluster: before.cluster as u64,
        new_cluster: after.cluster as u64,
        voters: ids(membership_before.voters()),
        voters_outgoing: ids(membership_before.outgoing()),
        learners: ids(membership_before.learners()),
        last_term: last_before.term.0,
        last_index: last_before.index.0,
    }
}

fn print_result(dir: &Path, forced: &Forced, json: bool, is_application: bool) -> Result {
    let Forced { before, after, membership_before, last_before, membership_at, record_at, .. } = forced;
    let cluster = cluster_id::show_wide(after.cluster);
    let others: Vec<NodeId> =
        membership_before.members().into_iter().filter(|id| *id != after.node).collect();
    if json {
        return client::print_json(&json!({
            "data": dir.display().to_string(),
            "node": after.node.to_string(),
            "cluster": cluster,
            "old_cluster": cluster_id::show_wide(before.cluster),
            "old_membership": backup_file::members_json(membership_before),
            "last": backup_file::log_id_json(*last_before),
            "membership_at": backup_file::log_id_json(*membership_at),
            "record_at": backup_file::log_id_json(*record_at),
            "destroy": others.iter().map(ToString::to_string).collect::<Vec<_>>(),
        }));
    }
    let node = after.node;
    let next = format!(
        "node {node} is the only member of the new cluster {cluster}\n\n\
         Next, start it with its usual command, and then the other nodes with empty directories.\n"
    );
    if is_application {
        return client::print(next.as_bytes());
    }
    client::print(
        format!(
            "{next}\n\
             If it runs with an id, instead:\n\
             - in its configuration: set cluster = \"{cluster}\" and keep only node {node} in [[members]]; remove [tls], which a \
             node without peers doesn't need, or issue certificates for the new cluster\n\
             - start it, without --bootstrap: quorate serve --config …, or\n  \
             quorate serve --id {node} --cluster {cluster} --data {}\n\
             - destroy the other nodes ({}): they must never run again with their current data\n\
             - to add nodes: issue certificates for the new cluster (`quorate ca`), then run `quorate member add`\n",
            escape_path(dir),
            backup_file::ids(&others),
        )
        .as_bytes(),
    )
}
