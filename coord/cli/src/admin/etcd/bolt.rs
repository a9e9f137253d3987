//! Reads the top-level buckets of a bbolt database, without trusting its contents.
//!
//! The file is an array of pages, and a page may overflow into those after it. Numbers are little-endian.
//!
//! | Part | Fields (bytes) |
//! | --- | --- |
//! | page header | id (8), type (2), number of elements (2), number of overflow pages (4) |
//! | meta, in pages 0 and 1 | magic (4), version (4), page size (4), flags (4), root bucket (16), |
//! | | free list (8), number of pages (8), transaction id (8), FNV-1a of the earlier fields (8) |
//! | branch element | offset (4), key length (4), child page (8) |
//! | leaf element | flags (4), offset (4), key length (4), value length (4) |
//! | bucket | root page (8), sequence (8); if the root is 0, a leaf page follows inline |
//!
//! An element's offset counts from the element. Keys and values follow the last element without gaps. Each
//! page is read at most once, so cycles are errors and the work is linear in the size of the file.

use std::{
    collections::BTreeMap,
    io::{Read, Seek, SeekFrom},
};

const MAGIC: u64 = 0xed0c_daed;
const VERSION: u64 = 2;

/// The size of a page header, of an element, and of a bucket's header.
const UNIT: usize = 16;

/// The size of a page header and the meta fields.
const META: usize = 80;

const BRANCH: u64 = 1;
const LEAF: u64 = 2;

/// Receives a key and its value.
type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), String>;

/// An open database.
pub(super) struct Database<F> {
    file: F,
    page_size: u64,
    /// Whether each page has been read.
    seen: Vec<bool>,
    /// The buckets that have not been scanned.
    buckets: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// Returns whether a file that starts with these bytes is a database. The second meta page of the usual page
/// size also counts, in case the first is damaged.
pub(super) fn is_database(start: &[u8]) -> bool {
    [0, 4096].into_iter().any(|page| number(start, page + UNIT, 4) == MAGIC)
}

impl<F: Read + Seek> Database<F> {
    /// Opens the database in the first `len` bytes of `file`.
    pub(super) fn open(mut file: F, len: u64) -> Result<Self, String> {
        let first = Meta::read(&mut file, 0, len)?;
        // bbolt falls back to the older meta page if one is damaged. That would silently lose a transaction.
        let second = Meta::read(&mut file, first.page_size, len)?;
        let meta = if second.transaction > first.transaction { second } else { first };
        let needed = meta.pages.saturating_mul(meta.page_size);
        let pages = usize::try_from(meta.pages).ok().filter(|_| needed <= len);
        let pages = pages.ok_or_else(|| format!("it is truncated: it has {len} of {needed} bytes"))?;
        let mut database =
            Self { file, page_size: meta.page_size, seen: vec![false; pages], buckets: BTreeMap::new() };
        let mut buckets = BTreeMap::new();
        database.walk(&meta.root.to_le_bytes(), &mut |name, bucket| {
            buckets.insert(name.to_vec(), bucket.to_vec());
            Ok(())
        })?;
        Ok(Self { buckets, ..database })
    }

    /// Visits a bucket's keys in ascending order. A bucket can be scanned once.
    pub(super) fn scan(&mut self, name: &str, visit: Visit<'_>) -> Result<(), String> {
        let bucket = self.buckets.remove(name.as_bytes());
        let bucket = bucket.ok_or_else(|| format!("it has no bucket \"{name}\""))?;
        self.walk(&bucket, visit).map_err(|why| format!("{why}, in bucket \"{name}\""))
    }

    fn walk(&mut self, bucket: &[u8], visit: Visit<'_>) -> Result<(), String> {
        let mut previous = Vec::new();
        let mut in_order = |key: &[u8], value: &[u8]| {
            if *key <= *previous {
                return Err("a key is out of order".to_owned());
            }
            key.clone_into(&mut previous);
            visit(key, value)
        };
        let mut pending = Vec::new();
        match number(bucket, 0, 8) {
            0 => elements(bucket.get(UNIT..).unwrap_or_default(), &mut pending, &mut in_order)?,
            root => pending.push(root),
        }
        let mut page = Vec::new();
        while let Some(id) = pending.pop() {
            let read = self.read(id, &mut page).and_then(|()| {
                // Only the single leaf of an empty bucket has no elements.
                if number(&page, 10, 2) == 0 && (id != number(bucket, 0, 8) || number(&page, 8, 2) != LEAF) {
                    return Err("a page has lost its elements".to_owned());
                }
                elements(&page, &mut pending, &mut in_order)
            });
            read.map_err(|why| format!("{why}, at page {id}"))?;
        }
        Ok(())
    }

    /// Reads a page and its overflow pages.
    fn read(&mut self, id: u64, page: &mut Vec<u8>) -> Result<(), String> {
        self.claim(id, 1)?;
        page.resize(self.page_size as usize, 0);
        read_at(&mut self.file, id * self.page_size, page)?;
        if number(page, 0, 8) != id {
            return Err("the page has another page's id".into());
        }
        let (first, overflow) = (page.len(), number(page, 12, 4));
        if overflow > 0 {
            self.claim(id + 1, overflow)?;
            page.resize(first + (overflow * self.page_size) as usize, 0);
            read_at(&mut self.file, (id + 1) * self.page_size, &mut page[first..])?;
        }
        Ok(())
    }

    /// Marks `count` pages as read.
    fn claim(&mut self, first: u64, count: u64) -> Result<(), String> {
        let range = usize::try_from(first).ok().zip(usize::try_from(first.saturating_add(count)).ok());
        let pages = range.and_then(|(first, end)| self.seen.get_mut(first..end));
        let pages = pages.filter(|_| first >= 2).ok_or("a page is outside the database")?;
        if pages.contains(&true) {
            return Err("a page is used twice".into());
        }
        pages.fill(true);
        Ok(())
    }
}

/// Visits a leaf's elements, or pushes a branch's children so that the first is on top.
fn elements(page: &[u8], children: &mut Vec<u64>, visit: Visit<'_>) -> Result<(), String> {
    let (kind, count) = (number(page, 8, 2), number(page, 10, 2) as usize);
    if kind != LEAF && kind != BRANCH {
        return Err("a page is neither a branch nor a leaf".into());
    }
    let invalid = || "a page has an invalid layout".to_owned();
    let (table, mut data) = page.split_at_checked(UNIT * (count + 1)).ok_or_else(invalid)?;
    let known = children.len();
    for (index, element) in table.chunks_exact(UNIT).enumerate().skip(1) {
        let field = |at| number(element, at, 4) as usize;
        let (offset, key, value) =
            if kind == LEAF { (field(4), field(8), field(12)) } else { (field(0), field(4), 0) };
        // This also keeps elements from sharing data, with which a small file could fill the memory.
        if offset != page.len() - data.len() - index * UNIT {
            return Err(invalid());
        }
        let key = data.split_off(..key).ok_or_else(invalid)?;
        let value = data.split_off(..value).ok_or_else(invalid)?;
        if kind == LEAF {
            visit(key, value)?;
        } else {
            children.push(number(element, 8, 8));
        }
    }
    children[known..].reverse();
    Ok(())
}

/// The fields of a meta page that a reader needs.
struct Meta {
    page_size: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    fn read(file: &mut (impl Read + Seek), at: u64, len: u64) -> Result<Self, String> {
        if len < at + META as u64 {
            return Err(format!("it is truncated: it has only {len} bytes"));
        }
        let mut page = [0; META];
        read_at(file, at, &mut page)?;
        let field = |at, len| number(&page, UNIT + at, len);
        let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let checksum = page[UNIT..META - 8].iter().fold(0xcbf2_9ce4_8422_2325, fnv);
        let page_size = field(8, 4);
        let is_valid = (field(0, 4), field(4, 4), field(56, 8)) == (MAGIC, VERSION, checksum);
        if !is_valid || !(128..=1 << 20).contains(&page_size) {
            return Err(format!("the meta page at byte {at} is invalid"));
        }
        Ok(Self { page_size, root: field(16, 8), pages: field(40, 8), transaction: field(48, 8) })
    }
}

fn read_at(file: &mut (impl Read + Seek), at: u64, out: &mut [u8]) -> Result<(), String> {
    let read = file.seek(SeekFrom::Start(at)).and_then(|_| file.read_exact(out));
    read.map_err(|error| format!("can't read at byte {at}: {error}"))
}

/// Returns the little-endian number of `len` bytes at `at`, or 0 if `bytes` is too short.
fn number(bytes: &[u8], at: usize, len: usize) -> u64 {
    let bytes = bytes.get(at..at + len).unwrap_or_default();
    bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
}
