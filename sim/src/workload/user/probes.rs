//! Replicas that follow the reference entry by entry, and each use one more freedom that a driver has.
//!
//! A node's replica mixes all of them, so its divergence does not show which method is at fault. A probe's
//! does. Probes are checked from the simplest to the most complex, and their choices depend only on a seed and
//! the log, so that a schedule replays.

use quorate_core::{Entry, Frozen};

use super::{Guarded, Reference, UserMachine, write_snapshot};
use crate::{
    check::violation::{Broken, Verdict},
    rng::mix,
};

/// The number of entries before the first snapshot.
const FIRST_ROUND: u64 = 2;

/// What a probe does differently from the reference.
#[derive(Clone, Copy)]
enum Variation {
    /// Applies half of the commands with `apply_unheard`.
    Unheard,
    /// Tidies only at the end of a batch.
    LateTidy,
    /// Flushes and tidies only at the end of a batch.
    LateFlush,
    /// Has been frozen.
    Frozen,
    /// Was new, and restored the snapshot at this index.
    Restored(u64),
    /// Had an older state, and restored the snapshot at this index.
    RestoredInPlace(u64),
    /// Restored the snapshot at this index, which was written after further commands.
    WrittenLate(u64),
    /// Flushes in batches, and was reopened at this index.
    Reopened(u64),
}

impl Variation {
    /// Describes the fault that a divergence of this probe shows.
    fn fault(self) -> Broken {
        let (invariant, what) = match self {
            Self::Unheard => (
                "apply_unheard",
                "apply_unheard differs from apply: a replica diverged after it used apply_unheard for some \
                 commands"
                    .to_owned(),
            ),
            Self::LateTidy => {
                ("tidy", "tidy changes the visible state: a replica diverged when it tidied later".to_owned())
            }
            Self::LateFlush => (
                "flush",
                "flush changes the visible state: a replica diverged when it flushed in batches".to_owned(),
            ),
            Self::Frozen => {
                ("snapshot", "freeze changes the state: a replica diverged after it was frozen".to_owned())
            }
            Self::Restored(index) => (
                "snapshot",
                format!(
                    "freeze or restore loses part of the state: a new replica diverged after it restored the \
                     snapshot of entry {index}"
                ),
            ),
            Self::RestoredInPlace(index) => (
                "snapshot",
                format!(
                    "restore does not replace the old state: a lagging replica diverged after it restored the \
                     snapshot of entry {index}, and a new replica did not"
                ),
            ),
            Self::WrittenLate(index) => (
                "snapshot",
                format!(
                    "freeze shares live state: commands applied between freeze and write changed the snapshot \
                     of entry {index}"
                ),
            ),
            Self::Reopened(index) => (
                "applied",
                format!(
                    "applied does not match the stored state: a reopened replica diverged after it resumed \
                     from entry {index}"
                ),
            ),
        };
        Broken(invariant, what)
    }
}

struct Probe {
    variation: Variation,
    machine: Guarded,
}

impl Probe {
    fn new(variation: Variation, user: &UserMachine) -> Self {
        Self { variation, machine: Guarded::new(user) }
    }

    /// Applies and checks the committed entries that the probe lacks.
    fn catch_up(&mut self, reference: &Reference, seed: u64) -> Verdict {
        reference.entries_after(self.machine.at()).try_for_each(|entry| self.apply(reference, entry, seed))
    }

    fn apply(&mut self, reference: &Reference, entry: &Entry, seed: u64) -> Verdict {
        let bits = mix(seed ^ entry.id.index.0);
        let (heard, ends_batch) = (bits & 1 == 0, bits & 6 == 0);
        let reply = self.machine.execute(entry, heard || !matches!(self.variation, Variation::Unheard))?;
        match self.variation {
            Variation::LateTidy if !ends_batch => self.machine.flush()?,
            Variation::LateFlush | Variation::Reopened(_) if !ends_batch => {}
            _ => self.machine.settle()?,
        }
        reference.check(&self.machine, reply.as_ref(), || self.variation.fault())
    }

    /// Restores a snapshot into `machine`, and checks the result.
    fn restored(
        variation: Variation,
        mut machine: Guarded,
        (index, snapshot): (u64, &[u8]),
        reference: &Reference,
    ) -> Result<Self, Broken> {
        machine.install(index, snapshot)?;
        machine.settle()?;
        reference.check(&machine, None, || variation.fault())?;
        Ok(Self { variation, machine })
    }
}

/// All probes of one run. The log is divided into rounds, each of which starts with a snapshot and a restart.
pub(crate) struct Probes {
    seed: u64,
    /// The probes that last for the whole run.
    permanent: [Probe; 3],
    /// The source of snapshots.
    source: Probe,
    /// The probes that restored this round's snapshot.
    restored: Vec<Probe>,
    /// An instance that stopped a round ago, for the next restore in place.
    lagging: Option<Guarded>,
    /// This round's second snapshot, with its index and the index at which to write it.
    unwritten: Option<(Box<dyn Frozen>, u64, u64)>,
    reopened: Option<Probe>,
    /// The number of entries so far, and the number at which the next round may start.
    entries: u64,
    next_round: u64,
}

impl Probes {
    pub(crate) fn new(user: &UserMachine, seed: u64) -> Self {
        let permanent = [Variation::Unheard, Variation::LateTidy, Variation::LateFlush];
        Self {
            seed,
            permanent: permanent.map(|variation| Probe::new(variation, user)),
            source: Probe::new(Variation::Frozen, user),
            restored: Vec::new(),
            lagging: None,
            unwritten: None,
            reopened: user.is_durable().then(|| Probe::new(Variation::Reopened(0), user)),
            entries: 0,
            next_round: FIRST_ROUND,
        }
    }

    /// Applies the entry that the reference has just committed.
    pub(crate) fn follow(&mut self, reference: &Reference) -> Verdict {
        reference.check_hash_covers(&self.source.machine)?;
        let others = self.restored.iter_mut().chain(&mut self.reopened);
        for probe in self.permanent.iter_mut().chain([&mut self.source]).chain(others) {
            probe.catch_up(reference, self.seed)?;
        }
        if let Some((frozen, index, _)) = self.unwritten.take_if(|(_, _, due)| *due <= reference.at()) {
            let (snapshot, new) = (write_snapshot(&*frozen, index)?, Guarded::new(reference.user()));
            let mut probe =
                Probe::restored(Variation::WrittenLate(index), new, (index, &snapshot), reference)?;
            probe.catch_up(reference, self.seed)?;
            self.restored.push(probe);
        }
        self.entries += 1;
        if self.entries < self.next_round || self.unwritten.is_some() || !reference.compares_states() {
            return Ok(());
        }
        // Rounds grow with the log, which bounds their total cost if the state grows too.
        let length = 2 + mix(!self.seed ^ self.entries) % (6 + self.entries / 16);
        let first = self.next_round == FIRST_ROUND;
        self.next_round = self.entries + length;
        // `==` is used only on a settled replica. Rule out these probes before a snapshot gets the blame.
        for probe in &mut self.permanent {
            probe.machine.settle()?;
            reference.check(&probe.machine, None, || probe.variation.fault())?;
        }
        self.snapshot(reference, length / 2)?;
        if first {
            self.restore_initial_state(reference)?;
        }
        self.reopen(reference)
    }

    /// A driver may test `restore` with a snapshot of the initial state.
    fn restore_initial_state(&mut self, reference: &Reference) -> Verdict {
        let machine = Guarded::new(reference.user());
        let Some(frozen) = machine.freeze()? else { return Ok(()) };
        let snapshot = write_snapshot(&*frozen, 0)?;
        let mut probe = Probe::restored(Variation::Restored(0), machine, (0, &snapshot), reference)?;
        probe.catch_up(reference, self.seed)?;
        self.restored.push(probe);
        Ok(())
    }

    /// Repeats parts of a diverged replica's history one at a time, and reports the first that diverges too.
    ///
    /// The replica diverged at entry `at`. `restored` holds the indexes before and after its last restore.
    pub(crate) fn isolate(reference: &Reference, at: u64, restored: Option<(u64, u64)>) -> Verdict {
        let up_to = |last: u64| reference.entries_after(0).take_while(move |entry| entry.id.index.0 <= last);
        for replies_at in [None, Some(at)] {
            let mut machine = Guarded::new(reference.user());
            for entry in up_to(at) {
                let reply = machine.execute(entry, replies_at == Some(entry.id.index.0))?;
                machine.settle()?;
                reference.check(&machine, reply.as_ref(), || Variation::Unheard.fault())?;
            }
        }
        let Some((before, index)) = restored else { return Ok(()) };
        let replayed = |last: u64| {
            let mut probe = Probe::new(Variation::Frozen, reference.user());
            up_to(last).try_for_each(|entry| probe.apply(reference, entry, 0)).map(|()| probe.machine)
        };
        let source = replayed(index)?;
        let Some(frozen) = source.freeze()? else { return Ok(()) };
        let snapshot = write_snapshot(&*frozen, index)?;
        for (variation, old) in [(Variation::Restored(index), 0), (Variation::RestoredInPlace(index), before)]
        {
            Probe::restored(variation, replayed(old)?, (index, &snapshot), reference)?
                .catch_up(reference, 0)?;
        }
        Ok(())
    }

    /// Replaces the restored probes, and freezes a second snapshot to be written `delay` entries later.
    fn snapshot(&mut self, reference: &Reference, delay: u64) -> Verdict {
        let Some(frozen) = self.source.machine.freeze()? else { return Ok(()) };
        let index = reference.at();
        let bytes = write_snapshot(&*frozen, index)?;
        let (snapshot, new) = ((index, &bytes[..]), Guarded::new(reference.user()));
        let stopped = self.restored.drain(..).next().map(|probe| probe.machine);
        self.restored.push(Probe::restored(Variation::Restored(index), new, snapshot, reference)?);
        if let Some(lagging) = std::mem::replace(&mut self.lagging, stopped) {
            self.restored.push(Probe::restored(
                Variation::RestoredInPlace(index),
                lagging,
                snapshot,
                reference,
            )?);
        }
        self.unwritten = self.source.machine.freeze()?.map(|frozen| (frozen, index, index + delay));
        Ok(())
    }

    fn reopen(&mut self, reference: &Reference) -> Verdict {
        let Some(old) = self.reopened.take() else { return Ok(()) };
        let machine = reference.restart(old.machine)?;
        let probe = self.reopened.insert(Probe { variation: Variation::Reopened(machine.at()), machine });
        reference.check(&probe.machine, None, || probe.variation.fault())?;
        probe.catch_up(reference, self.seed)
    }
}
