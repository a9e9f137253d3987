//! Checks the tables that a release declares against the stored rows, before the release serves.

use quorate_core::StateError;

use super::{View, merge::Direction, scan::RawScan, table::Schema, view::misfit};

/// A start without a new version checks this many rows at each end of a table, so that it stays quick.
const SAMPLE_ROWS: usize = 500;

/// Checks the recorded types and the indexes, and either all rows or a sample.
pub(super) fn check(view: &View, all_rows: bool) -> Result<(), StateError> {
    let declared = view.declared.unwrap_or_default();
    for (position, table) in declared.iter().map(|table| table.schema()).enumerate() {
        if declared[..position].iter().any(|earlier| earlier.schema().name == table.name) {
            return Err(misfit(format_args!("`TABLES` has two tables with the name `{}`", table.name)));
        }
        check_table(view, table, if all_rows { usize::MAX } else { SAMPLE_ROWS })?;
    }
    Ok(())
}

/// Checks only that the tables have the declared indexes, which holds before a migration too.
pub(super) fn check_indexes(view: &View) -> Result<(), StateError> {
    let mut tables = view.declared.unwrap_or_default().iter().map(|table| table.schema());
    tables.try_for_each(|table| view.check_indexes(table, &table.prefix()))
}

fn check_table(view: &View, table: &Schema, limit: usize) -> Result<(), StateError> {
    let name = table.prefix();
    view.check_table(table, &name)?;
    view.check_indexes(table, &name)?;

    let mut rows = RawScan::of_prefix(view, name);
    for direction in [Direction::Forward, Direction::Backward] {
        for _ in 0..limit {
            let Some((key, row)) = rows.step(direction)? else { break };
            (table.check_row)(key, row).map_err(|why| view.misfit_row(key, &why))?;
            view.check_entries(table, key, row)?;
        }
    }
    Ok(())
}
