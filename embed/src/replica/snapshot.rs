//! The snapshot of a [`Replica`]: [`SNAPSHOT_MAGIC`], a version byte, the member list, from version 2 a [`Recorded`],
//! from version 3 a [`Gated`], and the snapshot of the sessions. Each message is preceded by its length as 4 little-endian bytes.
//!
//! Version 1 is written while nothing is recorded, which is so for as long as a member runs the first release of this
//! crate. Version 3 is written once [`Recorded::protocol`] is set, which 0.1.2 would ignore.

use std::sync::{Arc, Weak};

use prost::Message;
use quorate_core::{Frozen, Sink, SnapshotInfo, Source, StateError, StateMachine};
use tracing::error;

use super::{PROTOCOL, Replica, control::Recorded, switching::Releases};
use crate::{
    confirm::{Count, Failure},
    error::Stopped,
    format::markers::SNAPSHOT_MAGIC,
    members::MemberList,
    problem::{Problem, ProblemKind, catch},
    state::Monitor,
};

const NOT_WRITTEN: &str = "written, so there is no snapshot or backup";

/// Bounds the allocation for a message of a damaged snapshot.
const MAX_MESSAGE_BYTES: u32 = 16 << 20;

/// The replicated state of a replica, apart from its sessions.
pub(super) struct Head {
    members: MemberList,
    recorded: Option<Recorded>,
    gated: Gated,
}

/// What exists only after the gate of decision 51.
#[derive(Clone, prost::Message)]
struct Gated {
    #[prost(message, optional, tag = "1")]
    count: Option<Count>,
    #[prost(message, required, tag = "2")]
    releases: Releases,
    /// See [`Replica::must_await_verdict`].
    #[prost(message, repeated, tag = "3")]
    undecided: Vec<Failure>,
}

impl<M: StateMachine> Replica<M> {
    pub(super) fn head(&self) -> Head {
        let gated = Gated {
            count: self.stored_count(),
            releases: self.releases.clone(),
            undecided: self.undecided.clone(),
        };
        Head { members: self.members.clone(), recorded: self.recorded, gated }
    }

    pub(super) fn freeze_all(&self) -> Option<Box<dyn Frozen>> {
        if self.has_given_up {
            return Some(Box::new(Postponed("the state is about to be replaced")));
        }

        if self.must_await_verdict() {
            return Some(Box::new(Postponed("a step has failed, and awaits its verdict")));
        }

        let sessions = match catch(|| self.sessions.freeze()) {
            Ok(sessions) => sessions?,
            Err(panic) => {
                let why = format!("copying it {panic}");
                self.monitor.problems.judge_serialization("snapshot", NOT_WRITTEN, Some(&why));
                return Some(Box::new(Postponed("copying the state has panicked")));
            }
        };

        if self.is_unverified() {
            return Some(Box::new(Postponed("the replay of the log has not been verified yet")));
        }
        if !self.pieces.is_empty() {
            return Some(Box::new(Postponed("the initial state is still being replicated")));
        }

        Some(Box::new(FrozenReplica { head: self.head(), sessions, monitor: Arc::downgrade(&self.monitor) }))
    }

    /// Captures the replica before its first entry, or in a replay.
    pub(crate) fn freeze_unchecked(&self) -> Option<Box<dyn Frozen>> {
        let sessions = catch(|| self.sessions.freeze()).ok()??;

        // A replay's backup begins a new cluster, in which no verdict follows.
        let mut head = self.head();
        head.gated.undecided.clear();
        Some(Box::new(FrozenReplica { head, sessions, monitor: Weak::new() }))
    }

    /// Returns whether the application's state was restored too.
    pub(super) fn restore_all(&mut self, state: &mut dyn Source) -> Result<bool, StateError> {
        self.read_head(state)?;
        let is_overruled =
            self.monitor.standing().departure.is_some_and(|departure| departure.cause.is_outcome());

        match self.sessions.restore(state) {
            // Most members may be in this position, and the one that has overruled them needs their votes.
            Err(error) if is_overruled && !self.adapter.kind().is_on_disk() => {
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
        let version = read_header(state)?;

        let members = read_message(state)?.filter(MemberList::is_valid);
        self.members = members.ok_or("the snapshot's member list is damaged")?;
        self.recorded = match version {
            1 => None,
            _ => Some(read_message(state)?.ok_or("the snapshot's version record is damaged")?),
        };
        let gated = match version {
            1 | 2 => Gated::default(),
            _ => read_message(state)?.ok_or("the snapshot's record of confirmations is damaged")?,
        };

        self.count = gated.count;
        self.releases = gated.releases;
        self.undecided = gated.undecided;
        self.pieces = Vec::new();

        if self.required_protocol() > PROTOCOL {
            return Err("the snapshot needs a newer release of quorate; upgrade this node".into());
        }
        self.check_application()?;

        let cluster = self.version();
        let release = self.release().app;
        if cluster > release {
            return Err(Stopped::Outdated { cluster, release }.into());
        }

        self.monitor.set_changed_at(self.count.as_ref().map_or(0, |count| count.changed));
        self.publish_variants();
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
    if !(1..=3).contains(&version) {
        return Err(format!("unknown snapshot version {version}; this release supports 1 to 3").into());
    }
    Ok(version)
}

/// Returns `None` if the message is damaged.
pub(super) fn read_message<T: Message + Default>(state: &mut dyn Source) -> Result<Option<T>, StateError> {
    let mut length = [0; 4];
    if state.read(&mut length)? < length.len() {
        return Ok(None);
    }

    let length = u32::from_le_bytes(length);
    let mut bytes = vec![0; length.min(MAX_MESSAGE_BYTES) as usize];
    let complete = state.read(&mut bytes)? == length as usize;
    if !complete {
        return Ok(None);
    }
    Ok(T::decode(&*bytes).ok())
}

impl Head {
    pub(super) fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        let version = match self.recorded {
            None => 1,
            Some(Recorded { protocol: 0, .. }) => 2,
            Some(_) => 3,
        };

        out.put(SNAPSHOT_MAGIC)?;
        out.put(&[version])?;
        write_message(&self.members, out)?;

        if let Some(recorded) = &self.recorded {
            write_message(recorded, out)?;
        }
        if version >= 3 {
            write_message(&self.gated, out)?;
        }
        Ok(())
    }
}

pub(super) fn write_message(message: &impl Message, out: &mut dyn Sink) -> Result<(), StateError> {
    let bytes = message.encode_to_vec();
    out.put(&u32::try_from(bytes.len())?.to_le_bytes())?;
    out.put(&bytes)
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
