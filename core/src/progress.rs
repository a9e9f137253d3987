//! A leader's replication progress and flow control for each peer (nextIndex and matchIndex in paper
//! Figure 2; dissertation 10.2).

use alloc::boxed::Box;

use crate::{Index, Instant, LoadId, LogId, Mode, NodeId, PeerStatus, SendId, backlog::Backlog, log::Log};

/// What a leader knows of one other member.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Peer {
    pub(crate) id: NodeId,
    /// matchIndex: the peer's durable log matches the leader's up to here. It never decreases.
    match_index: Index,
    /// nextIndex: the next entry to send. In `Replicate`, it runs ahead of the acknowledgements.
    next_index: Index,
    mode: Mode,
    /// The highest index sent in this term, which bounds what the peer can acknowledge.
    sent: Index,
    /// In `Probe`, whether a probe is awaiting its reply.
    probing: bool,
    /// Appends in flight.
    inflight: Backlog<Index>,
    /// The heartbeat round during which the last append was sent. A reply to a later round, while that append
    /// is still unacknowledged, suggests that it was lost.
    sent_in_round: u64,
    /// When the last append was sent. Rounds alone do not measure time, because reads start them back to
    /// back.
    sent_at: Instant,
    /// The newest heartbeat round that the peer has acknowledged.
    pub(crate) acked_round: u64,
    /// Whether that reply reported the peer as asleep.
    pub(crate) asleep: bool,
    /// The highest commit index sent to the peer.
    pub(crate) told_commit: Index,
    /// When the peer last responded.
    pub(crate) heard: Instant,
    /// The pending log read for this peer, and its first index.
    pub(crate) load: Option<Box<(LoadId, Index)>>,
    /// In `Snapshot`, the transfer in progress and the snapshot's index.
    sending: Option<Box<(SendId, Index)>>,
    /// For a learner awaiting promotion, the target index and start time of the current catch-up round.
    catching_up: Option<Box<(Index, Instant)>>,
}

/// The limits on appends in flight to one peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

impl Peer {
    /// Returns a peer whose log is not known to match anywhere. `next_index` is a guess, which the first
    /// probe tests (paper §5.3).
    pub(crate) const fn new(id: NodeId, next_index: Index, now: Instant) -> Self {
        Self {
            id,
            match_index: Index(0),
            next_index,
            mode: Mode::Probe,
            sent: Index(0),
            probing: false,
            inflight: Backlog::new(),
            sent_in_round: 0,
            sent_at: now,
            acked_round: 0,
            told_commit: Index(0),
            heard: now,
            asleep: false,
            load: None,
            sending: None,
            catching_up: None,
        }
    }

    pub(crate) const fn match_index(&self) -> Index {
        self.match_index
    }

    pub(crate) const fn next_index(&self) -> Index {
        self.next_index
    }

    /// Returns whether another append may be sent.
    #[inline]
    pub(crate) fn has_room(&self, window: Window) -> bool {
        match self.mode {
            // Until the logs are known to match, further appends would probably be refused too.
            Mode::Probe => !self.probing,
            Mode::Replicate => self.inflight.len() < window.messages && self.inflight.bytes() < window.bytes,
            // The entries that the peer needs next are compacted.
            Mode::Snapshot => false,
        }
    }

    /// Records an append that ends at `end` (its `prev`, if it is empty).
    #[inline(always)]
    pub(crate) fn on_sent(&mut self, end: Index, bytes: usize, round: u64, now: Instant) {
        self.sent = self.sent.max(end);
        self.sent_at = now;
        self.sent_in_round = round;

        match self.mode {
            Mode::Probe => self.probing = true,
            // Pipelining: the next append follows this one without waiting for its reply (dissertation
            // 10.2.2). An empty append takes no room in the window.
            Mode::Replicate if bytes > 0 => {
                self.inflight.push(end, bytes);
                self.next_index = end.next();
            }
            Mode::Replicate | Mode::Snapshot => {}
        }
    }

    /// Returns whether a correct peer could acknowledge `up_to`.
    pub(crate) fn could_acknowledge(&self, up_to: Index) -> bool {
        // matchIndex can exceed what this leader sent, if the peer got a snapshot from another node.
        up_to <= self.sent.max(self.match_index)
    }

    /// Records that the peer durably matches up to `up_to`. `base` is the base of the leader's log. Returns
    /// whether matchIndex advanced.
    #[inline(always)]
    pub(crate) fn on_appended(&mut self, up_to: Index, base: Index) -> bool {
        // Replies can be duplicated or reordered, and a late one must not move matchIndex back.
        let advances = up_to > self.match_index;
        if advances {
            self.match_index = up_to;
            self.next_index = self.next_index.max(up_to.next());
        }
        self.inflight.done(up_to);

        let starts_replicating = match self.mode {
            // The probe succeeded if the logs match at its position. An acknowledgement of an earlier index
            // does not answer it.
            Mode::Probe => up_to >= self.next_index.prev(),
            // The peer can continue from the log again, thanks to the snapshot or to an append that arrived
            // first.
            Mode::Snapshot => up_to >= base,
            Mode::Replicate => false,
        };
        if starts_replicating {
            self.mode = Mode::Replicate;
            self.probing = false;
            self.sending = None;
            self.next_index = self.match_index.next();
        }

        advances
    }

    /// Records that the peer lacks the entry at `prev`, and moves nextIndex back to where the logs may match.
    /// Returns `false` if the reply is stale.
    pub(crate) fn on_conflict(&mut self, prev: Index, hint: LogId, log: &Log) -> bool {
        let answers_current_append = match self.mode {
            // Only the reply to a probe at the current position counts.
            Mode::Probe => prev == self.next_index.prev(),
            // Any append in the pipeline may be refused, and each starts at or before nextIndex.
            Mode::Replicate => prev < self.next_index,
            // The reply is to an append from before the snapshot.
            Mode::Snapshot => false,
        };
        // The peer has acknowledged the entry since it sent this reply.
        let is_superseded = prev <= self.match_index;
        if !answers_current_append || is_superseded {
            return false;
        }

        let base = log.base();
        let hint_precedes_base = hint.index < base.index || hint.term < base.term;
        let common = if hint_precedes_base {
            // The logs share no entry that this one still has. An index below the base leads straight to a
            // snapshot instead of more probes.
            hint.index.min(base.index.prev())
        } else {
            // Skip whole terms instead of one entry per round trip (paper §5.3).
            log.last_common(hint.index, hint.term).index
        };

        // Go back at least to `prev`, which the peer lacks, but never to an entry that it has acknowledged.
        self.next_index = common.next().min(prev).max(self.match_index.next());
        self.become_probe();
        true
    }

    /// Returns whether a reply to heartbeat `round` suggests that the appends in flight were lost: they were
    /// sent in an earlier round, at least one heartbeat interval ago.
    pub(crate) fn seems_lost(&self, round: u64, now: Instant, heartbeat: u64) -> bool {
        let is_outstanding = self.probing || !self.inflight.is_empty();
        let is_overtaken = round > self.sent_in_round;
        let is_overdue = now.since(self.sent_at) >= heartbeat;
        is_outstanding && is_overtaken && is_overdue
    }

    /// Treats the appends in flight as lost.
    pub(crate) fn on_unreachable(&mut self) {
        if self.mode == Mode::Replicate {
            self.next_index = self.match_index.next();
            self.become_probe();
        }
    }

    /// Records the start of a transfer of the snapshot at `last`.
    pub(crate) fn begin_snapshot(&mut self, id: SendId, last: Index, round: u64, now: Instant) {
        // Forget the appends in flight and any pending load: the snapshot replaces them.
        self.become_probe();
        self.mode = Mode::Snapshot;
        self.sending = Some(Box::new((id, last)));
        self.on_sent(last, 0, round, now);
    }

    /// Returns whether `id` is the snapshot transfer in progress.
    pub(crate) fn sends(&self, id: SendId) -> bool {
        self.sending.as_ref().is_some_and(|sending| sending.0 == id)
    }

    /// Records the end of a snapshot transfer. The peer is probed after it answers another heartbeat.
    pub(crate) fn end_snapshot(&mut self, arrived: bool, round: u64, now: Instant) {
        let last = self.sending.take().map_or(Index(0), |sending| sending.1);
        self.become_probe();

        // A snapshot that has arrived may not be installed yet. It moves nextIndex, which is only a guess,
        // but matchIndex waits for the peer's acknowledgement.
        self.next_index = if arrived { last.max(self.match_index).next() } else { self.match_index.next() };

        // Count the transfer as an unanswered probe, so that the next one waits for `seems_lost`.
        self.on_sent(self.match_index, 0, round, now);
    }

    /// Returns whether a learner has just completed a catch-up round within `max_duration` µs, and so may be
    /// promoted (dissertation 4.2.1). The first call starts a round, and completing a round starts the next.
    pub(crate) fn ends_round(&mut self, last: Index, now: Instant, max_duration: u64) -> bool {
        let Some(round) = &mut self.catching_up else {
            self.catching_up = Some(Box::new((last, now)));
            return false;
        };

        // A round ends when the learner has every entry that the leader had at its start.
        let (target, started) = **round;
        if self.match_index < target {
            return false;
        }

        **round = (last, now);
        // A short round leaves few new entries, so the learner will not hold up commits as a voter.
        now.since(started) <= max_duration
    }

    /// Releases spare capacity.
    pub(crate) fn shrink(&mut self) {
        self.inflight.shrink();
    }

    /// Returns whether all entries sent have been acknowledged.
    pub(crate) fn has_answered(&self) -> bool {
        self.inflight.is_empty()
    }

    /// Abandons the outstanding probe, so that another may be sent.
    pub(crate) fn probe_again(&mut self) {
        self.probing = false;
    }

    fn become_probe(&mut self) {
        self.mode = Mode::Probe;
        self.probing = false;
        self.inflight.clear();
        self.load = None;
        self.sending = None;
    }

    pub(crate) const fn mode(&self) -> Mode {
        self.mode
    }

    pub(crate) fn status(&self) -> PeerStatus {
        PeerStatus {
            id: self.id,
            heard: self.heard,
            match_index: self.match_index,
            next_index: self.next_index,
            mode: self.mode,
            inflight_messages: self.inflight.len() as u64,
            inflight_bytes: self.inflight.bytes() as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::{Incarnation, Membership, Recovered, Term, TermStart};

    const NOW: Instant = Instant(1_000_000);

    /// A peer whose log matches up to index 10.
    fn replicating() -> Peer {
        let mut peer = Peer::new(NodeId(2), Index(11), NOW);
        peer.on_sent(Index(10), 0, 1, NOW);
        assert!(peer.on_appended(Index(10), Index(0)) && peer.mode() == Mode::Replicate);
        peer
    }

    #[test]
    fn inflight_window_is_limited_by_bytes_and_messages() {
        let window = Window { messages: 3, bytes: 100 };
        let mut peer = replicating();
        for (end, bytes, room) in [(11, 99, true), (12, 1, false)] {
            assert!(peer.has_room(window));
            peer.on_sent(Index(end), bytes, 1, NOW);
            assert_eq!(peer.has_room(window), room, "by its bytes");
        }
        assert!(peer.on_appended(Index(12), Index(0)));
        // An empty append does not count against the window.
        peer.on_sent(Index(12), 0, 1, NOW);
        for (end, room) in [(13, true), (14, true), (15, false)] {
            peer.on_sent(Index(end), 1, 1, NOW);
            assert_eq!(peer.has_room(window), room, "by its messages");
        }
    }

    #[test]
    fn inflight_append_is_presumed_lost_after_a_later_round_and_a_delay() {
        let mut peer = replicating();
        let later = |us| NOW.plus(us);
        assert!(!peer.seems_lost(9, later(50), 50), "nothing is under way");
        peer.on_sent(Index(11), 10, 7, NOW);
        for (round, us, lost) in [(7, 50, false), (8, 49, false), (8, 50, true)] {
            assert_eq!(peer.seems_lost(round, later(us), 50), lost, "round {round}, after {us}");
        }
    }

    /// The log has entries 11 to 20, of terms 2 and 3, after a compacted prefix.
    #[test]
    fn conflict_hint_rewinds_next_index_to_the_last_possible_match() {
        let base = LogId::new(Term(2), Index(10));
        let terms = vec![
            TermStart { first: Index(11), term: Term(2) },
            TermStart { first: Index(15), term: Term(3) },
        ];
        let fresh = Recovered::fresh(Incarnation(1), Membership::of_voters([NodeId(1)]));
        let log = Log::new(&Recovered { base, terms, last: Index(20), ..fresh }, 0);
        for (term, index, next) in [
            (3, 18, 19),
            (2, 18, 15),
            (2, 12, 13),
            // The logs can still match at the base. A lower index or term needs a snapshot.
            (2, 10, 11),
            (3, 10, 11),
            (2, 9, 10),
            (1, 12, 10),
            (1, 5, 6),
        ] {
            let mut peer = Peer::new(NodeId(2), Index(21), NOW);
            assert!(peer.on_conflict(Index(20), LogId::new(Term(term), Index(index)), &log));
            assert_eq!(peer.next_index(), Index(next), "{index} of term {term}");
        }
        let mut peer = replicating();
        peer.on_sent(Index(14), 10, 1, NOW);
        assert!(!peer.on_conflict(Index(15), base, &log), "nothing was sent that builds on it");
        assert!(!peer.on_conflict(Index(10), base, &log), "it has said that it has it");
        assert!(peer.on_conflict(Index(14), base, &log));
    }
}
