//! Verifies every page that redb reads. redb checks its own checksums only in a repair, which reads the whole file.
//!
//! Before every [`GROUP`] pages, the file has one with their checksums. redb never overwrites a committed page, and
//! syncs before it changes its header, so a crash cannot separate such a page from its checksum. The header is
//! overwritten in place, which a failed write can interrupt. It therefore has two copies, each in a sector that ends with
//! its checksum.
//!
//! redb does not promise to use its file in this way, so any other access fails, and a start tries it out first.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    mem,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use redb::StorageBackend;

use super::stamps;
use crate::{env::Flag, machine::DamagedPage};

pub(super) const PAGE: u64 = 4096;
const GROUP: u64 = PAGE / 4;

const SECTOR: usize = 512;

/// The part of a sector that redb's header may use.
const HEADER: usize = SECTOR - 4;

/// The place of the first [stamp](stamps): the sector after the header's copies.
pub(super) const FIRST_STAMP: u64 = position(0) + 2 * SECTOR as u64;

/// redb writes its pages in no order. Up to this many are collected and sorted, so that the disk can merge neighbours.
const MAX_PENDING: usize = 1024;

/// The file is synced after this many pages, because a write to the log waits for all data of a concurrent sync.
const SYNC_EVERY: usize = 256;

thread_local! {
    static IS_WRITER: Cell<bool> = const { Cell::new(false) };
    static IS_READER: Cell<bool> = const { Cell::new(false) };
}

/// Runs a write transaction. redb's readers also write pages, to make room in its cache, but must not wait for the disk.
pub(super) fn as_writer<T>(transaction: impl FnOnce() -> T) -> T {
    IS_WRITER.set(true);
    let result = transaction();
    IS_WRITER.set(false);
    result
}

/// Runs a read of committed pages, which unwinds from a damaged one. After an error, redb would refuse all other pages.
///
/// redb holds no lock while it reads a page. If a later version does, the next access panics, which counts as damage.
#[inline]
pub(super) fn as_reader<T>(read: impl FnOnce() -> T) -> Result<T, DamagedPage> {
    IS_READER.set(true);
    let caught = catch_unwind(AssertUnwindSafe(read));
    IS_READER.set(false);

    caught.map_err(|payload| *payload.downcast().unwrap_or_else(|other| resume_unwind(other)))
}

#[derive(Debug)]
pub(super) struct CheckedFile {
    file: Arc<dyn StorageBackend>,
    /// The number of pages that the file has, unless something else has truncated it.
    page_count: AtomicU64,
    pages: Mutex<Pages>,
    stamp: Mutex<Stamp>,
    /// The first damage that redb was told of.
    damage: OnceLock<String>,
    /// The owner has given the file up, so errors no longer say anything about it.
    is_closed: Flag,
    refuses_access: Flag,
    /// A snapshot is being imported. The node serves nothing meanwhile, so its log may wait for a longer sync.
    pub(super) is_loading: Flag,
}

#[derive(Debug)]
struct Stamp {
    counter: u64,
    /// Whether the counter was raised since the header was last written.
    is_raised: bool,
}

/// The pages on their way into the file, by number.
#[derive(Default, Debug)]
struct Pages {
    pending: BTreeMap<u64, Vec<u8>>,
    /// Those that the writer is writing.
    flushing: Arc<Vec<(u64, Vec<u8>)>>,
    /// The pages that the current transaction has put into the file.
    written: BTreeSet<u64>,
    /// The buffers of written pages. If they were freed, the allocator would keep a set for every checkpoint thread.
    spare: Vec<Vec<u8>>,
}

impl Pages {
    fn get(&self, page: u64) -> Option<&Vec<u8>> {
        let flushing = || {
            let at = self.flushing.binary_search_by_key(&page, |(number, _)| *number).ok()?;
            Some(&self.flushing[at].1)
        };
        self.pending.get(&page).or_else(flushing)
    }
}

impl CheckedFile {
    pub(super) fn new(file: Arc<dyn StorageBackend>) -> io::Result<Self> {
        let stamp = Stamp { counter: stamps::first(&*file)?.unwrap_or(0), is_raised: false };
        Ok(Self {
            page_count: AtomicU64::new(pages_in(&*file)?),
            file,
            pages: Mutex::default(),
            stamp: Mutex::new(stamp),
            damage: OnceLock::new(),
            is_closed: Flag::default(),
            refuses_access: Flag::default(),
            is_loading: Flag::default(),
        })
    }

    pub(super) fn raw(&self) -> Arc<dyn StorageBackend> {
        self.file.clone()
    }

    pub(super) fn damage(&self) -> Option<&str> {
        self.damage.get().map(String::as_str)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub(super) fn set_closed(&self) {
        self.is_closed.set(true);
    }

    /// Makes all further reads fail.
    pub(super) fn refuse_access(&self) {
        self.refuses_access.set(true);
    }

    pub(super) fn page_count(&self) -> u64 {
        self.page_count.load(Relaxed)
    }

    /// Returns those of the `pages` in the file that cannot be read or have a wrong checksum, whether redb uses them or
    /// not. It leaves out the header, which each commit rewrites.
    pub(super) fn wrong_pages(&self, pages: Range<u64>) -> Vec<u64> {
        let mut bytes = [0; PAGE as usize];
        let mut sum = [0; 4];

        let is_wrong = |page: &u64| {
            let read = self.file.read(position(*page), &mut bytes);
            let read = read.and_then(|()| self.file.read(checksum_position(*page), &mut sum));
            if read.is_err() {
                return true;
            }

            let was_never_written = sum == [0; 4] && bytes == [0; PAGE as usize];
            !was_never_written && checksum(*page, &bytes) != sum
        };
        (pages.start.max(1)..pages.end).filter(is_wrong).collect()
    }

    fn stamp(&self) -> MutexGuard<'_, Stamp> {
        self.stamp.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Raises the stamps, unless this transaction has done so.
    fn raise_stamps(&self) -> io::Result<()> {
        let mut stamp = self.stamp();
        if stamp.is_raised {
            return Ok(());
        }

        stamp.is_raised = true;
        stamp.counter += 1;
        self.write_stamps(stamp.counter)
    }

    fn write_stamps(&self, counter: u64) -> io::Result<()> {
        let last = stamps::last_position(&*self.file)?;
        if self.file.len()? == last {
            self.file.set_len(last + stamps::BYTES as u64)?;
        }

        self.file.write(last, &stamps::encode(counter))?;
        self.file.write(FIRST_STAMP, &stamps::encode(counter))
    }

    /// Reports damage. It [unwinds](as_reader) out of a read, and otherwise returns an error for redb.
    fn damaged(&self, what: String) -> io::Error {
        if cfg!(panic = "unwind") && IS_READER.get() && !self.is_closed() {
            resume_unwind(Box::new(DamagedPage(what)));
        }

        self.damage.get_or_init(|| what.clone());
        io::Error::new(ErrorKind::InvalidData, what)
    }

    fn pages(&self) -> MutexGuard<'_, Pages> {
        self.pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes the pending pages and their checksums. Only one thread at a time does, because redb has one writer.
    fn flush(&self) -> io::Result<()> {
        let pending = {
            let pages = &mut *self.pages();
            pages.flushing = Arc::new(Vec::from_iter(mem::take(&mut pages.pending)));
            pages.flushing.clone()
        };
        if !pending.is_empty() {
            self.raise_stamps()?;
        }

        let changed: Vec<_> =
            pending.iter().filter(|(page, bytes)| !self.has_written(*page, bytes)).collect();

        let mut joined = Vec::new();
        for (number, pages) in changed.chunks(SYNC_EVERY).enumerate() {
            if number > 0 && !self.is_loading.get() {
                self.file.sync_data()?;
            }
            for group in pages.chunk_by(|(a, _), (b, _)| a / GROUP == b / GROUP) {
                self.write_group(group, &mut joined)?;
            }
        }

        let pages = &mut *self.pages();
        pages.written.extend(changed.into_iter().map(|(page, _)| *page));
        pages.flushing = Arc::default();
        pages.spare.extend(Arc::unwrap_or_clone(pending).into_iter().map(|(_, buffer)| buffer));
        Ok(())
    }

    /// Writes the sorted pages of one [`GROUP`], and then their checksums. `joined` is a buffer for neighbouring pages.
    fn write_group(&self, group: &[&(u64, Vec<u8>)], joined: &mut Vec<u8>) -> io::Result<()> {
        // The checksums are written in one piece, so those of the pages in between must be read first.
        let first = group[0].0;
        let last = group[group.len() - 1].0;
        let mut sums = vec![[0; 4]; (last - first + 1) as usize];
        self.read_at(checksum_position(first), sums.as_flattened_mut())?;

        for neighbours in group.chunk_by(|(a, _), (b, _)| a + 1 == *b) {
            joined.clear();
            for (page, bytes) in neighbours {
                sums[(page - first) as usize] = checksum(*page, bytes);
                joined.extend_from_slice(bytes);
            }
            self.file.write(position(neighbours[0].0), joined)?;
        }

        self.file.write(checksum_position(first), sums.as_flattened())
    }

    /// Returns whether this transaction has already written these `bytes`. When it commits, redb writes every page again
    /// that its cache has had no room for. What an earlier one wrote does not count, because its sync may have failed.
    fn has_written(&self, page: u64, bytes: &[u8]) -> bool {
        if !self.pages().written.contains(&page) {
            return false;
        }

        let mut stored = [0; PAGE as usize];
        self.file.read(position(page), &mut stored).is_ok() && stored == bytes
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if self.refuses_access.get() {
            return Err(ErrorKind::NotConnected.into());
        }

        // Any other error may pass, as that of a network volume does.
        self.file.read(offset, out).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => self.damaged(format!("the tables' file ends before byte {offset}")),
            _ => error,
        })
    }

    /// Returns the number and the contents of the first intact copy of the header, which is zero in a new file.
    fn header(&self) -> io::Result<(usize, Vec<u8>)> {
        let mut copies = [0; 2 * SECTOR];
        self.read_at(position(0), &mut copies)?;

        let is_intact = |copy: &[u8]| copy[HEADER..] == checksum(0, &copy[..HEADER]);
        match copies.chunks(SECTOR).position(is_intact) {
            Some(copy) => Ok((copy, copies[copy * SECTOR..][..HEADER].to_vec())),
            None if copies == [0; 2 * SECTOR] => Ok((0, vec![0; HEADER])),
            None => Err(self.damaged("the header of the tables' file has a wrong checksum".into())),
        }
    }

    /// Changes a part of both copies of the header. That ends a transaction.
    fn write_header(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.flush()?;
        self.stamp().is_raised = false;
        self.pages().written.clear();

        let (intact, mut header) = self.header()?;
        header[offset as usize..][..data.len()].copy_from_slice(data);
        header.extend(checksum(0, &header));

        // The intact copy goes last, so that there always is one.
        for copy in [1 - intact, intact] {
            self.file.write(position(0) + (copy * SECTOR) as u64, &header)?;
        }
        Ok(())
    }
}

/// Returns the number of pages in `file`, without those that hold checksums.
fn pages_in(file: &dyn StorageBackend) -> io::Result<u64> {
    let pages = file.len()? / PAGE;
    Ok(pages - pages.div_ceil(GROUP + 1))
}

/// Returns the offset of a page in the file.
const fn position(page: u64) -> u64 {
    (page + page / GROUP + 1) * PAGE
}

const fn checksum_position(page: u64) -> u64 {
    page / GROUP * (GROUP + 1) * PAGE + page % GROUP * 4
}

/// It includes the page's number, which reveals a page in the wrong place.
fn checksum(page: u64, bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(page as u32, bytes).to_le_bytes()
}

/// Returns the part of the file that holds `pages`.
pub(super) const fn bytes_of(pages: &Range<u64>) -> Range<u64> {
    position(pages.start)..position(pages.end)
}

/// Returns the first of the whole pages at `offset`, or `None` for a part of the header.
fn first_page(offset: u64, len: usize) -> io::Result<Option<u64>> {
    let is_in_header = offset.saturating_add(len as u64) <= HEADER as u64;
    if is_in_header {
        return Ok(None);
    }

    let are_whole_pages = offset > 0 && offset.is_multiple_of(PAGE) && (len as u64).is_multiple_of(PAGE);
    if !are_whole_pages {
        return Err(io::Error::other(format!(
            "redb has accessed {len} bytes at {offset}, which are not whole pages"
        )));
    }
    Ok(Some(offset / PAGE))
}

impl StorageBackend for CheckedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(pages_in(&*self.file)? * PAGE)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let pages = len.div_ceil(PAGE);
        self.pages().pending.split_off(&pages);
        self.pages().written.split_off(&pages);

        // The old stamp would stay behind in a page that counts as never written.
        let stamp = self.stamp();
        let old_end = stamps::last_position(&*self.file)?;
        let end = (pages + pages.div_ceil(GROUP)) * PAGE;
        if end > old_end {
            self.file.set_len(old_end)?;
        }

        self.file.set_len(end)?;
        self.page_count.store(pages, Relaxed);

        if end > 0 {
            self.write_stamps(stamp.counter)?;
        }
        Ok(())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let Some(first) = first_page(offset, out.len())? else {
            let (_, header) = self.header()?;
            out.copy_from_slice(&header[offset as usize..][..out.len()]);
            return Ok(());
        };

        for (page, bytes) in (first..).zip(out.chunks_mut(PAGE as usize)) {
            if let Some(pending) = self.pages().get(page) {
                bytes.copy_from_slice(pending);
                continue;
            }

            let mut expected = [0; 4];
            self.read_at(position(page), bytes)?;
            self.read_at(checksum_position(page), &mut expected)?;
            if checksum(page, bytes) != expected {
                return Err(self.damaged(format!(
                    "the page at byte {} of the tables' file has a wrong checksum",
                    position(page)
                )));
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let Some(first) = first_page(offset, data.len())? else {
            self.write_header(offset, data)?;
            return Ok(());
        };

        for (page, bytes) in (first..).zip(data.chunks(PAGE as usize)) {
            let mut pages = self.pages();
            let mut buffer = pages.spare.pop().unwrap_or_default();
            bytes.clone_into(&mut buffer);
            pages.pending.insert(page, buffer);

            // A reader leaves its pages pending, because it must not wait for the disk.
            if pages.pending.len() >= MAX_PENDING && IS_WRITER.get() {
                drop(pages);
                self.flush()?;
            }
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.flush()?;
        self.file.sync_data()
    }
}

/// Gives redb a file that others use too.
#[derive(Debug)]
pub(super) struct Handle(pub(super) Arc<dyn StorageBackend>);

impl StorageBackend for Handle {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Barrier, thread};

    use redb::backends::InMemoryBackend;

    use super::*;

    /// Each sync waits twice at the barrier.
    #[derive(Debug)]
    struct Slow(InMemoryBackend, Arc<Barrier>);

    impl StorageBackend for Slow {
        fn len(&self) -> io::Result<u64> {
            self.0.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            self.0.read(offset, out)
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.0.set_len(len)
        }

        fn sync_data(&self) -> io::Result<()> {
            assert!(IS_WRITER.get(), "a reader waits for the disk");
            self.1.wait();
            self.1.wait();
            Err(ErrorKind::Interrupted.into())
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            self.0.write(offset, data)
        }
    }

    #[test]
    fn a_transaction_writes_an_unchanged_page_once() {
        let raw = Arc::new(InMemoryBackend::new());
        let file = CheckedFile::new(raw.clone()).unwrap();
        file.set_len(2 * PAGE).unwrap();

        // A write of the page restores its checksum.
        let is_written = |byte: u8| {
            raw.write(checksum_position(1), &[0; 4]).unwrap();
            file.write(PAGE, &[byte; PAGE as usize]).unwrap();
            file.sync_data().unwrap();
            file.wrong_pages(1..2).is_empty()
        };
        assert_eq!([7, 7, 8].map(is_written), [true, false, true]);

        file.write(0, &[1]).unwrap();
        assert!(is_written(8), "the header has ended the transaction");
    }

    #[test]
    fn only_the_writer_flushes_and_its_pages_stay_readable_meanwhile() {
        let (barrier, last) = (Arc::new(Barrier::new(2)), MAX_PENDING as u64 * PAGE);
        let file = CheckedFile::new(Arc::new(Slow(InMemoryBackend::new(), barrier.clone()))).unwrap();
        file.set_len(last + PAGE).unwrap();
        file.write(PAGE, &vec![7; last as usize]).unwrap();
        let mut page = [0; PAGE as usize];
        let read = thread::scope(|scope| {
            scope.spawn(|| as_writer(|| file.write(PAGE, &[8; PAGE as usize])));
            barrier.wait();
            (file.read(last, &mut page), barrier.wait()).0
        });
        read.unwrap();
        assert_eq!(page, [7; PAGE as usize]);
    }
}
