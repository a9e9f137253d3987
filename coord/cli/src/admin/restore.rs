//! `quorate restore`: creates a node of a new cluster from a backup, an archive or etcd's data.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::SystemTime,
};

use clap::builder::{PathBufValueParser, TypedValueParser as _};
use quorate::{
    archive::{Archive, Moment, is_key, is_url},
    backup::{note_restore, write_archive},
};
use quorate_coord_machine::Machine;
use quorate_coord_server::node::{Settings, cluster_id, settings::Setting, values};
use quorate_core::{GroupId, Index, LogId, Membership, NodeId, Snapshot, StateError, Term};
use quorate_storage_redb::{ArchiveHeader, ArchiveReader, Identity, RedbStore};
use serde_json::{Value, json};

use super::{
    archive::{self, replay::Restored, time},
    backup_file::{self, Backup},
    etcd::{self, TokenKey},
    progress::Progress,
    shell_word,
};
use crate::{Failure, Result, client, escape::escape_path, failure::Context as _, serve::SettingFlags};

const EXAMPLES: &str = "\
Creates the data directory of one node. SOURCE is a backup, a file saved by
`etcdctl snapshot save` from quorate or from etcd 3.4 to 3.6, or the data directory
of a cleanly stopped etcd member. It is never modified. Keys, history, revisions,
leases, users and roles carry over.

SOURCE may also be the directory or URL of an archive; see `quorate archive --help`.
It is restored to its end, or to the moment of --until or --until-index. If the
archive does not cover exactly that moment, nothing is restored.

Without --id, the result is the single voter of a new cluster. Start it with its
usual command, and the other nodes with empty directories: they join it. So do nodes
that were restored at the same time, from the same source with the same flags. With
manual configuration, run this once for each node, with the same source,
cluster id and --bump-revision; then start them without --bootstrap. Nodes restored
from different sources or with different bumps refuse each other.

The node waits while the old cluster has a quorum, and old nodes that return later
stop. Revisions continue above all that the old cluster can have issued, so a watch
that has seen lost writes fails as compacted. Locks are released, leases run out,
and no new lease is granted for a minute.

etcd's data keeps its revision and its leases. If etcd has accepted writes since it
was saved, use --bump-revision and --mark-compacted, as with etcdutl.

The new cluster needs an id that was never used, because nodes of the old cluster
may still be running with data that the backup lacks. Certificates are bound to a
cluster id, so it also needs new certificates. Without --cluster, an id is generated
and printed for use on the other nodes. Settings are read as by `quorate serve`.

Nothing is written if a node runs on the directory, it holds a store, or the source
is damaged. The state is loaded into memory, as it is when a node starts.

Examples:
  quorate restore etcd.db --data ./data    import an etcd snapshot
  quorate restore /var/lib/etcd --data /var/lib/quorate
                                           import a stopped etcd member
  quorate restore coord.backup --config node-1/node.toml
  quorate restore s3://backups/coord --until '5m ago' --data /var/lib/quorate \\
      --archive-key-file archive.key
  quorate restore coord.backup --data ./alone
                                           a one-node copy, with history
  quorate restore coord.backup --id 1 --data ./n1 --cluster 00c0ffee00c0ffee \\
      --listen-peer 10.0.0.1:2380 --peer 2=10.0.0.2:2380 --peer 3=10.0.0.3:2380 \\
      --ca ca.pem --cert n1.pem --key n1.key";

/// `quorate restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES, mut_args(hide_unused))]
pub(crate) struct Args {
    /// A backup, an archive, an etcd snapshot, or a stopped etcd member's data directory
    #[arg(value_name = "SOURCE", value_parser = PathBufValueParser::new().try_map(path_or_url))]
    backup: PathBuf,
    /// Restore an archive to this time, such as 2027-01-04T09:30:00Z or '5m ago'
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    until: Option<SystemTime>,
    /// Restore an archive up to and including this log index
    #[arg(long, value_name = "INDEX", conflicts_with = "until")]
    until_index: Option<u64>,
    /// The id of the cluster to restore, if the archive has several
    #[arg(long, value_name = "HEX")]
    from_cluster: Option<String>,
    /// Raise the revision by at least N
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    bump_revision: u64,
    /// Compact at the bumped revision, so that old watches fail; required with --bump-revision
    #[arg(long)]
    mark_compacted: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    node: SettingFlags,
}

fn path_or_url(written: PathBuf) -> Result<PathBuf, String> {
    if is_archive_url(&written) { Ok(written) } else { values::path(written) }
}

/// A backup's name may have a colon too.
fn is_archive_url(source: &Path) -> bool {
    source.to_str().is_some_and(|text| (is_url(text) && text.contains('/')) || is_key(text))
        && !source.exists()
}

/// Returns whether `source` is a URL, or a directory with the folder of a cluster's archive.
fn is_archive(source: &Path) -> bool {
    let mut entries = fs::read_dir(source).into_iter().flatten().flatten();
    is_archive_url(source) || entries.any(|entry| has_objects(&entry.path()))
}

fn has_objects(folder: &Path) -> bool {
    folder.file_name().is_some_and(|name| name.len() == 16)
        && ["log", "full", "parts"].iter().any(|name| folder.join(name).is_dir())
}

/// All of `serve`'s flags are accepted, but only these have an effect.
fn hide_unused(flag: clap::Arg) -> clap::Arg {
    let is_setting = Setting::ALL.iter().any(|setting| flag.get_id() == setting.field);
    let is_used = ["data", "id", "cluster", "peer", "listen_peer", "ca", "cert", "key", "archive_key_file"]
        .iter()
        .any(|field| flag.get_id() == field);
    flag.hide(is_setting && !is_used)
}

/// The node to create.
struct Target {
    id: u64,
    cluster: u64,
    /// Whether the cluster id was generated.
    minted: bool,
    /// Whether the node will be started with its id.
    is_manual: bool,
    file: Option<PathBuf>,
    settings: Settings,
    archive_key_file: Option<PathBuf>,
}

impl Target {
    /// A node that is started without an id becomes the only voter, as node 1.
    fn new(flags: SettingFlags) -> Result<Self> {
        let mut sources = flags.sources()?;
        ["restore", "resume", "join_only"].into_iter().for_each(|field| sources.remove(field));
        let (has_id, minted) = (sources.has("id"), !sources.has("cluster"));
        let is_automatic = !has_id && sources.has("advertise");
        if !has_id {
            if sources.has("peer") || sources.has_members() {
                return Err(Failure::usage(
                    "other members need --id; without one, they join the restored node",
                ));
            }
            ["advertise", "peers", "secret_file"].into_iter().for_each(|field| sources.remove(field));
            sources.add_flag("id", "1");
        }
        // Each node would generate another one, which its file then lacks.
        if minted && !(has_id && flags.config.is_some()) {
            sources.add_flag("cluster", cluster_id::show(cluster_id::random()?));
        }
        // The key is that of the source, whether or not the new cluster has an archive.
        let archive_key_file = sources.extras()?.archive_key_file;
        ["archive_key_file", "archive_interval", "archive_retention"]
            .into_iter()
            .for_each(|field| sources.remove(field));

        let settings = sources.settings()?;
        settings.validate()?;
        let (id, cluster) = settings.id.zip(settings.cluster).expect("an id needs a cluster");
        let is_manual =
            !is_automatic && (!minted || settings.launch.members.len() > 1 || settings.ca.is_some());
        Ok(Self { id, cluster, minted, is_manual, file: flags.config, settings, archive_key_file })
    }

    fn data(&self) -> &Path {
        &self.settings.data
    }

    fn members(&self) -> impl ExactSizeIterator<Item = u64> {
        self.settings.launch.members.iter().map(|member| member.id)
    }
}

/// Where a state came from.
enum Origin {
    Backup(Box<Backup>),
    Archive(Box<Restored>),
    Etcd(etcd::Summary),
}

impl Origin {
    /// Verifies the source and loads its state.
    fn load(path: &Path, archive: Option<(Archive, Moment)>, target: &Target) -> Result<(Machine, Self)> {
        if let Some((archive, moment)) = archive {
            let (machine, restored) = archive::replay::load(&archive, moment)?;
            return Ok((machine, Self::Archive(Box::new(restored))));
        }
        if let Some(source) = etcd::Source::find(path) {
            let token_key = if target.members().len() == 1 { TokenKey::Random } else { TokenKey::Derived };
            return source.load(token_key).map(|(machine, summary)| (machine, Self::Etcd(summary)));
        }
        let backup = Backup::check(path)?;
        let machine = backup_file::machine(backup_file::open(path)?).context(path.display())?;
        Ok((machine, Self::Backup(Box::new(backup))))
    }

    /// Returns the header for an archive of the state.
    fn header(&self, voters: &Membership) -> ArchiveHeader {
        match self {
            Self::Backup(backup) => backup.header.clone(),
            Self::Archive(restored) => restored.header.clone(),
            // No cluster has id 0. Any log position will do, as long as every node gets the same.
            Self::Etcd(_) => ArchiveHeader {
                identity: Identity { cluster: 0, node: NodeId(1) },
                group: GroupId::default(),
                snapshot: Snapshot { last: LogId::new(Term(1), Index(2)), membership: voters.clone() },
            },
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Backup(backup) => backup.text(),
            Self::Archive(restored) => restored.text(),
            Self::Etcd(summary) => summary.text(),
        }
    }

    fn json(&self, path: &Path) -> Value {
        match self {
            Self::Backup(backup) => backup.json(path),
            Self::Archive(restored) => restored.json(),
            Self::Etcd(summary) => summary.json(path),
        }
    }
}

/// Validates the arguments and the source, then creates the store.
pub(crate) fn run(args: Args) -> Result {
    let Args { backup: file, until, until_index, from_cluster, node, bump_revision, mark_compacted, json } =
        args;
    match (bump_revision, mark_compacted) {
        (0, true) => return Err(Failure::usage("--mark-compacted requires a --bump-revision above 0")),
        (1.., false) => return Err(Failure::usage("--bump-revision requires --mark-compacted")),
        _ => {}
    }
    let target = Target::new(node)?;

    let moment = until.map(Moment::Time).or(until_index.map(Moment::Index));
    let archive = if is_archive(&file) {
        let archive =
            archive::open(file.display().to_string(), target.archive_key_file.clone(), from_cluster)?;
        archive.check_apart_from(target.data()).map_err(|error| Failure::usage(error.to_string()))?;
        Some((archive, moment.unwrap_or(Moment::End)))
    } else if has_objects(&file) {
        return Err(Failure::usage(format!(
            "{} is one cluster's folder in an archive. Give the directory above it, and its name as --from-cluster",
            file.display()
        )));
    } else if moment.is_some() || from_cluster.is_some() {
        return Err(Failure::usage(format!(
            "{} is not an archive, which --until, --until-index and --from-cluster need. Give what the nodes have as --archive",
            file.display()
        )));
    } else {
        None
    };

    etcd::refuse_data_dir(target.data())?;
    if target.data().is_dir() {
        // Fail before the source is loaded. The store takes the lock again when it is created.
        RedbStore::lock_directory(target.data()).context(target.data().display())?;
    }
    let found = RedbStore::identity_in(target.data()).context(target.data().display())?;
    if let Some(identity) = found {
        return Err(Failure::new(format!(
            "{} already holds a store, of {identity}: nothing was changed. Restore into another directory",
            target.data().display()
        )));
    }
    let (mut machine, origin) = Origin::load(&file, archive, &target)?;
    let voters = Membership::of_voters(target.members().map(NodeId));
    let is_import = matches!(origin, Origin::Etcd(_));
    if !is_import {
        check_cluster(&target, &machine, origin.header(&voters).identity)?;
    }
    if mark_compacted && machine.bump_revision(bump_revision).is_none() {
        let revision = machine.revision();
        return Err(Failure::new(format!(
            "--bump-revision {bump_revision} would raise revision {revision} above 2^62: nothing was changed. \
             Use a smaller bump"
        )));
    }
    let is_plain_copy = matches!(origin, Origin::Backup(_)) && !mark_compacted;
    let mut state = if is_plain_copy {
        backup_file::open(&file)?
    } else {
        temporary_archive(target.data(), &origin.header(&voters), &machine)?
    };
    if is_import && target.members().len() == 1 {
        // Nodes that import the same data must recognize that, so that all but one join the other.
        state = state.with_fingerprint(machine.import_digest());
    }
    let identity = Identity { cluster: target.cluster.into(), node: NodeId(target.id) };
    let store = RedbStore::restore(target.data(), identity, GroupId::default(), voters, &mut state);
    store.and_then(RedbStore::close).context(target.data().display())?;
    if !target.is_manual {
        note_restore(target.data(), target.cluster, identity.node).context(target.data().display())?;
    }
    if machine.bytes() > target.settings.quota() {
        let _closed = writeln!(
            io::stderr(),
            "warning: the state takes {}, so the node will refuse writes unless it is started with a larger \
             --quota-backend-bytes",
            client::size(machine.bytes())
        );
    }
    if json {
        return client::print_json(&json!({
            "cluster": cluster_id::show(target.cluster),
            "node": target.id.to_string(),
            "data": target.data().display().to_string(),
            "revision": machine.revision(),
            "compacted": machine.compacted(),
            "backup": origin.json(&file),
        }));
    }
    client::print(done(&target, &origin, machine.revision(), bump_revision).as_bytes())
}

/// Writes `machine` to an archive in `dir` and opens it. The file is unlinked before this returns.
fn temporary_archive(dir: &Path, header: &ArchiveHeader, machine: &Machine) -> Result<ArchiveReader> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).context(dir.display())?;
    // The store syncs only the directories it creates itself. Not every ancestor is readable or can be
    // synced.
    for parent in dir.canonicalize().context(dir.display())?.ancestors().skip(1) {
        let _best_effort = File::open(parent).and_then(|parent| parent.sync_all());
    }
    let path = dir.join("restore.tmp");
    // An interrupted restore may have left one.
    let _absent = fs::remove_file(&path);
    let file =
        File::options().write(true).create_new(true).mode(0o600).open(&path).context(path.display())?;
    let write = || -> Result<ArchiveReader, StateError> {
        write_archive(Progress::new("writing the store", machine.bytes(), file), header, machine)?;
        Ok(ArchiveReader::open(&path)?)
    };
    let reader = write().context(path.display());
    fs::remove_file(&path).context(path.display())?;
    reader
}

/// Refuses a cluster id that the backup shows was used before.
fn check_cluster(target: &Target, machine: &Machine, source: Identity) -> Result {
    let recoveries = machine.recoveries().iter();
    let before = recoveries.flat_map(|recovery| [recovery.old_cluster, recovery.new_cluster]);
    let own = source.cluster == u128::from(target.cluster);
    if !own && before.into_iter().all(|cluster| cluster != target.cluster) {
        return Ok(());
    }
    let whose = if own { "the id of the backup's cluster" } else { "an earlier id of that cluster" };
    let place = target.file.as_deref().map_or("use another --cluster".to_owned(), |path| {
        format!("set another `cluster` in {} and on the other nodes", path.display())
    });
    Err(Failure::new(format!(
        "{} is {whose}: its nodes may still be running with data that the backup lacks, so the new cluster needs a new id: \
         {place}, and issue certificates for it",
        cluster_id::show(target.cluster)
    )))
}

fn done(target: &Target, origin: &Origin, revision: i64, bump: u64) -> String {
    let (bumped, flags) = match bump {
        0 => (String::new(), String::new()),
        bump => (
            format!("bumped to  revision {revision}, marked compacted\n"),
            format!(" --bump-revision {bump} --mark-compacted"),
        ),
    };
    let cluster = cluster_id::show(target.cluster);
    let mut text = format!(
        "node {} of cluster {cluster} is restored in {}\n{}{bumped}\nNext:\n",
        target.id,
        escape_path(target.data()),
        origin.text(),
    );
    let others: Vec<u64> = target.members().filter(|id| *id != target.id).collect();
    if !others.is_empty() {
        let flags = if target.minted { format!(" --cluster {cluster}{flags}") } else { flags };
        let flags = match origin {
            // The archive may grow meanwhile.
            Origin::Archive(restored) => {
                format!("{flags} --until-index {}", restored.header.snapshot.last.index)
            }
            Origin::Backup(_) | Origin::Etcd(_) => flags,
        };
        let with = if flags.is_empty() { "" } else { ", with" };
        text.push_str(&format!(
            "- restore the same source for node {} too{with}{flags}\n",
            backup_file::ids(&others)
        ));
        text.push_str(&format!("- each node needs a certificate for cluster {cluster}\n"));
    }
    if matches!(origin, Origin::Archive(_)) {
        text.push_str(
            "- to go on archiving, start it with --archive and the key; otherwise unset the key's variable\n",
        );
    }
    if !target.is_manual {
        let (flag, path) = target.file.as_deref().map_or(("data", target.data()), |file| ("config", file));
        text.push_str(&format!(
            "- it is the only voter; start it: quorate serve --{flag} {}\n\
             - for more nodes, start it with --advertise, --peers and the secret, and start the others\n  \
             with empty directories: they join it\n",
            shell_word(path)
        ));
        return text;
    }
    let start = target.file.as_deref().map_or_else(
        || {
            let more = if others.is_empty() { "" } else { " …, with the same flags" };
            format!(
                "quorate serve --id {} --cluster {cluster} --data {}{more}",
                target.id,
                shell_word(target.data())
            )
        },
        |path| format!("quorate serve --config {}", shell_word(path)),
    );
    text.push_str(&format!("- start it, without --bootstrap: {start}\n"));
    text
}
