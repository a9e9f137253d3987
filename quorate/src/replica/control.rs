//! The entries that are neither commands nor member updates, and what a replica does with each.
//!
//! Each is [`CONTROL`] followed by a protobuf message with one field. Each feature defines its own, so they must not share
//! a tag. One that needs the time is sent as a session command with an envelope.

use bytes::Bytes;
use quorate_core::{Entry, Index, LogId, StateMachine, sessions::Command};
use quorate_transport_quic::ClusterId;
use tracing::info;

use super::{Replica, Runner};
use crate::{
    apply::Switch,
    codec::{envelope::Envelope, markers::CONTROL, message::control_entry},
    confirm::{self, Announcement, Checker, SetPause},
    error::Stopped,
    legacy, timers,
    upgrade::{self, InitialPiece, Migrate, position_of},
};

/// What a [recovery](crate::backup::Recovery) appends.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Control {
    /// A node was forced out of the cluster with this id.
    #[prost(fixed64, tag = "4")]
    Recovered(u64),
    /// Follows tables that were copied without their indexes.
    #[prost(message, tag = "17")]
    RebuildIndexes(()),
}

#[derive(prost::Message)]
struct Frame {
    #[prost(oneof = "Control", tags = "4, 17")]
    control: Option<Control>,
}

impl Control {
    /// Decodes what follows the marker. Returns `None` if it is another kind of entry.
    fn read(message: &[u8]) -> Option<Self> {
        <Frame as prost::Message>::decode(message).ok()?.control
    }
}

impl From<Control> for Bytes {
    fn from(control: Control) -> Self {
        control_entry(&Frame { control: Some(control) })
    }
}

pub(super) enum AnyControl {
    Confirm(confirm::Control),
    Upgrade(upgrade::Control),
    Timers(timers::Control),
    Recovery(Control),
}

impl AnyControl {
    /// Returns `None` if this release does not write the message.
    fn read(message: &[u8]) -> Option<Self> {
        confirm::Control::read(message)
            .map(Self::Confirm)
            .or_else(|| upgrade::Control::read(message).map(Self::Upgrade))
            .or_else(|| timers::Control::read(message).map(Self::Timers))
            .or_else(|| Control::read(message).map(Self::Recovery))
    }
}

impl<M: StateMachine> Replica<M> {
    /// Returns the envelope and the message in `entry`, if that is a control entry.
    pub(super) fn control_in(&self, entry: &Entry) -> Option<(Option<Envelope>, Bytes)> {
        let (envelope, payload) = match Command::try_from(entry.payload.clone()) {
            // The commands of a hand-written state machine can start with any byte.
            Ok(Command::Apply { command, .. }) if self.state.is_typed() => {
                let (envelope, contents) = Envelope::open(&command);
                (envelope, command.slice_ref(contents))
            }
            _ => (None, entry.payload.clone()),
        };
        (payload.first() == Some(&CONTROL)).then(|| (envelope, payload.slice(1..)))
    }

    pub(super) fn apply_control(
        &mut self,
        entry: LogId,
        envelope: Option<Envelope>,
        message: &[u8],
        runner: Option<&mut dyn Runner<M>>,
    ) {
        match AnyControl::read(message).or_else(|| self.apply_earlier_control(entry, message)) {
            Some(AnyControl::Confirm(control)) => self.apply_confirmation(entry, envelope, control),
            Some(AnyControl::Upgrade(control)) => self.apply_upgrade(entry, envelope, control, runner),
            Some(AnyControl::Timers(timers::Control::ResetClock(()))) => self.reset_clock(entry, envelope),
            Some(AnyControl::Recovery(control)) => self.apply_recovery(entry.index, &control),
            None => {}
        }
    }

    // ---- confirming ----

    fn apply_confirmation(&mut self, entry: LogId, envelope: Option<Envelope>, control: confirm::Control) {
        use confirm::Control::{Announce, Compare, Pause, Report, Verdict};

        let Self { checker, state, .. } = self;
        match control {
            Compare(()) => checker.compare(state, entry.index),
            Report(report) => checker.count_report(state, report),
            Verdict(verdict) => checker.apply_verdict(entry, &verdict),
            Announce(announcement) => self.announce(entry.index, announcement),
            Pause(SetPause { ends: ends @ 1.., .. }) => _ = checker.end_pause(ends),
            Pause(set) if set.keeps_state => checker.pause_to_keep(state, entry.index, set),
            Pause(SetPause { node, .. }) => {
                let pause = state.versions.pause_for_switch(&state.members, entry, envelope, node);
                if let Some(pause) = pause.filter(|_| checker.current_pause().is_none()) {
                    checker.pause(state, pause);
                }
            }
        }
    }

    fn announce(&mut self, index: Index, announcement: Announcement) {
        let Announcement { node, build, is_silent, .. } = announcement;
        if is_silent {
            self.checker.count.announce(index.0, node, None);
            return;
        }

        let counts = self.state.versions.announce(&self.state.members, announcement);
        if !counts {
            return;
        }

        if build != 0 {
            self.checker.count.announce(index.0, node, Some(build));
        }
        if let Err(foreign) = self.state.versions.check_application() {
            self.monitor.fault.set(foreign);
        }
    }

    // ---- upgrading ----

    fn apply_upgrade(
        &mut self,
        entry: LogId,
        envelope: Option<Envelope>,
        control: upgrade::Control,
        runner: Option<&mut dyn Runner<M>>,
    ) {
        let index = entry.index;
        match control {
            upgrade::Control::Initial(piece) => {
                if piece.term == entry.term.0 {
                    self.add_piece(&piece);
                }
            }
            upgrade::Control::Migrate(Migrate { version, pause: pause @ 1.. }) => {
                self.switch(index, version, pause, runner);
            }
            upgrade::Control::Migrate(Migrate { version, .. }) => {
                let is_legacy = self.checker.is_legacy(&self.state);
                if self.state.versions.next_version(&self.state.members, is_legacy) >= Some(version) {
                    self.migrate(index, (entry, envelope), version, runner);
                    self.compare_migrated(index);
                }
            }
        }
    }

    fn add_piece(&mut self, piece: &InitialPiece) {
        let takes_initial_state = self.state.takes_initial_state();
        let Some(initial) = self.state.versions.add_piece(piece, takes_initial_state) else { return };

        // An empty state means that the leader could not encode its own, so every replica keeps the one that it has.
        if !initial.is_empty()
            && let Err(error) = self.machine_mut().restore(&mut &initial[..])
        {
            self.state.error = Some(format!("cannot read the cluster's initial state: {error}"));
            return;
        }

        let hash = Checker::whole_hash(&self.state);
        self.state.versions.record_initial_state(hash);
    }

    /// Ends the `pause`, and switches to `version` if that is still possible.
    fn switch(&mut self, index: Index, version: u32, pause: u64, runner: Option<&mut dyn Runner<M>>) {
        let Some(pause) = self.checker.end_pause(pause) else { return };
        let confirmed = self.checker.count.confirmed.index;
        if !self.state.versions.may_switch(&self.state.members, version, &pause, confirmed) {
            return;
        }

        // Every node snapshots and drops its log, so that no replica needs the old commands again.
        self.checker.count.obsolete = index.0;

        self.migrate(index, position_of(&pause), version, runner);
        self.state.versions.adopt_names_of(pause.node);
        self.compare_migrated(index);
    }

    /// Migrates in the entry at `index`, as if that were at `position`.
    pub(super) fn migrate(
        &mut self,
        index: Index,
        position: (LogId, Option<Envelope>),
        to: u32,
        runner: Option<&mut dyn Runner<M>>,
    ) {
        let Self { checker, state, .. } = self;
        if !state.is_typed() || to < state.versions.version() {
            return;
        }

        let release = state.versions.release();
        if to > release {
            self.monitor.fault.set(Stopped::Outdated { cluster: to, release });
            return;
        }

        // The migration has had no dry run on a state that is about to be replaced.
        if checker.is_withdrawn() {
            checker.give_up();
        }

        if !checker.has_given_up() {
            let fires_timers = checker.is_legacy(state);
            let switch = Switch { applied_at: index, fires_timers, ..state.versions.switch_to(to, position) };
            match runner {
                Some(runner) => runner.switch_version(state.sessions.machine_mut(), switch),
                None => state.adapter.switch_version(state.sessions.machine_mut(), switch),
            }
        }

        info!(%index, "the application's state is at version {to}");
        state.versions.set_version(to);
    }

    fn compare_migrated(&mut self, index: Index) {
        self.checker.changed(index, 0);
        self.checker.compare(&mut self.state, index);
    }

    // ---- the rest ----

    fn reset_clock(&mut self, entry: LogId, envelope: Option<Envelope>) {
        let Some(envelope) = envelope else { return };
        let state = &mut self.state;
        if !state.is_typed() || legacy::ignores_clock_reset(&state.members) {
            return;
        }

        state.adapter.reset_clock(state.sessions.machine_mut(), entry, envelope);
        info!(index = %entry.index, "the service's clock was reset");
    }

    fn apply_recovery(&mut self, index: Index, control: &Control) {
        match *control {
            Control::Recovered(former) => {
                info!(%index, former = %ClusterId(former), "the cluster was recovered from a single node");
            }
            Control::RebuildIndexes(()) => {
                let state = &mut self.state;
                let rebuilt = state.adapter.rebuild_indexes(state.sessions.machine_mut());
                state.error = rebuilt.err().map(|error| format!("cannot build the indexes: {error}"));
            }
        }
    }
}
