//! Writes and reads the snapshot of a [`Service`]: its [`Timing`], optionally its hash, and its [encoding](codec).
//!
//! The hash is [`SPLIT_HASH`], a length byte and a [`StateHash`].

use std::io::{self, BufRead as _, BufReader, Read};

use bytes::Bytes;
use prost::Message as _;
use quorate_core::{Frozen, Sink, Source, StateError};
use tracing::error;

use crate::{
    app::Service,
    apply::name_difference,
    codec::{
        self, CodecError, Decoded,
        chunks::Chunks,
        fingerprint::Fingerprint,
        hash::{StateHash, is_same},
        markers::{ON_DISK, SPLIT_HASH},
        stream::{BUFFER_BYTES, Stream, stream},
        zero,
    },
    error::Stopped,
    legacy,
    timers::Timing,
};

/// The fewest and the most copies that [`varying_copies`] decodes. Two copies of a map with two entries have the same order half
/// of the time.
const MIN_COPIES: usize = 4;
const MAX_COPIES: usize = 32;

/// The total size of the copies, as far as those limits allow.
const COPIES_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotOptions {
    /// Store the hash of the state, so that a release that reads it differently notices.
    pub(crate) store_hash: bool,
    /// Refuse a snapshot whose state has another hash than the stored one, instead of logging that.
    pub(crate) enforce_hash: bool,
}

impl SnapshotOptions {
    /// The options of a machine without a node.
    pub(super) const STANDALONE: Self = Self { store_hash: false, enforce_hash: true };
}

pub(super) struct FrozenApp<A> {
    pub(super) app: A,
    pub(super) timing: Timing,
    pub(super) options: SnapshotOptions,
}

impl<A: Service> Frozen for FrozenApp<A> {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        let (chunks, hash) = read_back_in_chunks(&self.app).map_err(|error| {
            format!("the log is kept, because the state would not survive a restart: {error}")
        })?;

        stream(out, |out| Ok(self.timing.write(out)?))?;
        if self.options.store_hash
            && let Some(hash) = hash
        {
            out.put(&[&[SPLIT_HASH][..], &hash.encode_length_delimited_to_vec()].concat())?;
        }
        chunks.write_to(out)
    }
}

/// Like [`read_back`], but usually without holding the encoding beside the decoded copy.
fn read_back_in_chunks<A: Service>(app: &A) -> Result<(Chunks, Option<StateHash>), CodecError> {
    let mut hash = None;
    let has_same_hash = |copy: &A| {
        hash = hash_of(app);
        is_same(hash_of(copy), hash)
    };

    match Chunks::verified(app, has_same_hash) {
        Some(chunks) => Ok((chunks, hash)),
        None => read_back(app).map(|(bytes, hash)| (bytes.into(), hash)),
    }
}

/// Encodes `app`, and checks that the bytes decode as an equal state. Returns them and the state's hash.
pub(super) fn read_back<A: Service>(app: &A) -> Result<(Bytes, Option<StateHash>), CodecError> {
    let mut bytes = Vec::new();
    let read = |mut bytes: &[u8]| codec::read(&mut BufReader::new(&mut bytes as &mut dyn Read));
    let Decoded { copy, is_reordered } = codec::round_trip(app, &mut bytes, read)?;
    let bytes = Bytes::from(bytes);

    // A list may change its order only if that order is arbitrary, as when it comes from a `HashMap`.
    if is_reordered && varying_copies(&bytes, |copy: &A| Fingerprint::of(copy).ok()).is_none() {
        return Err(codec::altered(app, &copy));
    }

    let hash = hash_of(app);
    if is_same(hash_of(&copy), hash) {
        return Ok((bytes, hash));
    }

    Err(CodecError::Encode(match arbitrary_field(app) {
        Some(field) => format!("{field} changes its `state_hash`; sort it, or override that"),
        None => "its `state_hash` changes when it is decoded; check for `#[serde(skip)]` fields".into(),
    }))
}

/// Returns about the size of a snapshot, or `None` if the state cannot be encoded.
pub(super) fn size<A: Service>(app: &A, timing: &Timing) -> Option<usize> {
    struct Counter(usize);

    impl Sink for Counter {
        fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
            self.0 += bytes.len();
            Ok(())
        }
    }

    let mut counter = Counter(0);
    let written = stream(&mut counter, |out| {
        timing.write(out)?;
        Ok(codec::write(app, out)?)
    });
    written.ok().map(|()| counter.0)
}

fn hash_of<A: Service>(app: &A) -> Option<StateHash> {
    StateHash::of(|| app.state_hash())
}

/// Names a field whose hash differs between equal copies of `app`, as that of a hash set which is serialized as a `Vec`.
pub(super) fn arbitrary_field<A: Service>(app: &A) -> Option<String> {
    let (first, other) = varying_copies(&codec::encode(app).ok()?, A::state_hash)?;
    Some(format!("the arbitrary order of {}", name_difference(&first, &other, "the state")))
}

/// Returns two decodings of `bytes` between which `measure` differs, as the order of a `HashMap` does.
fn varying_copies<A: Service, T: PartialEq>(bytes: &[u8], measure: impl Fn(&A) -> T) -> Option<(A, A)> {
    let count = (COPIES_BYTES / bytes.len().max(1)).clamp(MIN_COPIES, MAX_COPIES);
    let mut copies = (0..count).map_while(|_| codec::decode(bytes).ok());

    let first = copies.next()?;
    let expected = measure(&first);
    let other = copies.find(|other| measure(other) != expected)?;
    Some((first, other))
}

/// Reads a snapshot.
///
/// # Errors
/// [`Stopped::StateChanged`] if the state has another hash than the stored one.
pub(super) fn restore<A: Service>(
    source: &mut dyn Source,
    enforce_hash: bool,
) -> Result<(A, Timing), StateError> {
    let mut stream = Stream::new(source);
    let mut input = BufReader::with_capacity(BUFFER_BYTES, &mut stream as &mut dyn Read);
    let timing = Timing::read(&mut input);
    let is_on_disk = input.fill_buf().is_ok_and(|next| next.first() == Some(&ON_DISK));
    if is_on_disk {
        return Err(
            "it is a state on disk, not one in memory; start the node with `start_tables` or `start_engine`"
                .into(),
        );
    }

    let stored = read_hash(&mut input);
    let app = codec::read::<A>(&mut input);

    // An error of the source is reported first, because it also makes the decoding fail.
    stream.finish()?;
    let timing = timing.map_err(|error| format!("cannot decode the snapshot's timers: {error}"))?;
    let app = app.map_err(|error| {
        format!(
            "cannot decode the snapshot: {error}; run a release of the application that understands it \
             (new fields need `#[serde(default)]`)"
        )
    })?;

    let hashes = match stored? {
        Some(StoredHash::Split(stored)) => hash_of(&app).zip(Some(stored)),
        Some(StoredHash::Whole(stored)) => {
            zero::with_signs(|| app.state_hash()).map(StateHash::whole).zip(Some(stored))
        }
        None => None,
    };
    let differs = hashes.is_some_and(|(own, stored)| !own.matches(stored));
    if differs {
        let changed = Stopped::StateChanged { index: None, part: arbitrary_field(&app) };
        if enforce_hash {
            return Err(changed.into());
        }
        error!("{changed}");
    }
    Ok((app, timing))
}

enum StoredHash {
    Split(StateHash),
    Whole(StateHash),
}

fn read_hash(input: &mut BufReader<impl Read>) -> io::Result<Option<StoredHash>> {
    if input.fill_buf()?.first() != Some(&SPLIT_HASH) {
        return Ok(legacy::read_whole_hash(input)?.map(StoredHash::Whole));
    }

    let mut head = [0; 2];
    input.read_exact(&mut head)?;
    let [_marker, len] = head;

    let mut hash = vec![0; len.into()];
    input.read_exact(&mut hash)?;
    Ok(Some(StoredHash::Split(StateHash::decode(&hash[..])?)))
}
