//! With check-quorum, a leader that stops hearing from a quorum must step down (dissertation 6.2).

use quorate_core::{Config, Instant, NodeId, Raft, RoleKind};

use super::{Ghost, membership::agree};
use crate::check::violation::{Verdict, ensure};

/// When a leader last heard from each peer in its term, by its own clock.
#[derive(Clone, Debug, Default)]
pub(super) struct Heard {
    term: u64,
    /// The index of the membership to which the times belong.
    membership: u64,
    of: Vec<(u64, u64)>,
}

impl Heard {
    fn set(&mut self, id: u64, now: u64) {
        match self.of.iter_mut().find(|(other, _)| *other == id) {
            Some((_, at)) => *at = now,
            None => self.of.push((id, now)),
        }
    }
}

impl Ghost {
    /// Checks a leader after a step at the monotonic time `now`. `from` is the sender if the input was a
    /// message, and `ticked` is set if it was a tick.
    pub(crate) fn check_heard(
        &mut self,
        slot: usize,
        raft: &Raft,
        config: &Config,
        now: Instant,
        from: Option<NodeId>,
        ticked: bool,
    ) -> Verdict {
        if raft.role() != RoleKind::Leader {
            return Ok(());
        }
        let heard = &mut self.heard[slot];
        let (membership, _) = self.nodes[slot].live.membership();
        if raft.is_asleep() {
            // A quiesced leader expects no messages, and restarts its check when it wakes.
            heard.of.clear();
            return Ok(());
        }
        // A new membership may need a different quorum, so restart the timing.
        if (heard.term, heard.membership) != (raft.term().0, membership) {
            *heard = Heard { term: raft.term().0, membership, of: Vec::new() };
        }
        if let Some(from) = from {
            heard.set(from.0, now.0);
        }
        if !ticked || !config.check_quorum {
            return Ok(());
        }
        let membership = raft.membership();
        // New members count as just heard.
        for id in membership.members() {
            if heard.of.iter().all(|(other, _)| *other != id.0) {
                heard.of.push((id.0, now.0));
            }
        }
        let since =
            |slot: usize| heard.of.iter().find(|(id, _)| *id as usize == slot + 1).map_or(0, |(_, at)| *at);
        // The leader checks at least once per election timeout.
        let longest = 2 * config.election_timeout.as_micros() as u64;
        let lately = |other: usize| other == slot || now.0.saturating_sub(since(other)) <= longest;
        ensure!(
            agree(membership, lately),
            "liveness",
            "node {} still leads term {} after two election timeouts without hearing from a quorum",
            slot + 1,
            raft.term()
        );
        Ok(())
    }
}
