//! The contents of segments and manifests (decision 63). The tags are a format.
//!
//! A segment is a [`Header`] that is preceded by its length, and the blocks of its runs. A manifest is a [`Manifest`].

use std::time::SystemTime;

use bytes::Bytes;
use prost::Message as _;
use quorate_core::{EntryRef, Index, LogId, Membership, Run, Snapshot, Term};

use super::names::{SegmentName, UNKNOWN_TIME, system_time};
use crate::codec::Step;

/// A restore to a time lacks no entry that was committed more than this many µs before.
pub(super) const TOLERANCE: u64 = 1_000_000;

/// Consecutive log entries, and when they were committed. Not a stable interface.
#[derive(Clone, Default, Debug)]
pub struct Segment {
    /// The entries.
    pub runs: Vec<Run>,
    /// In the order of the log. The entries of a node's directory have none.
    pub(super) marks: Vec<Mark>,
    /// The entry before the first, if the uploader still had it.
    pub(super) previous: Option<Fingerprint>,
    /// The steps that had no effect on the uploader. The archive may end before their verdicts.
    pub(crate) failed: Vec<Step>,
    /// The id of the leader that has uploaded it, as in the inventory. It is 0 in format 1.
    pub(super) writer: u64,
    /// Its size in the archive.
    pub stored_bytes: u64,
}

/// Says when the entries after the previous mark were committed. Times are µs since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Mark {
    /// The index of the last one.
    #[prost(uint64, tag = "1")]
    pub(super) last: u64,
    /// All were committed by then.
    #[prost(uint64, tag = "2")]
    pub(super) time: u64,
    /// None was committed more than this long before.
    #[prost(uint64, tag = "3")]
    pub(super) uncertainty: u64,
}

/// Tells the entries of two logs apart, even if both come from copies of one cluster.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Fingerprint {
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(fixed32, tag = "2")]
    checksum: u32,
}

#[derive(prost::Message)]
struct Header {
    #[prost(message, repeated, tag = "1")]
    blocks: Vec<Block>,
    #[prost(message, repeated, tag = "2")]
    marks: Vec<Mark>,
    #[prost(message, optional, tag = "3")]
    previous: Option<Fingerprint>,
    #[prost(message, repeated, tag = "4")]
    failed: Vec<Step>,
    #[prost(fixed64, tag = "5")]
    writer: u64,
}

/// Encoded entries of one term.
#[derive(prost::Message)]
struct Block {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    bytes: u64,
}

#[derive(prost::Message)]
pub(super) struct Manifest {
    /// The term of the last entry that the state includes.
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(bytes = "vec", tag = "2")]
    membership: Vec<u8>,
    /// Whether it is the state of a [`Node`](crate::Node), and not the server's.
    #[prost(bool, tag = "3")]
    pub(super) is_application: bool,
    /// That last entry, if the uploader still had it.
    #[prost(message, optional, tag = "4")]
    last_entry: Option<Fingerprint>,
}

impl Segment {
    pub(crate) fn untimed(runs: Vec<Run>) -> Self {
        Self { runs, ..Self::default() }
    }

    /// Returns the time by which the entry at `index` was committed.
    #[must_use]
    pub fn time_of(&self, index: Index) -> Option<SystemTime> {
        let position = self.marks.partition_point(|mark| mark.last < index.0);
        self.marks.get(position).filter(|mark| mark.time != UNKNOWN_TIME).map(|mark| system_time(mark.time))
    }

    /// Returns whether the entry at `index` may have been committed much earlier than its [time](Segment::time_of).
    #[must_use]
    pub fn is_uncertain(&self, index: Index) -> bool {
        let position = self.marks.partition_point(|mark| mark.last < index.0);
        self.marks.get(position).is_none_or(|mark| mark.time == UNKNOWN_TIME || mark.uncertainty > TOLERANCE)
    }

    pub(super) fn fingerprint_at(&self, index: u64) -> Option<Fingerprint> {
        let is_previous = self.runs.first()?.first().0 == index + 1;
        if is_previous {
            return self.previous;
        }

        let run = self.runs.iter().find(|run| run.last().0 >= index)?;
        run.iter().find(|entry| entry.id.index.0 == index).map(Fingerprint::of)
    }

    /// Returns whether the two have different entries at any index.
    pub(super) fn contradicts(&self, other: &Self) -> bool {
        let [start, other_start] = [self, other].map(|it| it.fingerprints().next().map(|(index, _)| index));
        let is_before = |(index, _): &(u64, Fingerprint)| Some(*index) < start.max(other_start);

        let mut pairs =
            self.fingerprints().skip_while(is_before).zip(other.fingerprints().skip_while(is_before));
        pairs.any(|(own, others)| own != others)
    }

    /// Returns all that it has, with their consecutive indexes.
    fn fingerprints(&self) -> impl Iterator<Item = (u64, Fingerprint)> {
        let previous = self.runs.first().map(|run| run.first().0 - 1).zip(self.previous);
        let entries = self.runs.iter().flatten().map(|entry| (entry.id.index.0, Fingerprint::of(entry)));
        previous.into_iter().chain(entries)
    }

    /// Drops the entries before `first`.
    pub(super) fn start_at(&mut self, first: u64) {
        self.previous = self.fingerprint_at(first - 1);
        self.runs = self.runs.iter().filter_map(|run| run.starting_at(Index(first))).collect();
    }

    /// Returns the pieces of the object. They share the entries' memory.
    pub(super) fn encode(&self) -> Vec<Bytes> {
        // A run is often a single entry, so those of one term are stored as one block.
        let terms = self.runs.chunk_by(|a, b| a.term() == b.term());
        let blocks = terms.map(|runs| Block {
            term: runs[0].term().0,
            bytes: runs.iter().map(|it| it.bytes() as u64).sum(),
        });
        let header = Header {
            blocks: blocks.collect(),
            marks: self.marks.clone(),
            previous: self.previous,
            failed: self.failed.clone(),
            writer: self.writer,
        };

        let header = Bytes::from(header.encode_length_delimited_to_vec());
        [header].into_iter().chain(self.runs.iter().map(|run| run.block().clone())).collect()
    }

    pub(super) fn decode(name: SegmentName, mut contents: Bytes, stored_bytes: u64) -> Result<Self, String> {
        let header = Header::decode_length_delimited(&mut contents).map_err(|error| error.to_string())?;
        let mut runs = Vec::new();
        let mut next = Index(name.first);

        for Block { term, bytes } in header.blocks {
            let bytes = usize::try_from(bytes).ok().filter(|bytes| *bytes <= contents.len());
            let block = contents.split_to(bytes.ok_or("it is truncated")?);
            let run = Run::parse(Term(term), next, block).map_err(|error| error.to_string())?;
            next = run.last().next();
            runs.push(run);
        }

        let ends_as_named = next.0 == name.last + 1 && contents.is_empty();
        let has_times = header.marks.last().is_some_and(|mark| mark.last == name.last);
        if !ends_as_named || !has_times {
            return Err("it does not have the entries that its name states".into());
        }

        let Header { marks, previous, failed, writer, .. } = header;
        Ok(Self { runs, marks, previous, failed, writer, stored_bytes })
    }
}

impl Fingerprint {
    pub(super) fn of(entry: EntryRef<'_>) -> Self {
        Self { term: entry.id.term.0, checksum: crc32c::crc32c(entry.payload) }
    }
}

impl Manifest {
    pub(super) fn new(snapshot: &Snapshot, is_application: bool, last_entry: Option<Fingerprint>) -> Self {
        let membership = snapshot.membership.encode().into();
        Self { term: snapshot.last.term.0, membership, is_application, last_entry }
    }

    /// Returns whether `segment` has another entry than this full backup, which is of `index`.
    pub(super) fn contradicts(&self, index: u64, segment: &Segment) -> bool {
        let differs =
            |entry: Fingerprint| entry.term != self.term || self.last_entry.is_some_and(|own| own != entry);
        segment.fingerprint_at(index).is_some_and(differs)
    }

    pub(super) fn snapshot(&self, index: u64) -> Result<Snapshot, String> {
        let membership = Membership::decode(&self.membership).map_err(|error| error.to_string())?;
        Ok(Snapshot { last: LogId::new(Term(self.term), Index(index)), membership })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_a_segment_is_stable_and_truncation_is_detected() {
        let run = |term, first, commands: &[&str]| Run::commands(Term(term), Index(first), commands).unwrap();
        let segment = Segment {
            runs: vec![run(2, 5, &["a"]), run(2, 6, &["b"]), run(3, 7, &["c"])],
            marks: vec![
                Mark { last: 5, time: 10, uncertainty: 4 },
                Mark { last: 7, time: 11, uncertainty: 0 },
            ],
            previous: Some(Fingerprint { term: 1, checksum: 9 }),
            failed: vec![Step { index: 6, position: 1 }],
            writer: 3,
            stored_bytes: 0,
        };
        let encoded = Bytes::from(segment.encode().concat());
        let expected = b"\x32\x0a\x04\x08\x02\x10\x0c\x0a\x04\x08\x03\x10\x06\
            \x12\x06\x08\x05\x10\x0a\x18\x04\x12\x04\x08\x07\x10\x0b\x1a\x07\x08\x01\x15\x09\0\0\0\
            \x22\x04\x08\x06\x10\x01\x29\x03\0\0\0\0\0\0\0\
            \x01\x01\0\0\0a\x01\x01\0\0\0b\x01\x01\0\0\0c";
        assert_eq!(encoded, expected[..]);

        let name = SegmentName { first: 5, last: 7, time: 11, key: 0, bytes: None };
        let decoded = Segment::decode(name, encoded.clone(), 0).unwrap();
        assert_eq!(decoded.runs, [run(2, 5, &["a", "b"]), run(3, 7, &["c"])]);
        assert_eq!(decoded.time_of(Index(6)), Some(system_time(11)));
        assert!((0..encoded.len()).all(|length| Segment::decode(name, encoded.slice(..length), 0).is_err()));
    }
}
