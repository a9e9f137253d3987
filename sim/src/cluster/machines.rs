//! Runs each node's state machine and compares it with a reference that follows the committed log.
//!
//! States and replies must match at every index (S6, P1), each session command must be applied once (X1), and
//! each query must reflect the index at which it was served (R1).

use bytes::Bytes;
use quorate_core::{Entry, EntryKind, Run};

use super::{Cluster, TAG};
use crate::{
    check::violation::{Broken, Verdict, ensure},
    cluster::node::Process,
    report::stats::Counts,
    rng::mix,
    workload::{Anomaly, Auditor, Replica, Service, SessionOracle, State, Witness},
};

/// How many entries behind the commit index a query can still be checked.
const WINDOW: usize = 4096;

/// The reference state machine and the checkers that follow the committed log.
pub(crate) struct Reference {
    service: Service,
    sessions: bool,
    witness: Witness,
    oracle: Option<SessionOracle>,
    auditor: Option<Box<dyn Auditor>>,
    /// The state digest at each index, starting at 0.
    digests: Vec<u64>,
}

/// A query that waits for the state machine.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) token: u64,
    pub(crate) index: u64,
    pub(crate) query: Bytes,
}

/// A reply to a client.
#[derive(Clone, Debug)]
pub(crate) struct Answered {
    pub(crate) token: u64,
    /// The index at which the command was applied or the query was served.
    pub(crate) index: u64,
    pub(crate) reply: Bytes,
}

impl std::fmt::Debug for Reference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reference").field("service", &self.service.name).finish_non_exhaustive()
    }
}

impl Reference {
    pub(super) fn new(service: Service, sessions: bool, drift: u64) -> Self {
        let machines = if sessions { &service.with_sessions } else { &service.plain };
        let witness = Witness::new(machines, WINDOW);
        let oracle = sessions.then(|| SessionOracle::new((service.plain)(), Service::SESSIONS));
        let auditor = service.extensions.as_ref().map(|extensions| (extensions.auditor)(drift));
        let digests = vec![witness.digest()];
        Self { service, sessions, witness, oracle, auditor, digests }
    }

    /// Returns a state machine in its initial state.
    pub(super) fn machine(&self) -> Box<dyn Replica> {
        if self.sessions { (self.service.with_sessions)() } else { (self.service.plain)() }
    }

    pub(super) fn follow_all(&mut self, runs: &[Run], now: u64, jumped: u64, counts: &mut Counts) -> Verdict {
        runs.iter().try_for_each(|run| self.follow(run, now, jumped, counts))
    }

    /// Applies to the reference the committed entries that it has not seen yet.
    fn follow(&mut self, run: &Run, now: u64, jumped: u64, counts: &mut Counts) -> Verdict {
        for entry in run.entries() {
            let index = entry.id.index.0;
            if index < self.digests.len() as u64 {
                continue;
            }
            let entry = stripped(entry);
            self.witness.commit(&entry).map_err(broken)?;
            self.digests.push(self.witness.digest());
            if entry.kind == EntryKind::Command
                && let Some(auditor) = &mut self.auditor
            {
                let reply = self.witness.last_reply();
                auditor.committed(now, jumped, &entry.payload, &reply, self.witness.reference(), counts)?;
            }
            if entry.kind == EntryKind::Command
                && let Some(oracle) = &mut self.oracle
            {
                let expected = Bytes::from(oracle.expect(&entry));
                let right = self.witness.check_reply(index, &expected);
                ensure!(
                    right.is_ok(),
                    "X1",
                    "the reference state machine violates session semantics at entry {index}: {right:?}"
                );
            }
        }
        Ok(())
    }
}

impl Cluster {
    /// Applies entries to a node's state machine, and replies to the proposals made on that node.
    pub(super) fn apply_runs(
        &mut self,
        slot: usize,
        runs: &[Run],
        token_of: impl Fn(u64) -> Option<u64>,
    ) -> Verdict {
        let node = &mut self.nodes[slot];
        let machine = node.machine.get_or_insert_with(|| self.reference.machine());
        let mut last = 0;
        for entry in runs.iter().flat_map(Run::entries) {
            last = entry.id.index.0;
            if entry.kind == EntryKind::Membership
                && let Ok(membership) = quorate_core::Membership::decode(&entry.payload)
            {
                machine.membership(entry.id, &membership);
            }
            if entry.kind != EntryKind::Command {
                continue;
            }
            let reply = machine.apply(&stripped(entry));
            self.reference.witness.check_reply(last, &reply).map_err(broken)?;
            if let Some(token) = token_of(last) {
                self.outcome.answered.push(Answered { token, index: last, reply });
            }
        }
        self.check_digest(slot, last, "S6")?;
        self.visit(slot, last)
    }

    /// Restores a node's state machine from a snapshot.
    pub(super) fn restore_machine(&mut self, slot: usize, index: u64, body: Option<State>) -> Verdict {
        let node = &mut self.nodes[slot];
        let machine = node.machine.insert(self.reference.machine());
        if index > 0 {
            let restored =
                body.map_or_else(|| Err("the snapshot is missing".to_owned()), |body| machine.restore(&body));
            ensure!(
                restored.is_ok(),
                "P1",
                "node {} can't restore the snapshot at {index}: {restored:?}",
                slot + 1
            );
        }
        self.check_digest(slot, index, "P1")?;
        self.visit(slot, index)
    }

    /// Lets the auditor inspect a node's state machine at `index`.
    fn visit(&mut self, slot: usize, index: u64) -> Verdict {
        let (Some(auditor), Some(machine)) = (&mut self.reference.auditor, &self.nodes[slot].machine) else {
            return Ok(());
        };
        auditor.visited(&**machine, mix(index ^ (slot as u64) << 56), &mut self.counts)
    }

    /// Calls [`Auditor::goes_on`]. Returns `false` if there is no auditor.
    pub(crate) fn goes_on(&self, since: u64) -> Result<bool, Broken> {
        self.reference.auditor.as_ref().map_or(Ok(false), |auditor| auditor.goes_on(since, self.now))
    }

    fn check_digest(&self, slot: usize, index: u64, invariant: &'static str) -> Verdict {
        let expected = self.reference.digests.get(index as usize).copied();
        let found = self.nodes[slot].machine.as_ref().map(|machine| machine.digest());
        if expected != found {
            let what =
                format!("the state machine of node {} differs from the reference at {index}", slot + 1);
            return Err(Broken(invariant, what));
        }
        Ok(())
    }

    /// Answers the queries whose read index has been applied.
    pub(super) fn answer_queries(&mut self, slot: usize) -> Verdict {
        let node = &mut self.nodes[slot];
        let (Some(process), Some(machine)) = (&mut node.process, &node.machine) else { return Ok(()) };
        let Process { machine: (applied, _), queries, .. } = process;
        let mut ready = Vec::new();
        queries.retain_mut(|query| {
            let due = query.index <= *applied;
            if due {
                ready.push((query.token, std::mem::take(&mut query.query)));
            }
            !due
        });
        for (token, query) in ready {
            let reply = machine.read(&query);
            self.reference.witness.check_read(*applied, &query, &reply).map_err(broken)?;
            self.outcome.answered.push(Answered { token, index: *applied, reply });
        }
        Ok(())
    }

    /// Checks the queries whose verification was deferred.
    pub(crate) fn finish(&mut self) -> Verdict {
        self.reference.witness.finish().map_err(broken)
    }
}

/// Removes the token and padding from a command, leaving what the state machine sees.
fn stripped(mut entry: Entry) -> Entry {
    if entry.kind == EntryKind::Command
        && let Some(pad) = entry.payload.get(8..TAG).and_then(|pad| pad.first_chunk::<4>())
    {
        let from = (TAG + u32::from_le_bytes(*pad) as usize).min(entry.payload.len());
        entry.payload = entry.payload.slice(from..);
    }
    entry
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn broken(anomaly: Anomaly) -> Broken {
    let invariant = match anomaly {
        Anomaly::Reply { .. } | Anomaly::Gap { .. } | Anomaly::Lost { .. } => "S6",
        Anomaly::Read { .. } | Anomaly::Order { .. } => "R1",
    };
    Broken(invariant, anomaly.to_string())
}
