//! Sequential writing of an archive.

use std::io;

use quorate_core::SnapshotInfo;

use super::{
    blocks::Blocks,
    format::{ArchiveHeader, Prefix, file_len},
};

/// Writes an archive, such as a backup, to any [`io::Write`].
#[derive(Debug)]
pub struct ArchiveWriter<W> {
    out: W,
    header: ArchiveHeader,
    blocks: Blocks,
}

impl<W: io::Write> ArchiveWriter<W> {
    /// Starts an archive by writing its header.
    ///
    /// # Errors
    /// If `out` fails, or the membership is too large (about 100,000 nodes).
    pub fn new(mut out: W, header: &ArchiveHeader) -> io::Result<Self> {
        let prefix = Prefix { header: header.clone(), announced: None };
        if !prefix.fits() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the membership is too large for an archive",
            ));
        }
        let prefix = prefix.encode();
        out.write_all(&prefix)?;
        Ok(Self { out, header: header.clone(), blocks: Blocks::new(header_checksum(&prefix)) })
    }

    /// Appends snapshot data.
    ///
    /// # Errors
    /// If `out` fails.
    pub fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            if let Some(block) = self.blocks.fill(&mut bytes) {
                self.out.write_all(&block)?;
            }
        }
        Ok(())
    }

    /// Writes the trailer and flushes `out`, without syncing it. An archive is incomplete until this is
    /// called.
    ///
    /// # Errors
    /// If `out` fails.
    pub fn finish(mut self) -> io::Result<(W, SnapshotInfo)> {
        if let Some(block) = self.blocks.take() {
            self.out.write_all(&block)?;
        }
        self.out.write_all(&self.blocks.end())?;
        self.out.flush()?;
        let snapshot = self.header.snapshot;
        Ok((
            self.out,
            SnapshotInfo { snapshot, bytes: self.blocks.bytes(), checksum: self.blocks.checksum() },
        ))
    }
}

impl ArchiveWriter<io::Sink> {
    /// Returns the total size of an archive with this header and `bytes` of data.
    #[must_use]
    pub fn archive_len(header: &ArchiveHeader, bytes: u64) -> u64 {
        file_len(Prefix { header: header.clone(), announced: None }.encode().len(), bytes)
    }
}

/// Returns the checksum at the end of an encoded header.
pub(crate) fn header_checksum(prefix: &[u8]) -> u32 {
    prefix.last_chunk().map_or(0, |sum| u32::from_le_bytes(*sum))
}
