//! [`Directory`]: a [`Bucket`] in the file system, which may be a network mount.

use std::{
    fs::{self, DirBuilder},
    io::{self, ErrorKind},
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

use super::{Bucket, Listed};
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

pub(super) struct Directory {
    root: PathBuf,
    calls: Arc<Semaphore>,
}

impl Directory {
    pub(super) fn new(path: &Path) -> Result<Self, String> {
        let root = std::path::absolute(path).map_err(|error| error.to_string())?;
        Ok(Self { root, calls: Arc::new(Semaphore::new(CONCURRENT_CALLS)) })
    }

    /// Runs `job` with the root, on a thread of its own.
    fn call<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Path) -> Result<T> + Send + 'static,
    ) -> BoxFuture<Result<T, String>> {
        self.long_call(|root, _| job(root))
    }

    /// Like [`Directory::call`], for a job that sets a flag whenever it has made progress.
    fn long_call<T: Send + 'static>(
        &self,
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
                if let Ok(result) = timeout(TIMEOUT, &mut call).await {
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

    fn prepare(&self) -> BoxFuture<Result<(), String>> {
        self.call(create)
    }

    fn put(&self, name: &str, contents: Bytes) -> BoxFuture<Result<(), String>> {
        let name = name.to_owned();
        self.call(move |root| {
            check_root(root)?;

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
            partial.write(&contents)?;
            partial.finish()?.publish(&file)
        })
    }

    fn get(&self, name: &str) -> BoxFuture<Result<Option<Bytes>, String>> {
        let name = name.to_owned();
        self.call(move |root| match fs::read(root.join(&name)) {
            Ok(contents) => Ok(Some(contents.into())),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                check_root(root)?;
                Ok(None)
            }
            Err(error) => Err(failed("can't read", &root.join(name), error)),
        })
    }

    fn list(&self, folder: &str, after: Option<&str>) -> BoxFuture<Result<Vec<Listed>, String>> {
        let folder = folder.to_owned();
        let after = after.unwrap_or_default().to_owned();

        self.long_call(move |root, has_progressed| {
            check_root(root)?;

            let mut found = Vec::new();
            let listed = list(root, &folder, &after, &mut |object| {
                has_progressed.store(true, Relaxed);
                found.push(object);
            });
            listed.map_err(|error| failed("can't list", &root.join(folder), error))?;
            Ok(found)
        })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<Result<(), String>> {
        self.long_call(move |root, has_progressed| {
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

fn list(root: &Path, folder: &str, after: &str, found: &mut dyn FnMut(Listed)) -> io::Result<()> {
    // Another node may be deleting old objects.
    let Some(entries) = unless_absent(fs::read_dir(root.join(folder)))? else { return Ok(()) };

    // As in a bucket, `full` is listed first. So whatever its manifests need is complete when the rest is listed.
    let mut entries = entries.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_cached_key(fs::DirEntry::file_name);

    for entry in entries {
        let Some(name) = Path::new(folder).join(entry.file_name()).to_str().map(str::to_owned) else {
            continue;
        };

        if entry.file_type()?.is_dir() {
            // The root of a volume has folders that only its owner may read.
            let is_cluster = name.len() == 16 && name.bytes().all(|digit| digit.is_ascii_hexdigit());
            let is_below_root = !folder.is_empty();
            if is_cluster || is_below_root {
                list(root, &name, after, found)?;
            }
        } else if name.as_str() > after
            && let Some(metadata) = unless_absent(entry.metadata())?
        {
            found(Listed { name, bytes: metadata.len() });
        }
    }

    Ok(())
}

fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
