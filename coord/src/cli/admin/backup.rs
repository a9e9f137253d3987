//! `quorate backup`: the state of a running cluster, in a file.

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
The file holds all keys with their history since the last compaction, and every
write that was acknowledged before the command began. Any node can be asked; it
serves others meanwhile. What is in the file is not encrypted.

It is written as FILE.partial, checked (its SHA-256, and the checksums in it),
made durable, and only then called FILE. --timeout is for an answer to begin.

Examples:
  quorate backup coord.backup
  quorate backup /backups/$(date +%F).backup --endpoints 10.0.0.1:2379,10.0.0.2:2379
  quorate backup --force latest.backup --json | jq .revision
  quorate inspect coord.backup             look at it again, and check it
  quorate restore --help                   what it is good for";

/// `quorate backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Where to write it
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Replace FILE if it is there
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    common: Common,
}

/// So long nothing may come once it has begun. A node with much state counts it first.
const SILENCE: Duration = Duration::from_secs(60);

/// Bytes of a SHA-256.
const SHA: usize = 32;

/// Asks for it, and writes it down.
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
            "{file} is there already: name another file, or replace it with --force"
        )));
    }
    Ok(())
}

async fn receive(mut stream: Streaming<SnapshotResponse>, partial: &Partial) -> Result {
    let cut =
        |why: &str| Failure::new(format!("the backup was cut short: {why}; nothing is kept. Try again"));
    let mut sha = digest::Context::new(&digest::SHA256);
    // The last bytes that came are the SHA-256 of all before, or will turn out not to be.
    let mut held: Vec<u8> = Vec::new();
    loop {
        let message = tokio::time::timeout(SILENCE, stream.message()).await;
        let message = message.map_err(|_| cut(&format!("nothing came for {} s", SILENCE.as_secs())))?;
        let Some(message) = message.map_err(|status| cut(status.message()))? else { break };
        held.extend_from_slice(&message.blob);
        let sure = held.len().saturating_sub(SHA);
        let (before, _) = held.split_at(sure);
        sha.update(before);
        partial.write(before)?;
        held.drain(..sure);
    }
    if held.len() < SHA {
        return Err(cut("the connection ended"));
    }
    if sha.finish().as_ref() != held {
        return Err(cut("its SHA-256 is not the one that was sent with it"));
    }
    partial.sync()
}

/// A file that is not whole yet, and is removed unless it comes to be.
struct Partial {
    path: PathBuf,
    file: File,
    published: bool,
}

impl Partial {
    /// Next to what it is to become. What is left of an earlier attempt is overwritten, unless that is still being made.
    fn create(file: &Path) -> Result<Self> {
        let mut name = file
            .file_name()
            .map(OsString::from)
            .ok_or_else(|| Failure::new(format!("{} is no name for a file", file.display())))?;
        name.push(".partial");
        let path = file.with_file_name(name);
        let unwritable = format!("can't write {}", path.display());
        let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = opened.context(&unwritable)?;
        // Where the file system has no locks, it is for the user to make one at a time.
        let is_written = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        // It may have come to be a backup since it was opened.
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

    /// It is whole, and durable: gives it its name, and makes that durable too.
    fn publish(mut self, file: &Path) -> Result {
        fs::rename(&self.path, file).context(format_args!("can't rename to {}", file.display()))?;
        self.published = true;
        let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new("."));
        let synced = File::open(folder).and_then(|folder| folder.sync_all());
        synced.context(format_args!("{} is written, but may not be durable", file.display()))
    }
}

/// Does the path still lead to this file?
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
    fn one_at_a_time_is_written_and_what_is_whole_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let [file, partial] = ["a", "a.partial"].map(|name| dir.path().join(name));
        fs::write(&partial, "left by one that was killed").unwrap();
        let first = Partial::create(&file).unwrap();
        first.write(b"first").unwrap();
        let refused = Partial::create(&file).map(drop).unwrap_err().to_string();
        assert!(refused.starts_with("another backup is being written to "), "{refused}");
        // As if it had been opened by another one just before it got its name.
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
