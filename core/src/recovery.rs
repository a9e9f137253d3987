//! Validation of the state that a store recovers.

use crate::{Index, LogId, NodeId, Recovered, Term};

#[cfg(feature = "replay")]
impl crate::Raft {
    /// Returns the state that the store would recover if every issued write were durable and every entry
    /// handed out were applied. For replays that start in the middle of a run.
    #[must_use]
    pub fn as_recovered(&self) -> Recovered {
        let base = self.log.base();
        let memberships = self.memberships.above(base.index);
        Recovered {
            incarnation: self.incarnation,
            hard_state: self.hard_state,
            base,
            base_membership: self.memberships.at(base.index).clone(),
            snapshot: self.snapshot.as_deref().cloned(),
            terms: self.log.terms().to_vec(),
            last: self.log.last().index,
            memberships: memberships.map(|(index, membership)| (index, membership.clone())).collect(),
            applied: self.applying.handed(),
        }
    }

    /// Returns the newest write issued and the newest write known to be durable.
    #[must_use]
    pub const fn writes(&self) -> (crate::WriteSeq, crate::WriteSeq) {
        self.outbox.writes()
    }
}

/// Checks that a correct node could have left this state behind.
pub(crate) fn validate(recovered: &Recovered) -> Result<(), &'static str> {
    let Recovered { incarnation, hard_state, base, last, applied, .. } = recovered;

    require(incarnation.0 > 0, "the incarnation is 0: a store counts from 1")?;
    require(hard_state.term < Term::LIMIT, "the term is out of range")?;
    require(*last >= base.index && *last < Index::LIMIT, "the log ends before its base, or out of range")?;
    require(*applied <= *last, "more was applied than is in the log")?;

    // A node adopts a term before it stores anything of that term.
    require(base.term <= hard_state.term, "the snapshot is of a later term than the hard state")?;
    // Indexes and terms both start at 1, so the base is either an entry or all zero.
    let has_index = base.index > Index(0);
    let has_term = base.term > Term(0);
    require(has_index == has_term, "the base has an index without a term, or the reverse")?;
    require(hard_state.vote != Some(NodeId(0)), "the vote is for node 0")?;

    validate_terms(recovered)?;
    validate_snapshot(recovered)?;
    validate_memberships(recovered)
}

/// Checks that every entry in the log has a term, and that terms never decrease along it.
fn validate_terms(recovered: &Recovered) -> Result<(), &'static str> {
    let Recovered { hard_state, base, terms, last, .. } = recovered;

    let has_entries = *last > base.index;
    let has_terms = !terms.is_empty();
    require(has_entries == has_terms, "entries without terms, or terms without entries")?;
    if let Some(start) = terms.first() {
        require(start.first == base.index.next(), "the terms don't begin right above the base")?;
    }

    let mut previous = *base;
    for (position, start) in terms.iter().enumerate() {
        let index_in_order = start.first > previous.index && start.first <= *last;
        // Compaction can cut a term in two, so the first one may continue the base's.
        let term_in_order = if position == 0 { start.term >= base.term } else { start.term > previous.term };
        // Term 0 has no leader, and so no entries.
        require(index_in_order && term_in_order && start.term > Term(0), "the terms are out of order")?;
        require(start.term <= hard_state.term, "an entry is of a later term than the hard state")?;

        previous = LogId::new(start.term, start.first);
    }
    Ok(())
}

/// Checks that the snapshot covers every compacted entry, and ends at the base or at an entry of the log
/// (paper §7).
fn validate_snapshot(recovered: &Recovered) -> Result<(), &'static str> {
    let Recovered { base, snapshot, terms, last, .. } = recovered;
    let Some(snapshot) = snapshot else {
        return require(base.index == Index(0), "the log was compacted, but there is no snapshot");
    };

    let id = snapshot.last;
    require(id.index >= base.index && id.index <= *last, "the snapshot lies outside of the log")?;

    // If no term starts at or before the snapshot's last entry, that entry is the base. Index 0 is no entry.
    let term_start = terms.iter().rev().find(|start| start.first <= id.index);
    let term = term_start.map_or(base.term, |start| start.term);
    require(id.term == term && id.index > Index(0), "the snapshot is of another term than its entry")
}

/// Checks that the membership entries lie in the log, in order.
fn validate_memberships(recovered: &Recovered) -> Result<(), &'static str> {
    let mut previous = recovered.base.index;
    for (index, _) in &recovered.memberships {
        let in_order = *index > previous && *index <= recovered.last;
        require(in_order, "the memberships are out of order, or not in the log")?;
        previous = *index;
    }
    Ok(())
}

fn require(holds: bool, error: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(error) }
}
