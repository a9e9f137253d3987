//! [`Salvage`]: reads what is intact of the tables of a stopped node, and writes that to a new file.

use std::{io, ops::Range, path::Path, sync::Arc};

use quorate_core::StateError;

use super::{
    View,
    catalog::Summary,
    index, key,
    merge::Direction,
    recent::Recent,
    scan::RawScan,
    store::{Checkpoint, Inspection, TableFile},
};
use crate::{env::StateDir, machine::is_damage};

/// How often a range whose two ends are unreadable is halved in search of intact rows.
const SPLITS: u32 = 12;

const CACHE_BYTES: usize = 8 << 20;

/// The tables of a stopped node, which may have damaged pages.
pub(crate) struct Salvage {
    view: View,
    /// The data of their checkpoint.
    pub(crate) checkpoint: Vec<u8>,
    /// Dropped after the view, which reads from it.
    _file: Inspection,
}

/// A table or an index, and the ranges of its keys that can be read.
struct Readable {
    name: Vec<u8>,
    ranges: Vec<Range<Vec<u8>>>,
    rows: u64,
}

impl Salvage {
    /// Opens the tables in the directory `state`, without changing them.
    pub(crate) fn open(state: &Path) -> Result<Self, StateError> {
        let file = Inspection::of_directory(state)?;
        let (view, checkpoint) = file.contents()?;
        Ok(Self { view, checkpoint, _file: file })
    }

    /// Says how many rows of each table cannot be read.
    pub(crate) fn losses(&self) -> Result<Vec<String>, StateError> {
        let mut losses = Vec::new();
        for Readable { name, rows, .. } in self.readable()? {
            let all = self.view.summary.len(&name);
            if rows < all && !index::is_index(&name) {
                losses.push(format!(
                    "{} of the {all} rows of the table `{}`",
                    all - rows,
                    index::readable_name(&name)
                ));
            }
        }
        Ok(losses)
    }

    /// Writes the rows that can be read to the empty `dir`, with the same checkpoint. It leaves out the indexes, which
    /// would point to lost rows.
    pub(crate) fn write_to(&self, dir: &Arc<dyn StateDir>) -> Result<(), StateError> {
        let tables = self.readable()?.into_iter().filter(|table| !index::is_index(&table.name));
        let mut scans =
            tables.flat_map(|table| table.ranges).map(|keys| RawScan::new(&self.view, keys.start, keys.end));
        let mut scan = scans.next();

        let mut read_row = |key: &mut Vec<u8>, row: &mut Vec<u8>, summary: &mut Summary| {
            while let Some(rows) = &mut scan {
                if let Some((found_key, found_row)) = rows.next().map_err(io::Error::other)? {
                    found_key.clone_into(key);
                    found_row.clone_into(row);
                    return Ok(true);
                }
                scan = scans.next();
            }

            for table in self.view.summary.to_stored() {
                summary.set_types(&table.name, table.types);
            }
            Ok(false)
        };

        let file = TableFile::open(dir, CACHE_BYTES)?;
        file.load(&mut read_row)?;
        let summary = file.latest().summary.clone();
        let data = self.checkpoint.clone();
        file.commit(Checkpoint { number: 1, layers: Vec::new(), summary, recent: Recent::default(), data })
    }

    fn readable(&self) -> Result<Vec<Readable>, StateError> {
        let mut all = Vec::new();
        for name in self.view.summary.names_from(&[]) {
            let mut table = Readable { name: name.to_vec(), ranges: Vec::new(), rows: 0 };
            self.search(name.to_vec()..key::successor(name), SPLITS, &mut table)?;
            table.ranges.sort_by(|a, b| a.start.cmp(&b.start));
            all.push(table);
        }
        Ok(all)
    }

    /// Reads `keys` from both ends up to the damage, and then does the same with each half of what lies between.
    fn search(&self, keys: Range<Vec<u8>>, splits: u32, found: &mut Readable) -> Result<(), StateError> {
        let mut rest = keys;
        let rows_before = found.rows;
        for direction in [Direction::Forward, Direction::Backward] {
            if self.read_from_end(&mut rest, direction, found)? {
                return Ok(());
            }
        }

        // Rows show that the damage has gaps.
        let splits = if found.rows > rows_before { SPLITS } else { splits };
        let Some(middle) = halfway(&rest).filter(|_| splits > 0) else { return Ok(()) };
        self.search(rest.start..middle.clone(), splits - 1, found)?;
        self.search(middle..rest.end, splits - 1, found)
    }

    /// Moves the rows that can be read from one end of `rest` to `found`. Returns whether that was all of it.
    fn read_from_end(
        &self,
        rest: &mut Range<Vec<u8>>,
        direction: Direction,
        found: &mut Readable,
    ) -> Result<bool, StateError> {
        let mut scan = RawScan::new(&self.view, rest.start.clone(), rest.end.clone());
        let mut ends: Option<(Vec<u8>, Vec<u8>)> = None;
        let is_complete = loop {
            match scan.step(direction) {
                Ok(Some((key, _))) => {
                    found.rows += 1;
                    key.clone_into(&mut ends.get_or_insert_with(|| (key.to_vec(), Vec::new())).1);
                }
                Ok(None) => break true,
                Err(error) if is_damage(&error) => break false,
                Err(error) => return Err(error),
            }
        };

        let Some((first, last)) = ends else { return Ok(is_complete) };
        let after = |key: &[u8]| [key, &[0]].concat();
        if direction == Direction::Forward {
            rest.start = after(&last);
            found.ranges.push(first..after(&last));
        } else {
            rest.end.clone_from(&last);
            found.ranges.push(last..after(&first));
        }
        Ok(is_complete)
    }
}

/// Returns a key in the middle of `keys`, if there is one.
fn halfway(keys: &Range<Vec<u8>>) -> Option<Vec<u8>> {
    let common = keys.start.iter().zip(&keys.end).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| {
        let mut bytes = [0; 16];
        bytes.iter_mut().zip(&key[common..]).for_each(|(to, from)| *to = *from);
        u128::from_be_bytes(bytes)
    };

    let middle = number(&keys.start).midpoint(number(&keys.end));
    let key = [&keys.start[..common], &middle.to_be_bytes()].concat();
    (keys.start < key && key < keys.end).then_some(key)
}
