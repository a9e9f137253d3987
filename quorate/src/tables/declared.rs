//! Checks the tables that a release declares: against the stored rows before it serves, and against each write.
//!
//! A write must not store what the next start of the same release would refuse.

use quorate_core::StateError;

use super::{
    AnyTable, View,
    index::{is_index, readable_name},
    merge::Direction,
    remembered,
    scan::RawScan,
    table::Schema,
    view::misfit,
};
use crate::machine::Rejected;

/// A start without a new version checks this many rows at each end of a table, so that it stays quick.
const SAMPLE_ROWS: usize = 500;

/// The `TABLES` and the `VERSION` of a release.
#[derive(Clone, Copy, Default)]
pub(super) struct Declared {
    pub(super) tables: &'static [&'static dyn AnyTable],
    pub(super) version: u32,
}

impl Declared {
    fn schemas(self) -> impl Iterator<Item = &'static Schema> {
        self.tables.iter().map(|table| table.schema())
    }

    pub(super) fn find(self, name: &str) -> Option<&'static Schema> {
        self.schemas().find(|table| table.name == name)
    }
}

/// Checks the names, the recorded types and the indexes, and either all rows or a sample.
pub(super) fn check(view: &View, all_rows: bool) -> Result<(), StateError> {
    let declared = view.declared.unwrap_or_default();
    let limit = if all_rows { usize::MAX } else { SAMPLE_ROWS };

    for (position, table) in declared.schemas().enumerate() {
        let is_duplicate = declared.schemas().take(position).any(|earlier| earlier.name == table.name);
        if is_duplicate {
            return Err(misfit(format_args!("`TABLES` has two tables with the name `{}`", table.name)));
        }
        check_table(view, table, limit)?;
    }

    check_none_omitted(view)
}

/// Checks only that the tables have the declared indexes, which holds before a migration too.
pub(super) fn check_indexes(view: &View) -> Result<(), StateError> {
    for table in view.declared.unwrap_or_default().schemas() {
        view.check_indexes(table, &table.prefix())?;
    }
    Ok(())
}

/// Checks a row that was just written with the definition `used`.
pub(super) fn check_written(view: &View, used: &Schema, key: &[u8], row: &[u8]) -> Result<(), StateError> {
    let Some(declared) = in_force(view) else { return Ok(()) };
    let Some(table) = declared.find(used.name) else {
        return Err(misfit(format_args!("the table `{}` is not in `TABLES`. Add it there", used.name)));
    };
    if table.is_known_to_equal(used) {
        return Ok(());
    }

    let checked = check_definition(view, table).and_then(|()| check_row(view, table, key, row));
    checked.map_err(|error| match error.downcast_ref() {
        Some(Rejected::Misfit(why)) => {
            misfit(format_args!("the table `{}` has another definition in `TABLES`: {why}", used.name))
        }
        _ => error,
    })
}

/// Returns the declaration if the tables must match it. Until the switch, they are those of the previous release.
fn in_force(view: &View) -> Option<Declared> {
    let declared = view.declared?;
    let is_switched = view.version == Some(declared.version) && !view.is_migrating;
    is_switched.then_some(declared)
}

/// Checks that all stored tables are declared. Otherwise one that a release has renamed would read as empty.
fn check_none_omitted(view: &View) -> Result<(), StateError> {
    let Some(declared) = in_force(view) else { return Ok(()) };
    let mut stored = view.summary.names_from(&[]).filter(|name| !is_index(name) && !remembered::is_own(name));

    match stored.find(|name| !declared.schemas().any(|table| table.prefix() == ***name)) {
        Some(name) => Err(misfit(format_args!(
            "the table `{}` has rows, but is not in `TABLES`. Add it there, or raise `VERSION` and clear it in `migrate`",
            readable_name(name)
        ))),
        None => Ok(()),
    }
}

/// Checks the definition, and up to `limit` rows at each end of the table.
fn check_table(view: &View, table: &Schema, limit: usize) -> Result<(), StateError> {
    check_definition(view, table)?;

    let mut rows = RawScan::of_prefix(view, table.prefix());
    for direction in [Direction::Forward, Direction::Backward] {
        for _ in 0..limit {
            let Some((key, row)) = rows.step(direction)? else { break };
            check_row(view, table, key, row)?;
        }
    }
    Ok(())
}

fn check_definition(view: &View, table: &Schema) -> Result<(), StateError> {
    let name = table.prefix();
    view.check_table(table, &name)?;
    view.check_indexes(table, &name)
}

fn check_row(view: &View, table: &Schema, key: &[u8], row: &[u8]) -> Result<(), StateError> {
    // The recorded type allows an enum without its last variants, which a rollback needs.
    if !(table.is_own_key)(key) {
        return Err(view.misfit_row(key, "its key cannot be decoded"));
    }

    (table.check_row)(key, row).map_err(|why| view.misfit_row(key, &why))?;
    view.check_entries(table, key, row)
}
