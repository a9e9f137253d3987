//! The tables in a snapshot or a backup.
//!
//! An export is [`HEADER`], and each key and row after its length as 4 little-endian bytes. An empty key and the state's
//! hash, as 8 little-endian bytes, end it. The last rows hold the types of the tables: the key is
//! [`TYPES`] and the table's name, and the row's hash is 0.

use std::io::{self, BufRead, Read as _, Write};

use prost::Message as _;
use quorate_core::StateError;

use super::{
    View,
    catalog::{Summary, Types},
    row::{self, hash_of},
    scan::RawScan,
    store::TableFile,
};
use crate::app::Damaged;

const HEADER: &[u8; 5] = b"QTBL\x01";

/// No table's name starts with this byte.
const TYPES: u8 = 0xfe;

pub(super) fn export(view: &View, out: &mut dyn Write) -> Result<(), StateError> {
    out.write_all(HEADER)?;
    for_each_row(view, |key, row| write_row(key, row, out))?;

    for table in view.summary.to_stored() {
        if table.types.are_known {
            let key = [&[TYPES], &table.name[..]].concat();
            let row = [&0_u64.to_le_bytes()[..], &table.types.encode_to_vec()].concat();
            write_row(&key, &row, out)?;
        }
    }

    // An empty key ends the rows.
    out.write_all(&[0; 4])?;
    out.write_all(&view.summary.hash.to_le_bytes())?;
    Ok(())
}

/// Reads all rows, and checks that they add up to the state's hash.
pub(super) fn for_each_row(
    view: &View,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StateError>,
) -> Result<(), StateError> {
    let mut hash = 0_u64;
    let mut rows = RawScan::of_all(view);
    while let Some((key, row)) = rows.next()? {
        visit(key, row)?;
        hash = hash.wrapping_add(hash_of(Some(row)));
    }

    if hash != view.summary.hash {
        return Err(Damaged("the rows do not add up to the state's hash".into()).into());
    }
    Ok(())
}

fn write_row(key: &[u8], row: &[u8], out: &mut dyn Write) -> Result<(), StateError> {
    for part in [key, row] {
        out.write_all(&u32::try_from(part.len())?.to_le_bytes())?;
        out.write_all(part)?;
    }
    Ok(())
}

pub(super) fn read_header(from: &mut dyn BufRead) -> Result<(), StateError> {
    let mut header = [0; HEADER.len()];
    let is_complete = from.read_exact(&mut header).is_ok();
    if !is_complete || header != *HEADER {
        return Err(
            "it holds no tables in a known format; run the release that wrote it, or a later one".into()
        );
    }
    Ok(())
}

/// Writes what follows the header to an empty `file`.
pub(super) fn import(from: &mut dyn BufRead, file: &TableFile) -> Result<(), StateError> {
    let mut read_row = |key: &mut Vec<u8>, row: &mut Vec<u8>, summary: &mut Summary| loop {
        read_part(from, key)?;
        if key.is_empty() {
            check_hash(from, summary)?;
            return Ok(false);
        }

        read_part(from, row)?;
        let Some(table) = key.strip_prefix(&[TYPES]) else { return Ok(true) };

        // This row holds the types of a table. It goes into the summary, and not into the base.
        let types = Types::decode(row::encoded_value(row)).map_err(io::Error::other)?;
        summary.set_types(table, types);
    };
    file.load(&mut read_row)
}

fn check_hash(from: &mut dyn BufRead, summary: &Summary) -> io::Result<()> {
    let mut expected = [0; 8];
    from.read_exact(&mut expected)?;

    if summary.hash.to_le_bytes() != expected {
        return Err(io::Error::other("its rows do not add up to its hash"));
    }
    Ok(())
}

/// Allocates only as much as the input holds, whatever a damaged length says.
fn read_part(from: &mut dyn BufRead, part: &mut Vec<u8>) -> io::Result<()> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;

    part.clear();
    if let Some(buffered) = from.fill_buf()?.get(..length) {
        part.extend_from_slice(buffered);
        from.consume(length);
        return Ok(());
    }

    let read = from.take(length as u64).read_to_end(part)?;
    if read != length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}
