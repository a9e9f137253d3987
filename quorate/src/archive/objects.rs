//! [`Objects`]: encrypts what goes into a bucket, and checks what comes out.
//!
//! The plaintext of an object is [`MAGIC`], its [label](Name::label) and a line feed, and its contents. So no object can take the place of
//! another.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use tokio::task::spawn_blocking;

use super::{
    Bucket, Cipher, Extent, Segment,
    names::{self, BackupId, Kind, Name, SegmentName},
};
use crate::{legacy, settings::escape::escape};

/// The number is the version of all formats in an archive. It also rises if the entries get a meaning that the previous
/// release would silently skip, so that it refuses to restore them instead.
const MAGIC: &str = "quorate archive 2\n";

/// A service's error may be a whole page.
const MAX_ERROR_CHARS: usize = 700;

/// How often the patience with a silent upload may double.
const MAX_DOUBLINGS: u32 = 4;

#[derive(Clone)]
pub(super) struct Objects {
    bucket: Arc<dyn Bucket>,
    cipher: Arc<dyn Cipher>,
}

/// Why an object cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    /// Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// It is missing or damaged, or its key is.
    #[error("{0}")]
    Unusable(String),
}

/// One of the archive's objects in a listing.
#[derive(Clone, Copy)]
pub(super) struct Found {
    pub(super) name: Name,
    pub(super) bytes: u64,
}

impl Objects {
    pub(super) fn new(bucket: Arc<dyn Bucket>, cipher: Arc<dyn Cipher>) -> Self {
        Self { bucket, cipher }
    }

    /// See [`Bucket::detached`].
    pub(super) fn detached(&self) -> Self {
        Self::new(self.bucket.detached().unwrap_or_else(|| self.bucket.clone()), self.cipher.clone())
    }

    pub(super) fn location(&self) -> String {
        escape(self.bucket.location())
    }

    pub(super) fn directory(&self) -> Option<&Path> {
        self.bucket.directory()
    }

    pub(super) fn is_simulated(&self) -> bool {
        self.bucket.is_simulated()
    }

    /// Returns the id of the key that encrypts.
    pub(super) fn key(&self) -> u32 {
        self.cipher.keys()[0]
    }

    pub(super) fn has_key(&self, key: u32) -> bool {
        self.cipher.keys().contains(&key)
    }

    /// Creates the root, and the folder of `cluster` if there is one.
    pub(super) async fn prepare(&self, cluster: Option<u64>) -> Result<(), String> {
        let folder = cluster.map(names::cluster_folder).unwrap_or_default();
        self.bucket.prepare(&folder).await.map_err(|why| self.failed("use", &why))
    }

    /// Returns the clusters that have a folder.
    pub(super) async fn clusters(&self) -> Result<Vec<u64>, String> {
        let folders = self.bucket.folders().await.map_err(|why| self.failed("list", &why))?;
        let cluster_of = |folder: String| {
            u64::from_str_radix(&folder, 16).ok().filter(|id| names::cluster_folder(*id) == folder)
        };
        Ok(folders.into_iter().filter_map(cluster_of).collect())
    }

    /// Lists the objects of one kind whose [index](Name::index) is at least `index`.
    ///
    /// Beginning there also spares a versioned bucket the delete markers of all that was pruned.
    pub(super) async fn list(
        &self,
        cluster: u64,
        kind: Kind,
        index: u64,
        extent: Extent,
    ) -> Result<Vec<Found>, String> {
        self.list_after(&kind.folder(cluster), kind.start(cluster, index), extent).await
    }

    pub(super) async fn list_parts(&self, cluster: u64, id: BackupId) -> Result<Vec<Found>, String> {
        let folder = names::parts_folder(cluster, id);
        self.list_after(&folder, folder.clone(), Extent::All).await
    }

    /// Leaves out foreign objects.
    async fn list_after(
        &self,
        folder: &str,
        mut after: String,
        extent: Extent,
    ) -> Result<Vec<Found>, String> {
        loop {
            let listed =
                self.bucket.list(folder, &after, extent).await.map_err(|why| self.failed("list", &why))?;
            let found: Vec<Found> = listed
                .iter()
                .filter_map(|object| Some(Found { name: Name::parse(&object.name)?.1, bytes: object.bytes }))
                .collect();

            // A page may have only foreign objects.
            match listed.into_iter().map(|object| object.name).max() {
                Some(last) if found.is_empty() && extent == Extent::Page && last > after => after = last,
                _ => return Ok(found),
            }
        }
    }

    pub(super) async fn delete(&self, cluster: u64, names: &[Name]) -> Result<(), String> {
        if names.is_empty() {
            return Ok(());
        }

        let names = names.iter().map(|name| name.text(cluster)).collect();
        self.bucket.delete(names).await.map_err(|why| self.failed("delete from", &why))
    }

    /// Returns the encrypted object whose contents are `pieces`.
    pub(super) async fn seal(&self, cluster: u64, name: Name, pieces: Vec<Bytes>) -> Result<Bytes, String> {
        self.encrypt(&name.label(cluster), pieces).await
    }

    async fn encrypt(&self, label: &str, mut pieces: Vec<Bytes>) -> Result<Bytes, String> {
        pieces.insert(0, format!("{MAGIC}{label}\n").into());
        let object = self.compute(move |cipher| cipher.encrypt(&pieces)).await?;
        object.map(Bytes::from).map_err(|why| format!("can't encrypt an object: {why}"))
    }

    /// Replaces the [marker](names::marker), and returns the object. Encryption is random, so no two are equal.
    pub(super) async fn put_marker(
        &self,
        cluster: u64,
        text: String,
        failures: u32,
    ) -> Result<Bytes, String> {
        let name = names::marker(cluster);
        let object = self.encrypt(&name, vec![text.into()]).await?;

        let stored = self.bucket.put(&name, object.clone(), failures.min(MAX_DOUBLINGS));
        stored.await.map_err(|why| self.failed("write to", &why))?;
        Ok(object)
    }

    /// Returns the marker as it is stored.
    pub(super) async fn get_marker(&self, cluster: u64) -> Result<Option<Bytes>, String> {
        self.bucket.get(&names::marker(cluster)).await.map_err(|why| self.failed("read from", &why))
    }

    /// Stores what [`Objects::seal`] has returned, after this many `failures` to do so.
    pub(super) async fn put(
        &self,
        cluster: u64,
        name: Name,
        object: Bytes,
        failures: u32,
    ) -> Result<(), String> {
        let stored = self.bucket.put(&name.text(cluster), object, failures.min(MAX_DOUBLINGS));
        stored.await.map_err(|why| self.failed("write to", &why))
    }

    /// Returns an object's contents.
    pub(super) async fn get(&self, cluster: u64, name: Name) -> Result<Bytes, ReadError> {
        let text = name.text(cluster);
        let unusable = |what: &str| ReadError::Unusable(format!("{} {what}", self.describe(cluster, name)));

        let Some(position) = self.cipher.keys().iter().position(|key| *key == name.key()) else {
            let given: Vec<String> = self.cipher.keys().iter().map(|key| format!("{key:08x}")).collect();
            return Err(unusable(&format!(
                "is encrypted with another key (id {:08x}) than those given ({}). Add the key that the cluster had then",
                name.key(),
                given.join(", ")
            )));
        };

        let object = match self.bucket.get(&text).await {
            Ok(Some(object)) => object,
            Ok(None) => return Err(unusable("is missing")),
            Err(why) => return Err(ReadError::Unavailable(self.failed("read from", &why))),
        };

        let decrypted = self.compute(move |cipher| cipher.decrypt(position, &object)).await;
        let plaintext = decrypted.map_err(ReadError::Unavailable)?;
        let plaintext = Bytes::from(plaintext.map_err(|why| self.damaged(cluster, name, &why))?);

        let after = |magic: &str| plaintext.strip_prefix(magic.as_bytes());
        let Some(named) = after(MAGIC).or_else(|| after(legacy::ARCHIVE_MAGIC)) else {
            return Err(unusable("has an unknown format. Use a newer release of quorate"));
        };
        match named.strip_prefix(format!("{}\n", name.label(cluster)).as_bytes()) {
            Some(contents) => Ok(plaintext.slice_ref(contents)),
            None => Err(self.damaged(cluster, name, "it has the contents of another object")),
        }
    }

    pub(super) async fn get_segment(&self, cluster: u64, name: SegmentName) -> Result<Segment, ReadError> {
        let contents = self.get(cluster, Name::Segment(name)).await?;
        Segment::decode(name, contents, 0).map_err(|why| self.damaged(cluster, Name::Segment(name), &why))
    }

    pub(super) fn damaged(&self, cluster: u64, name: Name, why: &str) -> ReadError {
        ReadError::Unusable(format!("{} is damaged: {}", self.describe(cluster, name), escape(why)))
    }

    pub(super) fn describe(&self, cluster: u64, name: Name) -> String {
        format!("{}/{}", self.location().trim_end_matches('/'), name.text(cluster))
    }

    /// Keeps encryption off the threads that serve requests.
    async fn compute<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Cipher) -> T + Send + 'static,
    ) -> Result<T, String> {
        let cipher = self.cipher.clone();
        if self.is_simulated() {
            return Ok(job(&*cipher));
        }

        spawn_blocking(move || job(&*cipher)).await.map_err(|error| error.to_string())
    }

    fn failed(&self, action: &str, why: &str) -> String {
        let why: String = why.chars().take(MAX_ERROR_CHARS).collect();
        format!("can't {action} {}: {}", self.location(), escape(why))
    }
}
