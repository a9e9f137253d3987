//! Advances the replicated lease clock while leases or queued messages exist (decision 17).

use std::time::{Duration, Instant};

use quorate_coord_api::pb::command::Tick;
use quorate_coord_machine::{Command, Machine, Ticker};
use quorate_core::RoleKind;
use quorate_runtime_tokio::Node;
use tokio::time::sleep;
use tracing::debug;

/// Proposes ticks while this node is the leader. Returns when the node stops.
pub(crate) async fn run(node: Node<Machine>) {
    // `Instant` stops while the host is suspended. That is safe: it can only extend a lease.
    let begun = Instant::now();
    let mut ticker = Ticker::new();
    let (mut leadership, mut progress) = (node.leadership(), node.progress());
    loop {
        let Ok(leads) = leadership.wait_for(|now| now.role == RoleKind::Leader).await.map(|now| *now) else {
            return;
        };
        progress.mark_unchanged();
        let Ok((needed, applied)) = node.read_stale(|machine| (machine.needs_ticks(), machine.now())).await
        else {
            if progress.has_changed().is_err() {
                return;
            }
            sleep(EVERY).await;
            continue;
        };
        if !needed {
            // No ticks are needed until a lease or a message exists.
            if progress.changed().await.is_err() {
                return;
            }
            ticker = Ticker::new();
        } else if let Some(tick) = ticker.next(leads.term, applied, micros(begun)) {
            // The outcome can be ignored: the next iteration reads the applied time.
            if let Err(error) = node.propose(Command::Tick(tick).encode()).await {
                debug!(%error, "failed to advance the lease clock");
            }
        }
        let pause = sleep(EVERY);
        expire_overdue(&node, Instant::now() + EVERY).await;
        pause.await;
    }
}

/// Ends overdue leases until none is left or the next tick is due at `until`. Each step is a tick that does not
/// advance the clock, and other requests are applied between the steps.
async fn expire_overdue(node: &Node<Machine>, until: Instant) {
    while Instant::now() < until && node.read_stale(Machine::has_overdue_leases).await.unwrap_or(false) {
        if let Err(error) = node.propose(Command::Tick(Tick::default()).encode()).await {
            debug!(%error, "failed to end overdue leases");
            return;
        }
    }
}

/// The minimum interval between ticks.
const EVERY: Duration = Duration::from_millis(Ticker::EVERY_MS);

fn micros(begun: Instant) -> u64 {
    u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use quorate_coord_api::pb::{
        command::{MemberRecord, MembersChange, RaftMembers, members_change::Change},
        etcdserverpb::LeaseGrantRequest,
    };
    use quorate_core::{Index, LogId, Membership, NodeId, StateMachine as _, Term};
    use quorate_runtime_tokio::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn overdue_leases_end_without_the_clock_advancing() {
        let (mut machine, voters) = (Machine::new(), Membership::of_voters([NodeId(1)]));
        machine.membership(LogId::new(Term(1), Index(1)), &voters);
        let record = MemberRecord { id: 1, format: 3, ..MemberRecord::default() };
        for change in [Change::Raft(RaftMembers::of(Index(1), &voters)), Change::Record(record)] {
            machine.apply_command(Command::Members(MembersChange {
                cluster: 1,
                term: 0,
                change: Some(change),
            }));
        }
        for id in 1..=3_500 {
            machine.apply_command(Command::LeaseGrant(LeaseGrantRequest { id, ttl: 2 }));
        }
        for (from, to) in [(0, 1), (1, 2), (2, 2_002)] {
            machine.apply_command(Command::Tick(Tick { from, to }));
        }
        let node = Node::builder(NodeId(1)).store(MemoryStore::new(voters)).start(machine).await.unwrap();
        let state = |machine: &Machine| (machine.lease_count(), machine.now());
        assert_eq!(node.read(state).await.unwrap(), (2_500, 2_002));
        expire_overdue(&node, Instant::now() + Duration::from_secs(60)).await;
        assert_eq!(node.read(state).await.unwrap(), (0, 2_002));
        node.shutdown().await;
    }
}
