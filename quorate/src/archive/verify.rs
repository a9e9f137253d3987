//! Reads all of one cluster's archive, and checks that it is whole.

use std::collections::BTreeMap;

use quorate_core::Source as _;

use super::{FullBackup, Reader, catalog::Catalog, format::Fingerprint, names::Name};
use crate::error::{Error, Result};

/// How often a check begins again because the cluster has added or deleted a full backup meanwhile.
const RESTARTS: u32 = 5;

impl Reader {
    /// Checks that no object is missing, going by the names alone.
    ///
    /// # Errors
    /// The first problem.
    pub fn check_names(&mut self) -> Result<()> {
        self.while_changing(Self::find_missing)
    }

    fn find_missing(&self) -> Result<()> {
        let catalog = self.whole()?;
        let first = self.first_index()?;

        let lacks_part = catalog.manifests.keys().any(|id| catalog.missing_part(*id).is_some());
        if lacks_part {
            return Err(self.uncovered("a full backup is incomplete"));
        }

        if let Some((name, bytes)) = catalog.segments.iter().find(|(name, bytes)| name.is_truncated(**bytes))
        {
            let why = format!("it has {bytes} bytes, and not as many as its name states");
            return Err(self.client.objects.damaged(self.cluster(), Name::Segment(*name), &why).into());
        }

        match catalog.gaps_after(first).first() {
            Some(gap) => Err(self.lacks_entries_after(gap.start() - 1)),
            None => Ok(()),
        }
    }

    /// Implements [`Archive::verify`](super::Archive::verify). `advance` gets the size of what has been read.
    ///
    /// # Errors
    /// The first problem.
    pub fn verify(&mut self, advance: &mut dyn FnMut(u64)) -> Result<()> {
        self.while_changing(|reader| {
            // Gaps are checked last: an old one is permanent, and must not hide damage to what can still be restored.
            let catalog = reader.whole()?;
            let terms = reader.verify_backups(&catalog, advance)?;
            reader.verify_segments(&catalog, &terms, advance)?;
            reader.find_missing()
        })
    }

    /// Repeats a `check` that has failed if the archive has changed since its listing.
    fn while_changing(&mut self, mut check: impl FnMut(&Self) -> Result<()>) -> Result<()> {
        for _ in 0..RESTARTS {
            let Err(error) = check(self) else { return Ok(()) };

            let is_changed = |again: &Self| again.listed().manifests != self.listed().manifests;
            match Self::list(self.client.clone()).ok().filter(is_changed) {
                Some(again) => *self = again,
                None => return Err(error),
            }
        }

        check(self)
    }

    /// Reads every complete full backup. Returns the term of each one's last entry, by index.
    fn verify_backups(&self, catalog: &Catalog, advance: &mut dyn FnMut(u64)) -> Result<BTreeMap<u64, u64>> {
        let mut terms = BTreeMap::new();
        let mut buffer = vec![0; 1 << 20];

        for id in catalog.backups() {
            let mut backup = FullBackup::open(&self.client, catalog, id)?;
            terms.insert(id.index, backup.snapshot.last.term.0);

            loop {
                let read = backup.read(&mut buffer).map_err(|error| Error::Backup(error.to_string()))?;
                if read == 0 {
                    break;
                }
                advance(read as u64);
            }
        }

        Ok(terms)
    }

    /// Reads the segments that overlap too, because a restore from a later full backup may use them.
    fn verify_segments(
        &self,
        catalog: &Catalog,
        terms: &BTreeMap<u64, u64>,
        advance: &mut dyn FnMut(u64),
    ) -> Result<()> {
        // Earlier ones may be being deleted.
        let first = self.first_index()?;
        let segments = catalog.segments.iter().filter(|(name, _)| name.last > first);
        let mut download = self.client.download(segments.map(|(name, bytes)| (Name::Segment(*name), *bytes)));
        let mut last_entries: BTreeMap<u64, Fingerprint> = BTreeMap::new();

        while let Some((object @ Name::Segment(name), bytes, contents)) = download.next() {
            let segment = self.client.decode_segment(name, contents?, bytes)?;

            // A segment also has the fingerprint of the entry before its first.
            let known = name.first - 1..=name.last;
            let differs = |(index, entry): (&u64, &Fingerprint)| {
                segment.fingerprint_at(*index).is_some_and(|it| it != *entry)
            };
            let has_other_term = |(index, term): (&u64, &u64)| {
                segment.fingerprint_at(*index).is_some_and(|it| it.term != *term)
            };
            let contradicts_segment = last_entries.range(known.clone()).any(differs);
            let contradicts_backup = terms.range(known).any(has_other_term);
            if contradicts_segment || contradicts_backup {
                return Err(self.client.forked(object));
            }

            if let Some(entry) = segment.fingerprint_at(name.last) {
                last_entries.insert(name.last, entry);
            }
            advance(bytes);
        }

        Ok(())
    }
}
