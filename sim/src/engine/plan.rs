//! Swarm testing: each seed enables its own subset of faults, at its own rates, to reach rare combinations.

use std::time::Duration;

use quorate_core::{Config, Index, LogId, Membership, MembershipParts, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::{
    Options,
    actors::{
        clients::{LEAST_COMMITS, LEAST_LEADER_CHANGES},
        faults::{Faults, Planned, RacePlan},
    },
    cluster::Setup,
    rng::{Purpose, Rng},
    workload::{Service, custom::Custom},
};

/// A fault profile: the kinds of faults that a seed may enable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// Message delays only.
    Calm,
    /// Lost, duplicated and delayed messages, and partitions.
    Network,
    /// Crashes, and slow or failing disks.
    Disk,
    /// All faults, always with membership changes.
    Membership,
    /// All faults, always with lease reads and clock drift close to the configured bound.
    Clock,
    /// Lease reads with clock drift beyond the bound. Expected to fail with stale reads.
    Drift,
    /// All faults, including process pauses and clock drift.
    Everything,
    /// Disks that acknowledge writes without persisting them. Expected to fail with data loss.
    Lies,
    /// Disks that are restored from an old image. Expected to fail with data loss.
    Stale,
}

/// A kind of fault or scenario that can be disabled.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Without {
    /// Message loss.
    Loss,
    /// Duplicated messages, and old messages delivered again.
    Duplicates,
    /// Corrupted messages.
    Damage,
    /// Conflict hints that are less precise than they could be.
    Vagueness,
    /// Partitions and clogged links.
    Cuts,
    /// Flapping links.
    Flaps,
    /// Leaders whose traffic is delayed, or that lose contact with some peers.
    Holds,
    /// Crashes at random times.
    Crashes,
    /// Crashes between two actions of one step.
    CrashesAtActions,
    /// Group restarts within a running process.
    Reopens,
    /// Process pauses.
    Pauses,
    /// Disk stalls.
    Stalls,
    /// Failed syncs and full disks.
    DiskFailures,
    /// Disk corruption.
    Rot,
    /// State machine stalls.
    ApplyStalls,
    /// Clock drift.
    Drift,
    /// Clock jumps.
    Jumps,
    /// Ticks before the deadline.
    EarlyTicks,
    /// Snapshots and compaction.
    Snapshots,
    /// Membership changes.
    Changes,
    /// Leadership transfers.
    Transfers,
    /// Other admin requests, such as forced campaigns.
    Meddling,
    /// Unequal election priorities.
    Priorities,
    /// Quiescence and idle periods.
    Sleep,
    /// Step-downs requested by the driver.
    StepDowns,
    /// Learners and joint consensus in the initial membership.
    UnequalMembers,
    /// Runs in which only a quorum recovers after the fault phase.
    QuorumOnly,
    /// Batched proposals and commands of varying length.
    Batches,
}

impl Without {
    /// All variants.
    pub const ALL: &[Self] = &[
        Self::Loss,
        Self::Duplicates,
        Self::Damage,
        Self::Vagueness,
        Self::Cuts,
        Self::Flaps,
        Self::Holds,
        Self::Crashes,
        Self::CrashesAtActions,
        Self::Reopens,
        Self::Pauses,
        Self::Stalls,
        Self::DiskFailures,
        Self::Rot,
        Self::ApplyStalls,
        Self::Drift,
        Self::Jumps,
        Self::EarlyTicks,
        Self::Snapshots,
        Self::Changes,
        Self::Transfers,
        Self::Meddling,
        Self::Priorities,
        Self::Sleep,
        Self::StepDowns,
        Self::UnequalMembers,
        Self::QuorumOnly,
        Self::Batches,
    ];
}

/// The distribution of message delays.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Delays {
    Exponential,
    Uniform,
    /// Bimodal: most messages are fast, and some are slow.
    TwoWays,
    HeavyTailed,
}

impl Profile {
    /// Returns whether the profile mixes all kinds of faults.
    const fn is_mixed(self) -> bool {
        !matches!(self, Self::Calm | Self::Network | Self::Disk)
    }

    /// Returns whether the profile may enable quiescence.
    pub(crate) const fn may_sleep(self) -> bool {
        matches!(self, Self::Membership | Self::Clock | Self::Everything)
    }
}

/// The parameters drawn from a seed. Times are in µs, and probabilities range from 0 to 1.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) profile: Profile,
    pub(crate) setup: Setup,
    /// Length of the fault phase, which is followed by the liveness check.
    pub(crate) duration: u64,

    pub(crate) delays: Delays,
    pub(crate) delay_min: u64,
    pub(crate) delay_mean: u64,
    pub(crate) loss: f64,
    pub(crate) duplicate: f64,
    /// Probability of delivering an old message again.
    pub(crate) replay: f64,
    pub(crate) corrupt: f64,
    /// Probability of weakening a conflict hint, as another release might.
    pub(crate) vague: f64,
    /// Probability of passing a message through the wire codec. The others skip it for speed.
    pub(crate) as_bytes: f64,
    /// Mean time between cuts, and mean length of one; 0 for none.
    pub(crate) cut_every: u64,
    pub(crate) cut_mean: u64,
    pub(crate) clogs: bool,

    pub(crate) disk_mean: u64,
    /// Probability of merging all queued writes into one commit.
    pub(crate) group_commit: f64,
    pub(crate) disk_stall: f64,
    /// Probability that a commit fails, leaving its durability unknown.
    pub(crate) disk_fails: f64,
    pub(crate) apply_mean: u64,

    /// Mean time between crashes; 0 for none.
    pub(crate) crash_every: u64,
    pub(crate) down_mean: u64,
    /// Probability of a crash between two actions of one step.
    pub(crate) crash_at_action: f64,
    /// Mean time between pauses; 0 for none.
    pub(crate) pause_every: u64,
    pub(crate) pause_mean: u64,

    /// Maximum clock drift in parts per million.
    pub(crate) drift: u64,
    /// Maximum delay of a tick after its deadline.
    pub(crate) tick_jitter: u64,

    /// Mean time between requests.
    pub(crate) request_every: u64,
    pub(crate) read_share: f64,
    pub(crate) largest_batch: u64,

    /// Mean time between operator actions; 0 for none.
    pub(crate) operate_every: u64,
    /// Relative weights of membership changes, leadership transfers and other admin requests.
    pub(crate) operations: [u64; 3],
    /// Probability that a removed node keeps running.
    pub(crate) linger: f64,
    /// Mean time between snapshots, across all nodes; 0 for none.
    pub(crate) snapshot_every: u64,
    /// Mean time to write, send or restore a snapshot.
    pub(crate) snapshot_mean: u64,
    /// Probability that a snapshot transfer fails.
    pub(crate) snapshot_fails: f64,
    /// Exclusive upper bound on a command's padding, in bytes.
    pub(crate) longest_command: u64,
    /// Probability that the state machine stalls for up to two seconds.
    pub(crate) apply_stall: f64,
    /// Mean time between clock jumps; 0 for none.
    pub(crate) jump_every: u64,
    /// Mean time between early ticks; 0 for none.
    pub(crate) early_tick_every: u64,
    /// Mean time between delays of all of a leader's traffic; 0 for none.
    pub(crate) hold_every: u64,

    /// Mean time between in-process group restarts; 0 for none. The next three fields are the same for full
    /// disks, disk corruption and flapping links.
    pub(crate) reopen_every: u64,
    pub(crate) full_every: u64,
    pub(crate) rot_every: u64,
    pub(crate) flap_every: u64,
    /// Probability that a crash loses acknowledged writes, at most `forgets_most` of them.
    pub(crate) forgets: f64,
    pub(crate) forgets_most: u64,

    /// Mean time between idle periods, in which the group may quiesce; 0 for none.
    pub(crate) idle_every: u64,
    /// Time until a transport reports a peer as unreachable.
    pub(crate) idle_timeout: u64,
    /// Mean time between requested step-downs; 0 for none.
    pub(crate) step_down_every: u64,

    pub(crate) races: RacePlan,

    /// Scripted faults.
    pub(crate) planned: Vec<Planned>,

    /// Neither the profile nor the caller injects any fault.
    pub(crate) all_well: bool,

    /// Only a quorum recovers after the fault phase. The other nodes can send but never receive.
    pub(crate) quorum_only: bool,
}

impl Plan {
    pub(crate) fn draw(options: &Options, custom: &Custom) -> (Self, Service) {
        let rng = &mut Rng::new(options.seed, Purpose::Plan);
        let nodes = options.nodes.unwrap_or_else(|| rng.pick(&[3, 3, 3, 5, 5, 5, 4, 1, 7, 2]));
        let profile = options.profile;
        let all = profile.is_mixed();
        let (network, disk) = (all || profile == Profile::Network, all || profile == Profile::Disk);
        let heartbeat = rng.between(20, 100) * 1000;
        // Always draw, whatever the profile, so that profiles share the same random sequence.
        let mut on = |enabled: bool, p: f64| rng.chance(p) && enabled;
        let loss = on(network, 0.6);
        let duplicate = on(network, 0.5);
        let replay = on(network, 0.5);
        let corrupt = on(network, 0.3);
        let cuts = on(network, 0.8);
        let clogs = on(network, 0.4);
        let crashes = on(disk, 0.8);
        let boundary = on(disk, 0.4);
        let stalls = on(disk, 0.4);
        let fails = on(disk, 0.3);
        let pauses = on(all, 0.5);
        let drift = on(all, 0.5);
        let quorum_only = on(network || disk, 0.3);
        let or_zero = |on: bool, value: u64| if on { value } else { 0 };
        let chance = |on: bool, value: f64| if on { value } else { 0.0 };
        let config = configure(rng, heartbeat);
        let check_quorum = config.check_quorum;
        let plan = Self {
            profile,
            setup: Setup {
                nodes,
                slots: nodes,
                membership: Membership::of_voters((1..=nodes as u64).map(NodeId)),
                priorities: false,
                durable_machine: rng.chance(0.5),
                service: String::new(),
                sessions: true,
                forgetful: matches!(profile, Profile::Lies | Profile::Stale),
                drift: 0,
                drawn: false,
                origin: None,
                races: false,
                driven: false,
                config,
            },
            operate_every: 0,
            operations: [0; 3],
            linger: 0.0,
            snapshot_every: 0,
            snapshot_mean: 0,
            snapshot_fails: 0.0,
            longest_command: 32,
            apply_stall: 0.0,
            jump_every: 0,
            early_tick_every: 0,
            hold_every: 0,
            reopen_every: 0,
            full_every: 0,
            rot_every: 0,
            flap_every: 0,
            forgets: 0.0,
            forgets_most: 0,
            idle_every: 0,
            idle_timeout: 0,
            step_down_every: 0,
            races: RacePlan::default(),
            planned: options.planned.clone(),
            all_well: profile == Profile::Calm
                && options.planned.is_empty()
                && options.faults == Faults::default(),
            delays: Delays::Exponential,
            duration: options.duration.unwrap_or(60_000_000),
            delay_min: rng.magnitude(50, 2000),
            delay_mean: rng.magnitude(100, heartbeat / 2),
            loss: chance(loss, rng.unit() * 0.3),
            duplicate: chance(duplicate, rng.unit() * 0.2),
            replay: chance(replay, rng.unit() * 0.05),
            corrupt: chance(corrupt, rng.unit() * 0.05),
            vague: rng.pick(&[0.0, 0.0, 0.5]),
            as_bytes: rng.pick(&[0.02, 0.1, 1.0]),
            cut_every: or_zero(cuts, rng.magnitude(200_000, 10_000_000)),
            cut_mean: rng.magnitude(100_000, 5_000_000),
            clogs,
            disk_mean: rng.magnitude(50, 20_000),
            group_commit: rng.pick(&[0.0, 0.5, 1.0]),
            disk_stall: chance(stalls, 0.01),
            disk_fails: chance(fails, 0.001),
            apply_mean: rng.magnitude(10, 20_000),
            crash_every: or_zero(crashes, rng.magnitude(500_000, 10_000_000)),
            down_mean: rng.magnitude(10_000, 4_000_000),
            crash_at_action: chance(boundary, 0.0005),
            pause_every: or_zero(pauses, rng.magnitude(1_000_000, 10_000_000)),
            pause_mean: rng.magnitude(10_000, 4_000_000),
            drift: or_zero(drift, rng.magnitude(100, 100_000)),
            tick_jitter: rng.magnitude(10, 5000),
            request_every: rng.magnitude(4000, 50_000),
            read_share: rng.pick(&[0.1, 0.3, 0.6]),
            largest_batch: rng.pick(&[1, 4, 20]),
            // A leader that can send but not receive needs check-quorum to step down.
            quorum_only: quorum_only && nodes >= 3 && check_quorum,
        };
        let mut plan = plan.with_rarities(&mut Rng::new(options.seed, Purpose::Rare));
        plan.draw_sleep(&mut Rng::new(options.seed, Purpose::Sleep));
        if custom.user().is_some() {
            // Frequent snapshots make lagging nodes restore them.
            plan.snapshot_every = rng.magnitude(20_000, 500_000);
            plan.snapshot_mean = rng.magnitude(1000, 100_000);
        }
        // The user's state machine and checker may expect a log that starts at index 1.
        if !custom.basic && custom.service.is_none() && custom.checker.is_none() {
            plan.setup.origin = draw_origin(&mut Rng::new(options.seed, Purpose::Origin));
            // A driver would stop a node whose disk forgets, and the core is also tested alone.
            let may_drive = !custom.undriven && !plan.setup.forgetful;
            plan.setup.driven = may_drive && Rng::new(options.seed, Purpose::Driven).chance(0.5);
            // Fault rates that the caller chose are not exceeded.
            let races = profile.may_sleep() && options.faults == Faults::default();
            if races && Rng::new(options.seed, Purpose::Races).chance(0.2) {
                plan.setup.races = true;
                plan.races = RacePlan { slow_disks: true, old_votes: true, hangs: true };
            }
        }
        options.without.iter().for_each(|kind| plan.leave_out(*kind));
        plan.obey(&options.faults);
        if let Some(config) = &options.config {
            let seed = plan.setup.config.seed;
            plan.setup.config = Config { seed, id: NodeId(1), ..config.clone() };
        }
        // A driver does not quiesce.
        plan.setup.driven &= plan.setup.config.quiesce_after.is_zero();

        // A driver hands over if its disk or state machine falls behind, so a run without faults must not overload them.
        if plan.setup.driven && profile == Profile::Calm {
            let longest_mean = (plan.request_every / 4).min(2000);
            plan.disk_mean = plan.disk_mean.min(longest_mean);
            plan.apply_mean = plan.apply_mean.min(longest_mean);
        }

        // The user's service takes precedence over a named workload, and that over the random one.
        let rng = &mut Rng::new(options.seed, Purpose::Service);
        let drawn = rng.pick(&["register", "counter", "append-list"]);
        let own = custom.service.as_ref().map(|own| own.name);
        let name = own.or(options.workload.as_deref()).unwrap_or(drawn);
        let service = custom.service(name).or_else(|| Service::named(drawn)).unwrap_or_default();
        plan.setup.service = service.name.to_owned();
        // Sessions never call `apply_unheard` and reject durable state machines, so a user opts in.
        let sessions = rng.chance(0.75) && service.user.is_none();
        plan.setup.sessions = custom.sessions.unwrap_or(sessions) && service.extensions.is_none();
        plan.setup.drift = if service.extensions.is_some() { plan.drift } else { 0 };
        (plan, service)
    }

    fn with_rarities(mut self, rng: &mut Rng) -> Self {
        let all = self.profile.is_mixed();
        let (network, disk) = (all || self.profile == Profile::Network, all || self.profile == Profile::Disk);
        let faults = network || disk;
        let on = |rng: &mut Rng, enabled: bool, p: f64| rng.chance(p) && enabled;
        let (jumps, early, holds) = (on(rng, all, 0.3), on(rng, all, 0.3), on(rng, network, 0.4));
        let (long, stalls, unequal) =
            (on(rng, true, 0.3), on(rng, disk, 0.3), on(rng, self.setup.nodes >= 3, 0.25));
        if jumps {
            self.jump_every = rng.magnitude(500_000, 10_000_000);
        }
        if early {
            self.early_tick_every = rng.magnitude(5_000, 500_000);
        }
        if holds {
            self.hold_every = rng.magnitude(2_000_000, 10_000_000);
        }
        if long {
            // A batch larger than the bound would always be rejected.
            let most = self.setup.config.max_uncommitted_bytes as u64 / self.largest_batch;
            self.longest_command = rng.magnitude(32, 4096).min(most.saturating_sub(16)).max(32);
        }
        if stalls {
            self.apply_stall = 0.002;
        }
        let snapshots = on(rng, true, 0.7);
        if snapshots {
            self.snapshot_every = rng.magnitude(20_000, 4_000_000);
            self.snapshot_mean = rng.magnitude(100, 500_000);
            self.snapshot_fails = if faults { rng.pick(&[0.0, 0.1, 0.5]) } else { 0.0 };
        }
        self.draw_operator(rng);
        self.draw_leases(rng);
        self.draw_newer_faults(rng);
        // A node that can send but not receive starts term after term while there is no leader. If its peers
        // have much longer timeouts, only pre-vote guarantees that one of them is elected.
        let uneven = self.setup.priorities || self.setup.config.lease_reads;
        self.quorum_only &= self.setup.config.pre_vote || !uneven;
        if unequal {
            self.setup.membership = unequal_members(rng, self.setup.nodes).unwrap_or(self.setup.membership);
        }
        self
    }

    fn draw_newer_faults(&mut self, rng: &mut Rng) {
        let all = self.profile.is_mixed();
        let (network, disk) = (all || self.profile == Profile::Network, all || self.profile == Profile::Disk);
        let (reopens, full) = (rng.chance(0.3) && disk, rng.chance(0.3) && disk);
        let (rots, flaps) = (rng.chance(0.3) && disk, rng.chance(0.3) && network);
        if reopens {
            self.reopen_every = rng.magnitude(500_000, 10_000_000);
        }
        if full {
            self.full_every = rng.magnitude(2_000_000, 20_000_000);
        }
        if rots {
            self.rot_every = rng.magnitude(5_000_000, 40_000_000);
            // Reserve slots for the nodes that replace corrupted ones.
            if self.operations[0] > 0 {
                self.setup.slots += 2;
            }
        }
        if flaps {
            self.flap_every = rng.magnitude(1_000_000, 20_000_000);
        }
        if network {
            self.delays =
                rng.pick(&[Delays::Exponential, Delays::Uniform, Delays::TwoWays, Delays::HeavyTailed]);
        }
        if self.setup.forgetful {
            let lies = self.profile == Profile::Lies;
            self.forgets = if lies { 0.5 } else { 0.05 };
            self.forgets_most = if lies { 4 } else { 64 };
            self.crash_every = if self.crash_every == 0 { 3_000_000 } else { self.crash_every };
        }
    }

    fn draw_operator(&mut self, rng: &mut Rng) {
        let all = self.profile.is_mixed();
        let focus = self.profile == Profile::Membership;
        let mut on = |p: f64| rng.chance(p) && all;
        let (changes, transfers, meddling) = (on(0.4) || focus, on(0.3), on(0.2));
        self.setup.priorities = on(0.3);
        let mut weigh = |on: bool| if on { rng.between(1, 4) } else { 0 };
        self.operations = [weigh(changes) * 2, weigh(transfers), weigh(meddling)];
        if changes {
            self.setup.slots = self.setup.nodes + rng.between(2, 12) as usize;
            self.linger = rng.pick(&[0.0, 0.3, 1.0]);
        }
        if changes || transfers || meddling {
            self.operate_every = rng.magnitude(self.election() / 4, 5_000_000);
        }
    }

    /// Enables lease reads on all nodes or none, with clock drift just under the configured bound.
    fn draw_leases(&mut self, rng: &mut Rng) {
        let focus = matches!(self.profile, Profile::Clock | Profile::Drift);
        let parts: &[u64] = if focus { &[2, 2, 2, 5, 20] } else { &[2, 5, 20, 100] };
        let (on, part) = (rng.chance(0.3), rng.pick(parts));
        if !(focus || on && self.profile.is_mixed()) {
            return;
        }
        let most = self.election() / part;
        self.setup.config.lease_reads = true;
        self.setup.config.max_clock_drift = Duration::from_micros(most);
        // The leader's lease and a voter's promise are measured on different clocks, and a slow and a fast
        // clock diverge at twice this rate.
        self.drift = 490_000 / part;
        if self.profile == Profile::Drift {
            self.setup.config.max_clock_drift = Duration::ZERO;
            self.drift = 450_000;
        }
        self.read_share = rng.pick(&[0.5, 0.7]);
        if focus {
            self.pause_every = rng.magnitude(500_000, 5_000_000);
            self.hold_every = rng.magnitude(500_000, 5_000_000);
            // A lease outlives its leadership by tens of milliseconds at most, so the next leader must commit
            // quickly to expose a stale read.
            self.disk_mean = self.disk_mean.min(1000);
            self.apply_mean = self.apply_mean.min(500);
            self.delay_mean = self.delay_mean.min(self.election() / 100);
            self.request_every = self.request_every.min(8000);
            self.operations[1] += 1;
            self.operate_every = if self.operate_every == 0 { 1_000_000 } else { self.operate_every };
        }
    }

    /// Enables quiescence on all nodes or none, with idle periods long enough to trigger it.
    fn draw_sleep(&mut self, rng: &mut Rng) {
        let (sleeps, steps_down) = (rng.chance(0.4), rng.chance(0.25));
        if !self.profile.may_sleep() {
            return;
        }
        let election = self.election();
        if sleeps && self.setup.nodes > 1 {
            let quiesce = rng.between(election, 4 * election);
            self.setup.config.quiesce_after = Duration::from_micros(quiesce);
            self.idle_timeout = rng.between(election / 4, 3 * election);
            self.idle_every = rng.magnitude(1_000_000, 10_000_000);
        }
        if steps_down {
            self.step_down_every = rng.magnitude(election, 10_000_000);
        }
    }

    fn leave_out(&mut self, kind: Without) {
        match kind {
            Without::Loss => self.loss = 0.0,
            Without::Duplicates => (self.duplicate, self.replay, self.races.old_votes) = (0.0, 0.0, false),
            Without::Damage => self.corrupt = 0.0,
            Without::Vagueness => self.vague = 0.0,
            Without::Cuts => (self.cut_every, self.clogs, self.races.hangs) = (0, false, false),
            Without::Flaps => self.flap_every = 0,
            Without::Holds => self.hold_every = 0,
            Without::Crashes => self.crash_every = 0,
            Without::CrashesAtActions => self.crash_at_action = 0.0,
            Without::Reopens => self.reopen_every = 0,
            Without::Pauses => self.pause_every = 0,
            Without::Stalls => (self.disk_stall, self.races.slow_disks) = (0.0, false),
            Without::DiskFailures => (self.disk_fails, self.full_every) = (0.0, 0),
            Without::Rot => self.rot_every = 0,
            Without::ApplyStalls => (self.apply_stall, self.races.hangs) = (0.0, false),
            Without::Drift => self.drift = 0,
            Without::Jumps => self.jump_every = 0,
            Without::EarlyTicks => self.early_tick_every = 0,
            Without::Snapshots => (self.snapshot_every, self.setup.origin) = (0, None),
            Without::Changes => self.operations[0] = 0,
            Without::Transfers => self.operations[1] = 0,
            Without::Meddling => self.operations[2] = 0,
            Without::Priorities => self.setup.priorities = false,
            Without::Sleep => {
                (self.idle_every, self.setup.config.quiesce_after) = (0, Duration::ZERO);
            }
            Without::StepDowns => self.step_down_every = 0,
            Without::UnequalMembers => {
                let ids = (1..=self.setup.nodes as u64).map(NodeId);
                self.setup.membership = Membership::of_voters(ids);
            }
            Without::QuorumOnly => self.quorum_only = false,
            Without::Batches => (self.largest_batch, self.longest_command) = (1, 1),
        }
        if self.operations == [0; 3] {
            self.operate_every = 0;
        }
    }

    /// Draws one clock's drift. Profiles that stress leases mostly draw the extremes.
    pub(crate) fn draw_drift(&self, rng: &mut Rng) -> i64 {
        let most = self.drift as i64;
        let drift = rng.below(2 * self.drift + 1) as i64 - most;
        let (extreme, slow) = (rng.chance(0.7), rng.chance(0.4));
        match self.profile {
            Profile::Clock | Profile::Drift if extreme => {
                if slow {
                    -most
                } else {
                    most
                }
            }
            _ => drift,
        }
    }

    /// The shortest election timeout, in µs.
    pub(crate) fn election(&self) -> u64 {
        self.setup.config.election_timeout.as_micros() as u64
    }
}

/// Draws a node configuration with small windows and caches, so that runs reach their limits.
pub(crate) fn configure(rng: &mut Rng, heartbeat: u64) -> Config {
    let mut config = Config::new(NodeId(1));
    config.seed = rng.next();
    config.heartbeat_interval = Duration::from_micros(heartbeat);
    config.election_timeout = Duration::from_micros(heartbeat * rng.between(5, 12));
    config.pre_vote = rng.chance(0.75);
    config.check_quorum = rng.chance(0.75);
    config.max_inflight_messages = rng.magnitude(1, 64) as usize;
    config.max_append_bytes = rng.magnitude(64, 1 << 16) as usize;
    config.max_inflight_bytes = rng.magnitude(256, 1 << 18) as usize;
    config.max_cached_bytes = rng.magnitude(64, 1 << 16) as usize;
    config.max_applying_bytes = rng.magnitude(64, 1 << 16) as usize;
    config.max_uncommitted_bytes = rng.magnitude(1 << 10, 1 << 18) as usize;
    config.max_unpersisted_bytes = rng.magnitude(1 << 10, 1 << 18) as usize;
    config.max_reads = rng.magnitude(4, 1024) as usize;
    // Simulated drivers drain after every step. Only invalid-input injection reaches this bound.
    config.max_actions = 64 + (config.seed % 512) as usize;
    config
}

/// Starts one run in eight just below term and index 2^32, so close that its elections and commits cross both.
fn draw_origin(rng: &mut Rng) -> Option<LogId> {
    rng.chance(0.125).then(|| {
        let term = Term((1 << 32) - rng.between(1, LEAST_LEADER_CHANGES + 1));
        LogId::new(term, Index((1 << 32) - rng.between(1, LEAST_COMMITS)))
    })
}

/// Draws an initial membership that may have learners or be joint.
fn unequal_members(rng: &mut Rng, nodes: usize) -> Option<Membership> {
    let joint = rng.chance(0.5);
    let mut some = |least: usize| {
        let count = rng.between(least as u64, nodes as u64) as usize;
        rng.sample(nodes, count).into_iter().map(|slot| NodeId(slot as u64 + 1)).collect::<Vec<_>>()
    };
    let voters = some(nodes / 2 + 1);
    let outgoing = if joint { some(1) } else { Vec::new() };
    let ids = (1..=nodes as u64).map(NodeId);
    let learners = ids.filter(|id| !voters.contains(id) && !outgoing.contains(id)).collect();
    Membership::try_from(MembershipParts { voters, outgoing, learners, ..MembershipParts::default() }).ok()
}
