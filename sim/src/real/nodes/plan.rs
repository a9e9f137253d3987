//! The settings of one run. Each seed enables its own subset of faults.

use std::time::Duration;

use quorate_runtime_tokio::SnapshotPolicy;

use super::faults::HostFault;
use crate::{
    Options, Profile, Without,
    real::{
        env::{Fault, SlowJobs},
        harness,
    },
    rng::{Purpose, Rng},
};

/// The default length of the fault phase, in µs.
const DURATION: u64 = 20_000_000;
const SERVICE_DURATION: u64 = 15_000_000;

/// How long each step of the recovery may take.
pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_secs(120);

/// How far a wrong clock is off, unless the workload draws less.
pub(crate) const CLOCK_ERROR: Duration = Duration::from_secs(86_400);

/// Times are in µs.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) duration: u64,
    /// The number of hosts that every peer list names. The others join later.
    pub(crate) founders: usize,
    /// The time at which each host is first started.
    pub(crate) starts: Vec<u64>,
    /// Whether the operator adds each new host to the peer lists.
    pub(crate) lists_grow: bool,
    pub(crate) latency: u64,
    /// The longest time that a process stays down.
    pub(crate) downtime: u64,
    /// The longest time that an operation on a data directory takes.
    pub(crate) disk_delay: u64,
    /// The probability that a call, or its response, is delayed.
    pub(crate) late_calls: f64,
    /// The probability that a step of formation or replacement triggers a fault.
    pub(crate) step_faults: f64,
    pub(crate) faults: Vec<Fault>,
    pub(crate) fault_interval: u64,
    pub(crate) host_faults: Vec<HostFault>,
    pub(crate) host_fault_interval: u64,
    /// Whether the workload has faults that can lead to two clusters.
    pub(crate) may_split: bool,
    /// Whether the operator loses data only while a quorum would survive it.
    pub(crate) careful: bool,
    pub(crate) election_timeout: Duration,
    pub(crate) snapshots: SnapshotPolicy,
    /// Whether any state in memory counts as large, so that the leader fetches its snapshots.
    pub(crate) is_state_large: bool,
    /// Whether background jobs are delayed while the faults last.
    pub(crate) has_slow_jobs: bool,
    pub(crate) wrong_clock: Option<WrongClock>,
    pub(crate) has_tables: bool,
    pub(crate) table_cache: usize,
    /// The only host that loses data, if tables can be lost. The history does not know whether they are intact.
    pub(crate) victim: Option<usize>,
}

/// A host whose wall clock is off.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WrongClock {
    pub(crate) slot: usize,
    pub(crate) is_fast: bool,
    pub(crate) error: Duration,
}

impl Plan {
    /// Draws the settings for a cluster that may lose any of its data.
    pub(crate) fn draw(options: &Options) -> Self {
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

        let faults = Fault::draw_mix(options, 4, rng);
        let (careful, loses) = (rng.chance(0.6), disk && with(Without::Rot));
        let mut host_faults = Vec::new();
        for (fault, weights, allowed) in [
            (HostFault::Wipe, 6, loses),
            (HostFault::WipeAll, 3, loses && !careful),
            (HostFault::LoseStore, 2, loses),
            (HostFault::OldCopy, 3, loses),
            (HostFault::Move, 2, disk && with(Without::Changes)),
            (HostFault::LongCut, 2, network && with(Without::Cuts)),
        ] {
            host_faults.extend(std::iter::repeat_n(fault, rng.index(weights) * usize::from(allowed)));
        }
        let (late_calls, step_faults) = (rng.pick(&[0.0, 0.05, 0.3]), rng.pick(&[0.0, 0.05, 0.15, 0.3]));
        Self {
            duration,
            founders,
            starts,
            lists_grow: rng.chance(0.5),
            latency: rng.pick(&[1_000, 1_000, 5_000, 20_000]),
            downtime: rng.pick(&[50_000, 500_000, 3_000_000]),
            disk_delay: rng.pick(&[4_000, 100_000]),
            late_calls: if network && with(Without::Holds) { late_calls } else { 0.0 },
            step_faults: if disk && with(Without::CrashesAtActions) { step_faults } else { 0.0 },
            faults,
            fault_interval: rng.pick(&[700_000, 1_500_000, 4_000_000]),
            host_faults,
            host_fault_interval: rng.pick(&[1_000_000, 3_000_000]),
            may_split: false,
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
        }
    }

    /// Draws the settings for testing an application: one cluster, which never loses a quorum's data.
    pub(crate) fn for_service(options: &Options) -> Self {
        let founders = options.nodes.unwrap_or(3).clamp(1, 9);
        let mut plan = Self::draw(&Options { nodes: Some(founders), ..options.clone() });
        let rng = &mut Rng::new(options.seed, Purpose::Clients);
        plan.host_faults.retain(|fault| matches!(fault, HostFault::Wipe | HostFault::LongCut));
        // Most mistakes in an application need a failover to show.
        let allowed = Fault::allowed(options.profile, &options.without);
        plan.faults.extend([Fault::Partition; 4].into_iter().filter(|fault| allowed.contains(fault)));
        let has_wrong_clock = founders >= 3 && options.profile != Profile::Calm && rng.chance(0.5);

        // The regression seeds were found with this draw.
        rng.next();
        Self {
            duration: options.duration.unwrap_or(SERVICE_DURATION),
            starts: vec![0; founders],
            disk_delay: 4_000,
            late_calls: 0.0,
            step_faults: 0.0,
            host_fault_interval: 8_000_000,
            careful: true,
            wrong_clock: has_wrong_clock.then(|| WrongClock {
                slot: rng.index(founders),
                is_fast: rng.chance(0.7),
                error: CLOCK_ERROR,
            }),
            ..plan
        }
    }

    pub(super) fn harness_settings(&self) -> harness::Settings {
        harness::Settings {
            drifts: vec![0; self.starts.len()],
            duration: self.duration,
            faults: self.faults.clone(),
            fault_interval: self.fault_interval,
            has_slow_jobs: self.has_slow_jobs,
            downtime: self.downtime,
            calm_downtime: 300_000,
            recovery_limit: RECOVERY_LIMIT,
        }
    }

    /// Adds the settings and faults for a service that has tables.
    pub(crate) fn with_tables(mut self, options: &Options) -> Self {
        let rng = &mut Rng::new(options.seed, Purpose::Disk);
        self.has_tables = true;
        self.table_cache = rng.pick(&[0, 32 << 10, 32 << 20]);
        self.snapshots.automatic = !options.without.contains(&Without::Snapshots);
        self.snapshots.hold_bytes = rng.pick(&[0, 1 << 10, 1 << 30]);
        let loses = !matches!(options.profile, Profile::Calm | Profile::Network)
            && !options.without.contains(&Without::Rot);
        if loses && self.founders >= 3 && rng.chance(0.6) {
            self.victim = Some(rng.index(self.founders));
            self.host_fault_interval = 3_000_000;
            self.host_faults.extend([
                HostFault::LoseTables,
                HostFault::OldTables,
                HostFault::RotTables,
                HostFault::OldCopy,
            ]);
        }
        if loses && rng.chance(0.4) {
            self.host_fault_interval = 3_000_000;
            self.host_faults.push(HostFault::FillDisks);
        }
        self
    }
}
