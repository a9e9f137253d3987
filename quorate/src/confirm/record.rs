//! [`Record`]: what a sole voter has shown since the last confirmation. A replay must reproduce it.

use prost::Message as _;

/// The outcomes of the steps that follow one comparison. The tags are part of the checkpoint format.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Span {
    #[prost(uint64, tag = "1")]
    comparison: u64,
    /// The sum of the steps' hashes.
    #[prost(fixed64, tag = "2")]
    sum: u64,
}

/// The outcomes since the confirmed comparison, as far as this replica has applied the steps itself.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Outcomes {
    #[prost(message, repeated, tag = "1")]
    spans: Vec<Span>,
}

impl Outcomes {
    /// Begins a span. One that a snapshot interrupts is left out, because it could not be compared.
    pub(crate) fn begin(&mut self, comparison: u64) {
        self.spans.push(Span { comparison, sum: 0 });
    }

    pub(crate) fn add(&mut self, hash: u64) {
        if let Some(span) = self.spans.last_mut() {
            span.sum = span.sum.wrapping_add(hash);
        }
    }

    /// Forgets what a confirmed hash covers, so that a reworded reply stops no upgrade.
    pub(crate) fn confirm(&mut self, comparison: u64) {
        self.spans.retain(|span| span.comparison >= comparison);
    }

    pub(crate) fn contradict(&self, other: &Self) -> bool {
        let differ = |a: &Span, b: &Span| a.comparison == b.comparison && a.sum != b.sum;
        self.spans.iter().any(|ours| other.spans.iter().any(|theirs| differ(ours, theirs)))
    }
}

/// The results as of one entry.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Record {
    /// `None` in a [`legacy`](crate::legacy) record.
    #[prost(fixed64, optional, tag = "1")]
    pub(crate) cluster: Option<u64>,
    #[prost(uint64, tag = "2")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) term: u64,
    #[prost(message, required, tag = "4")]
    pub(crate) outcomes: Outcomes,
    /// The hash of the state, if that was cheap.
    #[prost(fixed64, optional, tag = "5")]
    pub(crate) hash: Option<u64>,
}

impl Record {
    /// Returns its length, itself, and the CRC-32C of both as 4 little-endian bytes.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = self.encode_length_delimited_to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Returns `None` if the record is torn. The end of a longer one may follow it.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let record = Self::decode_length_delimited(bytes).ok()?;
        bytes.starts_with(&record.to_bytes()).then_some(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_record_counts_as_absent() {
        let record = Record { cluster: Some(7), index: 8, term: 1, hash: Some(9), ..Record::default() };
        let bytes = record.to_bytes();
        assert_eq!(Record::from_bytes(&[&bytes[..], b"rest"].concat()), Some(record));

        for position in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[position] ^= 1;
            assert_eq!([Record::from_bytes(&damaged), Record::from_bytes(&bytes[..position])], [None, None]);
        }
    }

    #[test]
    fn only_unconfirmed_spans_that_both_have_are_compared() {
        let outcomes = |spans: &[(u64, u64)]| {
            let mut outcomes = Outcomes::default();
            for &(comparison, hash) in spans {
                outcomes.begin(comparison);
                outcomes.add(hash);
            }
            outcomes
        };

        let mut recorded = outcomes(&[(10, 1), (20, 2)]);
        assert!(recorded.contradict(&outcomes(&[(10, 9), (20, 2)])));
        assert!(!recorded.contradict(&outcomes(&[(20, 2)])));

        recorded.confirm(20);
        assert!(!recorded.contradict(&outcomes(&[(10, 9), (20, 2)])));
    }
}
