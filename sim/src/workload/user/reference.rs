//! The reference instance of a user's state machine, and the comparison of replicas with it.

use bytes::Bytes;
use quorate_core::{Entry, LogId};

use super::{Guarded, UserMachine, guard, guarded::describe, text};
use crate::{
    check::violation::{Broken, Verdict},
    workload::Replica as _,
};

/// States are compared after each of the first `DENSE` entries, and then after every `SPARSE`th, because a
/// comparison may read the whole state. Replies are always compared.
const DENSE: usize = 256;
const SPARSE: usize = 16;

/// How often the log is applied again to rule out nondeterminism. A map with two keys has only two orders.
const REPEATS: usize = 32;

/// A committed entry and its effect on the reference.
struct Record {
    entry: Entry,
    reply: Option<Bytes>,
    /// States are compared after this entry.
    compared: bool,
    hash: Option<u64>,
}

/// How a replica differs from the reference, formatted as indented lines.
enum Difference {
    Reply(String),
    State(String),
    /// The hashes differ, and the states could not be compared.
    Hash(String),
    /// The hashes differ, although the states are equal.
    HashOnly(String),
}

/// An instance that applies every committed entry with `apply`, flushes and tidies after each, and is never
/// frozen or restored.
pub(crate) struct Reference {
    user: UserMachine,
    machine: Guarded,
    log: Vec<Record>,
}

impl Reference {
    pub(crate) fn new(user: UserMachine) -> Self {
        Self { machine: Guarded::new(&user), user, log: Vec::new() }
    }

    pub(crate) const fn user(&self) -> &UserMachine {
        &self.user
    }

    /// Returns the index of the last committed entry.
    pub(crate) const fn at(&self) -> u64 {
        self.machine.at()
    }

    /// Applies the next committed entry. Empty entries may be left out.
    pub(crate) fn commit(&mut self, entry: &Entry) -> Verdict {
        let reply = self.machine.execute(entry, true)?;
        self.machine.settle()?;
        if let Some(own) = reply.as_ref().and_then(|reply| self.user.own_reply(reply)) {
            let at = || describe(entry, self.user.sessions);
            guard("Reply::try_from", at, || (self.user.decode)(own.clone()))?.map_err(|why| {
                let (why, own) = (text::printable(&why), text::payload(&own));
                let what =
                    format!("a reply cannot be decoded from its own bytes, {own}: {why}\n  at {}", at());
                Broken("reply", what)
            })?;
        }
        let compared = self.log.len() < DENSE || self.log.len().is_multiple_of(SPARSE);
        let hash = if compared { self.machine.state_hash()? } else { None };
        self.log.push(Record { entry: entry.clone(), reply, compared, hash });
        if compared { self.check_applied(&self.machine, self.at()) } else { Ok(()) }
    }

    /// Returns the committed entries after `index`.
    pub(super) fn entries_after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let first = self.log.partition_point(|record| record.entry.id.index.0 <= index);
        self.log[first..].iter().map(|record| &record.entry)
    }

    /// Returns whether states are compared after the last committed entry.
    pub(super) fn compares_states(&self) -> bool {
        self.log.last().is_some_and(|record| record.compared)
    }

    fn record(&self, index: u64) -> Option<&Record> {
        let found = self.log.binary_search_by_key(&index, |record| record.entry.id.index.0);
        found.ok().map(|at| &self.log[at])
    }

    /// Restarts a replica, and checks the position from which it asks to resume.
    pub(crate) fn restart(&self, replica: Guarded) -> Result<Guarded, Broken> {
        let reached = if self.user.is_durable() { replica.at() } else { 0 };
        let replica = replica.restart(&self.user)?;
        self.check_applied(&replica, reached)?;
        Ok(replica)
    }

    /// Checks that `applied` names a committed entry no later than `reached`.
    pub(crate) fn check_applied(&self, replica: &Guarded, reached: u64) -> Verdict {
        let applied = replica.applied()?;
        let id = self.record(applied.index.0).map(|record| record.entry.id);
        let what = if applied.index.0 > reached {
            format!("the state machine has only reached entry {reached}, so a restart would skip entries")
        } else if applied != LogId::ZERO && id != Some(applied) {
            "the log has no such entry, so the node would not restart".to_owned()
        } else {
            return Ok(());
        };
        Err(Broken("applied", format!("applied returned {applied}, but {what}")))
    }

    /// Compares a replica, and its `reply` to the last entry if it gave one, with the reference at that entry.
    ///
    /// A difference is reported as nondeterminism if that explains it, and otherwise with the invariant and
    /// description that `cause` returns.
    pub(crate) fn check(
        &self,
        replica: &Guarded,
        reply: Option<&Bytes>,
        cause: impl FnOnce() -> Broken,
    ) -> Verdict {
        let Some(difference) = self.compare(replica, reply)? else { return Ok(()) };
        self.check_determinism()?;
        let Broken(invariant, cause) = cause();
        Err(match difference {
            Difference::HashOnly(lines) => {
                let what = "state_hash depends on more than the state: equal states have different hashes";
                Broken("state_hash", format!("{what}\n  first seen as: {cause}{lines}"))
            }
            Difference::Reply(lines) | Difference::State(lines) | Difference::Hash(lines) => {
                Broken(invariant, format!("{cause}{lines}"))
            }
        })
    }

    /// Applies the log to new instances exactly as it was applied to the reference.
    fn check_determinism(&self) -> Verdict {
        for _ in 0..REPEATS {
            let mut again = Guarded::new(&self.user);
            for Record { entry, .. } in &self.log {
                let reply = again.execute(entry, true)?;
                again.settle()?;
                let (invariant, what, lines) = match self.compare(&again, reply.as_ref())? {
                    None => continue,
                    Some(Difference::Reply(lines)) => ("determinism", text::NONDETERMINISTIC, lines),
                    Some(Difference::State(lines)) => (
                        "determinism",
                        "apply is not deterministic: the same commands gave different states",
                        lines,
                    ),
                    Some(Difference::Hash(lines)) => (
                        "state_hash",
                        "state_hash is not stable, or apply is not deterministic: the same commands gave \
                         different hashes",
                        lines,
                    ),
                    Some(Difference::HashOnly(lines)) => {
                        ("state_hash", "state_hash is not stable: equal states have different hashes", lines)
                    }
                };
                return Err(Broken(invariant, format!("{what}{lines}")));
            }
        }
        Ok(())
    }

    /// Checks that the last entry changed the hash if it changed the state. `before` has not applied it yet.
    pub(super) fn check_hash_covers(&self, before: &Guarded) -> Verdict {
        let Some(record @ Record { hash: Some(hash), .. }) = self.log.last() else { return Ok(()) };
        // `==` may cover the applied position, which the hash need not.
        if self.user.compare.is_none()
            || before.state_hash()? != Some(*hash)
            || before.applied()? != self.machine.applied()?
        {
            return Ok(());
        }
        let Some(Some(diff)) = self.compare_states(before)? else { return Ok(()) };
        let what = "state_hash omits part of the state: a replica that is one entry behind has a different \
                    state but the same hash";
        Err(Broken("state_hash", format!("{what}{}{diff}", self.locate(record))))
    }

    fn compare(&self, replica: &Guarded, reply: Option<&Bytes>) -> Result<Option<Difference>, Broken> {
        let Some(record) = self.record(replica.at()) else { return Ok(None) };
        if let Some((expected, found)) = record.reply.as_ref().zip(reply)
            && expected != found
        {
            let own = self.user.own_reply(expected).zip(self.user.own_reply(found));
            let (expected, found) = own.unwrap_or_else(|| (expected.clone(), found.clone()));
            return Ok(Some(Difference::Reply(self.locate(record) + &text::replies(&expected, &found))));
        }
        if !record.compared {
            return Ok(None);
        }
        let states = if replica.at() == self.at() { self.compare_states(replica)? } else { None };
        if let Some(Some(diff)) = &states {
            return Ok(Some(Difference::State(self.locate(record) + diff)));
        }
        let hashes = record.hash.zip(replica.state_hash()?).filter(|(expected, found)| expected != found);
        Ok(hashes.map(|(expected, found)| {
            let at = self.locate(record);
            let lines =
                format!("{at}\n  - reference: hash {expected:016x}\n  + replica:   hash {found:016x}");
            if states.is_some() { Difference::HashOnly(lines) } else { Difference::Hash(lines) }
        }))
    }

    /// Returns `None` if the states cannot be compared, and otherwise their diff if they differ.
    fn compare_states(&self, replica: &Guarded) -> Result<Option<Option<String>>, Broken> {
        let Some(compare) = self.user.compare else { return Ok(None) };
        if !replica.is_settled()? {
            return Ok(None);
        }
        let at = || format!("entry {}", self.at());
        guard("PartialEq or Debug", at, || Some(compare(self.machine.machine(), replica.machine())))
    }

    fn locate(&self, record: &Record) -> String {
        format!("\n  at {}", describe(&record.entry, self.user.sessions))
    }
}
