//! Drives two replicas of a service from arbitrary bytes. Raft only orders the commands, so no cluster is needed.
//!
//! The first replica is the reference. The second is the one that restarts from snapshots, and is upgraded first.

use std::sync::Arc;

use quorate::{
    Machine, Replicate,
    engine::DiskMachine,
    service::Service,
    simulation,
    tables::{Rows, TableService, Tables},
};
use quorate_core::{Entry, EntryKind, Index, LogId, StateError, StateMachine, Term};

use super::{Application, outside};
use crate::{
    Count, Counts, Failure, Violation,
    check::violation::{Broken, Verdict, catching},
    real::{
        checks::journal::{Journal, ReplicaId},
        env::START,
        harness::{panics, supervisor::Release},
    },
    workload::{Random, user::text},
};

/// The time that passes after the last byte, in µs.
const LAST_JUMP: u64 = 600 * 86_400_000_000;

/// A machine of any service.
pub(super) trait Replica {
    /// Applies `entry`, as a migration if a version is given.
    fn execute(&mut self, entry: &Entry, migration: Option<u32>) -> Verdict;
    fn save(&mut self) -> Result<Vec<u8>, StateError>;
    fn load(&mut self, snapshot: &[u8]) -> Result<(), StateError>;
}

impl<S: Service> Replica for Machine<S> {
    fn execute(&mut self, entry: &Entry, migration: Option<u32>) -> Verdict {
        execute::<S>(self, entry, migration, simulation::migrate)
    }

    fn save(&mut self) -> Result<Vec<u8>, StateError> {
        serialize(self)
    }

    fn load(&mut self, mut snapshot: &[u8]) -> Result<(), StateError> {
        self.restore(&mut snapshot)
    }
}

impl<S: TableService> Replica for DiskMachine<Rows<S>> {
    fn execute(&mut self, entry: &Entry, migration: Option<u32>) -> Verdict {
        execute::<Tables<S>>(self, entry, migration, simulation::migrate_tables)
    }

    fn save(&mut self) -> Result<Vec<u8>, StateError> {
        self.begin_checkpoint(LogId::ZERO, Vec::new())?.map_or(Ok(()), |finish| finish())?;
        serialize(self)
    }

    fn load(&mut self, mut snapshot: &[u8]) -> Result<(), StateError> {
        self.restore(&mut snapshot)
    }
}

fn execute<S: Replicate>(
    machine: &mut S::Machine,
    entry: &Entry,
    migration: Option<u32>,
    migrate: fn(&mut S::Machine, &Entry, u32),
) -> Verdict {
    if let Some(version) = migration {
        migrate(machine, entry, version);
    } else if let reply = machine.apply(entry).into()
        && !reply.is_empty()
        && let Err(error) = simulation::decode_reply::<S>(reply)
    {
        return Err(Broken("encoding", format!("a reply would not reach its caller: {error}")));
    }
    machine.apply_error().map_or(Ok(()), |error| Err(Broken("encoding", text::error(&*error))))
}

fn serialize(machine: &impl StateMachine) -> Result<Vec<u8>, StateError> {
    let mut bytes = Vec::new();
    machine.freeze().ok_or("the replica has stopped")?.write(&mut bytes)?;
    Ok(bytes)
}

pub(super) fn fuzz(application: &Application, bytes: &[u8]) -> Result<Counts, Box<Failure>> {
    let quick = perform(application, bytes, false);

    // Copies of the tables are too slow for every input, and only a failure shows them.
    quick.map_err(|failure| perform(application, bytes, true).err().unwrap_or(failure))
}

fn perform(application: &Application, mut bytes: &[u8], copies_tables: bool) -> Result<Counts, Box<Failure>> {
    let outside = outside::Scope::enter();
    panics::record();
    let journal = Journal::new(None, copies_tables);
    let mut counts = Counts::default();

    let verdict = catching(|| {
        let mut pair = Pair::new(application, journal.clone())?;
        while let Some(choice) = bytes.split_off_first() {
            pair.perform(*choice, &mut bytes)?;
        }
        counts[Count::Acknowledged] = pair.commands;

        // So that distant timers fire.
        pair.pass_time(LAST_JUMP)
    });
    let Err(Broken(invariant, what)) = verdict else { return Ok(counts) };

    let mut violation = journal.explain(Violation { invariant, seed: 0, at: 0, what }, application.subject());
    violation.what += &outside.describe();
    let timeline = journal.timeline();
    let page = timeline.page("quorate: a fuzzer's input", &violation.what);

    violation.what += &timeline.summary();
    Err(Failure::fuzzed(violation, timeline.lines()).with_page(page))
}

struct Pair<'a> {
    application: &'a Application,
    journal: Arc<Journal>,
    replicas: Vec<(Release, Box<dyn Replica>)>,
    /// The snapshot of the initial state.
    initial: Vec<u8>,
    /// Every entry, with the version to which it migrates, if any.
    log: Vec<(Entry, Option<u32>)>,
    version: u32,
    /// In µs since the Unix epoch.
    time: u64,
    commands: u64,
}

impl<'a> Pair<'a> {
    fn new(application: &'a Application, journal: Arc<Journal>) -> Result<Self, Broken> {
        let time = START.as_micros() as u64;
        let (replicas, initial, log) = (Vec::new(), Vec::new(), Vec::new());
        let mut pair = Self { application, journal, replicas, initial, log, version: 1, time, commands: 0 };
        let mut reference = pair.create(0, Release::First, 1);
        pair.initial = reference.save().map_err(|error| unusable(&error))?;
        let second = pair.restored(1, Release::First, 1, &pair.initial)?;
        pair.replicas = vec![(Release::First, reference), (Release::First, second)];
        pair.migrate(Release::First)?;
        Ok(pair)
    }

    /// Performs what the low half of `choice` says. The details follow in `input`.
    fn perform(&mut self, choice: u8, input: &mut &[u8]) -> Verdict {
        match choice % 16 {
            0..=11 => self.propose(choice, input),
            // From 1 ms to 50 days.
            12 | 13 => self.pass_time(1000 << Random::reading(input, |rng| rng.below(33))),
            14 => self.restart(1, self.replicas[1].0),
            _ => self.upgrade(),
        }
    }

    fn propose(&mut self, choice: u8, input: &mut &[u8]) -> Verdict {
        let upgraded = self.application.program(self.replicas[0].0);
        let program = if upgraded.has_commands() { upgraded } else { &self.application.first };
        let Some(command) = Random::reading(input, |rng| program.command(self.version, rng))? else {
            return Ok(());
        };

        self.commands += 1;
        self.append(&command, choice.into(), None)
    }

    fn pass_time(&mut self, micros: u64) -> Verdict {
        self.time = self.time.saturating_add(micros);
        self.append(&[], 0, None)
    }

    /// Upgrades the second replica, which replays the log. The next time, upgrades the reference and switches.
    fn upgrade(&mut self) -> Verdict {
        if self.application.second.is_none() || self.replicas[0].0 == Release::Second {
            return Ok(());
        }
        if self.replicas[1].0 == Release::Second {
            self.restart(0, Release::Second)?;
            return self.migrate(Release::Second);
        }
        let mut replica = self.restored(1, Release::Second, 1, &self.initial)?;
        for (entry, migration) in &self.log {
            checked(&self.journal, replica.execute(entry, *migration))?;
        }
        self.replicas[1] = (Release::Second, replica);
        Ok(())
    }

    fn migrate(&mut self, release: Release) -> Verdict {
        self.version = self.application.program(release).version();
        self.append(&[], 0, Some(self.version))
    }

    /// Replaces a replica by one of `release` that starts from its snapshot.
    fn restart(&mut self, position: usize, release: Release) -> Verdict {
        let snapshot = self.replicas[position].1.save().map_err(|error| unusable(&error))?;
        self.replicas[position] = (release, self.restored(position, release, self.version, &snapshot)?);
        Ok(())
    }

    fn append(&mut self, command: &[u8], seed: u64, migration: Option<u32>) -> Verdict {
        let id = LogId::new(Term(1), Index(self.log.len() as u64 + 1));
        let entry =
            Entry { id, kind: EntryKind::Command, payload: simulation::stamped(command, self.time, seed) };
        for (_, replica) in &mut self.replicas {
            checked(&self.journal, replica.execute(&entry, migration))?;
        }
        self.log.push((entry, migration));
        Ok(())
    }

    fn create(&self, position: usize, release: Release, version: u32) -> Box<dyn Replica> {
        let replica = ReplicaId { slot: position, release };
        self.application.program(release).clone().replica(version, replica, self.journal.clone())
    }

    fn restored(
        &self,
        position: usize,
        release: Release,
        version: u32,
        snapshot: &[u8],
    ) -> Result<Box<dyn Replica>, Broken> {
        let mut replica = self.create(position, release, version);
        replica.load(snapshot).map_err(|error| unusable(&error))?;
        Ok(replica)
    }
}

/// Prefers what the journal has found, which names the step.
fn checked(journal: &Journal, verdict: Verdict) -> Verdict {
    journal.failure().map_or(verdict, Err)
}

fn unusable(error: &StateError) -> Broken {
    Broken("encoding", text::error(&**error))
}
