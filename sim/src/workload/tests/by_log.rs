//! Judges a whole history by the order of its log, as a second opinion beside the search.

use quorate_core::{Entry, EntryKind};

use crate::workload::{Anomaly, Completed, Machines, Witness};

#[derive(PartialEq, Debug)]
pub(super) enum Wrong {
    /// An operation took effect at `index`, but began after one at `floor` had returned.
    Order {
        index: u64,
        floor: u64,
        write: bool,
    },
    Reply(Anomaly),
}

/// Checks a complete history against the complete log, and returns its earliest fault.
pub(super) fn witness(history: &[Completed], log: &[Entry], machines: &Machines) -> Result<(), Wrong> {
    let mut witness = Witness::new(machines, usize::MAX);
    log.iter().try_for_each(|entry| witness.commit(entry)).map_err(Wrong::Reply)?;

    let mut answered: Vec<_> = history.iter().filter(|it| it.returned.is_some()).collect();
    answered.sort_by_key(|it| it.returned);
    for &Completed { ref op, write, invoked, index, ref reply, .. } in answered.iter().copied() {
        let lost = || Wrong::Reply(Anomaly::Lost { index });
        let index = index.ok_or_else(lost)?;

        // The payload may start with a session header.
        let entry = index.checked_sub(1).and_then(|place| log.get(place as usize));
        if write
            && !entry.is_some_and(|entry| entry.kind == EntryKind::Command && entry.payload.ends_with(op))
        {
            return Err(lost());
        }

        // An operation that returns at the instant when another begins counts as overlapping it.
        let earlier = answered.iter().filter(|it| it.returned < Some(invoked));
        let floor = earlier.filter_map(|it| it.index).max().unwrap_or(0);
        if index < floor || (write && index == floor) {
            return Err(Wrong::Order { index, floor, write });
        }

        let reply = reply.clone().unwrap_or_default();
        let checked =
            if write { witness.check_reply(index, &reply) } else { witness.check_read(index, op, &reply) };
        checked.map_err(Wrong::Reply)?;
    }
    witness.finish().map_err(Wrong::Reply)
}
