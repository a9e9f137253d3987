//! A state machine of independent keyed objects, on which the built-in workloads are based.

use std::{fmt, hash::Hash};

use bytes::Bytes;
use quorate_core::{Entry, StateMachine};

use super::{
    codec::{Reader, check_version},
    machine::{Replicated, State, fingerprint},
};

/// The format version of commands, queries and snapshots.
const VERSION: u8 = 1;

/// The reply to a malformed command or query. No object's own reply is a single byte.
pub(crate) const MALFORMED: &[u8] = &[0xFF];

/// The sequential specification of an object type. [`Keyed`] executes it, and [`search`](super::search())
/// checks histories against it.
pub trait Object: Send + Sync + 'static {
    /// An object's state. The default value is the initial state.
    type State: Clone + Default + Ord + Hash + fmt::Debug + Send + 'static;

    /// Applies a command and returns its reply. Returns `None`, changing nothing, if the command is
    /// malformed.
    fn apply(state: &mut Self::State, command: &[u8]) -> Option<Bytes>;

    /// Answers a read.
    fn read(state: &Self::State) -> Bytes;

    /// Appends the encoded state to `out`.
    fn encode(state: &Self::State, out: &mut Vec<u8>);

    /// Decodes a state from exactly these bytes, or returns `None` if they are malformed.
    fn decode(bytes: &[u8]) -> Option<Self::State>;
}

/// A state machine of 256 objects. A query is a version byte and a key byte, and a command is the same
/// followed by the object's own command.
pub struct Keyed<O: Object> {
    objects: Vec<O::State>,
    /// The sum of the object hashes relative to the initial state. It is updated incrementally, because
    /// rehashing all objects would cost more than applying.
    sum: u64,
}

impl<O: Object> Default for Keyed<O> {
    fn default() -> Self {
        Self { objects: vec![O::State::default(); usize::from(u8::MAX) + 1], sum: 0 }
    }
}

impl<O: Object> fmt::Debug for Keyed<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.changed()).finish()
    }
}

impl<O: Object> Keyed<O> {
    /// Returns an object's state.
    #[must_use]
    pub(crate) fn object(&self, key: u8) -> &O::State {
        &self.objects[usize::from(key)]
    }

    fn carry_out(&mut self, command: &[u8]) -> Option<Bytes> {
        let (key, command) = split(command)?;
        let state = &mut self.objects[usize::from(key)];
        let before = fingerprint(&(key, &*state));
        let reply = O::apply(state, command)?;
        let after = fingerprint(&(key, &*state));
        self.sum = self.sum.wrapping_sub(before).wrapping_add(after);
        Some(reply)
    }

    /// Returns the objects that are not in their initial state.
    fn changed(&self) -> impl Iterator<Item = (u8, &O::State)> {
        let new = O::State::default();
        (0..=u8::MAX).zip(&self.objects).filter(move |(_, state)| **state != new)
    }
}

impl<O: Object> StateMachine for Keyed<O> {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.carry_out(&entry.payload).unwrap_or(Bytes::from_static(MALFORMED))
    }
}

impl<O: Object> Replicated for Keyed<O> {
    fn snapshot(&self) -> State {
        let mut out = vec![VERSION];
        let mut encoded = Vec::new();
        for (key, state) in self.changed() {
            encoded.clear();
            O::encode(state, &mut encoded);
            out.push(key);
            out.extend_from_slice(&(encoded.len() as u32).to_le_bytes());
            out.extend_from_slice(&encoded);
        }
        State::new(out)
    }

    fn restored(state: &State) -> Result<Self, String> {
        let mut reader = Reader(state.bytes());
        check_version("the snapshot of objects", reader.u8(), VERSION)?;
        let mut machine = Self::default();
        let mut next = 0;
        while !reader.0.is_empty() {
            let key = reader.u8().filter(|key| u16::from(*key) >= next);
            let key = key.ok_or("the snapshot's objects are not sorted by key")?;
            let bytes = reader.u32().and_then(|len| reader.bytes(len as usize));
            let decoded = bytes.and_then(O::decode);
            let decoded = decoded.ok_or_else(|| format!("object {key} in the snapshot is malformed"))?;
            next = u16::from(key) + 1;
            let state = &mut machine.objects[usize::from(key)];
            let grown = machine.sum.wrapping_sub(fingerprint(&(key, &*state)));
            machine.sum = grown.wrapping_add(fingerprint(&(key, &decoded)));
            *state = decoded;
        }
        Ok(machine)
    }

    fn digest(&self) -> u64 {
        self.sum
    }

    fn read(&self, query: &[u8]) -> Bytes {
        match split(query) {
            Some((key, [])) => O::read(self.object(key)),
            Some(_) | None => Bytes::from_static(MALFORMED),
        }
    }
}

/// Wraps an object's own command into a command for [`Keyed`].
#[must_use]
pub(crate) fn command(key: u8, own: &[u8]) -> Bytes {
    [&[VERSION, key][..], own].concat().into()
}

/// Encodes a query for the object at `key`.
#[must_use]
pub fn query(key: u8) -> Bytes {
    Bytes::copy_from_slice(&[VERSION, key])
}

/// Splits a command or query into its key and the object's own bytes.
pub(super) const fn split(bytes: &[u8]) -> Option<(u8, &[u8])> {
    match bytes {
        [VERSION, key, rest @ ..] => Some((*key, rest)),
        _ => None,
    }
}

/// Encodes a number as a reply.
pub(super) fn number(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_le_bytes())
}
