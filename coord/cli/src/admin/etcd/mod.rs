//! Reads etcd's data: a snapshot, or the directory of a stopped member (decision 38).

mod bolt;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod state;
mod users;
mod wal;

use std::{
    fs::{File, TryLockError},
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
};

use quorate_coord_machine::Machine;
use quorate_storage_redb::RedbStore;
use serde_json::{Value, json};

use super::{
    backup_file::{self, SECTOR, SHA},
    progress::Progress,
};
use crate::{Failure, Result, client::size, escape::escape, failure::Context as _};

/// Fails if `dir` is an etcd data directory without a store of ours. Call it before creating a store, or
/// reporting that there is none: an empty store next to etcd's data would look like data loss.
pub(crate) fn refuse_data_dir(dir: &Path) -> Result {
    if !dir.join("member").is_dir() || !matches!(RedbStore::identity_in(dir), Ok(None)) {
        return Ok(());
    }
    let path = dir.display();
    let quoted = super::shell_word(dir);
    Err(Failure::new(format!(
        "{path} is an etcd data directory: nothing was changed. Stop etcd, import its data with \
         `quorate restore {quoted} --data NEW_DIR`, and use NEW_DIR"
    )))
}

/// How to generate the key that signs auth tokens, which etcd's data does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TokenKey {
    Random,
    /// From the password hashes, so that several nodes import identical states.
    Derived,
}

/// The location of etcd's data.
#[derive(Debug)]
pub(super) struct Source {
    database: PathBuf,
    /// The log's directory, if the database belongs to a member.
    log: Option<PathBuf>,
}

impl Source {
    /// Recognizes a data directory, its `member` directory, a member's database, or a snapshot.
    pub(super) fn find(path: &Path) -> Option<Self> {
        let of_member =
            |member: &Path| Self { database: member.join("snap/db"), log: Some(member.join("wal")) };
        if path.join("member").is_dir() {
            return Some(of_member(&path.join("member")));
        }
        if path.join("snap/db").is_file() {
            return Some(of_member(path));
        }
        let mut start = Vec::new();
        path.is_file().then(|| File::open(path)?.take(8192).read_to_end(&mut start))?.ok()?;
        // A backup's data could contain the magic number by chance.
        if start.starts_with(b"quorate") || !bolt::is_database(&start) {
            return None;
        }
        let whole = path.canonicalize().ok().filter(|path| path.ends_with("member/snap/db"));
        let member = whole.as_deref().and_then(|path| path.ancestors().nth(2));
        Some(member.map_or_else(|| Self { database: path.to_owned(), log: None }, of_member))
    }

    /// Verifies and loads the data, without modifying it. Prints progress and warnings on stderr.
    pub(super) fn load(&self, token_key: TokenKey) -> Result<(Machine, Summary)> {
        let path = self.database.display();
        let file = File::open(&self.database).context(format_args!("can't read {path}"))?;
        // etcd holds an exclusive lock while it runs. The shared one keeps it from starting meanwhile.
        if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            return Err(Failure::new(format!(
                "{path} is in use by a running etcd: stop it, or use a snapshot from `etcdctl snapshot save`"
            )));
        }
        let bytes = file.metadata().context(&path)?.len();
        let damaged = |why: String| {
            Failure::new(format!(
                "{path} is not an intact etcd database: {why}. Take another snapshot with `etcdctl snapshot \
                 save`, or use another member's data"
            ))
        };
        // A snapshot is the database followed by its SHA-256.
        let has_checksum = match bytes % SECTOR {
            0 => false,
            rest if rest == SHA as u64 => true,
            _ => return Err(damaged(format!("it is truncated or extended, to {bytes} bytes"))),
        };
        if has_checksum && !backup_file::ends_with_sha(&file, bytes).context(&path)? {
            return Err(damaged("its SHA-256 does not match, so it is damaged or truncated".into()));
        }
        let reader = Progress::new("reading etcd's data", bytes, &file);
        let state = state::read(reader, bytes - bytes % SECTOR, token_key).map_err(|error| match error {
            state::Error::Damaged(why) => damaged(why),
            state::Error::Newer(major, minor) => {
                let newest = format!("{}.{}", state::NEWEST.0, state::NEWEST.1);
                Failure::new(format!(
                    "{path} is in the format of etcd {major}.{minor}, and only etcd 3.4 to {newest} can be \
                     imported: downgrade etcd to {newest}, and take another snapshot"
                ))
            }
        })?;
        let state::State { machine, applied, users, roles, is_key_guessable, mut warnings } = state;
        if let Some(log) = &self.log {
            wal::check(log, applied, &machine).map_err(|why| {
                Failure::new(format!(
                    "{path} may be incomplete, as after an unclean stop of etcd: {why}. Start etcd again, \
                     run `etcdctl snapshot save FILE`, and use that file"
                ))
            })?;
        } else if !has_checksum {
            warnings.push(format!(
                "{path} has no checksum and no log. If it was copied from a member that did not stop cleanly, \
                 it lacks the latest writes"
            ));
        }
        if is_key_guessable {
            return Err(Failure::new(
                "authentication is enabled, but no user has a password, so several nodes can't derive the same \
                 secret token key: import into a single node, and let the others join it",
            ));
        }
        for warning in warnings {
            let _closed = writeln!(io::stderr(), "warning: {}", escape(warning));
        }
        let summary = Summary {
            bytes,
            has_checksum,
            revision: machine.revision(),
            compacted: machine.compacted(),
            keys: machine.key_count(),
            leases: machine.lease_count(),
            users,
            roles,
            auth_enabled: machine.auth_enabled(),
        };
        Ok((machine, summary))
    }
}

/// What etcd's data contains.
#[derive(Debug)]
pub(super) struct Summary {
    bytes: u64,
    has_checksum: bool,
    revision: i64,
    compacted: i64,
    keys: usize,
    leases: usize,
    users: usize,
    roles: usize,
    auth_enabled: bool,
}

impl Summary {
    /// Formats the summary, one field per line.
    pub(super) fn text(&self) -> String {
        let Self { revision, keys, leases, users, roles, .. } = self;
        format!(
            "revision   {revision}{}\nkeys       {keys}, including deleted keys not yet compacted\n\
             leases     {leases}\nauth       {}, {users} user(s), {roles} role(s)\nsize       {}\n\
             checksums  {}\n",
            backup_file::compacted(self.compacted),
            if self.auth_enabled { "enabled" } else { "disabled" },
            size(self.bytes),
            if self.has_checksum { "OK" } else { "none; the structure is intact" },
        )
    }

    /// Returns the summary as JSON.
    pub(super) fn json(&self, path: &Path) -> Value {
        json!({
            "kind": "etcd",
            "file": path.display().to_string(),
            "file_bytes": self.bytes,
            "has_checksum": self.has_checksum,
            "revision": self.revision,
            "compacted": self.compacted,
            "keys": self.keys,
            "leases": self.leases,
            "users": self.users,
            "roles": self.roles,
            "auth_enabled": self.auth_enabled,
        })
    }
}
