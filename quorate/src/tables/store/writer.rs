//! [`Writer`]: puts changes into the base or into a run, and folds runs into the base (decision 57).

use std::{iter, ops::Bound, sync::Arc};

use redb::{ReadableTable as _, ReadableTableMetadata as _, Table, WriteTransaction};

use super::{
    BASE, MAX_RECENT_BYTES, MAX_RECENT_STEPS, RECENT, Result, Stored,
    layout::{Fold, Layout, Sizes},
    run::{self, KeyHash, Run},
};
use crate::tables::{
    catalog::size_of_row,
    key,
    layer::{Layer, Ranges},
    merge::{Direction, Entry, Merge, Source},
    recent::Recent,
};

const PAGE: u64 = 4096;

/// No key reaches this one.
const END: &[u8] = &[0xff];

/// One transaction.
pub(super) struct Writer<'a> {
    pub(super) transaction: &'a WriteTransaction,
    /// The previous commit. Runs are read from it, because they never change.
    pub(super) before: &'a Stored,
    pub(super) layout: Layout,
    pub(super) sizes: Sizes,
}

impl<'a> Writer<'a> {
    /// Writes the changes of a checkpoint, and folds in proportion to them.
    pub(super) fn add(&mut self, layers: &[Arc<Layer>], is_space_low: bool) -> Result<()> {
        let mut changes = layers.first().map(|first| Layer::clone(first)).unwrap_or_default();
        for layer in layers.iter().skip(1) {
            changes.absorb(layer);
        }

        if self.layout.needs_no_run(size_of_layer(&changes)) {
            self.write_to_base(&changes)?;
            return Ok(());
        }

        self.append_new_rows(&mut changes)?;
        self.fold(self.sizes.fold_budget(size_of_layer(&changes)), is_space_low)?;
        self.write_run(&changes)
    }

    fn write_to_base(&mut self, changes: &Layer) -> Result<()> {
        let mut base = self.base()?;

        // The ranges go first, because a row in one of them was inserted after its removal.
        for (start, end) in changes.cleared.iter() {
            let mut unlimited = u64::MAX;
            base.clear(start, end, &mut unlimited)?;
        }

        for (key, row) in &changes.rows {
            base.write((key, row.as_deref()))?;
        }
        Ok(())
    }

    /// Moves the rows to the base that come after the last one of their table. They fill whole pages there.
    fn append_new_rows(&mut self, changes: &mut Layer) -> Result<()> {
        let runs = &self.before.runs;
        let is_in_no_run = |key: &[u8]| {
            let hash = KeyHash::of(key);
            !runs.iter().any(|run| run.may_contain(hash) || run.cleared().covering(key).is_some())
        };

        let mut base = self.base()?;
        let mut appended = Vec::new();
        let mut table: &[u8] = &[];
        let mut last_of_table = Vec::new();

        for (key, row) in &changes.rows {
            let is_next_table = table.is_empty() || !key.starts_with(table);
            if is_next_table {
                table = key::split(key).0;
                last_of_table = base.last_key(table)?;
            }

            // The base lies below all runs, including the one that these changes become. None of them may hide the row.
            let is_after_last = key[..] > *last_of_table;
            if is_after_last && changes.cleared.covering(key).is_none() && is_in_no_run(key) {
                base.write((key, row.as_deref()))?;
                appended.push(key.clone());
            }
        }

        for key in appended {
            changes.rows.remove(&key);
        }
        Ok(())
    }

    /// Writes `changes` as a run, together with the newest runs if those are small enough.
    fn write_run(&mut self, changes: &Layer) -> Result<()> {
        if changes.rows.is_empty() && changes.cleared.is_empty() {
            return Ok(());
        }

        let count = self.layout.runs_to_merge(size_of_layer(changes), self.sizes);
        let merged = &self.before.runs[self.before.runs.len() - count..];

        let mut cleared = cleared_by(merged);
        cleared.add_all(&changes.cleared);
        let entries = changes.rows.len() as u64 + merged.iter().map(|run| run.info.entries).sum::<u64>();

        let sources = iter::once(Source::Layer(changes)).chain(merged.iter().rev().map(Source::Run));
        let mut merge = Merge::new(sources, &[], Direction::Forward)?;
        let info = run::write(self.transaction, self.layout.next_run, entries, &cleared, |add| {
            let has_entry = merge.advance(END)?;
            if has_entry {
                add(merge.entry())?;
            }
            Ok(has_entry)
        })?;

        self.delete_runs(merged)?;
        self.layout.runs.push(info);
        self.layout.next_run += 1;
        Ok(())
    }

    /// Continues the fold, or begins one if it is due. It rewrites about `budget` bytes of the base.
    pub(super) fn fold(&mut self, mut budget: u64, is_space_low: bool) -> Result<()> {
        let mut fold = match self.layout.fold.take() {
            Some(unfinished) => unfinished,
            None if self.layout.is_fold_due(self.sizes, is_space_low) => {
                Fold { runs: self.layout.runs.len() as u32, ..Fold::default() }
            }
            None => return Ok(()),
        };
        let runs = &self.before.runs[..fold.runs as usize];

        if !fold.has_cleared {
            let stopped_at = self.fold_ranges(runs, &fold.next, &mut budget)?;
            fold.has_cleared = stopped_at.is_none();
            fold.next = stopped_at.unwrap_or_default();
        }

        if fold.has_cleared {
            let stopped_at = self.fold_entries(runs, &fold.next, budget)?;
            let Some(stopped_at) = stopped_at else {
                // The fold is complete.
                self.delete_runs(runs)?;
                return Ok(());
            };
            fold.next = stopped_at;
        }

        self.layout.fold = Some(fold);
        Ok(())
    }

    /// Removes the rows that `runs` have cleared from the base. Returns the key at which the budget has run out, if it has.
    fn fold_ranges(&mut self, runs: &[Run], from: &[u8], budget: &mut u64) -> Result<Option<Vec<u8>>> {
        let mut base = self.base()?;
        for (start, end) in cleared_by(runs).iter().filter(|(_, end)| end[..] > *from) {
            let stopped_at = base.clear(from.max(start), end, budget)?;
            if stopped_at.is_some() {
                return Ok(stopped_at);
            }
        }
        Ok(None)
    }

    /// Writes the entries of `runs` to the base. Returns the key at which the budget has run out, if it has.
    fn fold_entries(&mut self, runs: &[Run], from: &[u8], mut budget: u64) -> Result<Option<Vec<u8>>> {
        // Each entry rewrites its share of the base, but no more than a page.
        let entries = runs.iter().map(|run| run.info.entries).sum::<u64>();
        let share = (self.layout.base_bytes / entries.max(1)).min(PAGE);

        let mut base = self.base()?;
        let mut merge = Merge::new(runs.iter().rev().map(Source::Run), from, Direction::Forward)?;
        while merge.advance(END)? {
            let (key, row) = merge.entry();
            if budget == 0 {
                return Ok(Some(key.to_vec()));
            }

            base.write((key, row))?;
            let cost = share.max(size_of_row(key, row.unwrap_or_default()));
            budget = budget.saturating_sub(cost);
        }
        Ok(None)
    }

    fn delete_runs(&mut self, runs: &[Run]) -> Result<()> {
        // Both the runs and what has replaced them are in the file now.
        self.note_peak();

        for id in runs.iter().map(|run| run.info.id) {
            Run::delete(self.transaction, id)?;
            self.layout.runs.retain(|run| run.id != id);
        }
        Ok(())
    }

    pub(super) fn note_peak(&mut self) {
        self.layout.peak_bytes = self.layout.peak_bytes.max(self.layout.bytes());
    }

    /// Appends the steps since the last checkpoint to those in the file, and drops the oldest.
    pub(super) fn add_steps(&mut self, recent: Recent) -> Result<()> {
        let bytes = &mut self.layout.recent_bytes;

        // The steps in the file are useless unless they lead up to the new ones.
        if recent.has_gap || *bytes == 0 {
            self.transaction.delete_table(RECENT)?;
            *bytes = 0;
        }

        let mut steps = self.transaction.open_table(RECENT)?;
        let next = steps.last()?.map_or(0, |(number, _)| number.value() + 1);
        for (number, step) in (next..).zip(recent.into_encoded()) {
            steps.insert(number, &*step)?;
            *bytes += step.len() as u64;
        }

        while steps.len()? > MAX_RECENT_STEPS as u64 || *bytes > MAX_RECENT_BYTES as u64 {
            let oldest = steps.pop_first()?;
            *bytes = oldest.map_or(0, |(_, step)| bytes.saturating_sub(step.value().len() as u64));
        }
        Ok(())
    }

    fn base(&mut self) -> Result<Base<'a, '_>> {
        Ok(Base { rows: self.transaction.open_table(BASE)?, bytes: &mut self.layout.base_bytes })
    }
}

fn size_of_layer(layer: &Layer) -> u64 {
    layer.rows.iter().map(|(key, row)| size_of_row(key, row.as_deref().unwrap_or_default())).sum()
}

fn cleared_by(runs: &[Run]) -> Ranges {
    let mut all = Ranges::default();
    for run in runs {
        all.add_all(run.cleared());
    }
    all
}

/// The base, and its size.
struct Base<'a, 'b> {
    rows: Table<'a, &'static [u8], &'static [u8]>,
    bytes: &'b mut u64,
}

impl Base<'_, '_> {
    fn write(&mut self, (key, row): Entry<'_>) -> Result<()> {
        let old = match row {
            Some(row) => self.rows.insert(key, row)?,
            None => self.rows.remove(key)?,
        };

        *self.bytes += row.map_or(0, |row| size_of_row(key, row));
        *self.bytes = self.bytes.saturating_sub(old.map_or(0, |old| size_of_row(key, old.value())));
        Ok(())
    }

    /// Removes the rows from `start` to just before `end`. Returns the key at which the budget has run out, if it has.
    fn clear(&mut self, start: &[u8], end: &[u8], budget: &mut u64) -> Result<Option<Vec<u8>>> {
        let mut stopped_at = None;
        for found in self.rows.range(start..end)? {
            let (key, row) = found?;
            if *budget == 0 {
                stopped_at = Some(key.value().to_vec());
                break;
            }

            let size = size_of_row(key.value(), row.value());
            *budget = budget.saturating_sub(size);
            *self.bytes = self.bytes.saturating_sub(size);
        }

        let reached = stopped_at.as_deref().unwrap_or(end);
        self.rows.retain_in(start..reached, |_, _| false)?;
        Ok(stopped_at)
    }

    /// Returns the last key of the table with the encoded `name`, or an empty one.
    fn last_key(&self, name: &[u8]) -> Result<Vec<u8>> {
        let end = key::successor(name);
        let last = self.rows.range::<&[u8]>((Bound::Included(name), Bound::Excluded(&*end)))?.next_back();
        Ok(last.transpose()?.map(|(key, _)| key.value().to_vec()).unwrap_or_default())
    }
}
