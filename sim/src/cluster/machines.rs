//! Runs each node's state machine and compares it with a reference that follows the committed log.
//!
//! States and replies must match at every index (S6, P1), each session command must be applied once (X1), and
//! each query must reflect the index at which it was served (R1).

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_core::{Entry, EntryKind, Run};

use super::{Cluster, TAG};
use crate::{
    check::violation::{Broken, Verdict, ensure},
    cluster::node::Process,
    report::stats::Counts,
    rng::mix,
    workload::{
        Anomaly, Answer, Auditor, Replica, Request, Service, SessionOracle, State, Witness,
        user::{guard, text},
    },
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
    /// The index after which the log begins.
    origin: u64,
    /// The state digest at each index, starting at `origin`.
    digests: Vec<u64>,
    /// The index of the snapshot that each slot's state machine started from.
    restored: BTreeMap<usize, u64>,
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

impl Reference {
    pub(super) fn new(service: Service, sessions: bool, drift: u64) -> Self {
        let machines = if sessions { &service.with_sessions } else { &service.plain };
        let witness = Witness::new(machines, WINDOW);
        let oracle = sessions.then(|| SessionOracle::new((service.plain)(), Service::SESSIONS));
        let auditor = service.extensions.as_ref().map(|extensions| (extensions.auditor)(drift));
        let digests = vec![witness.digest()];
        Self { service, sessions, witness, oracle, auditor, origin: 0, digests, restored: BTreeMap::new() }
    }

    /// Makes the log begin after the index `origin`.
    pub(super) fn begin_after(mut self, origin: u64) -> Self {
        self.origin = origin;
        self.witness.begin_after(origin);
        self
    }

    /// Returns a state machine in its initial state.
    pub(super) fn machine(&self) -> Box<dyn Replica> {
        if self.sessions { (self.service.with_sessions)() } else { (self.service.plain)() }
    }

    /// Applies to the reference the committed entries that it has not seen yet.
    pub(super) fn follow(&mut self, runs: &[Run], now: u64, jumped: u64, counts: &mut Counts) -> Verdict {
        for entry in runs.iter().flat_map(Run::entries) {
            let index = entry.id.index.0;
            if index < self.origin + self.digests.len() as u64 {
                continue;
            }
            let entry = stripped(entry);
            let sessions = self.sessions;
            guard("apply", || describe(&entry, sessions), || self.witness.commit(&entry))?.map_err(broken)?;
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
                // The oracle has its own instance of the state machine. With a user's, that is the suspect.
                if self.service.name == Service::USER {
                    right.map_err(|anomaly| self.wrong_reply(None, &entry, anomaly))?;
                } else {
                    ensure!(
                        right.is_ok(),
                        "X1",
                        "the reference state machine violates session semantics at entry {index}: {right:?}"
                    );
                }
            }
        }
        Ok(())
    }

    /// Explains a reply to `entry` that differs from the reference's.
    fn wrong_reply(&self, slot: Option<usize>, entry: &Entry, anomaly: Anomaly) -> Broken {
        let Anomaly::Reply { found, expected, .. } = anomaly else { return broken(anomaly) };
        let own = |reply: Bytes| match Answer::try_from(reply.clone()) {
            Ok(Answer::Done(own)) if self.sessions => own,
            Ok(_) | Err(_) => reply,
        };
        let cause = slot.and_then(|slot| self.snapshot_fault(slot));
        let cause = cause.as_deref().unwrap_or(text::NONDETERMINISTIC);
        let replies = text::replies(&own(expected), &own(found));
        Broken("S6", format!("{cause}\n  at {}{replies}", describe(entry, self.sessions)))
    }

    /// Explains a node's divergence, if it started from a snapshot.
    fn snapshot_fault(&self, slot: usize) -> Option<String> {
        let index = self.restored.get(&slot).filter(|index| **index > 0)?;
        Some(format!(
            "snapshot or restored loses part of the state, or tidy changes it: node {} diverged after it \
             restored the snapshot of entry {index}",
            slot + 1
        ))
    }
}

impl Cluster {
    /// Returns a node's state machine.
    pub(crate) fn machine(&self, slot: usize) -> Option<&dyn Replica> {
        match &self.user {
            Some(user) => user.machine(slot),
            None => Some(&**self.nodes[slot].machine.as_ref()?),
        }
    }

    /// Applies entries to a node's state machine, and replies to the proposals made on that node.
    pub(super) fn apply_runs(
        &mut self,
        slot: usize,
        runs: &[Run],
        token_of: impl Fn(u64) -> Option<u64>,
    ) -> Verdict {
        if let Some(user) = &mut self.user {
            return user.apply(slot, runs, token_of, &mut self.outcome.answered);
        }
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
            let entry = stripped(entry);
            let reply =
                guard("apply", || describe(&entry, self.reference.sessions), || machine.apply(&entry))?;
            let right = self.reference.witness.check_reply(last, &reply);
            right.map_err(|anomaly| self.reference.wrong_reply(Some(slot), &entry, anomaly))?;
            if let Some(token) = token_of(last) {
                self.outcome.answered.push(Answered { token, index: last, reply });
            }
        }
        self.check_digest(slot, last, "S6")?;
        self.visit(slot, last)
    }

    /// Restores a node's state machine from a snapshot.
    pub(super) fn restore_machine(&mut self, slot: usize, index: u64, body: Option<State>) -> Verdict {
        if let Some(user) = &mut self.user {
            return user.restore(slot, index, body.as_ref());
        }
        self.reference.restored.insert(slot, index);
        let machine = self.nodes[slot].machine.insert(self.reference.machine());
        if index > 0 {
            let at = || format!("the snapshot of entry {index}");
            let restored = match body {
                Some(body) => guard("restored", at, || machine.restore(&body))?,
                None => Err("the snapshot is missing".to_owned()),
            };
            restored.map_err(|why| {
                Broken("P1", format!("node {} cannot restore {}: {}", slot + 1, at(), text::printable(&why)))
            })?;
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
        let expected =
            self.reference.digests.get(index.saturating_sub(self.reference.origin) as usize).copied();
        let found = self.nodes[slot].machine.as_ref().map(|machine| machine.digest());
        if expected != found {
            let cause = self.reference.snapshot_fault(slot).unwrap_or_else(|| {
                "apply or digest is not deterministic: the same commands gave different digests".to_owned()
            });
            let at = format!(
                "at entry {index}, where the digest of node {} differs from the reference's",
                slot + 1
            );
            return Err(Broken(invariant, format!("{cause}\n  {at}")));
        }
        Ok(())
    }

    /// Answers the queries whose read index has been applied.
    pub(super) fn answer_queries(&mut self, slot: usize) -> Verdict {
        let node = &mut self.nodes[slot];
        let Some(process) = &mut node.process else { return Ok(()) };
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
            // A plain `StateMachine` has no queries, so its reads return nothing.
            let mut reply = Bytes::new();
            if let Some(machine) = &node.machine {
                let at = || format!("entry {applied}, query {}", text::payload(&query));
                reply = guard("read", at, || machine.read(&query))?;
                self.reference.witness.check_read(*applied, &query, &reply).map_err(broken)?;
            }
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
pub(super) fn stripped(mut entry: Entry) -> Entry {
    if entry.kind == EntryKind::Command
        && let Some(pad) = entry.payload.get(8..TAG).and_then(|pad| pad.first_chunk::<4>())
    {
        let from = (TAG + u32::from_le_bytes(*pad) as usize).min(entry.payload.len());
        entry.payload = entry.payload.slice(from..);
    }
    entry
}

/// Names an entry and its command.
fn describe(entry: &Entry, sessions: bool) -> String {
    match Request::decode(&entry.payload) {
        Some(Request::Command { command, .. }) if sessions => text::entry(entry, &command),
        Some(_) | None => text::entry(entry, &entry.payload),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn broken(anomaly: Anomaly) -> Broken {
    let invariant = match anomaly {
        Anomaly::Reply { .. } | Anomaly::Gap { .. } | Anomaly::Lost { .. } => "S6",
        Anomaly::Read { .. } => "R1",
    };
    Broken(invariant, anomaly.to_string())
}
