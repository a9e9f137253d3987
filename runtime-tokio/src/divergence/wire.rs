//! The encoding of a report, which travels as a [forwarded request](crate::transport::forward). Numbers are
//! little-endian.
//!
//! | request | answer |
//! | --- | --- |
//! | `1`, `3` (report), incarnation (8 bytes), snapshot index (8), count (1), then `count` pairs of index (8) and hash (8) | `1`, `0` |

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_core::{Incarnation, Index};

use super::{Origin, REPEATED};
use crate::transport::forward::{Kind, VERSION};

/// The bytes before the hashes: incarnation, snapshot index and count.
const HEADER: usize = 8 + 8 + 1;

/// The bytes of one index and its hash.
const PAIR: usize = 8 + 8;

/// A replica's recent state hashes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Report {
    /// Where that state comes from.
    pub(crate) origin: Origin,
    /// The hashes by index, oldest first.
    pub(crate) hashes: Vec<(Index, u64)>,
}

/// Why a report can't be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum ReportError {
    #[error("the report is truncated or too long")]
    Length,
    #[error("not a version 1 report")]
    Foreign,
    #[error("the report has {0} hashes; the maximum is {REPEATED}")]
    TooMany(usize),
    #[error("the report's indexes are out of order")]
    Order,
}

impl Report {
    /// Returns whether a forwarded request has the report kind, whether or not it is valid.
    pub(crate) fn is_report(request: &[u8]) -> bool {
        request.starts_with(&Kind::Report.head())
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(2 + HEADER + self.hashes.len() * PAIR);
        out.put_slice(&Kind::Report.head());
        out.put_u64_le(self.origin.incarnation.0);
        out.put_u64_le(self.origin.restored.0);

        let skip = self.hashes.len().saturating_sub(REPEATED);
        let hashes = &self.hashes[skip..];
        out.put_u8(hashes.len() as u8);
        for (index, hash) in hashes {
            out.put_u64_le(index.0);
            out.put_u64_le(*hash);
        }
        out.freeze()
    }

    pub(crate) fn decode(request: &[u8]) -> Result<Self, ReportError> {
        let mut rest = request.strip_prefix(&Kind::Report.head()).ok_or(ReportError::Foreign)?;
        if rest.len() < HEADER {
            return Err(ReportError::Length);
        }

        let incarnation = Incarnation(rest.get_u64_le());
        let restored = Index(rest.get_u64_le());
        let count = usize::from(rest.get_u8());
        if count > REPEATED {
            return Err(ReportError::TooMany(count));
        }
        if rest.len() != count * PAIR {
            return Err(ReportError::Length);
        }

        let mut hashes = Vec::with_capacity(count);
        for _ in 0..count {
            let index = Index(rest.get_u64_le());
            let hash = rest.get_u64_le();
            hashes.push((index, hash));
        }
        if !hashes.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(ReportError::Order);
        }

        Ok(Self { origin: Origin { incarnation, restored }, hashes })
    }
}

/// Returns the acknowledgement of a report, which the sender may ignore.
pub(crate) fn accepted() -> Bytes {
    Bytes::from_static(&[VERSION, 0])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{telemetry::trace::TraceContext, transport::forward::encode_request};

    #[test]
    fn reports_round_trip_and_malformed_ones_are_rejected() {
        let origin = Origin { incarnation: Incarnation(3), restored: Index(70) };
        for hashes in [vec![], vec![(Index(80), 1)], vec![(Index(80), 1), (Index(90), u64::MAX)]] {
            let report = Report { origin, hashes };
            let bytes = report.encode();
            assert!(Report::is_report(&bytes));
            assert_eq!(Report::decode(&bytes), Ok(report));
            for len in 0..bytes.len() {
                assert!(Report::decode(&bytes[..len]).is_err(), "{len} bytes");
            }
            assert_eq!(Report::decode(&[&bytes[..], b"x"].concat()), Err(ReportError::Length));
        }
        let many = Report { origin, hashes: (1..=40).map(|n| (Index(n), n)).collect() };
        let last = Report { origin, hashes: (25..=40).map(|n| (Index(n), n)).collect() };
        assert_eq!(Report::decode(&many.encode()), Ok(last), "the newest");
        let order = Report { origin, hashes: vec![(Index(2), 1), (Index(2), 1)] };
        assert_eq!(Report::decode(&order.encode()), Err(ReportError::Order));
        let mut bytes = order.encode().to_vec();
        bytes[2 + 16] = 17;
        assert_eq!(Report::decode(&bytes), Err(ReportError::TooMany(17)));
        assert_eq!(Report::decode(&[2, 2]), Err(ReportError::Foreign));
        // Nor is a proposal taken for one, whatever is in it: it would be answered as done, and never be.
        for trace in [None, Some(TraceContext::random())] {
            assert!(!Report::is_report(&encode_request(None, &[Kind::Report as u8; 2], trace)), "{trace:?}");
        }
    }
}
