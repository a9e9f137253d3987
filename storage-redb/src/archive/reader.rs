//! Random-access reads of an archive. Each block is verified before any of its data is returned.

use std::{fs::File, path::Path};

use quorate_core::{GroupId, LogId, SnapshotInfo, SnapshotReader};
use redb::{StorageBackend, backends::FileBackend};

use super::format::{
    ArchiveHeader, BLOCK, BLOCK_HEADER, END_LEN, FormatError, HEADER_START, Prefix, block_at, decode_block,
    decode_end, file_len,
};
use crate::{
    Error,
    error::{from_redb, io_damage},
};

/// Reads a backup, or a snapshot file of a stopped store.
#[derive(Debug)]
pub struct ArchiveReader {
    body: Body,
    info: SnapshotInfo,
    fingerprint: Option<u64>,
}

impl ArchiveReader {
    /// Opens an archive and verifies its header, trailer and length.
    ///
    /// # Errors
    /// If the file is unreadable, incomplete, not an archive, or of an unknown version.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        Self::open_file(path.as_ref(), None)
    }

    /// Like [`ArchiveReader::open`], for an archive that occupies only the first `len` bytes of the file.
    ///
    /// # Errors
    /// As [`ArchiveReader::open`].
    pub fn open_prefix(path: impl AsRef<Path>, len: u64) -> Result<Self, Error> {
        Self::open_file(path.as_ref(), Some(len))
    }

    fn open_file(path: &Path, len: Option<u64>) -> Result<Self, Error> {
        let name = path.display().to_string();
        let file = File::open(path).map_err(|source| io_damage(&name, "opening", source))?;
        let backend =
            FileBackend::new(file).map_err(|error| from_redb(&name, "opening a snapshot", error))?;
        Self::with_len(Body::open(Box::new(backend), name)?, len)
    }

    pub(crate) fn on(backend: Box<dyn StorageBackend>, name: String) -> Result<Self, Error> {
        Self::with_len(Body::open(backend, name)?, None)
    }

    fn with_len(body: Body, len: Option<u64>) -> Result<Self, Error> {
        let info = body.whole(len)?;
        Ok(Self { body, info, fingerprint: None })
    }

    /// Sets the [origin](quorate_core::Store::origin) of a store that is restored from this archive, in place of a
    /// hash of its contents. Use it only if such stores never become members of the same cluster.
    #[must_use]
    pub const fn with_fingerprint(mut self, fingerprint: u64) -> Self {
        self.fingerprint = Some(fingerprint);
        self
    }

    /// Returns the [origin](quorate_core::Store::origin) of a store that is restored from this archive. The first call
    /// reads all of it.
    ///
    /// # Errors
    /// If any part is damaged or unreadable.
    pub fn fingerprint(&mut self) -> Result<u64, Error> {
        if let Some(fingerprint) = self.fingerprint {
            return Ok(fingerprint);
        }
        let last = self.header().snapshot.last;
        let position = [last.term.0, last.index.0].map(u64::to_le_bytes);
        let mut fingerprint = fnv(FNV_BASIS, position.as_flattened());
        for place in 0..self.info.bytes.div_ceil(BLOCK as u64) {
            fingerprint = fnv(fingerprint, self.body.block(place, self.info.bytes)?);
        }
        Ok(*self.fingerprint.insert(fingerprint))
    }

    /// Returns the archive's header.
    #[must_use]
    pub const fn header(&self) -> &ArchiveHeader {
        &self.body.prefix.header
    }

    pub(crate) const fn announced(&self) -> Option<(u64, u32)> {
        self.body.prefix.announced
    }

    /// Reads the whole archive and verifies its checksums.
    ///
    /// # Errors
    /// If any part is damaged or unreadable.
    pub fn verify(&mut self) -> Result<SnapshotInfo, Error> {
        let mut checksum = 0;
        let mut at = 0;
        while at < self.info.bytes {
            let block = self.body.block(at / BLOCK as u64, self.info.bytes)?;
            checksum = crc32c::crc32c_append(checksum, block);
            at = at.saturating_add(block.len() as u64);
        }
        if checksum != self.info.checksum {
            return Err(self.checksum_mismatch());
        }
        Ok(self.info.clone())
    }

    /// The error for data whose blocks are each valid, but whose checksum differs from the trailer's.
    pub(crate) fn checksum_mismatch(&self) -> Error {
        FormatError::Damaged("the checksum of all its bytes does not match").of(&self.body.name)
    }
}

const FNV_BASIS: u64 = 0xcbf2_9ce4_8422_2325;

/// Continues an FNV-1a hash. The archive's CRC cannot identify a backup: states that end in their own CRC all
/// have the same one.
fn fnv(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

impl SnapshotReader for ArchiveReader {
    type Error = Error;

    fn info(&self) -> &SnapshotInfo {
        &self.info
    }

    fn read_at(&mut self, offset: u64, out: &mut [u8]) -> Result<usize, Error> {
        let mut done = 0;
        while let Some(rest) = out.get_mut(done..).filter(|rest| !rest.is_empty()) {
            let at = offset.saturating_add(done as u64);
            if at >= self.info.bytes {
                break;
            }
            let block = self.body.block(at / BLOCK as u64, self.info.bytes)?;
            let within = usize::try_from(at % BLOCK as u64).unwrap_or(usize::MAX);
            let part = block.get(within..).unwrap_or_default();
            let len = part.len().min(rest.len());
            if let (Some(to), Some(from)) = (rest.get_mut(..len), part.get(..len)) {
                to.copy_from_slice(from);
            }
            done = done.saturating_add(len);
        }
        Ok(done)
    }
}

/// An archive that may be incomplete.
#[derive(Debug)]
pub(crate) struct Body {
    backend: Box<dyn StorageBackend>,
    /// The file's name in error messages.
    name: String,
    pub(crate) prefix: Prefix,
    pub(crate) header_len: usize,
    pub(crate) header_sum: u32,
    /// The most recently read block, including its header.
    block: Vec<u8>,
    place: Option<u64>,
}

impl Body {
    /// Reads the header.
    pub(crate) fn open(backend: Box<dyn StorageBackend>, name: String) -> Result<Self, Error> {
        let fault = |fault: FormatError| fault.of(&name);
        let len = backend.len().map_err(|source| io_damage(&name, "reading", source))?;
        let read = |wanted: usize| {
            if len < wanted as u64 {
                return Err(fault(FormatError::Damaged("its header is truncated")));
            }
            let mut bytes = vec![0; wanted];
            backend.read(0, &mut bytes).map_err(|source| io_damage(&name, "reading", source))?;
            Ok(bytes)
        };
        let header_len = Prefix::len(&read(HEADER_START)?).map_err(fault)?;
        let (prefix, header_sum) = Prefix::decode(&read(header_len)?).map_err(fault)?;
        Ok(Self { backend, name, prefix, header_len, header_sum, block: Vec::new(), place: None })
    }

    /// Verifies the trailer and the length, by default the file's, and returns the snapshot's description.
    fn whole(&self, len: Option<u64>) -> Result<SnapshotInfo, Error> {
        let io = |source| io_damage(&self.name, "reading", source);
        let damaged = |what| Err(FormatError::Damaged(what).of(&self.name));
        let len = len.map_or_else(|| self.backend.len(), Ok).map_err(io)?;
        let Some(at) = len.checked_sub(END_LEN as u64).filter(|at| *at >= self.header_len as u64) else {
            return damaged("it is truncated");
        };
        let mut end = [0; END_LEN];
        self.backend.read(at, &mut end).map_err(io)?;
        let Some((bytes, checksum)) = decode_end(self.header_sum, &end) else {
            return damaged("its trailer is missing or damaged");
        };
        if file_len(self.header_len, bytes) != len {
            return damaged("its length does not match its trailer");
        }
        if self.prefix.announced.is_some_and(|announced| announced != (bytes, checksum)) {
            return damaged("it does not have the announced size or checksum");
        }
        Ok(SnapshotInfo { snapshot: self.prefix.header.snapshot.clone(), bytes, checksum })
    }

    /// Returns the data of block number `place`, in an archive with `bytes` of data.
    fn block(&mut self, place: u64, bytes: u64) -> Result<&[u8], Error> {
        let before = place.saturating_mul(BLOCK as u64);
        let len = usize::try_from(bytes.saturating_sub(before)).unwrap_or(usize::MAX).min(BLOCK);
        if !self.load(place, len)? {
            let what = "the checksum of a block does not match";
            return Err(Error::BadSnapshot { file: self.name.clone(), offset: Some(before), what });
        }
        Ok(self.block.get(BLOCK_HEADER..).unwrap_or_default())
    }

    /// Reads a block with `len` bytes of data, and returns whether it is valid.
    fn load(&mut self, place: u64, len: usize) -> Result<bool, Error> {
        if self.place == Some(place) && self.block.len() == BLOCK_HEADER + len {
            return Ok(true);
        }
        self.place = None;
        self.block.resize(BLOCK_HEADER + len, 0);
        self.backend
            .read(block_at(self.header_len, place), &mut self.block)
            .map_err(|source| io_damage(&self.name, "reading", source))?;
        let right = decode_block(self.header_sum, place, &self.block).is_some();
        self.place = right.then_some(place);
        Ok(right)
    }

    /// Returns the number of valid full blocks at the start, and the checksum of their data.
    pub(crate) fn full_blocks(&mut self) -> Result<(u64, u32), Error> {
        let len = self.backend.len().map_err(|source| io_damage(&self.name, "reading", source))?;
        let (mut blocks, mut checksum) = (0_u64, 0);
        while block_at(self.header_len, blocks.saturating_add(1)) <= len && self.load(blocks, BLOCK)? {
            checksum = crc32c::crc32c_append(checksum, self.block.get(BLOCK_HEADER..).unwrap_or_default());
            blocks = blocks.saturating_add(1);
        }
        Ok((blocks, checksum))
    }

    /// Returns the underlying file.
    pub(crate) fn into_backend(self) -> Box<dyn StorageBackend> {
        self.backend
    }
}

/// Checks that the archive has the group and entry that its file name states.
pub(crate) fn check_name(archive: &ArchiveReader, group: GroupId, last: LogId) -> Result<(), Error> {
    let header = archive.header();
    if header.group == group && header.snapshot.last == last {
        return Ok(());
    }
    Err(FormatError::Damaged("its name does not match its group or entry").of(&archive.body.name))
}
