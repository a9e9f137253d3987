//! The settings of one run. Each seed enables its own subset of faults.

use std::time::Duration;

use quorate_runtime_tokio::SnapshotPolicy;

use super::{careless::Mistake, rollback::BadRelease, till::Defect};
use crate::{
    Options, Profile, Without,
    real::env::{Fault, SlowJobs},
    rng::{Purpose, Rng},
};

/// The default length of the fault phase, in µs.
const DURATION: u64 = 20_000_000;
const SERVICE_DURATION: u64 = 15_000_000;
const TIMELINES_DURATION: u64 = 40_000_000;

/// The founders of the `rollback` workload have this long to form their cluster before a host joins, in µs.
const JOINERS_AFTER: u64 = 5_000_000;

/// How far a wrong clock is off, unless the workload draws less.
pub(super) const CLOCK_ERROR: Duration = Duration::from_secs(86_400);

/// Times are in µs.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) duration: u64,
    /// Whether hosts move to the second release.
    pub(super) upgrades: bool,
    /// The number of hosts that every peer list names. The others join later.
    pub(super) founders: usize,
    /// The time at which each host is first started.
    pub(super) starts: Vec<u64>,
    /// Whether the operator adds each new host to the peer lists.
    pub(super) lists_grow: bool,
    pub(super) latency: u64,
    /// The longest time that a process stays down.
    pub(super) downtime: u64,
    /// The longest time that an operation on a data directory takes.
    pub(super) disk_delay: u64,
    /// The probability that a call, or its response, is delayed.
    pub(super) late_calls: f64,
    /// The probability that a step of formation or replacement triggers a fault.
    pub(super) ambush: f64,
    pub(super) faults: Vec<Fault>,
    pub(super) fault_interval: u64,
    pub(super) troubles: Vec<Trouble>,
    pub(super) trouble_interval: u64,
    /// Whether the operator loses data only while a quorum would survive it.
    pub(super) careful: bool,
    pub(super) election_timeout: Duration,
    pub(super) snapshots: SnapshotPolicy,
    /// Whether any state in memory counts as large, so that the leader fetches its snapshots.
    pub(super) is_state_large: bool,
    /// Whether background jobs are delayed while the faults last.
    pub(super) has_slow_jobs: bool,
    pub(super) wrong_clock: Option<WrongClock>,
    pub(super) has_tables: bool,
    pub(super) table_cache: usize,
    /// The only host that loses data, if tables can be lost. The history does not know whether they are intact.
    pub(super) victim: Option<usize>,
    /// The host that starts once the operator has added it as a learner.
    pub(super) learner: Option<usize>,
    /// The host whose state is corrupted in memory.
    pub(super) diverges: Option<usize>,
    pub(super) mistake: Option<Mistake>,
    pub(super) bad_release: Option<BadRelease>,
    /// Whether the faults begin with the restore of a backup.
    pub(super) restores: bool,
    /// Whether most wall clocks are ahead for a moment, after which the operator resets the service's clock.
    pub(super) clocks_jump: bool,
}

/// A host whose wall clock is off.
#[derive(Clone, Copy, Debug)]
pub(super) struct WrongClock {
    pub(super) slot: usize,
    pub(super) is_fast: bool,
    pub(super) error: Duration,
}

/// A fault that the environment's own schedule lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Trouble {
    Wipe,
    /// Wipes every host, within a few seconds.
    WipeAll,
    /// Deletes the store and keeps the node file.
    LoseStore,
    /// Copies a directory, and restores the copy later.
    OldCopy,
    /// Restarts a host at a new address.
    Move,
    /// Cuts some of a host's links for longer than the nodes' timeouts.
    LongCut,
    /// Restarts every host at a new address.
    MoveAll,
    /// Runs copies of some directories at other addresses.
    Copy,
    /// Starts a host without its peer list, and usually without its data.
    OmitPeers,
    /// Wipes some hosts and has them list only each other, and later one of the rest.
    Regroup,
    /// Wipes every host, and restores one of two backups on some.
    Restore,
    /// Deletes the tables and keeps the store.
    LoseTables,
    /// Copies the tables, and restores the copy later.
    OldTables,
    /// Flips a bit in the tables' file.
    RotTables,
    /// Leaves only the reserve on the disks of some hosts, for a while.
    FillDisks,
    /// Stops every host for a while. When they start again, they may be too busy to answer calls in time.
    Blackout,
}

impl Trouble {
    /// Returns whether this can lead to two clusters.
    pub(super) const fn splits(self) -> bool {
        matches!(self, Self::OmitPeers | Self::Regroup | Self::Restore)
    }
}

impl Plan {
    pub(super) fn draw(options: &Options) -> Self {
        let rng = &mut Rng::new(options.seed, Purpose::Plan);
        let (profile, with) = (options.profile, |kind| !options.without.contains(&kind));
        let network = !matches!(profile, Profile::Calm | Profile::Disk);
        let disk = !matches!(profile, Profile::Calm | Profile::Network);
        let duration = options.duration.unwrap_or(DURATION);

        let founders = options.nodes.unwrap_or(rng.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 4, 5])).clamp(1, 9);
        let joiners = 5_usize.saturating_sub(founders).min(rng.pick(&[0, 0, 1, 2]));
        let joiners = if with(Without::Changes) { joiners } else { 0 };
        let stagger = rng.pick(&[10_000, 500_000, 3_000_000]);
        let latest = |slot| if slot < founders { stagger } else { duration };
        let starts = (0..founders + joiners).map(|slot| rng.below(latest(slot))).collect();

        let mut faults = Vec::new();
        for fault in Fault::allowed(profile, &options.without) {
            let weights = match fault {
                Fault::Partition | Fault::Crash | Fault::TornWrite => 5,
                _ => 2,
            };
            faults.extend(std::iter::repeat_n(fault, rng.index(weights)));
        }
        let (careful, loses) = (rng.chance(0.6), disk && with(Without::Rot));
        let mut troubles = Vec::new();
        for (trouble, weights, allowed) in [
            (Trouble::Wipe, 6, loses),
            (Trouble::WipeAll, 3, loses && !careful),
            (Trouble::LoseStore, 2, loses),
            (Trouble::OldCopy, 3, loses),
            (Trouble::Move, 2, disk && with(Without::Changes)),
            (Trouble::LongCut, 2, network && with(Without::Cuts)),
        ] {
            troubles.extend(std::iter::repeat_n(trouble, rng.index(weights) * usize::from(allowed)));
        }
        let upgrades = options.workload.as_deref() == Some("upgrade");
        let rare = &mut Rng::new(options.seed, Purpose::Rare);
        for (trouble, allowed) in [
            (Trouble::MoveAll, disk && with(Without::Changes)),
            (Trouble::Copy, disk),
            (Trouble::OmitPeers, loses),
            (Trouble::Regroup, loses && !careful),
            (Trouble::Restore, loses && !careful),
        ] {
            let weight = if rare.chance(if careful { 0.2 } else { 0.35 }) { 2 } else { 0 };
            troubles.extend(std::iter::repeat_n(trouble, weight * usize::from(allowed && !upgrades)));
        }
        if troubles.iter().any(|trouble| trouble.splits()) {
            // An old copy of a single voter serves without asking anyone.
            troubles.retain(|trouble| *trouble != Trouble::OldCopy);
        }
        let (late_calls, ambush) = (rng.pick(&[0.0, 0.05, 0.3]), rng.pick(&[0.0, 0.05, 0.15, 0.3]));
        Self {
            duration,
            upgrades,
            founders,
            starts,
            lists_grow: rng.chance(0.5),
            latency: rng.pick(&[1_000, 1_000, 5_000, 20_000]),
            downtime: rng.pick(&[50_000, 500_000, 3_000_000]),
            disk_delay: rng.pick(&[4_000, 100_000]),
            late_calls: if network && with(Without::Holds) { late_calls } else { 0.0 },
            ambush: if disk && with(Without::CrashesAtActions) { ambush } else { 0.0 },
            faults,
            fault_interval: rng.pick(&[700_000, 1_500_000, 4_000_000]),
            troubles,
            trouble_interval: rng.pick(&[1_000_000, 3_000_000]),
            careful,
            election_timeout: Duration::from_millis(rng.pick(&[400, 600, 1000])),
            snapshots: SnapshotPolicy {
                automatic: rng.chance(0.6) && with(Without::Snapshots),
                entries: rng.pick(&[10, 30]),
                size_percent: 0,
                min_pause: Duration::from_secs(1),
                keep_entries: rng.pick(&[0, 5]),
                ..SnapshotPolicy::default()
            },
            is_state_large: Rng::new(options.seed, Purpose::LargeState).chance(0.4),
            has_slow_jobs: SlowJobs::are_drawn(options),
            wrong_clock: None,
            has_tables: false,
            table_cache: 0,
            victim: None,
            learner: None,
            diverges: None,
            mistake: None,
            bad_release: None,
            restores: false,
            clocks_jump: false,
        }
    }

    /// Draws the settings for testing an application: one cluster, which never loses a quorum's data.
    pub(super) fn for_service(options: &Options, upgrades: bool) -> Self {
        let founders = options.nodes.unwrap_or(3).clamp(1, 9);
        let mut plan = Self::draw(&Options { nodes: Some(founders), ..options.clone() });
        let rng = &mut Rng::new(options.seed, Purpose::Clients);
        plan.troubles.retain(|trouble| matches!(trouble, Trouble::Wipe | Trouble::LongCut));
        // Most mistakes in an application need a failover to show.
        let allowed = Fault::allowed(options.profile, &options.without);
        plan.faults.extend([Fault::Partition; 4].into_iter().filter(|fault| allowed.contains(fault)));
        let has_wrong_clock = founders >= 3 && options.profile != Profile::Calm && rng.chance(0.5);

        // The regression seeds were found with this draw.
        rng.next();
        Self {
            duration: options.duration.unwrap_or(SERVICE_DURATION),
            upgrades,
            starts: vec![0; founders],
            disk_delay: 4_000,
            late_calls: 0.0,
            ambush: 0.0,
            trouble_interval: 8_000_000,
            careful: true,
            wrong_clock: has_wrong_clock.then(|| WrongClock {
                slot: rng.index(founders),
                is_fast: rng.chance(0.7),
                error: CLOCK_ERROR,
            }),
            ..plan
        }
    }

    pub(super) fn for_learner(options: &Options) -> Self {
        let mut plan = Self::for_service(options, false);
        plan.starts.push(0);
        let ambush = Self::draw(options).ambush;
        Self { learner: Some(plan.founders), lists_grow: false, trouble_interval: 2_000_000, ambush, ..plan }
    }

    /// Draws a host whose memory fails, or for odd seeds a mistake in the application.
    pub(super) fn for_divergence(options: &Options) -> Self {
        let rng = &mut Rng::new(options.seed, Purpose::Rare);
        let mistake = (!options.seed.is_multiple_of(2)).then(|| rng.pick(&Mistake::ALL));

        // A sole voter confirms whatever its memory holds.
        let nodes = match mistake {
            Some(_) => options.nodes.or_else(|| Some(rng.pick(&[1, 3]))),
            None => options.nodes.max(Some(3)),
        };
        let mut plan = Self::for_service(&Options { nodes, ..options.clone() }, false);
        plan.troubles.retain(|trouble| *trouble != Trouble::Wipe);
        Self { diverges: mistake.is_none().then(|| rng.index(plan.founders)), mistake, ..plan }
    }

    /// Draws a faulty release, and the founders and joiners that get it.
    pub(super) fn for_rollback(options: &Options) -> Self {
        let rng = &mut Rng::new(options.seed, Purpose::Rare);
        let defect = rng.pick(&Defect::ALL);

        // A sole voter confirms whatever its memory holds, and has nobody to tell that a panic was by chance.
        let fewest = if matches!(defect, Defect::CorruptMemory | Defect::PanicsByChance) { 3 } else { 1 };
        let founders = options.nodes.unwrap_or(rng.pick(&[1, 1, 1, 2, 3, 3, 3, 5])).max(fewest);
        let mut plan = Self::for_service(&Options { nodes: Some(founders), ..options.clone() }, false);

        if plan.founders <= 3 && !options.without.contains(&Without::Changes) {
            let joiners = rng.pick(&[0, 0, 0, 1, 2, 2]);
            plan.starts.extend((0..joiners).map(|_| JOINERS_AFTER + rng.below(plan.duration)));
        }
        let hosts = plan.starts.len();
        let count = 1 + rng.index(hosts + 1);
        let mut bad = BadRelease {
            defect,
            slots: rng.sample(hosts, if defect == Defect::PanicsByChance { 1 } else { count.min(hosts) }),
            is_first: false,
            is_deployed_by_the_manual: false,
            has_tables: defect.panics() && rng.chance(0.5),
        };

        // Otherwise a sound node would apply most commands, and few would fail.
        if defect == Defect::PanicsInBoth || (defect == Defect::Panics && rng.chance(0.6)) {
            bad.slots = (0..hosts).collect();
            bad.is_first = true;
            bad.is_deployed_by_the_manual = defect == Defect::PanicsInBoth || rng.chance(0.3);
        }

        if bad.is_deployed_by_the_manual {
            plan.faults.clear();
            plan.troubles.clear();
            plan.has_slow_jobs = false;
        } else if defect.panics() {
            plan.ambush = Self::draw(options).ambush / 4.0;
        }
        Self { bad_release: Some(bad), lists_grow: false, wrong_clock: None, ..plan }
    }

    /// Draws the settings for a cluster whose only fault is one that lasts.
    pub(super) fn for_lasting(options: &Options) -> Self {
        let founders = options.nodes.unwrap_or(Rng::new(options.seed, Purpose::Rare).pick(&[3, 3, 5])).max(3);
        let plan = Self::for_service(&Options { nodes: Some(founders), ..options.clone() }, false);
        Self { faults: Vec::new(), troubles: Vec::new(), has_slow_jobs: false, wrong_clock: None, ..plan }
    }

    /// Draws the settings for a restore, during which hosts crash but lose no data.
    pub(super) fn for_restore(options: &Options) -> Self {
        let mut plan = Self::draw(options);
        plan.troubles.retain(|trouble| *trouble == Trouble::LongCut);
        plan.starts.truncate(plan.founders);
        Self { restores: true, late_calls: plan.late_calls.min(0.05), ..plan }
    }

    /// Draws the settings for a cluster whose operator restores and recovers it at any time, and loses no other data.
    pub(super) fn for_timelines(options: &Options) -> Self {
        let duration = options.duration.unwrap_or(TIMELINES_DURATION);
        Self { restores: false, duration, ..Self::for_restore(options) }
    }

    /// Draws the settings for a cluster with an archive. Odd seeds run on tables.
    pub(super) fn for_archive(options: &Options) -> Self {
        let mut plan = Self::for_service(options, false);
        let rng = &mut Rng::new(options.seed, Purpose::Rare);

        // A time goes wrong if peers report theirs late, or if a clock is off by too little to be obvious.
        plan.late_calls = Self::draw(options).late_calls;
        if let Some(clock) = &mut plan.wrong_clock {
            clock.error = rng.pick(&[CLOCK_ERROR, Duration::from_millis(1_500), Duration::from_secs(3)]);
        }

        // So does that of a commit, if a node hears of it late.
        let allowed = Fault::allowed(options.profile, &options.without);
        let stalls = [Fault::SlowDisk; 4].into_iter().filter(|fault| allowed.contains(fault));
        plan.faults.extend(stalls.take(rng.pick(&[0, 4])));

        if options.seed.is_multiple_of(2) { plan } else { plan.with_tables(options) }
    }

    /// Adds the troubles that test a service's clock.
    pub(super) fn with_clock_faults(mut self, options: &Options) -> Self {
        let rng = &mut Rng::new(options.seed, Purpose::Disk);
        if Fault::allowed(options.profile, &options.without).contains(&Fault::Crash) && rng.chance(0.4) {
            self.troubles.extend([Trouble::Blackout; 2]);
        }
        self.clocks_jump = options.profile != Profile::Calm && self.wrong_clock.is_none() && rng.chance(0.5);
        self
    }

    /// Adds the settings and troubles for a service that has tables.
    pub(super) fn with_tables(mut self, options: &Options) -> Self {
        let rng = &mut Rng::new(options.seed, Purpose::Disk);
        self.has_tables = true;
        self.table_cache = rng.pick(&[0, 32 << 10, 32 << 20]);
        self.snapshots.automatic = !options.without.contains(&Without::Snapshots);
        self.snapshots.hold_bytes = rng.pick(&[0, 1 << 10, 1 << 30]);
        let loses = !matches!(options.profile, Profile::Calm | Profile::Network)
            && !options.without.contains(&Without::Rot);
        if loses && self.founders >= 3 && rng.chance(0.6) {
            self.victim = Some(rng.index(self.founders));
            self.trouble_interval = 3_000_000;
            self.troubles.extend([
                Trouble::LoseTables,
                Trouble::OldTables,
                Trouble::RotTables,
                Trouble::OldCopy,
            ]);
        }
        if loses && rng.chance(0.4) {
            self.trouble_interval = 3_000_000;
            self.troubles.push(Trouble::FillDisks);
        }
        self
    }
}
