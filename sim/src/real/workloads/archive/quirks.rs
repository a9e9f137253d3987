//! What real buckets and their other users do to an archive.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;

use super::bucket::Service;
use crate::{
    real::env::{Run, lock},
    rng::{Purpose, Rng},
};

pub(super) const HARMED: &str = "objects lost or truncated";

/// The mean time between two mishaps, and the longest for which the volume is away, in µs.
const MISHAP_INTERVAL: u64 = 4_000_000;
const LONGEST_ABSENCE: u64 = 8_000_000;

/// What others append to the name of an object.
const FOREIGN_SUFFIXES: [&str; 4] = [" (copy)", "/", "//notes.txt", ".tmp"];

#[derive(Clone, Copy, Debug)]
pub(super) struct Quirks {
    /// The number of objects in a page of a listing.
    pub(super) page: usize,
    pub(super) has_slow_link: bool,
    /// The longest time that a call takes, in µs.
    pub(super) latency: u64,
    /// The share of deletions that fail half way.
    pub(super) refused_deletions: f64,
    /// Objects are lost and truncated.
    pub(super) harms_objects: bool,
    /// The volume goes at times, and leaves an empty mount point.
    pub(super) is_unmounted_at_times: bool,
}

impl Quirks {
    /// Objects are harmed only if the audit `is_quick` enough to find that within the run.
    pub(super) fn draw(rng: &mut Rng, is_quick: bool) -> Self {
        let harms_objects = is_quick && rng.chance(0.6);
        Self {
            page: if harms_objects { rng.pick(&[20, 1000]) } else { rng.pick(&[1, 3, 1000]) },
            has_slow_link: rng.chance(0.2),
            latency: rng.pick(&[2_000, 20_000, 150_000]),
            refused_deletions: rng.pick(&[0.0, 0.0, 0.5, 1.0]),
            harms_objects,
            is_unmounted_at_times: rng.chance(0.2),
        }
    }
}

#[derive(Default)]
pub(super) struct Store {
    pub(super) objects: BTreeMap<String, Bytes>,
    /// Everything that has been uploaded, as it was sent.
    pub(super) uploaded: BTreeMap<String, Bytes>,
    /// The names in the order of their uploads.
    pub(super) order: Vec<String>,
    pub(super) truncated: BTreeSet<String>,
    pub(super) harmed: u64,
    pub(super) is_unmounted: bool,
}

impl Store {
    /// A listing is merely empty meanwhile.
    pub(super) fn check_mounted(&self) -> Result<(), String> {
        if self.is_unmounted { Err("it is not mounted".to_owned()) } else { Ok(()) }
    }

    pub(super) fn visible(&self) -> impl Iterator<Item = (&String, &Bytes)> {
        self.objects.iter().filter(|_| !self.is_unmounted)
    }

    pub(super) fn sound(&self) -> BTreeMap<String, Bytes> {
        let mut sound = self.objects.clone();
        sound.retain(|name, _| !self.truncated.contains(name));
        sound
    }

    pub(super) fn insert(&mut self, name: String, contents: Bytes, is_truncated: bool) {
        self.objects.insert(name.clone(), contents.clone());
        self.truncated.remove(&name);
        self.order.push(name.clone());
        if is_truncated {
            self.truncate(&name);
        }

        // A full backup is read back before it counts, but a segment counts at once.
        if !is_truncated || name.contains("/log/") {
            self.uploaded.insert(name, contents);
        }
    }

    fn truncate(&mut self, name: &str) {
        if let Some(contents) = self.objects.get_mut(name) {
            contents.truncate(contents.len() / 2);
            self.truncated.insert(name.to_owned());
            self.harmed += 1;
        }
    }

    fn remove(&mut self, name: &str) {
        self.harmed += u64::from(self.objects.remove(name).is_some());
    }

    /// Full backups have few objects, so the kind is drawn first.
    fn any_name(&self, rng: &mut Rng) -> Option<String> {
        let folder = rng.pick(&["/log/", "/log/", "/parts/", "/full/"]);
        let names = Vec::from_iter(
            self.order.iter().filter(|it| it.contains(folder) && self.objects.contains_key(*it)),
        );
        (!names.is_empty()).then(|| names[rng.index(names.len())].clone())
    }
}

/// Causes mishaps until the faults stop.
pub(super) async fn meddle(run: Arc<Run>, service: Service) {
    let Quirks { harms_objects, is_unmounted_at_times, .. } = service.quirks;
    let mut rng = run.rng(Purpose::Rare);

    while run.during_faults(rng.exponential(MISHAP_INTERVAL)).await {
        if is_unmounted_at_times && rng.chance(0.4) {
            run.note(|| "the archive is unmounted".to_owned());
            lock(&service.store).is_unmounted = true;
            run.during_faults(rng.below(LONGEST_ABSENCE)).await;
            lock(&service.store).is_unmounted = false;
            continue;
        }

        let store = &mut *lock(&service.store);
        let Some(name) = store.any_name(&mut rng) else { continue };
        let disk_change = if harms_objects { rng.index(6) } else { 0 };
        run.note(|| format!("disk_change {disk_change} befalls {name}"));

        match disk_change {
            0 => _ = store.objects.insert(name + rng.pick(&FOREIGN_SUFFIXES), Bytes::new()),
            1 | 2 => store.remove(&name),
            3 | 4 => store.truncate(&name),
            // A lifecycle rule expires it, and all that are older.
            _ => {
                let last = store.order.iter().position(|other| *other == name).unwrap_or_default();
                for older in &store.order[..=last] {
                    store.harmed += u64::from(store.objects.remove(older).is_some());
                }
            }
        }
    }
}
