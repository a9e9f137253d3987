//! [`Reader`]: finds a moment in one cluster's archive, and downloads what is needed to restore it. Its calls block.

use std::{collections::BTreeMap, fmt, iter, ops::RangeInclusive, sync::Arc, time::SystemTime};

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use quorate_core::{Snapshot, Source, StateError};

use super::{
    Archive, Range, Segment,
    catalog::{Catalog, Chain},
    download::{Client, Download, Threads},
    format::{Fingerprint, Manifest, TOLERANCE},
    names::{BackupId, Name, SegmentName, micros, show, system_time},
};
use crate::{
    error::{Error, Result},
    settings::escape::escape,
};

/// Two leaders' clocks may differ by this many µs before a time counts as ambiguous.
const CLOCK_SKEW: u64 = 5_000_000;

/// A point in a cluster's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Moment {
    /// After the log entry with this index. All steps of one entry take effect together, so the state before a
    /// [step](crate::history::Step) is at its index less 1.
    Index(u64),
    /// After the last entry that was committed by this time.
    Time(SystemTime),
    /// After the last entry.
    End,
}

/// Reads the objects that one cluster had when it was opened. Not a stable interface.
pub struct Reader {
    pub(super) client: Client,
    pub(super) catalog: Catalog,
    pub(super) chains: Vec<Chain>,
}

impl Reader {
    /// Lists the archive, which must have one cluster unless one was chosen.
    ///
    /// # Errors
    /// Also if it cannot be listed.
    pub fn open(archive: &Archive) -> Result<Self> {
        match <[Self; 1]>::try_from(Self::open_all(archive)?) {
            Ok([reader]) => Ok(reader),
            // The newest may be one that was formed empty by mistake.
            Err(readers) => Err(Error::Backup(format!(
                "{} has the archives of several clusters. Choose one, with `Archive::cluster` or --from-cluster: {}",
                archive.objects.location(),
                describe_all(&readers)
            ))),
        }
    }

    /// Returns a reader for each cluster, or for the chosen one. The one that was written last comes last.
    ///
    /// # Errors
    /// If the archive cannot be listed, or has no such cluster.
    pub fn open_all(archive: &Archive) -> Result<Vec<Self>> {
        let threads = Arc::new(Threads::start()?);
        let objects = archive.objects.clone();
        let listing = threads.spawn(async move { objects.list("", None).await });
        let listed = listing.wait()?.map_err(Error::Backup)?;

        let mut catalogs: BTreeMap<u64, Catalog> = BTreeMap::new();
        for object in listed {
            catalogs.entry(object.cluster).or_default().add(object);
        }

        let mut readers = Vec::new();
        for (cluster, catalog) in catalogs {
            let client = Client { objects: archive.objects.clone(), cluster, threads: threads.clone() };
            readers.push(Self { client, chains: catalog.chains(), catalog });
        }
        readers.sort_by_key(|reader| reader.chains.last().map(Chain::last_time));

        let location = archive.objects.location();
        if readers.is_empty() {
            return Err(Error::Backup(format!(
                "{location} holds no archive. Give the location that the nodes were given"
            )));
        }

        let Some(chosen) = &archive.cluster else { return Ok(readers) };
        let chosen_id = u64::from_str_radix(chosen.trim(), 16).ok();
        match readers.iter().position(|reader| Some(reader.cluster()) == chosen_id) {
            Some(position) => Ok(vec![readers.swap_remove(position)]),
            None => Err(Error::Backup(format!(
                "{location} has no cluster '{}', but {}",
                escape(chosen),
                describe_all(&readers)
            ))),
        }
    }

    pub(super) fn list_again(&mut self) -> Result<()> {
        let objects = self.client.objects.clone();
        let folder = format!("{:016x}", self.cluster());
        let listed = self.client.threads.spawn(async move { objects.list(&folder, None).await }).wait()?;

        let mut catalog = Catalog::default();
        catalog.extend(listed.map_err(Error::Backup)?);
        self.chains = catalog.chains();
        self.catalog = catalog;
        Ok(())
    }

    /// Returns the cluster's id.
    #[must_use]
    pub const fn cluster(&self) -> u64 {
        self.client.cluster
    }

    /// Returns what can be restored.
    #[must_use]
    pub fn ranges(&self) -> Vec<Range> {
        let range_of = |chain: &Chain| Range {
            cluster: format!("{:016x}", self.cluster()),
            first_index: chain.backup.index,
            last_index: chain.last(),
            first_time: system_time(chain.backup.time),
            last_time: system_time(chain.last_time()),
        };
        self.chains.iter().map(range_of).collect()
    }

    /// Returns the size of all objects.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.catalog.parts.values().chain(self.catalog.segments.values()).sum()
    }

    // ---- moments ----

    /// Returns the first index that can be restored.
    ///
    /// # Errors
    /// If there is none.
    pub fn first_index(&self) -> Result<u64> {
        let first = self.chains.first().map(|chain| chain.backup.index);
        first.ok_or_else(|| self.uncovered("nothing can be restored"))
    }

    /// Returns the last index that any object has.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.catalog.last_index().unwrap_or_default()
    }

    /// Returns the index of `moment`.
    ///
    /// # Errors
    /// If exactly that state cannot be restored.
    pub fn index_of(&self, moment: Moment) -> Result<u64> {
        let index = match moment {
            Moment::Index(index) => index,
            Moment::Time(time) => {
                let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                return self.index_at(micros(since_epoch));
            }
            Moment::End => self.last_index(),
        };

        if self.chains.iter().any(|chain| chain.contains(index)) {
            return Ok(index);
        }

        let what = match moment {
            Moment::End => format!(
                "the last entry, at index {index}, cannot be restored, because earlier ones are missing"
            ),
            _ => format!("index {index} cannot be restored"),
        };
        Err(self.uncovered(&what))
    }

    /// Returns the index of the last entry that was committed by `time`.
    fn index_at(&self, time: u64) -> Result<u64> {
        // The archive cannot tell whether anything happened after its last segment.
        let reaches = |chain: &&Chain| chain.segments.iter().any(|segment| segment.time >= time);
        let mut chains = self.chains.iter().filter(|chain| chain.backup.time <= time).filter(reaches);
        let chain = chains
            .next_back()
            .ok_or_else(|| self.uncovered(&format!("{} cannot be restored", show(time))))?;

        // If no segment is later than `time`, one ends exactly then.
        let first_later = chain.segments.iter().position(|segment| segment.time > time);
        let position = first_later.or_else(|| chain.segments.iter().rposition(SegmentName::has_time));
        let (earlier, later) = chain.segments.split_at(position.unwrap_or_default());

        let is_repeated = later.iter().any(|segment| segment.has_time() && segment.time + CLOCK_SKEW < time);

        // A chain's times are upper bounds, so it may seem to end a little after the next has begun.
        let is_in_another_chain = chains.any(|earlier| earlier.last_time() > chain.backup.time + CLOCK_SKEW);
        if is_repeated || is_in_another_chain {
            return Err(Error::Backup(format!(
                "{} is ambiguous, because later entries have earlier times, as when clocks are set back. Choose an index instead",
                show(time)
            )));
        }

        self.index_within(later[0], earlier, chain.backup.index, time)
    }

    /// Finds `time` in the marks of the segment `name`. Its chain has a full backup at `start`, and the `earlier` segments.
    fn index_within(&self, name: SegmentName, earlier: &[SegmentName], start: u64, time: u64) -> Result<u64> {
        let segment = self.read_segment(name)?;

        // The last entry that is known to have been committed by `time`.
        let last_timed = earlier.iter().rfind(|segment| segment.has_time());
        let mut index = last_timed.map_or(start, |segment| segment.last);

        // No entry after `index` was committed before this. Only a mark's lower bound shows that: the time of a mark, a
        // segment or a backup may be long after the commits of later entries.
        let mut earliest = 0;

        // Segments may overlap, so the marks of entries that an earlier one has are skipped.
        let before = earlier.last().map_or(start, |segment| segment.last);
        for mark in segment.marks.iter().filter(|mark| mark.last > before) {
            let is_included = mark.time <= time;
            let follows_untimed = index < before;
            if is_included || !follows_untimed {
                earliest = earliest.max(mark.time.saturating_sub(mark.uncertainty));
            }
            if !is_included {
                break;
            }
            index = mark.last;
        }

        let is_within_tolerance = |earliest: u64| earliest + TOLERANCE >= time;
        if is_within_tolerance(earliest) {
            return Ok(index);
        }

        // Entries are committed in order, so the lower bounds of the previous segment hold too.
        if let Some(previous) = last_timed {
            let marks = self.read_segment(*previous)?.marks;
            if marks.iter().any(|mark| is_within_tolerance(mark.time.saturating_sub(mark.uncertainty))) {
                return Ok(index);
            }
        }
        Err(Error::Backup(format!(
            "{} cannot be restored, because the entries after index {index} were committed at unknown times, perhaps \
             before then. Choose an index, such as {index} for the state before them, or another time",
            show(time),
        )))
    }

    fn read_segment(&self, name: SegmentName) -> Result<Segment> {
        let contents = self.client.fetch(Name::Segment(name)).wait()??;
        self.client.decode_segment(name, contents, 0)
    }

    /// Returns the error for a moment that is not covered, with what is.
    pub(super) fn uncovered(&self, what: &str) -> Error {
        let missing = self.catalog.manifests.keys().find_map(|id| self.catalog.missing_part(*id));
        let missing = missing
            .map(|part| format!(" {} is missing.", self.client.objects.describe(self.cluster(), part)));
        Error::Backup(format!(
            "{what}.{} {} has {self}",
            missing.unwrap_or_default(),
            self.client.objects.location()
        ))
    }

    // ---- downloads ----

    /// Begins to download the newest full backup from which `index` can be reached.
    ///
    /// # Errors
    /// If there is none, or its manifest cannot be read.
    pub fn backup_for(&self, index: u64) -> Result<FullBackup> {
        let index = self.index_of(Moment::Index(index))?;
        let newest = self.catalog.backups().rev().find(|id| id.index <= index);
        self.backup(newest.ok_or_else(|| self.uncovered("a full backup is missing"))?)
    }

    pub(super) fn backup(&self, id: BackupId) -> Result<FullBackup> {
        let parts = self.catalog.manifests.get(&id).copied().unwrap_or_default();
        let name = Name::Manifest(id, parts);
        let damaged =
            |why: String| Error::Backup(self.client.objects.damaged(self.cluster(), name, &why).to_string());

        let contents = self.client.fetch(name).wait()??;
        let manifest = Manifest::decode(contents).map_err(|error| damaged(error.to_string()))?;

        let size_of = |number| self.catalog.parts.get(&(id, number)).copied().unwrap_or_default();
        Ok(FullBackup {
            snapshot: manifest.snapshot(id.index).map_err(damaged)?,
            is_application: manifest.is_application,
            time: system_time(id.time),
            stored_bytes: self.catalog.bytes_of(id),
            parts: self.client.download((0..parts).map(|number| (Name::Part(id, number), size_of(number)))),
            part: Bytes::new(),
        })
    }

    /// Returns all entries from about `time` on, even those after a gap, and the indexes that are missing.
    pub fn segments_since(
        &self,
        time: SystemTime,
    ) -> (impl Iterator<Item = Result<Segment>>, Vec<RangeInclusive<u64>>) {
        let time = micros(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        let earlier = self.catalog.segments.keys().take_while(|segment| segment.time < time).last();
        let oldest = self.chains.first().map_or(0, |chain| chain.backup.index);
        let start = earlier.map_or(oldest, |segment| segment.last.max(oldest));

        // Reading resumes after each gap. The gaps are returned separately, and so are no errors.
        let gaps = self.catalog.gaps_after(start);
        let starts = iter::once(start).chain(gaps.clone().into_iter().map(|gap| *gap.end()));
        let segments = starts.flat_map(|index| Segments { gap: None, ..self.segments_after(index, None) });
        (segments, gaps)
    }

    /// Returns the entries after `index`, which was appended in `term` if that is known.
    #[must_use]
    pub fn segments_after(&self, index: u64, term: Option<u64>) -> Segments {
        let names = self.catalog.segments_after(index);
        let last = names.last().map_or(index, |segment| segment.last);

        let has_gap = self.catalog.last_index().is_some_and(|end| end > last);
        let gap = has_gap.then(|| self.uncovered(&format!("the entries after index {last} are missing")));

        let sized = names.iter().map(|name| (Name::Segment(*name), self.catalog.segments[name]));
        Segments { objects: self.client.download(sized), last: index, term, fingerprint: None, gap }
    }
}

fn describe_all(readers: &[Reader]) -> String {
    let clusters = readers.iter().map(|reader| format!("cluster {:016x} with {reader}", reader.cluster()));
    clusters.collect::<Vec<_>>().join("; ")
}

/// Lists the ranges.
impl fmt::Display for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges: Vec<String> = self.ranges().iter().map(Range::to_string).collect();
        if ranges.is_empty() {
            f.write_str("no complete full backup")
        } else {
            f.write_str(&ranges.join(", and "))
        }
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reader").field(&self.ranges()).finish()
    }
}

/// A full backup, whose state is downloaded as it is read. Not a stable interface.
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
    parts: Download,
    /// What is left of the current part.
    part: Bytes,
}

impl Source for FullBackup {
    fn read(&mut self, out: &mut [u8]) -> Result<usize, StateError> {
        let mut filled = 0;
        while filled < out.len() {
            if self.part.is_empty() {
                let Some((_, _, part)) = self.parts.next()? else { break };
                self.part = part;
            }

            let bytes = self.part.len().min(out.len() - filled);
            self.part.copy_to_slice(&mut out[filled..filled + bytes]);
            filled += bytes;
        }

        Ok(filled)
    }
}

/// Consecutive entries, which are downloaded as they are read. A gap is an error. Not a stable interface.
#[derive(Debug)]
pub struct Segments {
    objects: Download,
    /// The last entry so far, and what is known about it.
    last: u64,
    term: Option<u64>,
    fingerprint: Option<Fingerprint>,
    /// Follows the last segment, if the archive goes on later.
    pub(super) gap: Option<Error>,
}

impl Segments {
    /// Returns about how much must be downloaded to get to `index`.
    #[must_use]
    pub fn stored_bytes_through(&self, index: u64) -> u64 {
        let is_needed = |name: &Name| matches!(name, Name::Segment(segment) if segment.first <= index);
        self.objects.waiting.iter().filter(|(name, _)| is_needed(name)).map(|(_, bytes)| bytes).sum()
    }

    fn read(&mut self) -> Result<Option<Segment>> {
        let Some((object @ Name::Segment(name), bytes, contents)) = self.objects.next()? else {
            return match self.gap.take() {
                Some(gap) => Err(gap),
                None => Ok(None),
            };
        };

        let client = &self.objects.client;
        let mut segment = client.decode_segment(name, contents, bytes)?;

        // The segments of two leaders may overlap, and no entry may be applied twice.
        segment.start_at(self.last + 1);

        // A copy of the cluster has the same id, and a restore must not mix the two histories (decision 63).
        let is_foreign = segment.previous.is_some_and(|previous| {
            let has_other_entry = self.fingerprint.is_some_and(|own| own != previous);
            let has_other_term = self.term.is_some_and(|own| own != previous.term);
            has_other_entry || has_other_term
        });
        if is_foreign {
            return Err(client.forked(object));
        }

        self.last = name.last;
        self.term = None;
        self.fingerprint = segment.fingerprint_at(name.last);
        Ok(Some(segment))
    }
}

impl Iterator for Segments {
    type Item = Result<Segment>;

    fn next(&mut self) -> Option<Result<Segment>> {
        self.read().transpose()
    }
}
