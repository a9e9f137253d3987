//! Advances the replicated clock while leases or queued messages exist (decision 17), and deletes expired streams.

use std::time::Duration;

use quorate_coord_api::pb::{command::Tick, messaging::MessagingCommand};
use quorate_coord_machine::{Command, Machine, Ticker};
use quorate_core::{RoleKind, Term};
use quorate_runtime_tokio::Node;
use tokio::time::{Instant, sleep};
use tracing::debug;

use crate::context::Context;

/// The minimum interval between two looks at the state for new timers.
const LOOK_INTERVAL: Duration = Duration::from_millis(40);

/// The pause after a failure.
const RETRY: Duration = Duration::from_millis(Ticker::EVERY_MS);

/// The longest wait for a stream to expire, since the wall clock can be set meanwhile.
const MAX_EXPIRY_WAIT: Duration = Duration::from_secs(10);

/// What the state needs from the leader.
struct Needs {
    interval_ms: Option<u64>,
    applied_ms: u64,
    has_overdue_leases: bool,
    stream_expiry_ms: Option<u64>,
    /// How long it took to find that out.
    took: Duration,
}

impl Needs {
    fn of(machine: &Machine) -> Self {
        let start = Instant::now();
        Self {
            interval_ms: machine.tick_interval_ms(),
            applied_ms: machine.now(),
            has_overdue_leases: machine.has_overdue_leases(),
            stream_expiry_ms: machine.next_stream_expiry(),
            took: start.elapsed(),
        }
    }
}

/// Proposes ticks while this node is the leader. Returns when the node stops.
pub(crate) async fn run(context: Context) {
    let node = &context.node;
    let mut clock = Clock { node, ticker: Ticker::new(), begun: Instant::now() };
    let (mut leadership, mut progress) = (node.leadership(), node.progress());
    loop {
        let Ok(leads) = leadership.wait_for(|now| now.role == RoleKind::Leader).await.map(|now| *now) else {
            return;
        };
        progress.mark_unchanged();
        let Ok(needs) = node.inspect(Needs::of).await else {
            if progress.has_changed().is_err() {
                return;
            }
            sleep(RETRY).await;
            continue;
        };
        let waits =
            [clock.tick(leads.term, &needs).await, expire_streams(&context, needs.stream_expiry_ms).await];
        let wait = waits.into_iter().flatten().min();
        if wait == Some(Duration::ZERO) {
            continue;
        }
        let changed = async {
            // With very many queues, leave most of the apply thread's time to commands.
            sleep(LOOK_INTERVAL.max(needs.took * 10)).await;
            progress.changed().await
        };
        tokio::select! {
            biased;
            () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            changed = changed => if changed.is_err() { return },
        }
    }
}

struct Clock<'a> {
    node: &'a Node<Machine>,
    ticker: Ticker,
    /// `Instant` stops while the host is suspended. That is safe: it can only extend a lease.
    begun: Instant,
}

impl Clock<'_> {
    /// Proposes a tick if one is due. Returns when to look again, if the state does not change.
    async fn tick(&mut self, term: Term, needs: &Needs) -> Option<Duration> {
        let Some(every_ms) = needs.interval_ms else {
            self.ticker = Ticker::new();
            return None;
        };
        // A tick visits every queue. If there are very many, leave most of the apply thread's time to commands.
        let every_ms = every_ms.max((needs.took * 20).min(RETRY).as_millis() as u64);
        let now_us = u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        match self.ticker.next_every(every_ms, term, needs.applied_ms, now_us).map_err(Duration::from_micros)
        {
            Ok(tick) => {
                let proposed = self.node.propose(Command::Tick(tick).encode()).await;
                let failed =
                    proposed.inspect_err(|error| debug!(%error, "failed to advance the clock")).is_err();
                Some(if failed { LOOK_INTERVAL } else { Duration::ZERO })
            }
            Err(wait) if needs.has_overdue_leases => {
                let until = Instant::now() + wait;
                expire_overdue(self.node, until).await;
                Some(until.saturating_duration_since(Instant::now()))
            }
            Err(wait) => Some(wait),
        }
    }
}

/// Deletes some streams if the first has expired. Returns when to look again, if the state does not change.
async fn expire_streams(context: &Context, first_ms: Option<u64>) -> Option<Duration> {
    let first_ms = first_ms?;
    // Leases do not depend on the wall clock, so their ticks must not wait for it.
    let Some(time_ms) = context.messaging.wall_clock.try_now_ms() else { return Some(LOOK_INTERVAL) };

    if first_ms > time_ms {
        return Some(Duration::from_millis(first_ms - time_ms).min(MAX_EXPIRY_WAIT));
    }
    let command = MessagingCommand { expires_streams: true, time_ms, ..MessagingCommand::default() };
    let reply = context.node.propose(Command::Messaging(Box::new(command)).encode()).await;
    Some(if reply.is_ok_and(|reply| reply.result.is_ok()) { Duration::ZERO } else { RETRY })
}

/// Ends overdue leases until none is left or the next tick is due at `until`. Each step is a tick that does not
/// advance the clock, and other requests are applied between the steps.
async fn expire_overdue(node: &Node<Machine>, until: Instant) {
    while Instant::now() < until && node.inspect(Machine::has_overdue_leases).await.unwrap_or(false) {
        if let Err(error) = node.propose(Command::Tick(Tick::default()).encode()).await {
            debug!(%error, "failed to end overdue leases");
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_coord_api::pb::{
        command::{MemberRecord, MembersChange, RaftMembers, members_change::Change},
        etcdserverpb::LeaseGrantRequest,
    };
    use quorate_core::{Index, LogId, Membership, NodeId, StateMachine as _, Term};

    use super::*;

    #[tokio::test]
    async fn overdue_leases_end_without_the_clock_advancing() {
        let (mut machine, voters) = (Machine::new(), Membership::of_voters([NodeId(1)]));
        machine.membership(LogId::new(Term(1), Index(1)), &voters);
        let record = MemberRecord { id: 1, format: 3, ..MemberRecord::default() };
        for change in [Change::Raft(RaftMembers::of(Index(1), &voters)), Change::Record(record)] {
            machine.apply_command(Command::Members(MembersChange {
                cluster: 1,
                change: Some(change),
                ..MembersChange::default()
            }));
        }
        for id in 1..=3_500 {
            machine.apply_command(Command::LeaseGrant(LeaseGrantRequest { id, ttl: 2 }));
        }
        for (from, to) in [(0, 1), (1, 2), (2, 2_002)] {
            machine.apply_command(Command::Tick(Tick { from, to }));
        }
        let node = crate::context::lone_node(machine).await;
        let state = |machine: &Machine| (machine.lease_count(), machine.now());
        assert_eq!(node.read(state).await.unwrap(), (2_500, 2_002));
        expire_overdue(&node, Instant::now() + Duration::from_secs(60)).await;
        assert_eq!(node.read(state).await.unwrap(), (0, 2_002));
        node.shutdown().await;
    }
}
