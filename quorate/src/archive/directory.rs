//! [`Directory`]: a [`Bucket`] in the file system, which may be a network mount.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Read as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_runtime_tokio::BoxFuture;
use tokio::{sync::Semaphore, time::timeout};

use super::{Bucket, Extent, Listed};
use crate::{
    env::{
        backup_file::blocking,
        partial::{Partial, failed},
        space::Space,
    },
    error::{Error, Result},
};

/// Objects are written here first. A folder of its own is quick to search for abandoned files.
const INCOMING: &str = "incoming";

/// How long a call may make no progress. A listing of a busy week can take much longer on a network mount.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A call on a hung mount cannot be cancelled, so this bounds the threads and the memory that such calls hold.
const CONCURRENT_CALLS: usize = 4;

/// A file is read and written in pieces of this size, each of which shows progress.
const PIECE_BYTES: usize = 256 << 10;

/// The number of objects in a [page](Extent::Page), as in S3.
const PAGE_OBJECTS: usize = 1000;

pub(super) struct Directory {
    root: PathBuf,
    calls: Arc<Semaphore>,
}

impl Directory {
    pub(super) fn new(path: &Path) -> Result<Self, String> {
        let root = std::path::absolute(path).map_err(|error| error.to_string())?;
        Ok(Self::at(root))
    }

    fn at(root: PathBuf) -> Self {
        Self { root, calls: Arc::new(Semaphore::new(CONCURRENT_CALLS)) }
    }

    /// Runs `job` with the root, on a thread of its own. It must set the flag at least once in each `limit`.
    fn call<T: Send + 'static>(
        &self,
        limit: Duration,
        job: impl FnOnce(&Path, &AtomicBool) -> Result<T> + Send + 'static,
    ) -> BoxFuture<Result<T, String>> {
        let root = self.root.clone();
        let calls = self.calls.clone();
        let has_progressed = Arc::new(AtomicBool::new(false));
        let flag = has_progressed.clone();

        let call = async move {
            let permit = calls.acquire_owned().await;
            blocking(move || {
                let _held_until_the_end = permit;
                job(&root, &flag)
            })
            .await
        };

        Box::pin(async move {
            let mut call = pin!(call);
            loop {
                if let Ok(result) = timeout(limit, &mut call).await {
                    return result.map_err(|error| error.to_string());
                }

                let is_responding = has_progressed.swap(false, Relaxed);
                if !is_responding {
                    return Err("it does not respond; check its mount".to_owned());
                }
            }
        })
    }
}

impl Bucket for Directory {
    fn location(&self) -> String {
        self.root.display().to_string()
    }

    fn directory(&self) -> Option<&Path> {
        Some(&self.root)
    }

    fn detached(&self) -> Option<Arc<dyn Bucket>> {
        Some(Arc::new(Self::at(self.root.clone())))
    }

    fn prepare(&self, folder: &str) -> BoxFuture<Result<(), String>> {
        let folder = folder.to_owned();
        self.call(TIMEOUT, move |root, _| {
            create(root)?;
            create(&root.join(folder))
        })
    }

    fn put(&self, name: &str, contents: Bytes, doublings: u32) -> BoxFuture<Result<(), String>> {
        let name = name.to_owned();

        // A mount may send the whole file only when it is synced.
        self.call(TIMEOUT * (1 << doublings), move |root, has_progressed| {
            check_prepared(root, &name)?;

            // The disk may be a node's own, whose cluster refuses writes once only one reserve is left.
            let is_nearly_full =
                Space::of(root).is_some_and(|space| space.free < 2 * space.reserve() + contents.len() as u64);
            if is_nearly_full {
                return Err(Error::Backup("its disk is nearly full".into()));
            }

            let file = root.join(name);
            create(&root.join(INCOMING))?;
            create(file.parent().unwrap_or(root))?;

            let partial = Partial::create(&root.join(INCOMING).join("object"))?;
            for piece in contents.chunks(PIECE_BYTES) {
                partial.write(piece)?;
                has_progressed.store(true, Relaxed);
            }
            partial.finish()?.publish(&file)
        })
    }

    fn get(&self, name: &str) -> BoxFuture<Result<Option<Bytes>, String>> {
        let name = name.to_owned();
        self.call(TIMEOUT, move |root, has_progressed| match read(&root.join(&name), has_progressed) {
            Ok(contents) => Ok(Some(contents.into())),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                check_prepared(root, &name)?;
                Ok(None)
            }
            Err(error) => Err(failed("can't read", &root.join(name), error)),
        })
    }

    fn folders(&self) -> BoxFuture<Result<Vec<String>, String>> {
        self.call(TIMEOUT, |root, has_progressed| {
            check_root(root)?;
            let entries =
                entries_of(root, has_progressed).map_err(|error| failed("can't list", root, error))?;
            Ok(entries.into_iter().map(|(name, _)| name).collect())
        })
    }

    fn list(&self, folder: &str, after: &str, extent: Extent) -> BoxFuture<Result<Vec<Listed>, String>> {
        let folder = folder.to_owned();
        let after = after.to_owned();
        let limit = if extent == Extent::Page { PAGE_OBJECTS } else { usize::MAX };

        self.call(TIMEOUT, move |root, has_progressed| {
            check_root(root)?;

            let mut listing = Listing { root, after: &after, limit, has_progressed, found: Vec::new() };
            listing.add(&folder).map_err(|error| failed("can't list", &root.join(folder), error))?;
            Ok(listing.found)
        })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<Result<(), String>> {
        self.call(TIMEOUT, move |root, has_progressed| {
            names.first().map_or(Ok(()), |name| check_prepared(root, name))?;
            for file in names.iter().map(|name| root.join(name)) {
                has_progressed.store(true, Relaxed);
                unless_absent(fs::remove_file(&file))
                    .map_err(|error| failed("can't delete", &file, error))?;

                // Only the folder of a full backup's parts is never written again.
                if let Some(folder) = file.parent()
                    && folder.parent().is_some_and(|parent| parent.ends_with("parts"))
                {
                    let _not_empty = fs::remove_dir(folder);
                }
            }
            Ok(())
        })
    }
}

fn create(dir: &Path) -> Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| failed("can't create", dir, error))
}

/// A directory that has disappeared was probably unmounted, so it is not created again.
fn check_root(root: &Path) -> Result<()> {
    match fs::metadata(root) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(Error::Backup("it is a file, and not a directory".into())),
        Err(error) => {
            Err(Error::Backup(format!("{error}; check the path, and mount or create the directory")))
        }
    }
}

/// The directory may be a mount point, which remains when its volume goes. What is written there is lost with the node.
fn check_prepared(root: &Path, name: &str) -> Result<()> {
    check_root(root)?;
    let folder = name.split('/').next().unwrap_or_default();
    match fs::metadata(root.join(folder)) {
        Ok(_) => Ok(()),
        Err(error) => {
            Err(Error::Backup(format!("its folder {folder}: {error}; check that its volume is mounted")))
        }
    }
}

fn read(path: &Path, has_progressed: &AtomicBool) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut contents = Vec::new();
    while (&file).take(PIECE_BYTES as u64).read_to_end(&mut contents)? > 0 {
        has_progressed.store(true, Relaxed);
    }
    Ok(contents)
}

/// Returns the entries with their names, in order.
fn entries_of(dir: &Path, has_progressed: &AtomicBool) -> io::Result<Vec<(String, fs::DirEntry)>> {
    let mut entries = Vec::new();

    // Another node may be deleting old objects.
    for entry in unless_absent(fs::read_dir(dir))?.into_iter().flatten() {
        let entry = entry?;
        entries.extend(entry.file_name().into_string().ok().map(|name| (name, entry)));
        has_progressed.store(true, Relaxed);
    }

    entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    Ok(entries)
}

struct Listing<'a> {
    root: &'a Path,
    after: &'a str,
    limit: usize,
    has_progressed: &'a AtomicBool,
    found: Vec<Listed>,
}

impl Listing<'_> {
    fn add(&mut self, folder: &str) -> io::Result<()> {
        for (name, entry) in entries_of(&self.root.join(folder), self.has_progressed)? {
            if self.found.len() >= self.limit {
                break;
            }

            // A file server may add folders of its own, which only it may read.
            let is_own = name.starts_with(|first: char| first.is_ascii_digit());
            if !is_own {
                continue;
            }

            let name = format!("{folder}/{name}");
            if entry.file_type()?.is_dir() {
                self.add(&name)?;
            } else if name.as_str() > self.after
                && let Some(metadata) = unless_absent(fs::metadata(entry.path()))?
            {
                self.found.push(Listed { name, bytes: metadata.len() });
                self.has_progressed.store(true, Relaxed);
            }
        }

        Ok(())
    }
}

fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_volume_that_goes_between_two_uploads_leaves_its_mount_point_empty() {
        let site = tempfile::tempdir().unwrap();
        let mount_point = site.path().join("archive");
        let directory = Directory::new(&mount_point).unwrap();
        directory.prepare("cluster").await.unwrap();
        directory.put("cluster/log/1", "one".into(), 0).await.unwrap();

        fs::rename(&mount_point, site.path().join("unmounted")).unwrap();
        fs::create_dir(&mount_point).unwrap();

        let error = directory.put("cluster/log/2", "two".into(), 0).await.unwrap_err();
        assert!(error.contains("volume is mounted"), "{error}");
        assert!(directory.get("cluster/log/1").await.is_err());
        assert_eq!(fs::read_dir(&mount_point).unwrap().count(), 0);
    }
}
