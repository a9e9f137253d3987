//! Writes and reads the snapshot of a [`Service`]: its [`Timeline`], optionally [`STATE_HASH`] and its state hash as 8
//! little-endian bytes, and its [encoding](codec).

use std::io::{self, BufRead as _, BufReader, Read};

use bytes::Bytes;
use quorate_core::{Frozen, Sink, Source, StateError};
use tracing::error;

use crate::{
    error::Stopped,
    format::{
        CodecError, Formats,
        codec::{self, Decoded},
        fingerprint::Fingerprint,
        markers::{ON_DISK, STATE_HASH},
        stream::{BUFFER_BYTES, Stream, stream},
    },
    state::{Service, Timeline},
};

/// The fewest and the most copies that [`varies`] decodes, and their total size in between. Two copies of a map with
/// two entries have the same order half of the time.
const COPIES: (usize, usize) = (4, 32);
const COPIES_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotOptions {
    pub(crate) formats: Formats,
    /// Read the state back before writing it.
    pub(crate) verify: bool,
    /// Store the hash of a verified state, so that a release that reads it differently notices.
    pub(crate) store_hash: bool,
    /// Refuse a snapshot whose state has another hash than the stored one, instead of logging that.
    pub(crate) enforce_hash: bool,
}

impl SnapshotOptions {
    /// The options of a machine that does not know which releases its peers run.
    pub(super) const STANDALONE: Self =
        Self { formats: Formats::All, verify: true, store_hash: false, enforce_hash: true };
}

pub(super) struct FrozenApp<A> {
    pub(super) app: A,
    pub(super) timeline: Timeline,
    pub(super) options: SnapshotOptions,
}

impl<A: Service> Frozen for FrozenApp<A> {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        let SnapshotOptions { formats, verify, store_hash, .. } = self.options;
        if !verify {
            return stream(out, |out| {
                self.timeline.write(out)?;
                Ok(codec::write(&self.app, formats, out)?)
            });
        }
        let (bytes, hash) = read_back(&self.app, formats).map_err(|error| {
            format!("the log is kept, because the state would not survive a restart: {error}")
        })?;
        stream(out, |out| Ok(self.timeline.write(out)?))?;
        if let Some(hash) = hash.filter(|_| store_hash && formats == Formats::All) {
            out.put(&[&[STATE_HASH][..], &hash.to_le_bytes()].concat())?;
        }
        bytes.chunks(BUFFER_BYTES).try_for_each(|chunk| out.put(chunk))
    }
}

/// Encodes `app`, and checks that the bytes decode as an equal state. Returns them and the state's hash.
pub(super) fn read_back<A: Service>(app: &A, formats: Formats) -> Result<(Bytes, Option<u64>), CodecError> {
    let mut bytes = Vec::new();
    let read = |mut bytes: &[u8]| codec::read(&mut BufReader::new(&mut bytes as &mut dyn Read));
    let Decoded { copy, is_reordered } = codec::round_trip(app, formats, &mut bytes, read)?;
    let bytes = Bytes::from(bytes);
    if is_reordered && !varies(&bytes, |copy: &A| Fingerprint::of(copy).ok()) {
        return Err(codec::altered(app, &copy));
    }
    let hash = app.state_hash();
    if copy.state_hash() == hash {
        return Ok((bytes, hash));
    }
    if varies(&bytes, A::state_hash) {
        return Ok((bytes, None));
    }
    Err(CodecError::Encode(
        "its `state_hash` changes when it is decoded; check for `#[serde(skip)]` fields".into(),
    ))
}

/// Returns whether equal copies of `app` have different hashes, and logs an error if so.
pub(super) fn has_arbitrary_hash<A: Service>(app: &A) -> bool {
    let is_arbitrary = codec::encode(app).is_ok_and(|bytes| varies(&bytes, A::state_hash));
    if is_arbitrary {
        error!(
            "equal states have different hashes, so a changed state cannot be detected. If a hash map or hash set \
             is converted to a `Vec` for serialization, sort it; or else override `state_hash`"
        );
    }
    is_arbitrary
}

/// Returns whether `measure` differs between decodings of `bytes`, as the order of a `HashMap` does.
fn varies<A: Service, T: PartialEq>(bytes: &[u8], measure: impl Fn(&A) -> T) -> bool {
    let copies = (COPIES_BYTES / bytes.len().max(1)).clamp(COPIES.0, COPIES.1);
    let mut measures = (0..copies).map(|_| codec::decode(bytes).ok().map(|copy| measure(&copy)));
    measures.next().is_some_and(|first| measures.any(|other| other != first))
}

/// Reads a snapshot.
///
/// # Errors
/// [`Stopped::StateChanged`] if the state has another hash than the stored one.
pub(super) fn restore<A: Service>(
    source: &mut dyn Source,
    options: SnapshotOptions,
) -> Result<(A, Timeline), StateError> {
    let mut stream = Stream::new(source);
    let mut input = BufReader::with_capacity(BUFFER_BYTES, &mut stream as &mut dyn Read);
    let timeline = Timeline::read(&mut input);
    if input.fill_buf().is_ok_and(|next| next.first() == Some(&ON_DISK)) {
        return Err(
            "it is a state on disk, not one in memory; start the node with `start_tables` or `start_engine`"
                .into(),
        );
    }

    let stored = read_hash(&mut input);
    let app = codec::read::<A>(&mut input);
    stream.finish()?;
    let timeline = timeline.map_err(|error| format!("cannot decode the snapshot's timers: {error}"))?;
    let app = app.map_err(|error| {
        format!(
            "cannot decode the snapshot: {error}; run a release of the application that understands it \
             (new fields need `#[serde(default)]`)"
        )
    })?;
    let differs = stored?.is_some_and(|stored| app.state_hash().is_some_and(|hash| hash != stored));
    if differs && !has_arbitrary_hash(&app) {
        let changed = Stopped::StateChanged { index: None };
        if options.enforce_hash {
            return Err(changed.into());
        }
        error!("{changed}");
    }
    Ok((app, timeline))
}

fn read_hash(input: &mut BufReader<impl Read>) -> io::Result<Option<u64>> {
    if input.fill_buf()?.first() != Some(&STATE_HASH) {
        return Ok(None);
    }
    input.consume(1);
    let mut hash = [0; 8];
    input.read_exact(&mut hash)?;
    Ok(Some(u64::from_le_bytes(hash)))
}
