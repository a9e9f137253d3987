//! [`Scan`]: reads all entries that an archive has, even those after a gap. It serves a listing, and never a restore.

use std::{ops::RangeInclusive, time::SystemTime};

use super::{
    Reader, Segment,
    download::Download,
    names::{Name, micros},
    objects::ReadError,
};
use crate::error::Result;

/// Returns segments in the order of the log, and each entry once. Not a stable interface.
#[derive(Debug)]
pub struct Scan {
    /// The entries that have been skipped so far.
    pub gaps: Vec<RangeInclusive<u64>>,
    /// Why, if the first cause is not simply a missing object.
    pub cause: Option<String>,
    objects: Download,
    /// The last entry that was returned or skipped.
    last: u64,
    /// The last index of the archive.
    end: u64,
}

impl Reader {
    /// Returns the entries from about `time` on.
    ///
    /// # Errors
    /// If the archive cannot be listed.
    pub fn scan_since(&self, time: SystemTime) -> Result<Scan> {
        let catalog = self.whole()?;
        let time = micros(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        let earlier = catalog.segments.keys().take_while(|segment| segment.time < time).last();
        let oldest = catalog.backups().next().map_or(0, |id| id.index);
        let start = earlier.map_or(oldest, |segment| segment.last.max(oldest));

        let segments = catalog.segments.iter().filter(|(name, _)| name.last > start);
        let fork = catalog.forks.iter().find(|fork| *fork.indexes().end() > start);
        Ok(Scan {
            gaps: Vec::new(),
            cause: fork.map(|fork| fork.describe(&self.client.objects, self.cluster())),
            objects: self.client.download(segments.map(|(name, bytes)| (Name::Segment(*name), *bytes))),
            last: start,
            end: catalog.last_index().unwrap_or_default(),
        })
    }
}

impl Scan {
    fn skip_through(&mut self, index: u64) {
        if index > self.last {
            self.gaps.push(self.last + 1..=index);
            self.last = index;
        }
    }
}

impl Iterator for Scan {
    type Item = Result<Segment>;

    fn next(&mut self) -> Option<Result<Segment>> {
        while let Some((Name::Segment(name), bytes, contents)) = self.objects.next() {
            if name.last <= self.last {
                continue;
            }

            match contents.and_then(|contents| self.objects.client.decode_segment(name, contents, bytes)) {
                Ok(mut segment) => {
                    self.skip_through(name.first - 1);
                    segment.start_at(self.last + 1);
                    self.last = name.last;
                    return Some(Ok(segment));
                }
                Err(ReadError::Unusable(why)) => _ = self.cause.get_or_insert(why),
                Err(error) => return Some(Err(error.into())),
            }
        }

        self.skip_through(self.end);
        None
    }
}
