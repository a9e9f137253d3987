//! Leader leases: when a leader's lease is valid (R4), and that a follower keeps the promise on which the lease
//! rests (R5). Each rule uses only the clock of the node that it binds, so it holds whatever the drift.

use std::collections::VecDeque;

use quorate_core::{Action, Body, Config, Instant, Message, Raft, RoleKind};

use super::{Exchange, Ghost, membership::agree};
use crate::check::violation::{Verdict, ensure};

/// A follower's promise not to vote, made by accepting a heartbeat.
#[derive(Clone, Copy, Debug, Default)]
struct Promise {
    /// The term and round of the newest heartbeat accepted.
    term: u64,
    round: u64,
    until: u64,
}

/// One node's part in leases. Times are readings of its own clock.
#[derive(Clone, Debug, Default)]
pub(super) struct Lease {
    /// The term to which `rounds` and `granted` belong.
    term: u64,
    /// The heartbeat rounds that can still grant a lease, each with the end of that lease.
    rounds: VecDeque<(u64, u64)>,
    /// The end of the lease that each slot has granted.
    granted: Vec<u64>,
    /// It survives restarts, because the leader cannot know of them.
    promise: Promise,
}

impl Lease {
    pub(super) fn new(nodes: usize) -> Self {
        Self { granted: vec![0; nodes], ..Self::default() }
    }

    fn give_up(&mut self) {
        self.rounds.clear();
        self.granted.fill(0);
    }

    /// Records a heartbeat or heartbeat reply of the node's current term.
    fn receive(&mut self, from: usize, message: &Message, promised_until: u64) {
        match message.body {
            Body::Heartbeat { round, .. } => {
                let term = message.term.0;
                if (term, round) > (self.promise.term, self.promise.round) {
                    self.promise = Promise { term, round, until: promised_until };
                }
            }
            Body::HeartbeatReply { round, .. } => {
                if let Some((_, end)) = self.rounds.iter().rev().find(|(sent, _)| *sent <= round) {
                    self.granted[from] = self.granted[from].max(*end);
                }
            }
            _ => {}
        }
    }
}

fn election(config: &Config) -> u64 {
    config.election_timeout.as_micros() as u64
}

impl Ghost {
    /// Carries a node's promise over to the process that starts at `now`.
    pub(crate) fn resume_promise(&mut self, slot: usize, raft: &Raft, now: Instant) {
        let promise = &mut self.leases[slot].promise;
        if promise.term > raft.term().0 {
            // The term was never durable, so the heartbeat was never answered.
            *promise = Promise::default();
        }
        // The clock may have been set back.
        promise.until = promise.until.min(now.0 + election(raft.config()));
    }

    /// Tracks the leases and promises of a step, and checks its votes. Call it before `check_reads`.
    pub(crate) fn check_promise(&mut self, slot: usize, raft: &Raft, step: &Exchange<'_>) -> Verdict {
        let (config, now, term) = (raft.config(), step.now.0, raft.term().0);
        if !config.lease_reads {
            return Ok(());
        }
        let lease = &mut self.leases[slot];
        if std::mem::replace(&mut lease.term, term) != term || step.clock_went_back {
            lease.give_up();
        }
        if let Some((from, _, message)) = step.received
            && message.term.0 == term
        {
            // A follower that sleeps on a heartbeat promises nothing.
            let until = if raft.is_asleep() { 0 } else { now + election(config) };
            lease.receive(from.0 as usize - 1, message, until);
        }
        for action in step.actions {
            match action {
                Action::Send { message, .. } => match message.body {
                    Body::Heartbeat { quiesce: true, .. } => lease.give_up(),
                    Body::Heartbeat { round, .. }
                        if !step.clock_went_back
                            && lease.rounds.back().is_none_or(|(last, _)| *last < round) =>
                    {
                        let over = lease.rounds.partition_point(|(_, end)| *end <= now);
                        lease.rounds.drain(..over);
                        let length = config.election_timeout.saturating_sub(config.max_clock_drift);
                        lease.rounds.push_back((round, now + length.as_micros() as u64));
                    }
                    _ => {}
                },
                Action::Write(write) => {
                    let Some((voted_in, Some(candidate))) =
                        write.hard_state.map(|state| (state.term.0, state.vote))
                    else {
                        continue;
                    };
                    let Promise { term: promised_in, until, .. } = lease.promise;
                    // A leader that sends `TimeoutNow` gives up its lease, and has outlasted all earlier ones.
                    let released = self.requests.told.values().any(|told| *told >= promised_in);
                    ensure!(
                        now >= until || voted_in <= promised_in || released,
                        "R5",
                        "node {} votes for node {candidate} in term {voted_in}, {} µs before its promise to \
                         the leader of term {promised_in} ends",
                        slot + 1,
                        until - now
                    );
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns whether the node may serve a read from its lease at `now`.
    pub(super) fn holds_lease(&self, slot: usize, raft: &Raft, now: Instant) -> bool {
        let (images, term) = (&self.nodes[slot], raft.term().0);
        let granted = |voter: usize| voter == slot || now.0 < self.leases[slot].granted[voter];
        raft.config().lease_reads
            && raft.role() == RoleKind::Leader
            && images.live.get(images.commit).is_some_and(|info| info.term == term)
            && self.requests.told.get(&slot) != Some(&term)
            && agree(images.live.membership().1, granted)
    }
}
