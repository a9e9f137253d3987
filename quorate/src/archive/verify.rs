//! Reads all of one cluster's archive, and checks that it is whole.

use std::collections::BTreeMap;

use super::{
    FullBackup, Reader,
    catalog::Catalog,
    format::{Fingerprint, Manifest},
    names::{BackupId, Name},
    objects::ReadError,
};
use crate::error::{Error, Result};

/// How often a check begins again because the cluster has added or deleted a full backup meanwhile.
const RESTARTS: u32 = 5;

/// The objects that are of no use, and why.
#[derive(Default)]
struct Findings(Vec<(Name, String)>);

impl Findings {
    /// Notes what is wrong with an object, if anything. Fails if that is unknown, because the bucket does not answer.
    fn note<T>(&mut self, name: Name, result: Result<T, ReadError>) -> Result<Option<T>> {
        match result {
            Ok(value) => return Ok(Some(value)),
            Err(ReadError::Unusable(why)) => self.0.push((name, why)),
            Err(error) => return Err(error.into()),
        }
        Ok(None)
    }
}

impl Reader {
    /// Checks that no object is missing, going by the names alone.
    ///
    /// # Errors
    /// The first problem.
    pub fn check_names(&mut self) -> Result<()> {
        self.while_changing(|reader| reader.find_missing())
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
    /// The first problem. It reads on after a damaged object, so that the [ranges](Reader::ranges) then leave out all.
    pub fn verify(&mut self, advance: &mut dyn FnMut(u64)) -> Result<()> {
        self.while_changing(|reader| {
            let catalog = reader.whole()?;
            let mut findings = Findings::default();
            let manifests = reader.verify_backups(&catalog, &mut findings, advance)?;
            reader.verify_segments(&catalog, &manifests, &mut findings, advance)?;
            reader.unusable = findings.0.iter().map(|(name, _)| *name).collect();

            // Gaps come last: an old one is permanent, and must not hide damage to what can still be restored.
            match findings.0.into_iter().next() {
                Some((_, why)) => Err(Error::Backup(why)),
                None => reader.find_missing(),
            }
        })
    }

    /// Repeats a `check` that has failed if the archive has changed since its listing.
    fn while_changing(&mut self, mut check: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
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

    /// Reads every complete full backup, and returns the manifests.
    fn verify_backups(
        &self,
        catalog: &Catalog,
        findings: &mut Findings,
        advance: &mut dyn FnMut(u64),
    ) -> Result<Vec<(BackupId, Manifest)>> {
        let mut manifests = Vec::new();
        for id in catalog.backups() {
            let opened = FullBackup::open(&self.client, catalog, id);
            let Some(mut backup) = findings.note(catalog.manifest(id), opened)? else { continue };

            while let Some((name, bytes, contents)) = backup.parts.next() {
                findings.note(name, contents)?;
                advance(bytes);
            }
            manifests.push((id, backup.manifest));
        }
        Ok(manifests)
    }

    /// Reads the segments that overlap too, because a restore from a later full backup may use them.
    fn verify_segments(
        &self,
        catalog: &Catalog,
        manifests: &[(BackupId, Manifest)],
        findings: &mut Findings,
        advance: &mut dyn FnMut(u64),
    ) -> Result<()> {
        // Earlier ones may be being deleted.
        let first = self.first_index()?;
        let segments = catalog.segments.iter().filter(|(name, _)| name.last > first);
        let mut download = self.client.download(segments.map(|(name, bytes)| (Name::Segment(*name), *bytes)));
        let mut last_entries: BTreeMap<u64, Fingerprint> = BTreeMap::new();

        while let Some((object @ Name::Segment(name), bytes, contents)) = download.next() {
            advance(bytes);
            let decoded = contents.and_then(|contents| self.client.decode_segment(name, contents, bytes));
            let Some(segment) = findings.note(object, decoded)? else { continue };

            // A segment also has the fingerprint of the entry before its first.
            let differs = |(index, entry): (&u64, &Fingerprint)| {
                segment.fingerprint_at(*index).is_some_and(|it| it != *entry)
            };
            let is_foreign = last_entries.range(name.first - 1..=name.last).any(differs);
            let foreign_backups = manifests.iter().filter(|(id, it)| it.contradicts(id.index, &segment));
            let foreign =
                foreign_backups.map(|(id, _)| catalog.manifest(*id)).chain(is_foreign.then_some(object));
            findings.0.extend(foreign.map(|name| (name, self.client.foreign(name).to_string())));

            if let Some(entry) = segment.fingerprint_at(name.last) {
                last_entries.insert(name.last, entry);
            }
        }

        Ok(())
    }
}
