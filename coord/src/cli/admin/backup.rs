//! `quorate backup`: saves the state of a running cluster to a file.

use std::{
    ffi::OsString,
    fs::{self, File, Metadata, OpenOptions, TryLockError},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_coord::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use ring::digest;
use tonic::Streaming;

use super::archive::Backup;
use crate::cli::{
    Failure, Result,
    client::{self, Common},
    escape::escape_path,
    failure::Context as _,
};

const EXAMPLES: &str = "\
The backup holds all keys, their history since the last compaction, and every
write acknowledged before the command started. Any node can serve it, and keeps
serving other clients meanwhile. The file is not encrypted.

The backup is written to FILE.partial, verified (SHA-256 and internal checksums),
synced, and then renamed to FILE. --timeout limits the wait for the response to
start.

Examples:
  quorate backup coord.backup
  quorate backup /backups/$(date +%F).backup --endpoints 10.0.0.1:2379,10.0.0.2:2379
  quorate backup --force latest.backup --json | jq .revision
  quorate inspect coord.backup             show and verify a backup
  quorate restore --help                   how to restore it";

/// `quorate backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Output file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Overwrite FILE if it exists
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    common: Common,
}

/// Idle timeout once the stream has started. A node with a large state first computes its size.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Length of a SHA-256 digest, in bytes.
const SHA: usize = 32;

/// Downloads, verifies and saves a backup.
pub(crate) async fn run(args: Args) -> Result {
    let Args { file, force, common } = args;
    refuse_existing(&file, force)?;
    let stream = common.client()?.run(SnapshotRequest {}).await?;
    let partial = Partial::create(&file)?;
    receive(stream, &partial).await?;
    let backup = Backup::check(&partial.path)?;
    refuse_existing(&file, force)?;
    partial.publish(&file)?;
    if common.json {
        return client::print_json(&backup.json(&file));
    }
    client::print(format!("written to {}\n{}", escape_path(&file), backup.text()).as_bytes())
}

fn refuse_existing(file: &Path, force: bool) -> Result {
    if !force && fs::symlink_metadata(file).is_ok() {
        let file = file.display();
        return Err(Failure::new(format!(
            "{file} already exists: choose another file, or overwrite it with --force"
        )));
    }
    Ok(())
}

async fn receive(mut stream: Streaming<SnapshotResponse>, partial: &Partial) -> Result {
    let cut =
        |why: &str| Failure::new(format!("the backup is incomplete: {why}; no file was kept. Try again"));
    let mut sha = digest::Context::new(&digest::SHA256);
    // Hold back the last bytes: at the end of the stream they must be the SHA-256 of all earlier bytes.
    let mut held: Vec<u8> = Vec::new();
    loop {
        let message = tokio::time::timeout(IDLE_TIMEOUT, stream.message()).await;
        let message =
            message.map_err(|_| cut(&format!("no data received for {} s", IDLE_TIMEOUT.as_secs())))?;
        let Some(message) = message.map_err(|status| cut(status.message()))? else { break };
        held.extend_from_slice(&message.blob);
        let sure = held.len().saturating_sub(SHA);
        let (before, _) = held.split_at(sure);
        sha.update(before);
        partial.write(before)?;
        held.drain(..sure);
    }
    if held.len() < SHA {
        return Err(cut("the connection was closed"));
    }
    if sha.finish().as_ref() != held {
        return Err(cut("its SHA-256 does not match the one the node sent"));
    }
    partial.sync()
}

/// An incomplete backup file. It is removed on drop unless it was published.
struct Partial {
    path: PathBuf,
    file: File,
    published: bool,
}

impl Partial {
    /// Creates the partial file next to `file`. Overwrites one left by an earlier attempt, unless that
    /// attempt is still running.
    fn create(file: &Path) -> Result<Self> {
        let mut name = file
            .file_name()
            .map(OsString::from)
            .ok_or_else(|| Failure::new(format!("{} is not a valid file name", file.display())))?;
        name.push(".partial");
        let path = file.with_file_name(name);
        let unwritable = format!("can't write {}", path.display());
        let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = opened.context(&unwritable)?;
        // On a file system without locks, the user must avoid concurrent backups.
        let is_written = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        // Another process may have published the file since we opened it.
        if is_written || !is_at(&file, &path) {
            let path = path.display();
            return Err(Failure::new(format!("another backup is being written to {path}; try again later")));
        }
        file.set_len(0).context(&unwritable)?;
        Ok(Self { path, file, published: false })
    }

    fn write(&self, bytes: &[u8]) -> Result {
        (&self.file).write_all(bytes).context(format_args!("can't write {}", self.path.display()))
    }

    fn sync(&self) -> Result {
        self.file.sync_all().context(format_args!("can't write {}", self.path.display()))
    }

    /// Renames the complete, synced file to `file`, and syncs the directory.
    fn publish(mut self, file: &Path) -> Result {
        fs::rename(&self.path, file).context(format_args!("can't rename to {}", file.display()))?;
        self.published = true;
        let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new("."));
        let synced = File::open(folder).and_then(|folder| folder.sync_all());
        synced.context(format_args!("{} was written, but may not be durable", file.display()))
    }
}

/// Returns whether `path` still refers to `file`.
fn is_at(file: &File, path: &Path) -> bool {
    let id = |metadata: io::Result<Metadata>| metadata.ok().map(|metadata| (metadata.dev(), metadata.ino()));
    id(fs::metadata(path)).is_some_and(|there| Some(there) == id(file.metadata()))
}

impl Drop for Partial {
    fn drop(&mut self) {
        if !self.published {
            let _gone = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_concurrent_backup_is_refused_and_a_published_one_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let [file, partial] = ["a", "a.partial"].map(|name| dir.path().join(name));
        fs::write(&partial, "left by one that was killed").unwrap();
        let first = Partial::create(&file).unwrap();
        first.write(b"first").unwrap();
        let refused = Partial::create(&file).map(drop).unwrap_err().to_string();
        assert!(refused.starts_with("another backup is being written to "), "{refused}");
        // Simulate another process opening the file just before the rename.
        let late = File::open(&partial).unwrap();
        assert!(is_at(&late, &partial));
        first.publish(&file).unwrap();
        assert!(!is_at(&late, &partial));
        let second = Partial::create(&file).unwrap();
        assert!(!is_at(&late, &partial));
        second.write(b"second").unwrap();
        drop(second);
        assert_eq!(fs::read(&file).unwrap(), b"first");
        assert!(!partial.exists());
    }
}
