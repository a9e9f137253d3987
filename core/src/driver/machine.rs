//! The calls that every driver makes on a [`StateMachine`], whichever thread it runs on.

use alloc::{format, vec::Vec};

use crate::{
    Entry, EntryKind, Index, LogId, Membership, Recovered, RestoreUnsupported, Snapshot, Source, StateError,
    StateMachine, Term,
};

/// Applies one entry, and keeps `membership` current. Returns a reply only for a command that a proposer waits for.
///
/// # Errors
/// If the state machine could not apply the entry. The node must stop.
#[inline]
pub fn apply_entry<M: StateMachine>(
    machine: &mut M,
    entry: &Entry,
    membership: &mut Membership,
    has_waiter: bool,
) -> Result<Option<M::Reply>, StateError> {
    let mut reply = None;
    match entry.kind {
        EntryKind::Noop => {}
        EntryKind::Command if has_waiter => reply = Some(machine.apply(entry)),
        EntryKind::Command => machine.apply_unheard(entry),
        EntryKind::Membership => {
            // Membership entries were validated when the run was built.
            if let Ok(new) = Membership::decode(&entry.payload) {
                machine.membership(entry.id, &new);
                *membership = new;
            }
        }
    }

    match machine.apply_error() {
        Some(error) => Err(error),
        None => Ok(reply),
    }
}

/// Returns the position of a state machine whose own storage has `applied`, if the log continues from there.
///
/// # Errors
/// The log's last entry, if the state belongs to another log.
pub fn resume_point(recovered: &Recovered, applied: LogId) -> Result<Option<Snapshot>, LogId> {
    let is_empty = applied.index == Index(0);
    let is_behind_log = applied.index < recovered.base.index;
    if is_empty || is_behind_log {
        return Ok(None);
    }

    // Logs that have an entry with the same index and term are identical up to that entry (§5.3).
    let is_in_log = term_at(recovered, applied.index) == Some(applied.term);
    if !is_in_log {
        let term = recovered.terms.last().map_or(recovered.base.term, |start| start.term);
        return Err(LogId::new(term, recovered.last));
    }

    let last_change = recovered.memberships.iter().rev().find(|(index, _)| *index <= applied.index);
    let membership = last_change.map_or(&recovered.base_membership, |(_, membership)| membership);
    Ok(Some(Snapshot { last: applied, membership: membership.clone() }))
}

fn term_at(recovered: &Recovered, index: Index) -> Option<Term> {
    if index == recovered.base.index {
        return Some(recovered.base.term);
    }
    if index > recovered.last {
        return None;
    }

    let start = recovered.terms.iter().rev().find(|start| start.first <= index)?;
    Some(start.term)
}

/// The result of [`check_restore`].
#[derive(Debug)]
pub enum RestoreCheck {
    /// The state machine restored its snapshot, or takes none.
    Passed,
    /// It reported success without reading the snapshot.
    Unread,
    /// It read the snapshot and then rejected it. It may merely be refusing an empty state.
    Rejected(StateError),
    /// Its `restore` is the default, or fails without reading. Its snapshots must not replace the log.
    Unsupported(StateError),
}

/// Checks that a new state machine can restore its own snapshots, before one of them replaces the log.
///
/// Only a call reveals whether `restore` is implemented, including by a wrapped state machine. Restoring a new state
/// machine from a snapshot of itself is cheap and leaves its state the same. The two functions are [`serialize`] and
/// [`StateMachine::restore`], which a caller may guard against panics.
///
/// # Errors
/// If the restore failed and changed the state.
pub fn check_restore<M>(
    machine: &mut M,
    serialize: impl Fn(&M) -> Option<Vec<u8>>,
    restore: impl FnOnce(&mut M, &mut dyn Source) -> Result<(), StateError>,
) -> Result<RestoreCheck, StateError> {
    let Some(snapshot) = serialize(machine) else { return Ok(RestoreCheck::Passed) };

    let mut source = Probe { rest: &snapshot, was_read: false };
    let result = restore(machine, &mut source);
    let Err(error) = result else {
        let is_read = source.was_read || snapshot.is_empty();
        return Ok(if is_read { RestoreCheck::Passed } else { RestoreCheck::Unread });
    };

    if error.is::<RestoreUnsupported>() {
        return Ok(RestoreCheck::Unsupported(error));
    }

    let has_changed = serialize(machine).as_ref() != Some(&snapshot);
    if has_changed {
        let why = super::error::chain(&*error);
        let text =
            format!("`restore` failed on a snapshot of the initial state and changed that state: {why}");
        return Err(text.into());
    }

    Ok(if source.was_read { RestoreCheck::Rejected(error) } else { RestoreCheck::Unsupported(error) })
}

/// Returns a snapshot of `machine`. Failures are ignored here, because taking a real snapshot reports them.
pub fn serialize(machine: &impl StateMachine) -> Option<Vec<u8>> {
    let frozen = machine.freeze()?;
    let mut bytes = Vec::new();
    frozen.write(&mut bytes).ok()?;
    Some(bytes)
}

/// A snapshot in memory that records whether it was read.
struct Probe<'a> {
    rest: &'a [u8],
    was_read: bool,
}

impl Source for Probe<'_> {
    fn read(&mut self, out: &mut [u8]) -> Result<usize, StateError> {
        self.was_read = true;
        self.rest.read(out)
    }
}
