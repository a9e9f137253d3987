//! A full backup and the entries after it, which are downloaded as they are read.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use quorate_core::{Snapshot, Source, StateError};

use super::{
    Segment,
    catalog::Catalog,
    download::{Client, Download},
    format::{Fingerprint, Manifest},
    names::{BackupId, Name, SegmentName, system_time},
    objects::ReadError,
};
use crate::error::{Error, Result};

/// A full backup. Not a stable interface.
#[derive(Debug)]
pub struct FullBackup {
    /// Its position in the log.
    pub snapshot: Snapshot,
    /// Whether it is the state of a [`Node`](crate::Node), and not the server's.
    pub is_application: bool,
    /// When it was taken.
    pub time: SystemTime,
    /// Its size in the archive.
    pub stored_bytes: u64,
    /// What was wrong with those that were tried before it.
    pub passed_over: Vec<String>,
    pub(super) manifest: Manifest,
    pub(super) parts: Download,
    /// What is left of the current part.
    part: Bytes,
    damage: Arc<OnceLock<String>>,
}

impl FullBackup {
    pub(super) fn open(client: &Client, catalog: &Catalog, id: BackupId) -> Result<Self, ReadError> {
        let parts = catalog.manifests.get(&id).copied().unwrap_or_default();
        let name = Name::Manifest(id, parts);
        let damaged = |why: String| client.objects.damaged(client.cluster, name, &why);

        let contents = client.fetch(name).wait()??;
        let manifest = Manifest::decode(contents).map_err(|error| damaged(error.to_string()))?;

        let size_of = |number| catalog.parts.get(&(id, number)).copied().unwrap_or_default();
        Ok(Self {
            snapshot: manifest.snapshot(id.index).map_err(damaged)?,
            is_application: manifest.is_application,
            time: system_time(id.time),
            stored_bytes: catalog.bytes_of(id),
            passed_over: Vec::new(),
            manifest,
            parts: client.download((0..parts).map(|number| (Name::Part(id, number), size_of(number)))),
            part: Bytes::new(),
            damage: Arc::default(),
        })
    }

    /// Fails if a copy of the cluster has uploaded it. The segment that has its last entry, or follows that, shows it.
    pub(super) fn check_against(&self, catalog: &Catalog, id: BackupId) -> Result<(), ReadError> {
        let client = &self.parts.client;
        let has_entry = |name: &&SegmentName| (name.first - 1..=name.last).contains(&id.index);

        for name in catalog.segments.keys().filter(has_entry) {
            match client.read_segment(*name) {
                Ok(segment) if self.manifest.contradicts(id.index, &segment) => {
                    return Err(client.foreign(catalog.manifest(id)));
                }
                Ok(_) | Err(ReadError::Unusable(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the cell that records the first read error. The state machine may replace that error with its own.
    pub(super) fn damage(&self) -> Arc<OnceLock<String>> {
        self.damage.clone()
    }
}

impl Source for FullBackup {
    fn read(&mut self, out: &mut [u8]) -> Result<usize, StateError> {
        let mut filled = 0;
        while filled < out.len() {
            if self.part.is_empty() {
                let Some((_, _, part)) = self.parts.next() else { break };
                if let Err(why) = &part {
                    self.damage.get_or_init(|| why.to_string());
                }
                self.part = part.map_err(Error::from)?;
            }

            let bytes = self.part.len().min(out.len() - filled);
            self.part.copy_to_slice(&mut out[filled..filled + bytes]);
            filled += bytes;
        }

        Ok(filled)
    }
}

/// Consecutive entries. Not a stable interface.
pub struct Segments {
    catalog: Arc<Catalog>,
    objects: Download,
    /// The last entry so far, and what is known about it.
    last: u64,
    term: Option<u64>,
    fingerprint: Option<Fingerprint>,
    /// Follows the last segment, if the archive goes on later.
    gap: Option<Error>,
}

impl Segments {
    /// Begins after the entry at `index`, which was appended in `term` if that is known.
    pub(super) fn new(client: &Client, catalog: Arc<Catalog>, index: u64, term: Option<u64>) -> Self {
        let objects = download_after(client, &catalog, index);
        Self { catalog, objects, last: index, term, fingerprint: None, gap: None }
    }

    pub(super) fn ending_with(self, gap: Option<Error>) -> Self {
        Self { gap, ..self }
    }

    /// Returns about how much must be downloaded to get to `index`.
    #[must_use]
    pub fn stored_bytes_through(&self, index: u64) -> u64 {
        let is_needed = |name: &Name| matches!(name, Name::Segment(segment) if segment.first <= index);
        self.objects.waiting.iter().filter(|(name, _)| is_needed(name)).map(|(_, bytes)| bytes).sum()
    }

    fn read(&mut self) -> Result<Option<Segment>> {
        let Some((name, mut segment)) = self.next_usable()? else {
            return self.gap.take().map_or(Ok(None), Err);
        };

        // The segments of two leaders may overlap, and no entry may be applied twice.
        segment.start_at(self.last + 1);

        // A copy of the cluster has the same id, and a restore must not mix the two histories (decision 63).
        let is_foreign = segment.previous.is_some_and(|previous| {
            let has_other_entry = self.fingerprint.is_some_and(|own| own != previous);
            let has_other_term = self.term.is_some_and(|own| own != previous.term);
            has_other_entry || has_other_term
        });
        if is_foreign {
            let why = self.objects.client.foreign(Name::Segment(name));
            return Err(ends_at(self.last, &why.to_string()));
        }

        self.last = name.last;
        self.term = None;
        self.fingerprint = segment.fingerprint_at(name.last);
        Ok(Some(segment))
    }

    fn next_usable(&mut self) -> Result<Option<(SegmentName, Segment)>> {
        while let Some((Name::Segment(name), bytes, contents)) = self.objects.next() {
            match contents.and_then(|contents| self.objects.client.decode_segment(name, contents, bytes)) {
                Ok(segment) => return Ok(Some((name, segment))),
                Err(ReadError::Unusable(why)) => self.pass_over(name, &why),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Goes on without a segment, since another leader may have uploaded its entries too.
    fn pass_over(&mut self, name: SegmentName, why: &str) {
        let end_of =
            |catalog: &Catalog| catalog.segments_after(self.last).last().map_or(self.last, |it| it.last);
        let former_end = end_of(&self.catalog);
        Arc::make_mut(&mut self.catalog).segments.remove(&name);

        let end = end_of(&self.catalog);
        if end < former_end {
            self.gap = Some(ends_at(end, why));
        }
        self.objects = download_after(&self.objects.client, &self.catalog, self.last);
    }
}

fn ends_at(index: u64, why: &str) -> Error {
    Error::Backup(format!("{why}. The log can be read up to index {index}, so choose that or an earlier one"))
}

fn download_after(client: &Client, catalog: &Catalog, index: u64) -> Download {
    let names = catalog.segments_after(index).into_iter();
    client.download(names.map(|name| (Name::Segment(name), catalog.segments[&name])))
}

impl Iterator for Segments {
    type Item = Result<Segment>;

    fn next(&mut self) -> Option<Result<Segment>> {
        self.read().transpose()
    }
}

impl fmt::Debug for Segments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Segments").field("last", &self.last).finish_non_exhaustive()
    }
}
