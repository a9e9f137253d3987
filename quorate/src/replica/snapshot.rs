//! The snapshot of a [`Replica`]: [`SNAPSHOT_MAGIC`], [`VERSION`], the member list and an [`Established`] as
//! [messages](message), and the snapshot of the sessions.

use std::sync::{Arc, Weak};

use quorate_core::{Frozen, Sink, SnapshotInfo, Source, StateError, StateMachine};
use tracing::error;

use super::Replica;
use crate::{
    apply::Monitor,
    codec::{markers::SNAPSHOT_MAGIC, message},
    confirm::{Count, Failure},
    legacy,
    members::MemberList,
    problem::{Problem, ProblemKind, catch},
    upgrade::{Recorded, Releases},
};

const NOT_WRITTEN: &str = "written, so there is no snapshot or backup";

const VERSION: u8 = 4;

/// The replicated state of a replica, apart from its sessions.
pub(super) struct Head {
    members: MemberList,
    established: Established,
}

/// What the control entries have established.
#[derive(Clone, prost::Message)]
struct Established {
    #[prost(message, required, tag = "1")]
    count: Count,
    #[prost(message, required, tag = "2")]
    releases: Releases,
    /// See [`Checker::stored`](crate::confirm::Checker::stored).
    #[prost(message, repeated, tag = "3")]
    undecided: Vec<Failure>,
    #[prost(message, optional, tag = "4")]
    recorded: Option<Recorded>,
}

impl<M: StateMachine> Replica<M> {
    pub(super) fn head(&self) -> Head {
        let (count, undecided) = self.checker.stored();
        let (recorded, releases) = self.state.versions.stored();
        Head {
            members: self.state.members.clone(),
            established: Established { count, releases, undecided, recorded },
        }
    }

    pub(super) fn freeze_all(&self) -> Option<Box<dyn Frozen>> {
        if let Some(why) = self.checker.obstacle_to_copying() {
            return Some(Box::new(Postponed(why)));
        }

        let sessions = match catch(|| self.state.sessions.freeze()) {
            Ok(sessions) => sessions?,
            Err(panic) => {
                let why = format!("copying it {panic}");
                self.monitor.problems.judge_serialization("snapshot", NOT_WRITTEN, Some(&why));
                return Some(Box::new(Postponed("copying the state has panicked")));
            }
        };

        if self.checker.is_unverified(&self.state) {
            return Some(Box::new(Postponed("the replay of the log has not been verified yet")));
        }
        if self.state.versions.has_pieces() {
            return Some(Box::new(Postponed("the initial state is still being replicated")));
        }

        Some(Box::new(FrozenReplica { head: self.head(), sessions, monitor: Arc::downgrade(&self.monitor) }))
    }

    /// Captures the replica before its first entry, or in a replay.
    pub(crate) fn freeze_unchecked(&self) -> Option<Box<dyn Frozen>> {
        let sessions = catch(|| self.state.sessions.freeze()).ok()??;

        // A replay's backup begins a new cluster, in which no verdict follows.
        let mut head = self.head();
        head.established.undecided.clear();
        Some(Box::new(FrozenReplica { head, sessions, monitor: Weak::new() }))
    }

    /// Returns whether the application's state was restored too.
    pub(super) fn restore_all(&mut self, state: &mut dyn Source) -> Result<bool, StateError> {
        self.read_head(state)?;
        let is_overruled = self.checker.is_overruled();

        match self.state.sessions.restore(state) {
            // Most members may be in this position, and the one that has overruled them needs their votes.
            Err(error) if is_overruled && !self.state.adapter.kind().is_on_disk() => {
                let what = format!(
                    "this release cannot read the state of the member that has overruled it: {error}"
                );
                let problem =
                    Problem::new(ProblemKind::Diverged, what, "Start this node with that member's release");
                error!("{problem}");
                self.monitor.problems.set("snapshot", problem);
                Ok(false)
            }
            restored => {
                self.monitor.problems.clear("snapshot", ProblemKind::Diverged);
                restored.map(|()| true)
            }
        }
    }

    /// Restores the [`Head`], and checks that this release can continue from it.
    pub(super) fn read_head(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        let Head { members, established } = Head::read(state)?;
        self.state.members = members;
        self.checker.set_stored(established.count, established.undecided);
        self.state.versions.set_stored(established.recorded, established.releases);

        self.state.check_protocol()?;
        self.state.versions.check_release()?;
        self.checker.follow_stored();
        Ok(())
    }
}

/// Reads the magic bytes and the version byte. Returns the version, if this release supports it.
fn read_header(state: &mut dyn Source) -> Result<u8, StateError> {
    let mut header = [0; 5];
    let complete = state.read(&mut header)? == header.len();
    if SnapshotInfo::MARKER.starts_with(&header) {
        return Err(
            "it is only a marker, and the state is in the directory `state` of the node that wrote it; \
            start that node with `start_tables` or `start_engine`"
                .into(),
        );
    }

    let [magic @ .., version] = header;
    if !complete || magic != *SNAPSHOT_MAGIC {
        return Err("not a snapshot of a `quorate::Node`".into());
    }
    if !(1..=VERSION).contains(&version) {
        return Err(
            format!("unknown snapshot version {version}; this release supports 1 to {VERSION}").into()
        );
    }
    Ok(version)
}

impl Head {
    fn read(state: &mut dyn Source) -> Result<Self, StateError> {
        let (members, established) = match read_header(state)? {
            VERSION => (
                message::read(state, "the snapshot's member list")?,
                message::read(state, "the snapshot's confirmations")?,
            ),
            older => {
                let (members, recorded, established) = legacy::read_replica_head(older, state)?;
                (members, Established { recorded, ..established })
            }
        };

        if !MemberList::is_valid(&members) {
            return Err("the snapshot's member list is damaged".into());
        }
        Ok(Self { members, established })
    }

    pub(super) fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        out.put(SNAPSHOT_MAGIC)?;
        out.put(&[VERSION])?;
        message::write(&self.members, out)?;
        message::write(&self.established, out)
    }
}

struct FrozenReplica {
    head: Head,
    sessions: Box<dyn Frozen>,
    /// Learns whether the state could be written.
    monitor: Weak<Monitor>,
}

/// Tells the errors of a sink from those of the state that is written to it.
struct Watched<'a> {
    out: &'a mut dyn Sink,
    has_failed: bool,
}

impl Sink for Watched<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        let result = self.out.put(bytes);
        if result.is_err() {
            self.has_failed = true;
        }
        result
    }
}

impl Frozen for FrozenReplica {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        self.head.write(out)?;

        let mut out = Watched { out, has_failed: false };
        let written = catch(|| self.sessions.write(&mut out));
        let written = written.unwrap_or_else(|panic| Err(format!("serializing the state {panic}").into()));

        // A failure of the sink says nothing about whether the state can be serialized.
        if let Some(monitor) = self.monitor.upgrade()
            && !out.has_failed
        {
            monitor.problems.judge_serialization("snapshot", NOT_WRITTEN, written.as_ref().err());
        }
        written
    }
}

/// A snapshot that fails, so that the runtime tries again later. Without one, it would never ask again.
struct Postponed(&'static str);

impl Frozen for Postponed {
    fn write(&self, _: &mut dyn Sink) -> Result<(), StateError> {
        Err(self.0.into())
    }
}
