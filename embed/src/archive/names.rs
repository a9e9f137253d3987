//! The names of an archive's objects. They are a format (decision 63).
//!
//! | Name | Holds |
//! | --- | --- |
//! | `CLUSTER/log/LAST-FIRST-TIME-KEY` | A segment: the entries `FIRST` to `LAST`, which were committed by `TIME` |
//! | `CLUSTER/parts/INDEX-TIME-NODE-KEY/N` | Part `N`, from 0, of the state at `INDEX`, which `NODE` had by `TIME` |
//! | `CLUSTER/full/INDEX-TIME-NODE-KEY-PARTS` | The manifest that completes such a full backup |
//!
//! The cluster and the key's id are hexadecimal, and times are µs since the Unix epoch. The first number has 20 digits,
//! so that a listing can begin at an index.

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
}

/// What the objects of one full backup share. The order is that of the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct BackupId {
    pub(super) index: u64,
    pub(super) time: u64,
    pub(super) node: u64,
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
            ["log", last, first, at, id] => {
                let segment =
                    SegmentName { first: index(first)?, last: index(last)?, time: time(at)?, key: key(id)? };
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
            Self::Segment(SegmentName { first, last, time, key }) => {
                format!("{}-{first}-{time}-{key:08x}", log_from(cluster, last))
            }
            Self::Part(id, number) => format!("{}/{number}", parts_folder(cluster, id)),
            Self::Manifest(id, parts) => format!("{}/{}-{parts}", folder(cluster, "full"), id.text()),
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
}

impl BackupId {
    fn text(self) -> String {
        let Self { index, time, node, key } = self;
        format!("{index:020}-{time}-{node}-{key:08x}")
    }
}

pub(super) fn folder(cluster: u64, kind: &str) -> String {
    format!("{cluster:016x}/{kind}")
}

pub(super) fn parts_folder(cluster: u64, id: BackupId) -> String {
    format!("{}/{}", folder(cluster, "parts"), id.text())
}

/// Returns the text after which the names of the segments sort that end at or after `index`.
pub(super) fn log_from(cluster: u64, index: u64) -> String {
    format!("{}/{index:020}", folder(cluster, "log"))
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
                Name::Segment(SegmentName { first: 5, last: 12, time: 9, key: 0xab }),
                "00000000000000c1/log/00000000000000000012-5-9-000000ab",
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
