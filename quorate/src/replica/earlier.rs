//! The control entries that only earlier releases have written. Most mean the same as a present one.

use prost::Message as _;
use quorate_core::{LogId, StateMachine};

use super::{Replica, control::AnyControl};
use crate::{
    confirm::{Control, Report, SetPause, Subject as _, Vote},
    legacy,
    members::RaftMembers,
    upgrade::{self, Migrate},
};

#[derive(prost::Message)]
struct Frame {
    #[prost(oneof = "Earlier", tags = "3, 6, 8, 9, 11, 12, 13, 15, 16")]
    control: Option<Earlier>,
}

#[derive(prost::Oneof)]
enum Earlier {
    #[prost(uint32, tag = "3")]
    Migrate(u32),
    /// The gate: from here on, states are confirmed.
    #[prost(message, tag = "6")]
    BeginConfirming(RaftMembers),
    #[prost(message, tag = "8")]
    Matched(Pair),
    #[prost(message, tag = "9")]
    Keep(Pair),
    #[prost(uint64, tag = "11")]
    Pause(u64),
    #[prost(message, tag = "12")]
    EndPause(Pair),
    #[prost(message, tag = "13")]
    Vote(Vote),
    #[prost(message, tag = "15")]
    Replies(Replies),
    #[prost(message, tag = "16")]
    Space(legacy::SpaceReport),
}

/// Any message of two unsigned numbers or flags.
#[derive(prost::Message)]
struct Pair(#[prost(uint64, tag = "1")] u64, #[prost(uint64, tag = "2")] u64);

/// Names the build of the leader of `term`, which replies from here on.
#[derive(prost::Message)]
struct Replies {
    #[prost(fixed64, tag = "1")]
    build: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
}

impl<M: StateMachine> Replica<M> {
    /// Returns the present entry with the same meaning, or else applies the entry.
    pub(super) fn apply_earlier_control(&mut self, entry: LogId, message: &[u8]) -> Option<AnyControl> {
        let migrate = |migrate| Some(AnyControl::Upgrade(upgrade::Control::Migrate(migrate)));
        let confirmation = |control| Some(AnyControl::Confirm(control));

        let index = entry.index;
        let Some(control) = Frame::decode(message).ok().and_then(|frame| frame.control) else {
            self.state.error =
                Some(format!("entry {index} needs a newer release of quorate; upgrade this node"));
            return None;
        };

        match control {
            Earlier::Migrate(version) => migrate(Migrate { version, pause: 0 }),
            Earlier::EndPause(Pair(pause, version)) => {
                migrate(Migrate { version: version.try_into().ok()?, pause })
            }
            Earlier::Pause(node) => confirmation(Control::Pause(SetPause { node, ..SetPause::default() })),
            Earlier::Keep(Pair(node, is_by_operator)) => {
                let may_have_diverged = is_by_operator != 0;
                confirmation(Control::Pause(SetPause {
                    node,
                    keeps_state: true,
                    may_have_diverged,
                    ..SetPause::default()
                }))
            }
            Earlier::Matched(Pair(node, matched)) => {
                confirmation(Control::Report(Report { node, matched, ..Report::default() }))
            }
            Earlier::Vote(Vote { node, failures, is_aside }) => {
                confirmation(Control::Report(Report { node, failures, is_aside, ..Report::default() }))
            }
            Earlier::BeginConfirming(members) => {
                let is_current = members.index == self.state.members.index;
                if self.checker.is_legacy(&self.state)
                    && is_current
                    && !self.state.is_forming()
                    && !legacy::ignores_gate(&self.state.members)
                {
                    self.state.versions.skip_initial_state();
                    self.begin_confirming(index, &members);
                }
                None
            }
            Earlier::Replies(Replies { build, term }) => {
                if term == entry.term.0 {
                    self.checker.count.verdicts.share(Some(build), index.0);
                }
                None
            }
            Earlier::Space(report) => {
                report.apply(&mut self.checker.count.full_disks);
                None
            }
        }
    }
}
