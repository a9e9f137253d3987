//! `quorate inspect`: shows and verifies a data directory, a backup or etcd's data, without modifying it.

use std::path::{Path, PathBuf};

use quorate::backup::is_application;
use quorate_coord_api::pb::command::ForcedRecovery;
use quorate_coord_machine::Command;
use quorate_coord_server::node::cluster_id;
use quorate_core::{EntryKind, Index, Load, LoadId, Loaded, LogId, LogReader as _, Membership, Run};
use quorate_storage_redb::{
    ArchiveReader, Error, GroupInspection, Inspection, Inspector, RedbStore, SnapshotInspection,
};
use serde_json::{Value, json};

use super::{
    backup_file::{self, Backup, log_id, log_id_json, members, members_json},
    etcd::{self, TokenKey},
    messaging::Summary,
};
use crate::{
    Failure, Result, client,
    escape::{escape, escape_path},
    failure::Context as _,
};

const EXAMPLES: &str = "\
Reads all data and verifies every checksum. Exits with 1 if it finds a problem.
Nothing is modified, even if the node was killed. The node must be stopped; use
`quorate status` for a running node. The state in the newest snapshot is loaded
into memory, as is a backup with queues or streams. A data directory's queues and
streams are shown as of that snapshot, followed by the later operations in the log.
An application's tables are verified too, but not a database of its own.

Examples:
  quorate inspect node-1/store             a node's data directory
  quorate inspect coord.backup             a backup
  quorate inspect etcd.db                  an etcd snapshot, before importing it
  quorate inspect node-1/store --json | jq '.groups[0].last'
                                           the last log entry";

/// `quorate inspect`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// A node's data directory, a backup, or an etcd snapshot or data directory
    #[arg(value_name = "DIR|FILE", value_parser = crate::values::path())]
    path: PathBuf,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

/// Prints the report, and fails if the data is damaged.
pub(crate) fn run(args: &Args) -> Result {
    let Args { path, json } = args;
    // A directory can hold both a store and etcd's data.
    let has_store = path.is_dir() && !matches!(RedbStore::identity_in(path), Ok(None));
    if let Some(source) = etcd::Source::find(path).filter(|_| !has_store) {
        let (_, summary) = source.load(TokenKey::Random)?;
        if *json {
            return client::print_json(&summary.json(path));
        }
        let text = format!("{}: etcd's data, which `quorate restore` imports\n", escape_path(path));
        return client::print((text + &summary.text()).as_bytes());
    }
    if path.is_file() {
        let mut reader = backup_file::open(path)?;
        if is_application(&mut reader) {
            return print_application_backup(path, reader, *json);
        }
        let backup = Backup::check(path)?;
        let messaging = Summary::of(&backup_file::machine(backup_file::open(path)?).context(path.display())?);
        if *json {
            return client::print_json(&messaging.add_to(backup.json(path)));
        }
        let mut text = format!("{}: a backup\n{}", escape_path(path), backup.text());
        text.extend(messaging.lines().iter().map(|(what, rest)| format!("{what:<10} {rest}\n")));
        return client::print(text.as_bytes());
    }
    let inspector = Inspector::open(path).map_err(|error| {
        let shown = path.display();
        match error {
            Error::Missing { .. } if path.join("store").is_dir() => {
                Failure::new(format!("{shown} holds no store: inspect {shown}/store instead"))
            }
            Error::Missing { .. } => Failure::new(format!("{shown} holds no store")),
            error => Failure::new(format!("{shown}: {error}")),
        }
    })?;
    let found = inspector.inspection();
    let groups: Vec<Group<'_>> = found.groups.iter().map(|group| Group::inspect(&inspector, group)).collect();
    let problem =
        found.problem().map(str::to_owned).or_else(|| groups.iter().find_map(|group| group.problem.clone()));
    let problem = problem.or_else(|| quorate::backup::verify_state(path, &found.groups).err());
    if *json {
        client::print_json(&store_json(found, &groups, problem.as_deref()))?;
    } else {
        client::print(store_text(found, &groups, problem.as_deref()).as_bytes())?;
    }
    problem.map_or(Ok(()), |problem| Err(Failure::new(problem)))
}

/// Verifies and describes a backup whose state only its application can decode.
fn print_application_backup(path: &Path, mut reader: ArchiveReader, json: bool) -> Result {
    let info = reader.verify().map_err(|error| Failure::new(error.to_string()))?;
    let cluster = cluster_id::show_wide(reader.header().identity.cluster);
    if json {
        return client::print_json(&json!({
            "kind": "application backup",
            "file": path.display().to_string(),
            "cluster": cluster,
            "at": log_id_json(info.snapshot.last),
            "state_bytes": info.bytes,
        }));
    }
    let text = format!(
        "{}: a backup of an application\nlog id     {}\ncluster    {cluster}\nstate      {}\nchecksums  OK\n",
        escape_path(path),
        log_id(info.snapshot.last),
        client::size(info.bytes),
    );
    client::print(text.as_bytes())
}

/// A Raft group and its key-value state.
struct Group<'a> {
    store: &'a GroupInspection,
    state: Option<State>,
    messaging: Summary,
    /// Forced recoveries, oldest first, each with its log id unless it is in the snapshot.
    recoveries: Vec<(Option<LogId>, ForcedRecovery)>,
    problem: Option<String>,
}

/// The state in the newest snapshot.
struct State {
    at: LogId,
    revision: i64,
    compacted: i64,
    digest: u64,
}

impl<'a> Group<'a> {
    fn inspect(inspector: &Inspector, store: &'a GroupInspection) -> Self {
        let mut group =
            Self { store, state: None, messaging: Summary::default(), recoveries: Vec::new(), problem: None };
        if let Err(error) = group.state(inspector).and_then(|()| group.log(inspector)) {
            group.problem = Some(error);
        }
        group
    }

    fn state(&mut self, inspector: &Inspector) -> Result<(), String> {
        let sound = |snapshot: &&SnapshotInspection| snapshot.published && snapshot.problem.is_none();
        let Some(newest) = self.store.snapshots.iter().rev().find(sound) else { return Ok(()) };
        let reader = inspector.snapshot(self.store.group, newest.last).map_err(|error| error.to_string())?;
        let Some(mut reader) = reader else { return Ok(()) };
        if is_application(&mut reader) {
            return Ok(());
        }
        let machine = backup_file::machine(reader).map_err(|error| format!("{}: {error}", newest.file))?;
        self.recoveries = machine.recoveries().iter().map(|recovery| (None, recovery.clone())).collect();
        self.messaging = Summary::of(&machine);
        self.state = Some(State {
            at: newest.last,
            revision: machine.revision(),
            compacted: machine.compacted(),
            digest: machine.digest(),
        });
        Ok(())
    }

    /// Collects the recovery records and the operations on queues and streams in the log after the snapshot.
    fn log(&mut self, inspector: &Inspector) -> Result<(), String> {
        let Some(reader) = inspector.reader().filter(|_| self.store.problem.is_none()) else { return Ok(()) };
        let after = self.state.as_ref().map_or(self.store.base.index, |state| state.at.index);
        let mut next = after.max(self.store.base.index).next();
        while next <= self.store.last.index {
            let load =
                Load { id: LoadId::default(), first: next, last: self.store.last.index, max_bytes: 1 << 20 };
            let loaded = reader.load(self.store.group, &load).map_err(|error| error.to_string())?;
            let Loaded::Entries(runs) = loaded else { return Ok(()) };
            for entry in runs.iter().flat_map(Run::entries).filter(|entry| entry.kind == EntryKind::Command) {
                match Command::decode(entry.payload) {
                    Ok(Command::Messaging(command)) => {
                        self.messaging.count(command.request.unwrap_or_default());
                    }
                    Ok(Command::Recovered(recovery)) => self.recoveries.push((Some(entry.id), recovery)),
                    Ok(_) | Err(_) => {}
                }
            }
            match runs.last() {
                Some(last) if last.last() >= next => next = last.last().next(),
                _ => return Ok(()),
            }
        }
        Ok(())
    }

    /// Returns the index of the latest membership in the log.
    fn membership_at(&self) -> Index {
        self.store.memberships.last().map_or(self.store.base.index, |(index, _)| *index)
    }

    fn text(&self) -> String {
        let GroupInspection { group, incarnation, hard_state, base, last, entries, log_bytes, .. } =
            self.store;
        let membership: &Membership = self.store.membership();
        let mut text = format!("\ngroup {group}\n");
        let mut line = |what: &str, rest: String| text.push_str(&format!("  {what:<10} {}\n", escape(rest)));
        let after = if *base == LogId::ZERO { String::new() } else { format!(" after {}", log_id(*base)) };
        line("log", format!("{entries} entries{after}, {}", client::size(*log_bytes)));
        line("last", log_id(*last));
        let vote = hard_state.vote.map_or("none".to_owned(), |vote| format!("for node {vote}"));
        line("term", format!("{}, vote {vote}", hard_state.term));
        let terms = self.store.terms.iter().map(|start| format!("{} from index {}", start.term, start.first));
        let terms: Vec<_> = terms.collect();
        if !terms.is_empty() {
            line("terms", terms.join(", "));
        }
        line("starts", incarnation.to_string());
        line("members", format!("{}, since index {}", members(membership), self.membership_at()));
        for snapshot in &self.store.snapshots {
            let bytes = client::size(snapshot.file_bytes);
            let is = match &snapshot.info {
                _ if !snapshot.published => ", incomplete (being staged when the node stopped)",
                Some(info) if info.is_marker() => ", a marker (the state is in `state`)",
                _ => "",
            };
            line("snapshot", format!("at {}, {bytes}{is}, {}", log_id(snapshot.last), snapshot.file));
        }
        if let Some(state) = &self.state {
            let compacted = backup_file::compacted(state.compacted);
            line("state", format!("revision {}{compacted}, in the newest snapshot", state.revision));
        }
        for (what, rest) in self.messaging.lines() {
            line(what, rest);
        }
        for (at, recovery) in &self.recoveries {
            let at = at.map_or_else(String::new, |at| format!(" (index {} of the log)", at.index));
            line("RECOVERED", format!("{}{at}", backup_file::recovery(recovery)));
        }
        text
    }

    fn json(&self) -> Value {
        let GroupInspection { group, incarnation, hard_state, base, last, entries, log_bytes, .. } =
            self.store;
        let snapshots = self.store.snapshots.iter().map(|snapshot| {
            let info = snapshot.info.as_ref();
            json!({
                "file": snapshot.file,
                "file_bytes": snapshot.file_bytes,
                "at": log_id_json(snapshot.last),
                "published": snapshot.published,
                "state_bytes": info.map(|info| info.bytes),
                "checksum": info.map(|info| format!("{:08x}", info.checksum)),
                "membership": info.map(|info| members_json(&info.snapshot.membership)),
                "problem": snapshot.problem,
            })
        });
        let recoveries = self.recoveries.iter().map(|(at, recovery)| {
            let mut value = backup_file::recovery_json(recovery);
            if let Some(fields) = value.as_object_mut() {
                fields.insert("at".to_owned(), at.map_or(Value::Null, log_id_json));
            }
            value
        });
        let state = self.state.as_ref().map(|state| {
            json!({
                "at": log_id_json(state.at),
                "revision": state.revision,
                "compacted": state.compacted,
                "digest": format!("{:016x}", state.digest),
            })
        });
        let terms =
            self.store.terms.iter().map(|start| json!({ "term": start.term.0, "first": start.first.0 }));
        self.messaging.add_to(json!({
            "group": group.to_string(),
            "incarnation": incarnation.0,
            "term": hard_state.term.0,
            "vote": hard_state.vote.map(|vote| vote.to_string()),
            "base": log_id_json(*base),
            "last": log_id_json(*last),
            "entries": entries,
            "log_bytes": log_bytes,
            "terms": terms.collect::<Vec<_>>(),
            "membership": members_json(self.store.membership()),
            "membership_at": self.membership_at().0,
            "snapshots": snapshots.collect::<Vec<_>>(),
            "state": state,
            "recoveries": recoveries.collect::<Vec<_>>(),
            "problem": self.store.problem.as_ref().or(self.problem.as_ref()),
        }))
    }
}

fn store_text(found: &Inspection, groups: &[Group<'_>], problem: Option<&str>) -> String {
    let Inspection { file, bytes, format, identity, formerly, newest_commit, .. } = found;
    let file = escape(file);
    let mut text = format!("node {} of cluster {}", identity.node, cluster_id::show_wide(identity.cluster));
    if let Some(formerly) = formerly {
        text.push_str(&format!(", which was cluster {} before", cluster_id::show_wide(*formerly)));
    }
    text.push_str(&format!(
        "\n  {:<10} {file}\n  {:<10} {}, format {format}, newest commit {newest_commit}\n",
        "file",
        "size",
        client::size(*bytes),
    ));
    groups.iter().for_each(|group| text.push_str(&group.text()));
    text.push_str(if problem.is_none() { "\nchecksums: OK\n" } else { "\nDAMAGED\n" });
    text
}

fn store_json(found: &Inspection, groups: &[Group<'_>], problem: Option<&str>) -> Value {
    json!({
        "kind": "store",
        "file": found.file,
        "file_bytes": found.bytes,
        "format": found.format,
        "cluster": cluster_id::show_wide(found.identity.cluster),
        "formerly": found.formerly.map(cluster_id::show_wide),
        "node": found.identity.node.to_string(),
        "newest_commit": found.newest_commit,
        "groups": groups.iter().map(Group::json).collect::<Vec<_>>(),
        "sound": problem.is_none(),
        "problem": problem,
        "problems": found.problems,
    })
}
