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
    confirm::{Matched, Replies, Report, Verdict, Vote},
    error::Stopped,
    format::{envelope::Envelope, markers::CONTROL},
    legacy,
    members::RaftMembers,
    state::Switch,
};

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Control {
    /// Makes every replica hash its state at this entry.
    #[prost(message, tag = "1")]
    Compare(()),
    #[prost(message, tag = "2")]
    Initial(InitialPiece),
    /// Follows the initial state, and takes it to the version of the founders, even if that is 1.
    #[prost(uint32, tag = "3")]
    Migrate(u32),
    /// A node was [forced](crate::backup::Recovery) out of the cluster with this id.
    #[prost(fixed64, tag = "4")]
    Recovered(u64),
    /// Sets the clock to the time in the entry's envelope.
    #[prost(message, tag = "5")]
    ResetClock(()),
    /// Only in a [`legacy`] log: from here on, states are confirmed.
    #[prost(message, tag = "6")]
    BeginConfirming(RaftMembers),
    #[prost(message, tag = "7")]
    Report(Report),
    #[prost(message, tag = "8")]
    Matched(Matched),
    #[prost(message, tag = "9")]
    Keep(Keep),
    #[prost(message, tag = "10")]
    Announce(Announcement),
    /// Holds the cluster for this member, which is about to switch the version.
    #[prost(uint64, tag = "11")]
    Hold(u64),
    /// Ends a hold, and may switch the version.
    #[prost(message, tag = "12")]
    EndHold(EndHold),
    #[prost(message, tag = "13")]
    Vote(Vote),
    #[prost(message, tag = "14")]
    Verdict(Verdict),
    #[prost(message, tag = "15")]
    Replies(Replies),
    /// Only in a [`legacy`] log.
    #[prost(message, tag = "16")]
    Space(legacy::SpaceReport),
    /// Follows tables that a recovery has copied without their indexes.
    #[prost(message, tag = "17")]
    RebuildIndexes(()),
}

/// Makes a member's state the confirmed one, once it has written a snapshot and reported.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Keep {
    #[prost(uint64, tag = "1")]
    pub(crate) member: u64,
    /// See [`Hold::may_have_departed`](crate::confirm::Hold::may_have_departed).
    #[prost(bool, tag = "2")]
    pub(crate) may_have_departed: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct EndHold {
    /// The hold's index. The entry has no effect once that hold has ended.
    #[prost(uint64, tag = "1")]
    pub(crate) hold: u64,
    /// The version to switch to, or 0 for none.
    #[prost(uint32, tag = "2")]
    pub(crate) switch_to: u32,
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
    #[prost(oneof = "Control", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17")]
    control: Option<Control>,
}

impl Control {
    /// Decodes what follows the marker. Returns `None` if this release does not know it.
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

    fn could_begin_confirming(&self, members: &RaftMembers) -> bool {
        let is_current = members.index == self.members.index;
        self.is_legacy() && is_current && !self.is_forming() && !legacy::ignores_gate(&self.members)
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
        match Control::read(message) {
            Some(Control::Compare(())) => self.compare(index),
            Some(Control::Initial(piece)) if piece.term == entry.id.term.0 => self.add_piece(&piece),
            Some(Control::Migrate(to)) if self.next_version().is_some_and(|next| next >= to) => {
                self.migrate(index, entry.id, envelope, to, runner);
                self.changed(index, 0);
                self.compare(index);
            }
            Some(Control::BeginConfirming(members)) if self.could_begin_confirming(&members) => {
                self.recorded.get_or_insert(Recorded::FIRST);
                self.begin_confirming(index, &members);
            }
            Some(Control::Report(report)) => self.count_report(report),
            Some(Control::Matched(matched)) => self.count.matched(matched),
            Some(Control::Keep(keep)) => self.keep(entry.id, keep),
            Some(Control::Announce(announcement)) => self.announce(announcement),
            Some(Control::Hold(member)) => self.hold_for_switch(entry.id, envelope, member),
            Some(Control::EndHold(end)) => self.end_hold(index, end, runner),
            Some(Control::Vote(vote)) => self.count.vote(vote),
            Some(Control::Verdict(verdict)) => self.apply_verdict(entry.id, &verdict),
            Some(Control::Replies(replies)) => self.set_replier(entry.id, replies),
            Some(Control::Space(report)) => report.apply(&mut self.count.full_disks),
            Some(Control::Recovered(former)) => {
                info!(%index, former = %ClusterId(former), "the cluster was recovered from a single node");
            }
            Some(Control::RebuildIndexes(())) => {
                let rebuilt = self.adapter.rebuild_indexes(self.sessions.machine_mut());
                self.error = rebuilt.err().map(|error| format!("cannot build the indexes: {error}"));
            }
            Some(Control::ResetClock(())) if !legacy::ignores_clock_reset(&self.members) => {
                self.reset_clock(entry.id, envelope);
            }
            // The condition above does not hold, so the entry has no effect.
            Some(
                Control::Initial(_)
                | Control::Migrate(_)
                | Control::ResetClock(())
                | Control::BeginConfirming(_),
            ) => {}
            None => {
                self.error =
                    Some(format!("entry {index} needs a newer release of quorate; upgrade this node"));
            }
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
