//! The names of an archive's objects. They are a format (decision 63).
//!
//! | Name | Holds |
//! | --- | --- |
//! | `CLUSTER/log/LAST-FIRST-TIME-KEY-BYTES` | A segment: the entries `FIRST` to `LAST`, which were committed by `TIME` |
//! | `CLUSTER/parts/INDEX-TIME-NODE-KEY/N` | Part `N`, from 0, of the state at `INDEX`, which `NODE` had by `TIME` |
//! | `CLUSTER/full/INDEX-TIME-NODE-KEY-PARTS` | The manifest that completes such a full backup |
//! | `CLUSTER/writer` | The marker of the leader that has last begun to upload. Only this object is ever replaced |
//!
//! The cluster and the key's id are hexadecimal, and times are µs since the Unix epoch. The first number has 20 digits,
//! so that a listing can begin at an index. With `BYTES`, a listing shows a truncated segment. Format 1 lacks that.

use std::time::{Duration, SystemTime};

/// The time of a segment and of its marks, if the nodes' clocks did not agree.
pub(super) const UNKNOWN_TIME: u64 = 0;

/// The end of the year 9999, beyond which a time cannot be shown.
const MAX_TIME: u64 = 253_402_300_799_999_999;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct SegmentName {
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) time: u64,
    pub(super) key: u32,
    /// The size of the object, if the name states it.
    pub(super) bytes: Option<u64>,
}

/// What the objects of one full backup share. The order is that of the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(super) struct BackupId {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(uint64, tag = "2")]
    pub(super) time: u64,
    #[prost(uint64, tag = "3")]
    pub(super) node: u64,
    #[prost(fixed32, tag = "4")]
    pub(super) key: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Name {
    Segment(SegmentName),
    Part(BackupId, u64),
    /// With the number of parts.
    Manifest(BackupId, u64),
}

impl Name {
    /// Returns the cluster and the name, unless the object is foreign.
    pub(super) fn parse(text: &str) -> Option<(u64, Self)> {
        let fields: Vec<&str> = text.split(['/', '-']).collect();
        let time = |field: &str| field.parse().ok().filter(|time| *time <= MAX_TIME);
        let key = |field| u32::from_str_radix(field, 16).ok();
        let index = |field: &str| field.parse().ok().filter(|index| *index < 1 << 63);

        let name = match fields[1..] {
            ["log", last, first, at, id, ref rest @ ..] => {
                let segment = SegmentName {
                    first: index(first)?,
                    last: index(last)?,
                    time: time(at)?,
                    key: key(id)?,
                    bytes: rest.first().and_then(|bytes| bytes.parse().ok()),
                };
                (1..=segment.last).contains(&segment.first).then_some(Self::Segment(segment))?
            }
            [kind @ ("parts" | "full"), last, at, node, id, number] => {
                let id = BackupId {
                    index: index(last)?,
                    time: time(at)?,
                    node: node.parse().ok()?,
                    key: key(id)?,
                };
                let number = number.parse().ok()?;
                if kind == "parts" { Self::Part(id, number) } else { Self::Manifest(id, number) }
            }
            _ => return None,
        };

        // An object is read and deleted under the text that its name formats to, so no other spelling counts.
        let cluster = u64::from_str_radix(fields[0], 16).ok()?;
        let is_canonical = name.text(cluster) == text;
        is_canonical.then_some((cluster, name))
    }

    pub(super) fn text(self, cluster: u64) -> String {
        match self {
            Self::Segment(SegmentName { first, last, time, key, bytes }) => {
                let bytes = bytes.map(|bytes| format!("-{bytes}")).unwrap_or_default();
                format!("{}-{first}-{time}-{key:08x}{bytes}", Kind::Segments.start(cluster, last))
            }
            Self::Part(id, number) => format!("{}/{number}", parts_folder(cluster, id)),
            Self::Manifest(id, parts) => format!("{}/{}-{parts}", Kind::Manifests.folder(cluster), id.text()),
        }
    }

    /// Returns the name that the object itself holds, from before its size was known.
    pub(super) fn label(self, cluster: u64) -> String {
        match self {
            Self::Segment(segment) => Self::Segment(SegmentName { bytes: None, ..segment }).text(cluster),
            _ => self.text(cluster),
        }
    }

    /// Returns the index by which it is sorted.
    pub(super) const fn index(self) -> u64 {
        match self {
            Self::Segment(segment) => segment.last,
            Self::Part(id, _) | Self::Manifest(id, _) => id.index,
        }
    }

    pub(super) const fn key(self) -> u32 {
        match self {
            Self::Segment(segment) => segment.key,
            Self::Part(id, _) | Self::Manifest(id, _) => id.key,
        }
    }
}

impl SegmentName {
    pub(super) const fn has_time(&self) -> bool {
        self.time != UNKNOWN_TIME
    }

    /// Returns whether an object of this size is not what was uploaded.
    pub(super) fn is_truncated(&self, bytes: u64) -> bool {
        self.bytes.is_some_and(|stated| stated != bytes)
    }
}

impl BackupId {
    fn text(self) -> String {
        let Self { index, time, node, key } = self;
        format!("{index:020}-{time}-{node}-{key:08x}")
    }
}

/// The folders of a cluster.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Manifests,
    Parts,
    Segments,
}

impl Kind {
    pub(super) fn folder(self, cluster: u64) -> String {
        let name = match self {
            Self::Manifests => "full",
            Self::Parts => "parts",
            Self::Segments => "log",
        };
        format!("{}/{name}", cluster_folder(cluster))
    }

    /// Returns the text after which the names sort whose [index](Name::index) is at least `index`.
    pub(super) fn start(self, cluster: u64, index: u64) -> String {
        format!("{}/{index:020}", self.folder(cluster))
    }
}

pub(super) fn cluster_folder(cluster: u64) -> String {
    format!("{cluster:016x}")
}

pub(super) fn marker(cluster: u64) -> String {
    format!("{}/writer", cluster_folder(cluster))
}

pub(super) fn parts_folder(cluster: u64, id: BackupId) -> String {
    format!("{}/{}", Kind::Parts.folder(cluster), id.text())
}

/// Converts a time since the Unix epoch.
pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(MAX_TIME).min(MAX_TIME)
}

pub(super) fn system_time(micros: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(micros.min(MAX_TIME))
}

pub(super) fn show(micros: u64) -> String {
    humantime::format_rfc3339_micros(system_time(micros)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_are_stable() {
        let id = BackupId { index: 7, time: 8, node: 3, key: 0xab };
        for (name, text) in [
            (
                Name::Segment(SegmentName { first: 5, last: 12, time: 9, key: 0xab, bytes: None }),
                "00000000000000c1/log/00000000000000000012-5-9-000000ab",
            ),
            (
                Name::Segment(SegmentName { first: 5, last: 12, time: 9, key: 0xab, bytes: Some(40) }),
                "00000000000000c1/log/00000000000000000012-5-9-000000ab-40",
            ),
            (Name::Part(id, 1), "00000000000000c1/parts/00000000000000000007-8-3-000000ab/1"),
            (Name::Manifest(id, 2), "00000000000000c1/full/00000000000000000007-8-3-000000ab-2"),
        ] {
            assert_eq!(name.text(0xc1), text);
            assert_eq!(Name::parse(text), Some((0xc1, name)));
            assert_eq!(Name::parse(&format!("{text} (copy)")), None);
        }
        assert_eq!(Name::parse("c1/log/12-5-9-ab"), None);
        assert_eq!(Name::parse(""), None);
    }
}
