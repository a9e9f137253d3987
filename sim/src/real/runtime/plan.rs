//! The settings of one run. Each seed enables its own subset of faults and features.

use std::{num::NonZeroU64, time::Duration};

use quorate_core::{Config, NodeId, sessions::Limits};
use quorate_runtime_tokio::{SnapshotLimits, SnapshotPolicy, SnapshotSourcing};

use crate::{
    Options, Profile, Without,
    real::{
        env::{Fault, SlowJobs},
        harness,
    },
    rng::{Purpose, Rng},
    workload::custom::Custom,
};

/// The default length of the fault phase, in µs.
const DURATION: u64 = 15_000_000;

/// How long each step of the recovery may take, in election timeouts.
const RECOVERY_TIMEOUTS: u32 = 100;

/// Times are in µs.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) duration: u64,
    pub(super) nodes: usize,
    pub(super) groups: usize,
    pub(super) workload: String,
    pub(super) sessions: Option<Limits>,
    pub(super) clients: usize,
    /// A client's mean pause between two calls.
    pub(super) think: u64,
    pub(super) latency: u64,
    /// The drift of each server's clock in parts per million. One server is a spare.
    pub(super) drifts: Vec<i32>,
    pub(super) faults: Vec<Fault>,
    pub(super) fault_interval: u64,
    pub(super) has_slow_jobs: bool,
    pub(super) procedures: Vec<Procedure>,
    pub(super) chores: Vec<Chore>,
    pub(super) config: Config,
    pub(super) store: quorate_storage_redb::Options,
    pub(super) snapshots: SnapshotPolicy,
    pub(super) transfers: SnapshotLimits,
    /// Bytes added to each snapshot, so that a transfer has many chunks.
    pub(super) padding: usize,
    /// Whether leadership is drawn to the node with the highest id.
    pub(super) prefers_leader: bool,
    pub(super) shutdown_timeout: Duration,
    pub(super) max_pending: usize,
    /// A node that reports wrong state hashes to its peers. They must not suspect any other.
    pub(super) diverged: Option<NodeId>,
}

/// Something that the operator does to the membership, one at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Procedure {
    /// Adds a node and removes another.
    Swap,
    /// Demotes a voter and promotes it again.
    Demote,
    /// Wipes a node's disk by mistake, then replaces the node.
    Wipe,
    /// Starts a node from an old copy of its disk by mistake, then replaces it.
    OldCopy,
    /// Replaces a node after a bit of its store has flipped.
    StoreRot,
}

/// Something that may happen at any time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Chore {
    Transfer,
    Campaign,
    Snapshot,
    Reclaim,
    /// Restarts one group within its process.
    Reopen,
    /// Creates another group on one host, uses it, and removes it.
    Group,
    /// Flips a bit of a snapshot in the first slot. The other servers keep theirs, so it can be repaired.
    SnapshotRot,
}

impl Plan {
    pub(super) fn draw(options: &Options, custom: &Custom) -> Self {
        let rng = &mut Rng::new(options.seed, Purpose::Plan);
        let (profile, with) = (options.profile, |kind| !options.without.contains(&kind));
        let mixed = !matches!(profile, Profile::Calm | Profile::Network | Profile::Disk);
        let disk = mixed || profile == Profile::Disk;
        let nodes = options.nodes.unwrap_or(rng.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5])).clamp(1, 9);

        let faults = Fault::draw_mix(options, 3, rng);
        // A node that waits for a snapshot does not vote, so a quorum must remain without it.
        let snapshot_rot = rng.chance(0.25) && disk && nodes >= 3 && with(Without::Rot);
        let changes = (rng.chance(0.7) && mixed || profile == Profile::Membership) && with(Without::Changes);
        let expendable = changes && nodes >= 3 && !snapshot_rot;
        let procedures = [
            (Procedure::Swap, changes),
            (Procedure::Demote, expendable),
            (Procedure::Wipe, expendable && with(Without::Rot)),
            (Procedure::OldCopy, expendable && with(Without::Rot)),
            (Procedure::StoreRot, expendable && with(Without::Rot)),
        ];
        let chores = [
            (Chore::Transfer, rng.chance(0.6) && mixed && with(Without::Transfers)),
            (Chore::Campaign, rng.chance(0.3) && mixed && with(Without::Meddling)),
            (Chore::Snapshot, rng.chance(0.5) && with(Without::Snapshots)),
            (Chore::Reclaim, rng.chance(0.1) && disk && with(Without::Meddling)),
            (Chore::Reopen, rng.chance(0.4) && disk && with(Without::Reopens)),
            (Chore::Group, rng.chance(0.3) && !snapshot_rot && with(Without::Meddling)),
            (Chore::SnapshotRot, snapshot_rot),
        ];

        let mut drawn = draw_config(rng);
        drawn.lease_reads = rng.chance(0.5) || profile == Profile::Clock;
        if rng.chance(0.3) && with(Without::Sleep) {
            drawn.quiesce_after = drawn.election_timeout;
        }
        let config = Config { seed: options.seed, ..options.config.clone().unwrap_or(drawn) };
        // Two clocks that drift in opposite directions stay just within the configured bound.
        let bound = config.max_clock_drift.as_micros() * 450_000 / config.election_timeout.as_micros().max(1);
        let drifting = (rng.chance(0.5) && mixed || profile == Profile::Clock) && with(Without::Drift);
        let bound = if drifting { bound.min(225_000) as i32 } else { 0 };

        let sessions = Limits {
            sessions: rng.pick(&[2, 16, 16]),
            outstanding: rng.pick(&[1, 2, 256]),
            reply_bytes: rng.pick(&[16, 1 << 20]),
            idle: rng.chance(0.2).then_some(Duration::from_secs(2)),
        };
        let padding = rng.pick(&[0, 10_000, 10_000, 150_000]);
        let (groups, builtin) =
            (rng.pick(&[1, 1, 1, 2, 3]), rng.pick(&["register", "counter", "append-list"]));
        let own = custom.service.as_ref().map(|service| service.name);
        Self {
            duration: options.duration.unwrap_or(DURATION),
            nodes,
            // The user's checker expects the history of one state machine.
            groups: if custom.checker.is_some() { 1 } else { groups },
            workload: own.or(options.workload.as_deref()).unwrap_or(builtin).to_owned(),
            sessions: custom.sessions.unwrap_or(rng.chance(0.5)).then_some(sessions),
            clients: rng.pick(&[2, 3, 4]),
            think: rng.pick(&[150_000, 300_000]),
            latency: rng.pick(&[1_000, 1_000, 5_000, 20_000]),
            drifts: (0..=nodes).map(|_| rng.pick(&[-bound, 0, bound])).collect(),
            faults,
            fault_interval: rng.pick(&[400_000, 800_000, 1_500_000]),
            has_slow_jobs: SlowJobs::are_drawn(options),
            procedures: enabled(&procedures),
            chores: enabled(&chores),
            config,
            store: quorate_storage_redb::Options::default()
                .journal_bytes(rng.pick(&[0, 8 << 10, 8 << 10, 32 << 10, 32 << 10, 256 << 10]))
                .two_phase(rng.chance(0.05))
                .keep_snapshots(rng.pick(&[1, 2])),
            snapshots: SnapshotPolicy {
                automatic: rng.chance(0.85) && with(Without::Snapshots),
                entries: rng.pick(&[8, 20, 40]),
                size_percent: 0,
                min_pause: Duration::from_secs(1),
                keep_entries: rng.pick(&[0, 3, 20]),
                piece_bytes: rng.pick(&[256, 1 << 20]),
                ..SnapshotPolicy::default()
            },
            transfers: SnapshotLimits {
                send_rate: NonZeroU64::new(rng.pick(&[0, padding as u64 * 2])),
                sends: rng.pick(&[1, 2]),
                receives: rng.pick(&[1, 2]),
                chunk_bytes: (padding / 8).max(4096),
                sync_bytes: rng.pick(&[4096, 8 << 20]),
                stall_timeout: Duration::from_secs(3),
                queue_timeout: Duration::from_secs(5),
                source: rng.pick(&[
                    SnapshotSourcing::Never,
                    SnapshotSourcing::WhenBusy,
                    SnapshotSourcing::Always,
                ]),
                ..SnapshotLimits::default()
            },
            padding,
            prefers_leader: rng.chance(0.2) && mixed && with(Without::Transfers),
            shutdown_timeout: Duration::from_millis(rng.pick(&[0, 20, 1000])),
            max_pending: rng.pick(&[2, 1000, 1000, 1000]),
            diverged: rng.chance(0.1).then_some(NodeId(1)),
        }
    }

    pub(super) fn harness_settings(&self) -> harness::Settings {
        harness::Settings {
            drifts: self.drifts.clone(),
            duration: self.duration,
            faults: self.faults.clone(),
            fault_interval: self.fault_interval,
            has_slow_jobs: self.has_slow_jobs,
            downtime: 3_000_000,
            calm_downtime: 100_000,
            recovery_limit: (self.config.election_timeout * RECOVERY_TIMEOUTS).max(Duration::from_secs(30)),
        }
    }
}

fn draw_config(rng: &mut Rng) -> Config {
    let (usual, election_timeout) =
        (Config::new(NodeId(1)), Duration::from_millis(rng.pick(&[400, 600, 1000])));
    Config {
        election_timeout,
        heartbeat_interval: election_timeout / 4,
        max_clock_drift: election_timeout / 10,
        max_append_bytes: rng.pick(&[256, usual.max_append_bytes]),
        max_inflight_messages: rng.pick(&[2, usual.max_inflight_messages]),
        // A small cache makes the node read its log from the store.
        max_cached_bytes: rng.pick(&[256, usual.max_cached_bytes]),
        ..usual
    }
}

fn enabled<T: Copy>(items: &[(T, bool)]) -> Vec<T> {
    items.iter().filter(|(_, on)| *on).map(|(item, _)| *item).collect()
}
