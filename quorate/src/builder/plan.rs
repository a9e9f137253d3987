//! The part of a start that is the same for every state: checks a builder's settings, derives those of the layers
//! below, and opens the port and the directory.

use std::{path::PathBuf, sync::Arc, time::Duration};

use quorate_runtime_tokio::{Resend, SnapshotLimits};

use super::{Builder, skips::Skips};
use crate::{
    apply::{Monitor, Recoder},
    cluster::{self, DiskSpace},
    codec::{envelope, names::Application},
    confirm::{Checks, Guard, Record},
    env::{BoxedFuture, Environment, Kind, MachineContext, build, notes},
    error::{Error, Result},
    formation::{RaftBuilder, Settings, Start, address::Address, system},
    legacy::RecordedHash,
    members::control::{RegistryType, StandbyRule},
    node::{Limits, Options, entry_overhead},
    problem::record_panic_locations,
    settings,
    upgrade::OwnRelease,
};

/// The highest [`Builder::max_command_bytes`]. With its overhead, such a command fits into the largest log entry.
const MAX_COMMAND_BYTES: usize = 31 << 20;

/// The highest [`Builder::event_buffer`].
const MAX_EVENT_BUFFER: usize = 1 << 24;

/// A longer [`Builder::propose_timeout`] is cut to this, so that no deadline overflows.
const MAX_PROPOSE_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// How much faster than its rate a state on disk may be sent, while proposals stay fast.
const SNAPSHOT_SPEEDUP: u32 = 16;

/// Commands are refused once the unconfirmed ones are this many times what triggers a snapshot, and at least this large.
const UNCONFIRMED_SNAPSHOTS: u64 = 4;
const MIN_UNCONFIRMED: u64 = 16 << 20;

/// A node that has stopped waits this many ticks for a call of its state machine to return.
const ABANDON_TICKS: u32 = 5;

/// What a start knows about the application, without its types.
pub(super) struct Release {
    pub(super) kind: Kind,
    pub(super) version: u32,
    pub(super) type_name: &'static str,
    pub(super) application: Application,
    pub(super) recoder: Option<Recoder>,
    /// The hash of the state with which the node is started.
    pub(super) initial_hash: Option<u64>,
}

/// The checked settings of a [`Node`](crate::Node). Every attempt to start it uses the same plan.
pub(super) struct Plan {
    builder: Builder,
    pub(super) options: Options,
    snapshot_speedup: u32,
    skips: Skips,
}

impl Plan {
    /// Checks the settings.
    pub(super) fn new(mut builder: Builder, release: Release) -> BoxedFuture<'static, Result<Self>> {
        let Release { kind, version, type_name, application, recoder, initial_hash } = release;
        Box::pin(async move {
            let limits = builder.limits(kind.uses_context()).map_err(Error::Config)?;
            let event_buffer = builder.event_buffer;
            if !(1..=MAX_EVENT_BUFFER).contains(&event_buffer) {
                return Err(Error::Config(format!(
                    "event_buffer is {event_buffer}, but must be from 1 to 16,777,216"
                )));
            }

            let operations = builder.operations().await?;

            // A state in memory may have no hash, and then there is nothing to compare.
            let config = &mut builder.config;
            if !kind.is_on_disk() && initial_hash.is_none() {
                config.state_hash_every = None;
            }

            let mut snapshot_speedup = 1;
            let has_default_limits = config.snapshot_limits == SnapshotLimits::default();
            if kind.is_on_disk() && has_default_limits {
                // A peer waits for every snapshot, and the database cannot reuse its space meanwhile.
                config.snapshot_limits.take_rate = None;
                snapshot_speedup = SNAPSHOT_SPEEDUP;
            }

            // A simulation must not depend on its process.
            let is_real = builder.hooks.environment.is_none();
            let skips = if is_real { Skips::from_env().map_err(Error::Config)? } else { Skips::default() };
            let executable = if is_real && kind.is_typed() { build::checksum().await } else { 0 };
            record_panic_locations();

            let options = Options {
                kind,
                build: build_of(executable, type_name),
                tick: config.election_timeout,
                release: OwnRelease { version, application, switches_manually: builder.switch_manually },
                recoder,
                limits,
                initial_hash,
                operations,
            };
            Ok(Self { builder, options, snapshot_speedup, skips })
        })
    }

    pub(super) const fn event_buffer(&self) -> usize {
        // Only a service with a context has events.
        if self.options.kind.uses_context() { self.builder.event_buffer } else { 1 }
    }

    /// Returns what a new replica must know about its node, and what its replay must reproduce.
    pub(super) fn checks(&self, context: &MachineContext, monitor: &Monitor) -> (Checks, Option<Record>) {
        // A machine that only tries a backup has no directory of its own.
        let node = context.identities.first().map(|identity| identity.node.0);
        let note = |name| if node.is_some() { context.disk.read_note(name) } else { Vec::new() };
        let build = self.options.build;

        let is_accepting = !note(notes::KEEP_STATE).is_empty();
        monitor.confirm.begin_replay(build, is_accepting);

        let snapshot_bytes = self.builder.config.snapshots.bytes;
        let max_unconfirmed = snapshot_bytes.saturating_mul(UNCONFIRMED_SNAPSHOTS).max(MIN_UNCONFIRMED);
        let disk = Some(context.disk.clone());
        let stops_at_failure = self.builder.hooks.stops_at_failure;
        let checks = Checks { node, disk, compares: true, max_unconfirmed, build, stops_at_failure };

        let legacy = context.recorded_hash.map(|RecordedHash { index, term, hash }| Record {
            index,
            term,
            hash: Some(hash),
            ..Record::default()
        });
        let record = legacy.or_else(|| Record::from_bytes(&note(notes::RECORD)));
        (checks, record)
    }

    /// Prepares a new replica's monitor for steps that fail. `dir` is the node's directory, if it has a real one.
    pub(super) fn watch_steps<'a>(
        &'a self,
        monitor: &'a Monitor,
        dir: Option<PathBuf>,
    ) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            let Options { tick, kind, operations, .. } = &self.options;
            if let Some(dir) = dir
                && kind.is_typed()
            {
                self.skips.install(monitor, &dir, &operations.health, *tick).await;
            }
        })
    }

    pub(super) fn guard(&self, monitor: &Monitor) -> Arc<Guard> {
        Guard::new(monitor.confirm.clone(), self.builder.hooks.large_state_bytes)
    }

    pub(super) fn disk_space(&self) -> Arc<DiskSpace> {
        self.builder.disk_space()
    }

    pub(super) fn begin(&self, registry: RegistryType) -> BoxedFuture<'static, Result<Start>> {
        self.builder.clone().begin(self.options.release.version, registry)
    }

    /// Adjusts Raft's settings for the replica that reports to `monitor`.
    pub(super) fn tune(
        &self,
        raft: RaftBuilder,
        monitor: &Arc<Monitor>,
        space: &Arc<DiskSpace>,
        guard: &Arc<Guard>,
    ) -> RaftBuilder {
        let guard = space.guard(Some(guard.clone()));
        let raft = raft.leader_preference(self.builder.priority).max_snapshot_speedup(self.snapshot_speedup);
        let abandon_after = self.options.tick * ABANDON_TICKS;
        let raft =
            raft.guard_snapshots(guard).abandon_state_machine_after(abandon_after).resend(Resend::ByCaller);

        // The commands of a hand-written state machine may look like envelopes.
        if !self.options.kind.is_typed() {
            return raft;
        }

        let monitor = monitor.clone();
        raft.stamp_proposals(move |proposal| monitor.stopwatch.stamp(proposal))
    }
}

/// Returns a number that identifies a build. It is at least 2, to differ from the constants of a
/// [`Failure`](crate::confirm::Failure).
fn build_of(executable: u32, type_name: &str) -> u64 {
    let type_checksum = crc32c::crc32c(type_name.as_bytes());
    (u64::from(executable) << 32 | u64::from(type_checksum)).max(2)
}

impl Builder {
    /// Checks the settings of the operations, which are the same for every state.
    pub(super) async fn operations(&self) -> Result<cluster::Options> {
        if let Some(schedule) = &self.backups {
            schedule.validate()?;
            schedule.check_first_start(&self.dir).await?;
        }
        if let Some(archive) = &self.archive {
            archive.validate()?;
            archive.check_apart_from(&self.dir)?;
        }

        let resume = self.resume.as_deref().map(settings::cluster_id).transpose();
        Ok(cluster::Options {
            resume: resume.map_err(|why| Error::Config(format!("resume: {why}")))?,
            tick: self.config.election_timeout,
            schedule: self.backups.clone(),
            archive: self.archive.clone(),
            health: self.health(),
        })
    }

    pub(super) fn disk_space(&self) -> Arc<DiskSpace> {
        let is_real = self.hooks.environment.is_none();
        DiskSpace::new(is_real.then(|| self.dir.clone()), self.hooks.meter.clone().map(|measure| measure.0))
    }

    /// Binds the port and locks the directory, for a member whose application has `app_version`, or 0.
    pub(super) fn begin(
        self,
        app_version: u32,
        registry: RegistryType,
    ) -> BoxedFuture<'static, Result<Start>> {
        Box::pin(async move {
            let settings = self.settings(registry.protocol, app_version).map_err(Error::Config)?;

            let mut environment = if let Some(environment) = self.hooks.environment {
                // The simulator replaces everything.
                environment
            } else if let Some(network) = self.hooks.network {
                // A test cluster has a real directory, but no port.
                Environment {
                    network: Some(network),
                    ..system::environment(self.dir, self.state, None, None, None).await?
                }
            } else {
                let credentials = self.credentials.transpose().map_err(Error::Config)?;
                let advertise = settings.advertise.as_ref();
                system::environment(self.dir, self.state, advertise, self.listen, credentials.as_ref())
                    .await?
            };

            if let Some(clock) = self.hooks.clock {
                environment.clock = clock;
            }
            Start::begin(settings, environment, registry).await
        })
    }

    /// Returns the limits of commands, and makes room for the largest in the log.
    fn limits(&mut self, has_envelope: bool) -> Result<Limits, String> {
        if self.propose_timeout.is_zero() {
            return Err("propose_timeout must not be zero".into());
        }
        self.keys.validate()?;

        let log_bytes = &mut self.config.limits.max_uncommitted_bytes;
        if let Some(bytes) = self.max_command_bytes {
            if !(1..=MAX_COMMAND_BYTES).contains(&bytes) {
                return Err(format!("max_command_bytes is {bytes}, but must be from 1 to 31 MiB"));
            }

            // A fenced command always has an envelope.
            *log_bytes = (bytes + entry_overhead() + envelope::BYTES).max(*log_bytes);
        }

        let envelope_bytes = if has_envelope { envelope::BYTES } else { 0 };
        let entry_bytes = log_bytes.saturating_sub(entry_overhead() + envelope_bytes);
        let command_bytes = self.max_command_bytes.unwrap_or(entry_bytes);
        Ok(Limits {
            timeout: self.propose_timeout.min(MAX_PROPOSE_TIMEOUT),
            command_bytes,
            entry_bytes,
            keys: self.keys,
        })
    }

    pub(super) fn settings(&self, protocol: u32, app_version: u32) -> Result<Settings, String> {
        self.config.validate().map_err(|error| error.to_string())?;

        let advertise = self.advertise.as_deref().map(Address::parse).transpose();
        let advertise = advertise.map_err(|why| format!("advertised address: {why}"))?;
        let peers = Address::parse_list(&self.peers).map_err(|why| format!("peers: {why}"))?;

        let expects_peers = !peers.is_empty() || self.listen.is_some();
        if expects_peers && advertise.is_none() {
            return Err("a node with peers needs an advertised address, at which they reach it".into());
        }

        let knows_another_node = peers.iter().any(|peer| Some(peer) != advertise.as_ref());
        if self.join_only && !knows_another_node {
            return Err("a node that may only join a cluster needs the address of at least one member".into());
        }

        if self.join_only && self.restore.is_some() {
            return Err(
                "a node that may only join a cluster cannot restore a backup; remove one of the settings"
                    .into(),
            );
        }

        if let Some(voters) = self.voters
            && voters < 3
        {
            return Err(format!(
                "the number of voters is {voters}, but must be at least 3 to survive a failure"
            ));
        }

        let dir = self.backups.as_ref().map(|schedule| schedule.dir.clone());
        let is_restore_ignored = self.restore.is_none()
            && std::env::var_os("QUORATE_RESTORE").is_some_and(|file| !file.is_empty());
        let has_places = dir.is_some() || self.archive.is_some() || is_restore_ignored;
        let places = cluster::backup::Places { dir, archive: self.archive.clone(), is_restore_ignored };

        Ok(Settings {
            backups: if has_places { Some(Arc::new(places)) } else { None },
            advertise,
            peers,
            name: self.name.clone(),
            client_urls: self.client_urls.clone(),
            join_only: self.join_only,
            max_learners: self.max_learners,
            standby_rule: StandbyRule {
                voters: self.voters.unwrap_or(usize::MAX),
                forget_after: self.forget_after,
                election_timeout: self.config.election_timeout,
            },
            config: self.config.clone(),
            protocol,
            app_version,
            restore: self.restore.clone(),
            trust: self.trust.clone(),
            health: self.health(),
        })
    }
}
