//! The revisions that restores and recoveries have skipped. The lost clusters may have issued any of them.

use quorate_coord_api::pb::command::RevisionJump;

use super::{Recent, Store};

impl Store {
    /// Advances to a later `revision`, and keeps the history.
    pub(crate) fn jump_to(&mut self, revision: i64) {
        // What is compacted fails in the same way.
        self.jumps.retain(|jump| jump.to > self.compacted);
        self.jumps.push(RevisionJump { from: self.revision, to: revision });
        self.revision = revision;

        // A watch from an earlier revision must go to the history, which knows of the jump.
        self.recent = Recent::after(revision);
    }

    /// Returns the jump that has skipped `revision`, if one has.
    pub(crate) fn jump_over(&self, revision: i64) -> Option<&RevisionJump> {
        self.jumps.iter().find(|jump| jump.from < revision && revision < jump.to)
    }

    pub(crate) fn jumps(&self) -> &[RevisionJump] {
        &self.jumps
    }

    pub(crate) fn set_jumps(&mut self, jumps: Vec<RevisionJump>) {
        self.jumps = jumps;
    }
}
