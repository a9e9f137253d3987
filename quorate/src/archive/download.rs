//! Downloads objects in the background, for a caller that blocks.

use std::{
    collections::VecDeque,
    fmt,
    sync::{Arc, mpsc},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    runtime::{self, Runtime},
    time::sleep,
};

use super::{
    Extent, Segment,
    fork::Overlap,
    names::{Kind, Name, SegmentName},
    objects::{Found, Objects, ReadError},
};
use crate::error::{Error, Result};

/// The limits of what is downloaded in advance.
const PREFETCH_OBJECTS: usize = 16;
const PREFETCH_BYTES: u64 = 16 << 20;

/// The pauses before a failed download is repeated.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];

/// Downloads the objects of one cluster.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) objects: Objects,
    pub(super) cluster: u64,
    pub(super) threads: Arc<Threads>,
}

impl Client {
    /// Lists all objects of one kind from `index` on.
    pub(super) fn list(&self, kind: Kind, index: u64) -> Result<Vec<Found>> {
        let (objects, cluster) = (self.objects.clone(), self.cluster);
        let listing =
            self.threads.spawn(async move { objects.list(cluster, kind, index, Extent::All).await });
        listing.wait()?.map_err(Error::Backup)
    }

    pub(super) fn fetch(&self, name: Name) -> Task<Result<Bytes, ReadError>> {
        let Self { objects, cluster, threads } = self.clone();
        threads.spawn(async move { retry(|| objects.get(cluster, name)).await })
    }

    pub(super) fn read_segment(&self, name: SegmentName) -> Result<Segment, ReadError> {
        self.decode_segment(name, self.fetch(Name::Segment(name)).wait()??, 0)
    }

    pub(super) fn is_fork(&self, overlap: Overlap) -> Result<bool, ReadError> {
        let Self { objects, cluster, threads } = self.clone();
        threads.spawn(async move { retry(|| overlap.is_fork(&objects, cluster)).await }).wait()?
    }

    /// Prepares the download of `objects`, each of which is a name and a size.
    pub(super) fn download(&self, objects: impl Iterator<Item = (Name, u64)>) -> Download {
        Download { client: self.clone(), waiting: objects.collect(), running: VecDeque::new() }
    }

    pub(super) fn decode_segment(
        &self,
        name: SegmentName,
        contents: Bytes,
        bytes: u64,
    ) -> Result<Segment, ReadError> {
        Segment::decode(name, contents, bytes)
            .map_err(|why| self.objects.damaged(self.cluster, Name::Segment(name), &why))
    }

    /// Says that an object contradicts the segments.
    pub(super) fn foreign(&self, name: Name) -> ReadError {
        ReadError::Unusable(format!(
            "{} does not continue the objects before it, because two copies of one cluster have written to this archive",
            self.objects.describe(self.cluster, name)
        ))
    }
}

async fn retry<T, F: Future<Output = Result<T, ReadError>>>(attempt: impl Fn() -> F) -> Result<T, ReadError> {
    for pause in RETRY_PAUSES {
        match attempt().await {
            Err(ReadError::Unavailable(_)) => sleep(pause).await,
            result => return result,
        }
    }
    attempt().await
}

/// Returns objects in order, and downloads the next ones meanwhile.
pub(super) struct Download {
    pub(super) client: Client,
    pub(super) waiting: VecDeque<(Name, u64)>,
    running: VecDeque<Fetch>,
}

/// An object whose download has begun.
struct Fetch {
    name: Name,
    bytes: u64,
    task: Task<Result<Bytes, ReadError>>,
}

impl Download {
    /// Returns the next object's name, size and contents.
    pub(super) fn next(&mut self) -> Option<(Name, u64, Result<Bytes, ReadError>)> {
        while self.may_prefetch() {
            let Some((name, bytes)) = self.waiting.pop_front() else { break };
            let task = self.client.fetch(name);
            self.running.push_back(Fetch { name, bytes, task });
        }

        let Fetch { name, bytes, task } = self.running.pop_front()?;
        Some((name, bytes, task.wait().flatten()))
    }

    fn may_prefetch(&self) -> bool {
        let running_bytes: u64 = self.running.iter().map(|fetch| fetch.bytes).sum();
        self.running.len() < PREFETCH_OBJECTS && running_bytes < PREFETCH_BYTES
    }
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download").finish_non_exhaustive()
    }
}

/// A runtime of the reader's own, so that its caller may have any or none.
pub(super) struct Threads(Option<Runtime>);

pub(super) struct Task<T>(mpsc::Receiver<T>);

impl Threads {
    pub(super) fn start() -> Result<Self> {
        let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| Error::Backup(format!("can't start a thread: {error}")))?;
        Ok(Self(Some(runtime)))
    }

    pub(super) fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Task<T> {
        let (sender, result) = mpsc::channel();
        if let Some(runtime) = &self.0 {
            runtime.spawn(async move {
                let output = work.await;
                let _cancelled = sender.send(output);
            });
        }
        Task(result)
    }
}

impl Drop for Threads {
    /// Waiting for the threads would panic inside another runtime.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl<T> Task<T> {
    pub(super) fn wait(self) -> Result<T, ReadError> {
        self.0.recv().map_err(|_| ReadError::Unavailable("reading the archive has panicked".into()))
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        Self::Backup(error.to_string())
    }
}
