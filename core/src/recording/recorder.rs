//! [`Recorded`]: a core that records its run, for any driver.

use alloc::vec::Vec;
use core::{mem, ops::Deref};

use super::{Digest, Ended, Head, MAGIC, NoteRef, Origin, Payloads, Polled, VERSION, pack};
use crate::{Action, Config, Input, Instant, Raft, Recovered, Rejected, StartError};

/// A [`Raft`] that records its inputs and polls, so that `quorate-sim flight` can check the core and its driver.
///
/// Step and poll through this type, and read the core through `Deref`. Append what [`Recorded::take_bytes`] returns to
/// a file whose name ends in `.flight`, with a new file at each start. The recording grows without bound, so this is
/// for tests; `quorate-runtime-tokio` has a recorder that can stay on.
#[derive(Debug)]
pub struct Recorded {
    raft: Raft,
    payloads: Payloads,
    polls: Polls,
    /// The notes since the last chunk.
    notes: Vec<u8>,
    /// Whether `take_bytes` has already returned the start of the file: the magic and the version.
    has_chunks: bool,
}

impl Recorded {
    /// Like [`Raft::new`]. `unix_us` is the wall-clock time in µs, which aligns the recordings of several nodes.
    ///
    /// # Errors
    /// As [`Raft::new`].
    pub fn new(
        config: Config,
        recovered: Recovered,
        now: Instant,
        unix_us: u64,
        payloads: Payloads,
    ) -> Result<Self, StartError> {
        let head = Head {
            release: env!("CARGO_PKG_VERSION").into(),
            node: config.id,
            group: config.group,
            incarnation: recovered.incarnation,
            segment: 0,
            steps: 0,
            unix_us,
            now,
            payloads,
        };
        let begin = NoteRef::Begin(&head, Origin::Start(&config, &recovered));
        let mut notes = Vec::new();
        pack(&begin, Payloads::LeftOut, &mut notes);

        let raft = Raft::new(config, recovered, now)?;
        Ok(Self { raft, payloads, polls: Polls::default(), notes, has_chunks: false })
    }

    /// Like [`Raft::step`].
    ///
    /// # Errors
    /// As [`Raft::step`].
    pub fn step(&mut self, now: Instant, input: Input) -> Result<(), Rejected> {
        let polled = self.polls.before_step();
        self.note_polls(polled);
        pack(&NoteRef::Step(now, &input), self.payloads, &mut self.notes);
        self.raft.step(now, input)
    }

    /// Like [`Raft::poll`].
    pub fn poll(&mut self) -> Option<Action> {
        let action = self.raft.poll();
        let polled = self.polls.polled(action.as_ref());
        self.note_polls(polled);
        action
    }

    /// Returns the next bytes of the file. Call it regularly, and before the driver exits because of an error. A
    /// recording may end after any call.
    pub fn take_bytes(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        if !self.has_chunks {
            self.has_chunks = true;
            bytes.extend_from_slice(&MAGIC);
            bytes.extend_from_slice(&VERSION.to_le_bytes());
        }

        // The pending notes become one chunk.
        if !self.notes.is_empty() {
            let length = u32::try_from(self.notes.len()).unwrap_or(u32::MAX);
            let checksum = crc32c(&self.notes);
            bytes.extend_from_slice(&length.to_le_bytes());
            bytes.extend_from_slice(&checksum.to_le_bytes());
            bytes.append(&mut self.notes);
        }
        bytes
    }

    /// Returns the last bytes of a complete recording. The next start is then checked against all durable writes.
    #[must_use]
    pub fn finish(mut self) -> Vec<u8> {
        let polled = self.polls.before_step();
        self.note_polls(polled);
        pack(&NoteRef::End(Ended::Stopped), self.payloads, &mut self.notes);
        self.take_bytes()
    }

    fn note_polls(&mut self, polled: Option<Polled>) {
        if let Some(polled) = polled {
            pack(&NoteRef::Polled(polled), self.payloads, &mut self.notes);
        }
    }
}

impl Deref for Recorded {
    type Target = Raft;

    fn deref(&self) -> &Raft {
        &self.raft
    }
}

/// Counts the polls of one segment, and says which [`Polled`] notes to write.
#[doc(hidden)]
#[derive(Default, Debug)]
pub struct Polls {
    /// Whether anything has happened since the action queue was last found empty.
    is_dirty: bool,
    /// The actions that no note counts yet.
    count: u64,
    digest: Digest,
}

impl Polls {
    /// Returns the note that must precede an input that arrives while actions are being polled.
    #[inline]
    pub fn before_step(&mut self) -> Option<Polled> {
        self.is_dirty = true;
        if self.count == 0 {
            return None;
        }
        Some(self.take_note(true))
    }

    /// Returns the note for a poll that has emptied the queue. Polling an empty queue again changes nothing.
    #[inline]
    pub fn polled(&mut self, action: Option<&Action>) -> Option<Polled> {
        let Some(action) = action else {
            if !self.is_dirty {
                return None;
            }
            self.is_dirty = false;
            let note = self.take_note(false);
            return Some(note);
        };

        self.is_dirty = true;
        self.count = self.count.saturating_add(1);
        self.digest.action(action);
        None
    }

    /// Returns a note that counts the actions since the last one, and resets the count.
    fn take_note(&mut self, more: bool) -> Polled {
        let count = mem::take(&mut self.count);
        Polled { count, more, digest: self.digest.value().to_le_bytes() }
    }
}

/// CRC-32C, a bit at a time. The crate that computes it faster needs the standard library.
fn crc32c(bytes: &[u8]) -> u32 {
    /// The Castagnoli polynomial, with its bits reversed.
    const POLYNOMIAL: u32 = 0x82f6_3b78;

    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            let feedback = if crc & 1 == 1 { POLYNOMIAL } else { 0 };
            crc = (crc >> 1) ^ feedback;
        }
    }
    !crc
}
