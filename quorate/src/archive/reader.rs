//! [`Reader`]: lists one cluster's archive, and chooses the objects that restore a moment. Its calls block.

use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError},
    time::SystemTime,
};

use tracing::warn;

use super::{
    Archive, FullBackup, Moment, Range, Segments,
    catalog::{Catalog, Chain},
    download::{Client, Threads},
    names::{Kind, Name, cluster_folder, system_time},
    objects::ReadError,
};
use crate::{
    error::{Error, Result},
    settings::escape::escape,
};

/// Reads the objects that one cluster had when it was opened. Not a stable interface.
pub struct Reader {
    pub(super) client: Client,
    /// Most restores need only the segments after the newest full backup, so earlier ones are listed on demand.
    catalog: Mutex<Arc<Catalog>>,
    /// The objects that a verification has found to be of no use.
    pub(super) unusable: Vec<Name>,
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
        let objects = archive.objects.detached();
        let open = |cluster| {
            let reader = Self::list(Client { objects: objects.clone(), cluster, threads: threads.clone() })?;
            Ok::<_, Error>(reader.listed().last_index().is_some().then_some(reader))
        };

        let chosen_id = archive.cluster.as_ref().and_then(|id| u64::from_str_radix(id.trim(), 16).ok());
        if let Some(reader) = chosen_id.map(open).transpose()?.flatten() {
            return Ok(vec![reader]);
        }

        let root = objects.clone();
        let mut readers = Vec::new();
        for cluster in threads.spawn(async move { root.clusters().await }).wait()?.map_err(Error::Backup)? {
            readers.extend(open(cluster)?);
        }
        readers.sort_by_cached_key(|reader| reader.listed().chains().last().map(Chain::last_time));

        let location = objects.location();
        let folder = location.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        let is_of_cluster = u64::from_str_radix(folder, 16).is_ok_and(|id| cluster_folder(id) == folder);
        match &archive.cluster {
            _ if readers.is_empty() && is_of_cluster => Err(Error::Backup(format!(
                "{location} holds no archive, but is named like a cluster's folder in one. Give the location above it"
            ))),
            _ if readers.is_empty() => Err(Error::Backup(format!(
                "{location} holds no archive. Give the location that the nodes were given"
            ))),
            Some(chosen) => Err(Error::Backup(format!(
                "{location} has no cluster '{}', but {}",
                escape(chosen),
                describe_all(&readers)
            ))),
            None => Ok(readers),
        }
    }

    // ---- listings ----

    pub(super) fn list(client: Client) -> Result<Self> {
        // The manifests come first, so whatever they need is complete when the rest is listed.
        let mut catalog = Catalog::default();
        catalog.extend(client.list(Kind::Manifests, 0)?);
        if let Some(oldest) = catalog.manifests.keys().next() {
            catalog.extend(client.list(Kind::Parts, oldest.index)?);
        }

        let newest = catalog.backups().next_back().or_else(|| catalog.manifests.keys().next().copied());
        catalog.listed_from = newest.map_or(0, |id| id.index);
        catalog.extend(client.list(Kind::Segments, catalog.listed_from)?);
        exclude_forks(&client, &mut catalog, u64::MAX)?;
        Ok(Self { client, catalog: Mutex::new(Arc::new(catalog)), unusable: Vec::new() })
    }

    /// Returns what has been listed so far.
    pub(super) fn listed(&self) -> Arc<Catalog> {
        self.catalog.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns a catalog that has the segments from `index` on.
    fn catalog_from(&self, index: u64) -> Result<Arc<Catalog>> {
        let mut catalog = self.catalog.lock().unwrap_or_else(PoisonError::into_inner);
        let known = catalog.listed_from;
        if index < known {
            // Later uploads are left out, so that the end stays where it was.
            let earlier =
                self.client.list(Kind::Segments, index)?.into_iter().filter(|it| it.name.index() < known);
            let mut extended = Catalog::clone(&catalog);
            extended.extend(earlier);
            extended.listed_from = index;
            exclude_forks(&self.client, &mut extended, known)?;

            // Pruning begins with the manifests, so what it has taken meanwhile is no gap.
            let left = self.client.list(Kind::Manifests, 0)?;
            let oldest_left = left.iter().map(|it| it.name.index()).min().unwrap_or_default().min(known);
            extended.manifests.retain(|id, _| id.index >= oldest_left);
            *catalog = Arc::new(extended);
        }
        Ok(catalog.clone())
    }

    /// Returns a catalog that has the segments from the newest full backup at or before `index`.
    pub(super) fn catalog_for(&self, index: u64) -> Result<Arc<Catalog>> {
        let backup = self.listed().backups().rfind(|id| id.index <= index);
        self.catalog_from(backup.map_or(u64::MAX, |id| id.index))
    }

    /// Returns a catalog that has all segments from the oldest full backup on.
    pub(super) fn whole(&self) -> Result<Arc<Catalog>> {
        let oldest = self.listed().manifests.keys().next().map_or(0, |id| id.index);
        self.catalog_from(oldest)
    }

    // ---- what it has ----

    /// Returns the cluster's id.
    #[must_use]
    pub const fn cluster(&self) -> u64 {
        self.client.cluster
    }

    /// Returns what can be restored, without the objects that a verification has found fault with.
    ///
    /// # Errors
    /// If the archive cannot be listed.
    pub fn ranges(&self) -> Result<Vec<Range>> {
        let range_of = |chain: &Chain| Range {
            cluster: cluster_folder(self.cluster()),
            first_index: chain.backup.index,
            last_index: chain.last(),
            first_time: system_time(chain.backup.time),
            last_time: system_time(chain.last_time()),
        };

        let mut catalog = self.whole()?.intact();
        self.unusable.iter().for_each(|name| catalog.exclude(*name));
        Ok(catalog.chains().iter().map(range_of).collect())
    }

    /// Returns the size of the full backups, and of the log since the oldest.
    ///
    /// # Errors
    /// If the archive cannot be listed.
    pub fn stored_bytes(&self) -> Result<u64> {
        let catalog = self.whole()?;
        Ok(catalog.parts.values().chain(catalog.segments.values()).sum())
    }

    /// Returns the first index that can be restored.
    ///
    /// # Errors
    /// If there is none.
    pub fn first_index(&self) -> Result<u64> {
        let first = self.listed().backups().next().map(|id| id.index);
        first.ok_or_else(|| self.uncovered("nothing can be restored"))
    }

    /// Returns the index of the last full backup before any that is dated after `time`, or 0.
    #[must_use]
    pub fn last_backup_by(&self, time: SystemTime) -> u64 {
        self.listed().backups().take_while(|id| system_time(id.time) <= time).last().map_or(0, |id| id.index)
    }

    /// Returns the last index that any object has.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.listed().last_index().unwrap_or_default()
    }

    /// Returns the error for a moment that is not covered, with what is.
    pub(super) fn uncovered(&self, what: &str) -> Error {
        let catalog = self.listed();
        let missing = catalog.manifests.keys().find_map(|id| catalog.missing_part(*id));
        let missing = missing
            .map(|part| format!(" {} is missing.", self.client.objects.describe(self.cluster(), part)));
        let fork = catalog.forks.iter().min();
        let fork = fork.map(|fork| format!(" {}.", fork.describe(&self.client.objects, self.cluster())));

        Error::Backup(format!(
            "{what}.{}{} {} has {}",
            missing.unwrap_or_default(),
            fork.unwrap_or_default(),
            self.client.objects.location(),
            self.describe()
        ))
    }

    pub(super) fn lacks_entries_after(&self, index: u64) -> Error {
        self.uncovered(&format!("the entries after index {index} are missing"))
    }

    fn describe(&self) -> String {
        match self.ranges() {
            Ok(ranges) if ranges.is_empty() => "no complete full backup".to_owned(),
            Ok(ranges) => ranges.iter().map(Range::to_string).collect::<Vec<_>>().join(", and "),
            Err(error) => format!("unknown contents ({error})"),
        }
    }

    // ---- downloads ----

    /// Calls `load` with the newest full backup from which `index` can be reached, or without one with the oldest. If that
    /// cannot be read, is damaged or has another key, calls it again with the next.
    ///
    /// # Errors
    /// That of `load`, or why the first full backup is of no use if no other is.
    pub fn load<T>(&self, index: Option<u64>, mut load: impl FnMut(FullBackup) -> Result<T>) -> Result<T> {
        let mut candidates: Vec<_> = self.listed().backups().collect();
        if let Some(index) = index {
            self.index_of(Moment::Index(index))?;
            self.refuse_two_states_at(index)?;
            candidates.retain(|id| id.index <= index);
            candidates.reverse();
        }

        let mut passed_over = Vec::new();
        for id in candidates {
            let catalog = self.catalog_from(id.index)?;
            let opened = FullBackup::open(&self.client, &catalog, id);

            let why = match opened.and_then(|backup| backup.check_against(&catalog, id).map(|()| backup)) {
                Ok(mut backup) => {
                    let chain = Chain { backup: id, segments: catalog.segments_after(id.index) };
                    if index.is_some_and(|index| !chain.contains(index)) {
                        break;
                    }

                    backup.passed_over.clone_from(&passed_over);
                    let damage = backup.damage();
                    match (load(backup), damage.get()) {
                        (Err(_), Some(why)) => why.clone(),
                        (result, _) => return result,
                    }
                }
                Err(why) => why.to_string(),
            };
            warn!(why, "a full backup is of no use");
            passed_over.push(why);
        }

        Err(match passed_over.first() {
            Some(why) => Error::Backup(format!("{why}. No other full backup can take its place")),
            None => self.uncovered("nothing can be restored"),
        })
    }

    /// A copy of the cluster may have uploaded a full backup of `index` and no segment. Each then has a state there.
    fn refuse_two_states_at(&self, index: u64) -> Result<()> {
        let catalog = self.catalog_for(index)?;
        for id in catalog.backups().filter(|id| id.index == index) {
            let backup = match FullBackup::open(&self.client, &catalog, id) {
                Err(ReadError::Unusable(_)) => continue,
                opened => opened?,
            };
            if let Err(why) = backup.check_against(&catalog, id) {
                return Err(Error::Backup(format!("index {index} cannot be restored: {why}")));
            }
        }
        Ok(())
    }

    /// Returns the entries after `index`, which was appended in `term` if that is known.
    ///
    /// # Errors
    /// If the archive cannot be listed.
    pub fn segments_after(&self, index: u64, term: Option<u64>) -> Result<Segments> {
        let catalog = self.catalog_from(index)?;
        let gap = catalog.gaps_after(index).first().map(|gap| self.lacks_entries_after(gap.start() - 1));
        Ok(Segments::new(&self.client, catalog, index, term).ending_with(gap))
    }
}

/// Compares the segments that overlap. Those that end at `compared_from` or later have been compared with each other.
fn exclude_forks(client: &Client, catalog: &mut Catalog, compared_from: u64) -> Result<()> {
    for overlap in catalog.overlaps() {
        let is_new = overlap.0.iter().any(|segment| segment.last < compared_from);
        if is_new && client.is_fork(overlap)? {
            catalog.add_fork(overlap);
        }
    }
    Ok(())
}

fn describe_all(readers: &[Reader]) -> String {
    let describe =
        |reader: &Reader| format!("cluster {} with {}", cluster_folder(reader.cluster()), reader.describe());
    readers.iter().map(describe).collect::<Vec<_>>().join("; ")
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reader").field(&cluster_folder(self.cluster())).finish()
    }
}
