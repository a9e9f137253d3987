//! The entries that are neither commands nor member updates, and what a replica does with each.
//!
//! Each is [`CONTROL`] followed by a protobuf message. One that needs the time is sent as a session command with an
//! envelope.

use bytes::Bytes;
use quorate_core::{Entry, Index, LogId, StateMachine, sessions::Command};
use quorate_transport_quic::ClusterId;
use tracing::info;

use super::{Announcement, Replica, Runner};
use crate::{
    apply::Switch,
    codec::{envelope::Envelope, markers::CONTROL},
    confirm::{Report, Verdict},
    error::Stopped,
    legacy,
};

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Control {
    /// Makes every replica hash its state at this entry.
    #[prost(message, tag = "1")]
    Compare(()),
    #[prost(message, tag = "2")]
    Initial(InitialPiece),
    /// A node was [forced](crate::backup::Recovery) out of the cluster with this id.
    #[prost(fixed64, tag = "4")]
    Recovered(u64),
    /// Sets the clock to the time in the entry's envelope.
    #[prost(message, tag = "5")]
    ResetClock(()),
    #[prost(message, tag = "7")]
    Report(Report),
    #[prost(message, tag = "10")]
    Announce(Announcement),
    #[prost(message, tag = "14")]
    Verdict(Verdict),
    /// Follows tables that a recovery has copied without their indexes.
    #[prost(message, tag = "17")]
    RebuildIndexes(()),
    #[prost(message, tag = "18")]
    Hold(SetHold),
    #[prost(message, tag = "19")]
    Migrate(Migrate),
}

/// Begins a [`Hold`](crate::confirm::Hold), whose fields these are, or ends one.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct SetHold {
    /// The index of the hold that it ends, or 0. The entry has no effect once that hold has ended.
    #[prost(uint64, tag = "1")]
    pub(crate) ends: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) node: u64,
    #[prost(bool, tag = "3")]
    pub(crate) keeps_state: bool,
    #[prost(bool, tag = "4")]
    pub(crate) may_have_departed: bool,
    #[prost(fixed64, optional, tag = "5")]
    pub(crate) rollback: Option<u64>,
}

/// Takes the state to a version.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Migrate {
    #[prost(uint32, tag = "1")]
    pub(crate) version: u32,
    /// The hold in which that was rehearsed, and which it ends. With 0, it follows the initial state, and goes to the
    /// version of the founders, even if that is 1.
    #[prost(uint64, tag = "2")]
    pub(crate) hold: u64,
}

/// A piece of the initial state. A piece at offset 0 discards those before it.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct InitialPiece {
    /// The piece is valid only in an entry of this term, so that the pieces of two leaders cannot mix.
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) offset: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) bytes: Bytes,
    /// The length of the whole state, or 0 if it cannot be encoded. Every replica then keeps its own.
    #[prost(uint64, tag = "4")]
    pub(crate) total: u64,
}

#[derive(prost::Message)]
struct Frame {
    #[prost(oneof = "Control", tags = "1, 2, 4, 5, 7, 10, 14, 17, 18, 19")]
    control: Option<Control>,
}

impl Control {
    pub(crate) fn end_hold(index: u64) -> Self {
        Self::Hold(SetHold { ends: index, ..SetHold::default() })
    }

    /// Decodes what follows the marker. Returns `None` if this release does not write it.
    pub(super) fn read(message: &[u8]) -> Option<Self> {
        <Frame as prost::Message>::decode(message).ok()?.control
    }
}

impl From<Control> for Bytes {
    fn from(control: Control) -> Self {
        super::tagged(CONTROL, &Frame { control: Some(control) })
    }
}

/// The next entry that the cluster needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Due {
    Initial,
    Migrate(u32),
    Switch(u32),
}

impl<M: StateMachine> Replica<M> {
    pub(super) fn due(&self) -> Option<Due> {
        if self.takes_initial_state() {
            return Some(Due::Initial);
        }
        if self.is_forming() {
            return self.next_version().map(Due::Migrate);
        }
        self.offered_version().map(Due::Switch)
    }

    /// Returns whether the cluster has yet to agree on its first state. No node serves until it has.
    pub(super) fn is_forming(&self) -> bool {
        self.takes_initial_state() || self.recorded.is_some_and(|recorded| recorded.version == 0)
    }

    /// Returns the highest version to which a [`Control::Migrate`] may go now, if there is one.
    fn next_version(&self) -> Option<u32> {
        match self.recorded {
            // A founder that is slow to start must not hold up a new cluster.
            Some(Recorded { version: 0, .. }) => {
                self.members.started().map(|member| member.app_version).min()
            }
            _ if self.is_legacy() => legacy::next_version(&self.members, self.version()),
            _ => None,
        }
    }

    /// Returns the envelope and the message in `entry`, if that is a control entry.
    pub(super) fn control_in(&self, entry: &Entry) -> Option<(Option<Envelope>, Bytes)> {
        let (envelope, payload) = match Command::try_from(entry.payload.clone()) {
            // The commands of a hand-written state machine can start with any byte.
            Ok(Command::Apply { command, .. }) if self.is_typed() => {
                let (envelope, contents) = Envelope::open(&command);
                (envelope, command.slice_ref(contents))
            }
            _ => (None, entry.payload.clone()),
        };
        (payload.first() == Some(&CONTROL)).then(|| (envelope, payload.slice(1..)))
    }

    pub(super) fn apply_control(
        &mut self,
        entry: &Entry,
        envelope: Option<Envelope>,
        message: &[u8],
        runner: Option<&mut dyn Runner<M>>,
    ) {
        let index = entry.id.index;
        let control = match Control::read(message) {
            Some(control) => control,
            None => match self.apply_earlier_control(entry.id, message) {
                Some(control) => control,
                None => return,
            },
        };

        match control {
            Control::Compare(()) => self.compare(index),
            Control::Report(report) => self.count_report(report),
            Control::Verdict(verdict) => self.apply_verdict(entry.id, &verdict),
            Control::Announce(announcement) => self.announce(index, announcement),
            Control::Hold(hold) => self.set_hold(entry.id, envelope, hold),

            Control::Initial(piece) if piece.term == entry.id.term.0 => self.add_piece(&piece),
            Control::Migrate(Migrate { version, hold: hold @ 1.. }) => {
                self.switch(index, version, hold, runner);
            }
            Control::Migrate(Migrate { version, .. }) if self.next_version() >= Some(version) => {
                self.migrate(index, entry.id, envelope, version, runner);
                self.changed(index, 0);
                self.compare(index);
            }
            Control::Recovered(former) => {
                info!(%index, former = %ClusterId(former), "the cluster was recovered from a single node");
            }
            Control::RebuildIndexes(()) => {
                let rebuilt = self.adapter.rebuild_indexes(self.sessions.machine_mut());
                self.error = rebuilt.err().map(|error| format!("cannot build the indexes: {error}"));
            }
            Control::ResetClock(()) if !legacy::ignores_clock_reset(&self.members) => {
                self.reset_clock(entry.id, envelope);
            }
            // The condition above does not hold, so the entry has no effect.
            Control::Initial(_) | Control::Migrate(_) | Control::ResetClock(()) => {}
        }
    }

    /// Returns whether the cluster can still agree on an initial state: no command can have been applied.
    pub(super) fn takes_initial_state(&self) -> bool {
        let is_untouched = self.recorded.is_none() && self.sessions.open() == 0;
        is_untouched && self.is_typed() && !legacy::ignores_initial_state(&self.members)
    }

    fn add_piece(&mut self, piece: &InitialPiece) {
        if piece.offset == 0 {
            self.pieces.clear();
        }

        let is_next = piece.offset == self.pieces.len() as u64;
        if !self.takes_initial_state() || !is_next {
            return;
        }

        self.pieces.extend_from_slice(&piece.bytes);
        if (self.pieces.len() as u64) < piece.total {
            return;
        }

        // An empty state means that the leader could not encode its own, so every replica keeps the one that it has.
        let state = std::mem::take(&mut self.pieces);
        if !state.is_empty()
            && let Err(error) = self.sessions.machine_mut().restore(&mut &state[..])
        {
            self.error = Some(format!("cannot read the cluster's initial state: {error}"));
            return;
        }

        self.recorded = Some(Recorded { version: 0, initial_hash: self.whole_hash() });
    }

    /// Migrates in the entry at `index`, as if that were `entry`.
    pub(super) fn migrate(
        &mut self,
        index: Index,
        entry: LogId,
        envelope: Option<Envelope>,
        to: u32,
        runner: Option<&mut dyn Runner<M>>,
    ) {
        if !self.is_typed() || to < self.version() {
            return;
        }

        let release = self.adapter.version();
        if to > release {
            self.monitor.fail(Stopped::Outdated { cluster: to, release });
            return;
        }

        // The migration has not been rehearsed on a state that is about to be replaced.
        if self.monitor.is_withdrawn.get() {
            self.has_given_up = true;
        }

        if !self.has_given_up {
            let versions = self.version() + 1..=to;
            let switch =
                Switch { entry, envelope, versions, applied_at: index, fires_timers: self.is_legacy() };
            match runner {
                Some(runner) => runner.switch_version(self.sessions.machine_mut(), switch),
                None => self.adapter.switch_version(self.sessions.machine_mut(), switch),
            }
        }

        info!(%index, "the application's state is at version {to}");
        self.recorded = Some(Recorded { version: to, ..self.recorded.unwrap_or_default() });
    }

    fn reset_clock(&mut self, entry: LogId, envelope: Option<Envelope>) {
        let Some(envelope) = envelope else { return };
        if !self.is_typed() {
            return;
        }

        self.adapter.reset_clock(self.sessions.machine_mut(), entry, envelope);
        info!(index = %entry.index, "the service's clock was reset");
    }

    /// Returns the version of the application's state.
    pub(crate) fn version(&self) -> u32 {
        self.recorded.map_or(1, |recorded| recorded.version.max(1))
    }

    /// Returns the hash of the state with which the cluster was formed, if that is known.
    pub(super) fn initial_hash(&self) -> Option<u64> {
        self.recorded?.initial_hash
    }
}

/// What the log has recorded about the state.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Recorded {
    /// The version of the state, or 0 if only the initial state has been recorded.
    #[prost(uint32, tag = "1")]
    pub(super) version: u32,
    #[prost(fixed64, optional, tag = "2")]
    pub(super) initial_hash: Option<u64>,
}

impl Recorded {
    /// For a cluster that has never recorded its initial state.
    pub(super) const FIRST: Self = Self { version: 1, initial_hash: None };
}
