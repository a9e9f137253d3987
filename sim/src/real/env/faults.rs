//! The fault schedule: strikes the network and the servers at random until the run turns calm.

use std::sync::Arc;

use super::{Exit, Network, Run, Server, disk::Change, network::Weather, process::Fuse};
use crate::{
    Count, Options, Profile, Without,
    rng::{Purpose, Rng},
};

/// A kind of fault that needs no operator. The harness restarts processes that end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// Cuts a server, or a random set of servers, off from the rest.
    Partition,
    /// Cuts one link in one direction or both.
    Cut,
    /// Breaks a server's connections.
    Reset,
    Loss,
    Duplicates,
    Corruption,
    Delay,
    /// Kills a process or cuts its power.
    Crash,
    /// Like `Crash`, between two disk operations.
    TornWrite,
    /// Cuts the power of all servers.
    Blackout,
    /// Shuts a process down gracefully.
    Restart,
    SlowDisk,
    SlowApply,
    DiskError,
    FullDisk,
}

impl Fault {
    /// Returns the faults that `profile` allows, except those in `without`.
    pub(crate) fn allowed(profile: Profile, without: &[Without]) -> Vec<Self> {
        let network = [
            (Self::Partition, Without::Cuts),
            (Self::Cut, Without::Cuts),
            (Self::Reset, Without::Flaps),
            (Self::Loss, Without::Loss),
            (Self::Duplicates, Without::Duplicates),
            (Self::Corruption, Without::Damage),
            (Self::Delay, Without::Holds),
        ];
        let disk = [
            (Self::Crash, Without::Crashes),
            (Self::TornWrite, Without::CrashesAtActions),
            (Self::Blackout, Without::Crashes),
            (Self::Restart, Without::Reopens),
            (Self::SlowDisk, Without::Stalls),
            (Self::SlowApply, Without::ApplyStalls),
            (Self::DiskError, Without::DiskFailures),
            (Self::FullDisk, Without::DiskFailures),
        ];
        let network = network.into_iter().filter(|_| !matches!(profile, Profile::Calm | Profile::Disk));
        let disk = disk.into_iter().filter(|_| !matches!(profile, Profile::Calm | Profile::Network));
        network.chain(disk).filter(|(_, kind)| !without.contains(kind)).map(|(fault, _)| fault).collect()
    }

    /// Draws the faults of one run. Each is listed at most once, but partitions and crashes up to `most` times.
    pub(crate) fn draw_mix(options: &Options, most: usize, rng: &mut Rng) -> Vec<Self> {
        let mut faults = Vec::new();
        for fault in Self::allowed(options.profile, &options.without) {
            let most =
                if matches!(fault, Self::Partition | Self::Crash | Self::TornWrite) { most } else { 1 };
            faults.extend(std::iter::repeat_n(fault, rng.index(most + 1)));
        }
        faults
    }
}

/// Injects faults.
pub(crate) struct Nemesis {
    pub(crate) run: Arc<Run>,
    pub(crate) network: Arc<Network>,
    pub(crate) servers: Vec<Arc<Server>>,
    /// The faults to draw from. One that is listed twice is twice as likely.
    pub(crate) faults: Vec<Fault>,
    /// The mean time between two faults, in µs.
    pub(crate) interval: u64,
    /// Returns the slot of a leader, which gets more than its share of the faults.
    pub(crate) leader: Box<dyn Fn() -> Option<usize> + Send + Sync>,
}

/// A fault with its target.
pub(crate) struct Strike {
    pub(crate) fault: Fault,
    pub(crate) slot: usize,
    /// The directed links that it cuts.
    pub(crate) links: Vec<(usize, usize)>,
    /// In µs.
    length: u64,
    exit: Exit,
    /// Draws the remaining details.
    rng: Rng,
}

impl Nemesis {
    /// Starts injecting faults.
    pub(crate) fn start(self) {
        let nemesis = Arc::new(self);
        nemesis.run.clone().spawn(async move {
            let mut rng = nemesis.run.rng(Purpose::Faults);
            while !nemesis.faults.is_empty()
                && nemesis.run.during_faults(rng.exponential(nemesis.interval)).await
            {
                let fault = rng.pick(&nemesis.faults);
                let nemesis = nemesis.clone();
                nemesis.run.clone().spawn(async move {
                    nemesis.strike(nemesis.aim(fault, nemesis.run.rng(Purpose::Faults))).await;
                });
            }
        });
    }

    /// Chooses where and for how long `fault` strikes.
    pub(crate) fn aim(&self, fault: Fault, mut rng: Rng) -> Strike {
        let leader = (self.leader)().filter(|_| rng.chance(0.4));
        let slot = leader.unwrap_or_else(|| rng.index(self.servers.len()));
        let length = rng.magnitude(200_000, 4_000_000);
        let exit = rng.pick(&[Exit::Killed, Exit::PowerLoss, Exit::PowerLoss]);

        let cuts = matches!(fault, Fault::Partition | Fault::Cut);
        let links = if cuts { self.links(fault, slot, &mut rng) } else { Vec::new() };
        Strike { fault, slot, links, length, exit, rng }
    }

    /// Injects a fault, and undoes it after a while.
    pub(crate) async fn strike(&self, strike: Strike) {
        let Self { run, network, servers, .. } = self;
        let Strike { fault, slot, links, length, exit, mut rng } = strike;
        let server = &servers[slot];
        let process = server.process();

        run.note(|| format!("fault: {fault:?}, slot {slot}, {} ms", length / 1000));
        match fault {
            Fault::Partition | Fault::Cut => {
                run.note(|| format!("cut: {links:?}"));
                run.count(if links.len() == 1 { Count::OneWay } else { Count::Cuts });
                network.set_cut(&links, true);
                run.during_faults(length).await;
                network.set_cut(&links, false);
                run.note(|| format!("healed: {links:?}"));
            }
            Fault::Reset => {
                run.count(Count::Flaps);
                network.reset(slot);
            }
            Fault::Loss => self.weather(|weather| &mut weather.loss, rng.unit() * 0.4, length).await,
            Fault::Duplicates => {
                self.weather(|weather| &mut weather.duplicates, rng.unit() * 0.4, length).await;
            }
            Fault::Corruption => {
                self.weather(|weather| &mut weather.corruption, rng.unit() * 0.1, length).await;
            }
            Fault::Delay => {
                self.weather(|weather| &mut weather.jitter, rng.magnitude(5_000, 400_000), length).await;
            }
            Fault::Crash | Fault::Blackout => {
                let hit = servers.iter().filter(|server| fault == Fault::Blackout || server.slot == slot);
                for process in hit.filter_map(|server| server.process()) {
                    run.count(Count::Crashes);
                    process.end(if fault == Fault::Blackout { Exit::PowerLoss } else { exit });
                }
            }
            Fault::TornWrite => {
                let Some(process) = process else { return };
                process.set_fuse(Some(Fuse {
                    operations: rng.below(12),
                    after: rng.pick(&[None, None, Some(Change::Name), Some(Change::Rename)]),
                    exit,
                }));
                run.during_faults(4_000_000).await;
                process.set_fuse(None);
            }
            Fault::Restart => process.iter().for_each(|process| process.terminate.set()),
            Fault::SlowDisk => {
                run.count(Count::Stalls);
                server.slow_disk(Some(rng.magnitude(10_000, 1_000_000)));
                run.during_faults(length).await;
                server.slow_disk(None);
            }
            Fault::SlowApply => {
                run.count(Count::SlowApplies);
                server.slow_apply(Some(rng.magnitude(10_000, 1_000_000)));
                run.during_faults(length).await;
                server.slow_apply(None);
            }
            Fault::DiskError | Fault::FullDisk => {
                if fault == Fault::FullDisk {
                    server.drive.fill();
                } else {
                    server.drive.fail_soon();
                }
                run.during_faults(length).await;
                server.drive.repair();
            }
        }
    }

    /// Draws the directed links to cut around `slot`.
    fn links(&self, fault: Fault, slot: usize, rng: &mut Rng) -> Vec<(usize, usize)> {
        let slots = self.servers.len();
        if fault == Fault::Cut {
            let other = (slot + 1 + rng.index(slots - 1)) % slots;
            let links = [(slot, other), (other, slot)];
            return rng.pick(&[&links[..], &links[..1], &links[1..]]).to_vec();
        }
        let share = rng.pick(&[0.0, 0.4]);
        let inside: Vec<bool> = (0..slots).map(|other| other == slot || rng.chance(share)).collect();
        let pairs = (0..slots).flat_map(|from| (0..slots).map(move |to| (from, to)));
        pairs.filter(|(from, to)| inside[*from] != inside[*to]).collect()
    }

    async fn weather<T: Default>(&self, field: fn(&mut Weather) -> &mut T, value: T, length: u64) {
        self.network.change_weather(|weather| *field(weather) = value);
        self.run.during_faults(length).await;
        self.network.change_weather(|weather| *field(weather) = T::default());
    }
}
