//! A bucket in memory whose calls are slow, fail, and take effect after they have timed out. It has the [`Quirks`] of real
//! ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quorate::archive::{Archive, Bucket, Cipher, Extent, Listed};
use quorate_runtime_tokio::BoxFuture;

use super::quirks::{Quirks, Store};
use crate::{
    real::env::{Flag, Run, lock, sleep},
    rng::{Purpose, Rng},
};

pub(super) const FAILED: &str = "calls of the bucket failed";
pub(super) const DELETED: &str = "objects pruned";

/// How long a call hangs before it fails, in µs.
const TIMEOUT: u64 = 2_000_000;

/// Over a slow link, an object of this size arrives only with more patience than a first attempt has.
const LARGE_BYTES: usize = 1 << 10;

#[derive(Clone)]
pub(super) struct Service {
    pub(super) store: Arc<Mutex<Store>>,
    pub(super) quirks: Quirks,
    /// `None` for a copy that is read outside the simulation, and answers at once.
    faults: Option<Arc<Faults>>,
}

struct Faults {
    run: Arc<Run>,
    rng: Mutex<Rng>,
    /// The share of calls that fail.
    rate: f64,
    latency: u64,
    /// Every call fails until this time.
    down_until: Mutex<u64>,
    has_pruned: Flag,
}

#[derive(Clone, Copy, PartialEq)]
enum Fate {
    Succeeds,
    IsRefused,
    LosesResponse,
    /// It takes effect long after its caller has given up.
    ArrivesLate,
}

impl Service {
    pub(super) fn new(run: &Arc<Run>, quirks: Quirks) -> Self {
        let mut rng = run.rng(Purpose::Disk);
        let faults = Faults {
            run: run.clone(),
            rate: rng.pick(&[0.0, 0.05, 0.2, 0.4]),
            latency: quirks.latency,
            rng: Mutex::new(rng),
            down_until: Mutex::default(),
            has_pruned: Flag::default(),
        };
        Self { store: Arc::default(), quirks, faults: Some(Arc::new(faults)) }
    }

    /// Returns the same bucket, as another site with faults of its own sees it.
    pub(super) fn at_another_site(&self, run: &Arc<Run>) -> Self {
        Self { store: self.store.clone(), ..Self::new(run, self.quirks) }
    }

    pub(super) fn archive(&self) -> Archive {
        Archive::on(Arc::new(self.clone()), Arc::new(Plaintext))
    }

    /// Returns the archive as it is now.
    pub(super) fn copy(&self) -> Archive {
        self.with_objects(lock(&self.store).objects.clone())
    }

    /// Returns it without the objects that are damaged.
    pub(super) fn sound_copy(&self) -> Archive {
        self.with_objects(lock(&self.store).sound())
    }

    /// Returns it as if nothing had ever been deleted or damaged.
    pub(super) fn unharmed_copy(&self) -> Archive {
        self.with_objects(lock(&self.store).uploaded.clone())
    }

    fn with_objects(&self, objects: BTreeMap<String, Bytes>) -> Archive {
        let store = Arc::new(Mutex::new(Store { objects, ..Store::default() }));
        Self { store, quirks: self.quirks, faults: None }.archive()
    }

    /// Returns `true` with this probability, until the faults stop.
    fn happens(&self, probability: f64) -> bool {
        self.faults.as_ref().is_some_and(|it| !it.run.calm.is_set() && lock(&it.rng).chance(probability))
    }

    /// Makes every call fail for this many µs.
    pub(super) fn go_down(&self, length: u64) {
        if let Some(faults) = &self.faults {
            *lock(&faults.down_until) = faults.run.now() + length;
        }
    }

    pub(super) fn has_pruned(&self) -> bool {
        self.faults.as_ref().is_some_and(|faults| faults.has_pruned.is_set())
    }

    fn call<T: Send + 'static>(
        &self,
        effect: impl FnOnce(&mut Store) -> Result<T, String> + Send + 'static,
    ) -> BoxFuture<Result<T, String>> {
        let store = self.store.clone();
        let Some(faults) = &self.faults else { return Box::pin(ready(effect(&mut lock(&store)))) };
        let (fate, latency) = faults.draw();
        faults.run.add_named(FAILED, (fate != Fate::Succeeds).into());

        // The request goes on if its process dies.
        let (respond, response) = tokio::sync::oneshot::channel();
        faults.run.spawn(async move {
            sleep(if fate == Fate::ArrivesLate { 2 * TIMEOUT } else { latency }).await;
            if fate != Fate::IsRefused {
                let _caller_has_left = respond.send(effect(&mut lock(&store)));
            }
        });

        Box::pin(async move {
            match fate {
                Fate::Succeeds => return response.await.map_err(|_| "the run has ended".to_owned())?,
                Fate::IsRefused | Fate::LosesResponse => sleep(2 * latency).await,
                Fate::ArrivesLate => sleep(TIMEOUT).await,
            }
            Err("the service is unavailable".to_owned())
        })
    }
}

impl Faults {
    fn draw(&self) -> (Fate, u64) {
        let mut rng = lock(&self.rng);
        let latency = 1 + rng.below(self.latency);
        if self.run.calm.is_set() {
            return (Fate::Succeeds, latency);
        }

        let mut down_until = lock(&self.down_until);
        if rng.chance(self.rate / 20.0) {
            *down_until = self.run.now() + rng.below(5_000_000);
        }
        let fate = if self.run.now() < *down_until {
            Fate::IsRefused
        } else if rng.chance(self.rate) {
            rng.pick(&[
                Fate::IsRefused,
                Fate::IsRefused,
                Fate::LosesResponse,
                Fate::LosesResponse,
                Fate::ArrivesLate,
            ])
        } else {
            Fate::Succeeds
        };
        (fate, latency)
    }
}

impl Bucket for Service {
    fn location(&self) -> String {
        "bucket".to_owned()
    }

    fn put(&self, name: &str, contents: Bytes, doublings: u32) -> BoxFuture<Result<(), String>> {
        self.faults.as_ref().inspect(|faults| faults.run.note(|| format!("upload of {name}")));
        let name = name.to_owned();
        let is_too_slow = self.quirks.has_slow_link && contents.len() > LARGE_BYTES && doublings == 0;
        let is_truncated = self.quirks.harms_objects && self.happens(0.03);

        self.call(move |store| {
            store.check_mounted()?;
            if is_too_slow {
                return Err("it has made no progress".to_owned());
            }
            store.insert(name, contents, is_truncated);
            Ok(())
        })
    }

    fn get(&self, name: &str) -> BoxFuture<Result<Option<Bytes>, String>> {
        let name = name.to_owned();
        self.call(move |store| store.check_mounted().map(|()| store.objects.get(&name).cloned()))
    }

    fn folders(&self) -> BoxFuture<Result<Vec<String>, String>> {
        self.call(|store| {
            let folders = store.visible().filter_map(|(name, _)| Some(name.split_once('/')?.0.to_owned()));
            Ok(BTreeSet::from_iter(folders).into_iter().collect())
        })
    }

    fn list(&self, folder: &str, after: &str, extent: Extent) -> BoxFuture<Result<Vec<Listed>, String>> {
        let (prefix, after) = (format!("{folder}/"), after.to_owned());
        let limit = if extent == Extent::Page { self.quirks.page } else { usize::MAX };

        self.call(move |store| {
            let chosen =
                store.visible().filter(|(name, _)| name.starts_with(&prefix) && **name > after).take(limit);
            let mut listed = Vec::from_iter(
                chosen.map(|(name, it)| Listed { name: name.clone(), bytes: it.len() as u64 }),
            );
            listed.reverse();
            Ok(listed)
        })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<Result<(), String>> {
        if let Some(faults) = &self.faults {
            faults.run.note(|| format!("deletion of {names:?}"));

            // A backup that has failed deletes its own parts.
            let pruned = names.iter().filter(|name| !name.contains("/parts/")).count();
            faults.run.add_named(DELETED, pruned as u64);
            if pruned > 0 {
                faults.has_pruned.set();
            }
        }

        // Objects are deleted one by one, so a failure leaves some.
        let count = if self.happens(self.quirks.refused_deletions) { names.len() / 2 } else { names.len() };
        self.call(move |store| {
            store.check_mounted()?;
            store.objects.retain(|name, _| !names[..count].contains(name));
            if count < names.len() { Err("the object is locked".to_owned()) } else { Ok(()) }
        })
    }

    fn is_simulated(&self) -> bool {
        true
    }
}

/// Real encryption draws random numbers, which would make a run irreproducible. This only detects a truncation.
struct Plaintext;

impl Cipher for Plaintext {
    fn keys(&self) -> &[u32] {
        &[1]
    }

    fn encrypt(&self, pieces: &[Bytes]) -> Result<Vec<u8>, String> {
        let mut object = pieces.concat();
        object.extend(object.len().to_le_bytes());
        Ok(object)
    }

    fn decrypt(&self, _: usize, object: &[u8]) -> Result<Vec<u8>, String> {
        let whole =
            object.split_last_chunk().filter(|(contents, length)| **length == contents.len().to_le_bytes());
        Ok(whole.ok_or("it is truncated")?.0.to_vec())
    }
}
