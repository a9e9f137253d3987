//! Builds a state from another store's records, keeping their revisions.

use bytes::Bytes;
use prost::Message as _;
use quorate_coord_api::pb::{command::AuthState, etcdserverpb::PutRequest, mvccpb::KeyValue};

use super::{
    Machine,
    auth::Auth,
    lease::MAX_TTL,
    store::{Stored, Version},
};

/// The highest revision accepted. It leaves room for later writes.
const MAX_REVISION: i64 = 1 << 62;

/// A state under construction. It accepts only what [`Machine::read_snapshot`] accepts, and each error
/// describes the rejected record.
#[derive(Debug, Default)]
pub struct Import {
    machine: Machine,
    /// The revision and order of the latest change.
    last: (i64, u32),
}

impl Import {
    /// Adds a write. Changes must arrive in ascending order of revision, then of order within the revision.
    pub fn put(&mut self, revision: i64, order: u32, kv: &KeyValue) -> Result<(), &'static str> {
        if kv.mod_revision != revision || !(2..=revision).contains(&kv.create_revision) || kv.version < 1 {
            return Err("a key has impossible revisions");
        }
        let stored =
            Stored { created: kv.create_revision, version: kv.version, value: &kv.value, lease: kv.lease };
        self.add(&Version { key: &kv.key, modified: revision, order, stored: Some(stored) })
    }

    /// Adds a deletion, in the same order as [`Import::put`].
    pub fn delete(&mut self, revision: i64, order: u32, key: &[u8]) -> Result<(), &'static str> {
        self.add(&Version { key, modified: revision, order, stored: None })
    }

    fn add(&mut self, version: &Version<'_>) -> Result<(), &'static str> {
        if version.key.is_empty() {
            return Err("a key is empty");
        }
        if version.modified < 2 || version.place() <= self.last {
            return Err("a revision is out of order");
        }
        self.last = version.place();
        self.machine.store.insert(version);
        Ok(())
    }

    /// Adds a lease, and restarts its TTL.
    pub fn lease(&mut self, id: i64, ttl: i64) -> Result<(), &'static str> {
        self.machine.leases.grant(id, ttl.min(MAX_TTL)).map(drop).map_err(|_| "a lease id is 0 or repeated")
    }

    /// Sets the users and roles.
    pub fn auth(&mut self, state: &AuthState) -> Result<(), &'static str> {
        self.machine.auth = Auth::of_state(state).ok_or("the users and roles are inconsistent")?;
        Ok(())
    }

    /// Completes the state at `revision` or later, compacted at `compacted` (-1 for never). Also returns the
    /// keys whose lease does not exist; they are kept without one.
    pub fn finish(self, revision: i64, compacted: i64) -> Result<(Machine, Vec<Bytes>), &'static str> {
        let Self { mut machine, last } = self;
        let revision = revision.max(last.0).max(compacted).max(1);
        if revision > MAX_REVISION || compacted < -1 {
            return Err("a revision is out of range");
        }
        machine.store.set_revisions(revision, compacted);
        let mut orphans = Vec::new();
        for (key, _, versions) in machine.store.iter() {
            match versions.last().and_then(|version| version.stored).map_or(0, |it| it.lease) {
                0 => {}
                lease if machine.leases.has(lease) => machine.leases.bind(lease, key),
                _ => orphans.push(Bytes::copy_from_slice(key)),
            }
        }
        orphans.iter().for_each(|key| machine.store.clear_lease(key));
        Ok((machine, orphans))
    }
}

impl Machine {
    /// Returns a digest that is equal for all imports of the same data, although each may have its own token key.
    #[doc(hidden)]
    pub fn import_digest(&self) -> u64 {
        let state = AuthState { token_key: None, ..self.auth.to_state() };
        Self { auth: Auth::of_state(&state).unwrap_or_else(Auth::new), ..self.clone() }.digest()
    }

    /// Returns the number of keys, including deleted keys that still have history.
    #[doc(hidden)]
    pub fn key_count(&self) -> usize {
        self.store.len()
    }

    /// Returns each existing key, and the encoded size of a put of its current value and lease.
    #[doc(hidden)]
    pub fn put_sizes(&self) -> impl Iterator<Item = (&[u8], usize)> {
        self.store.iter().filter_map(|(key, _, versions)| {
            let Stored { value, lease, .. } = versions.last()?.stored?;
            let field = |len: usize| if len == 0 { 0 } else { 1 + prost::length_delimiter_len(len) + len };
            let rest = PutRequest { lease, ..PutRequest::default() }.encoded_len();
            Some((key, field(key.len()) + field(value.len()) + rest))
        })
    }
}
