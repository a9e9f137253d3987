//! [`State`]: everything in a [`Replica`](super::Replica) that its checker checks.

use quorate_core::{LogId, StateError, StateMachine, sessions::Sessions};

use super::{PROTOCOL, erased::AnyAdapter};
use crate::{codec::Step, confirm::Subject, legacy, members::MemberList, problem::catch, upgrade::Versions};

#[derive(Debug)]
pub(super) struct State<M> {
    pub(super) members: MemberList,
    /// They wrap the application's state machine.
    pub(super) sessions: Sessions<M>,
    pub(super) versions: Versions,

    // The remaining fields are not replicated.
    pub(super) adapter: Box<dyn AnyAdapter<M>>,
    /// See [`Subject::last`].
    pub(super) last: Option<LogId>,
    /// Why the replica must stop.
    pub(super) error: Option<String>,
}

impl<M: StateMachine> State<M> {
    /// Returns `false` for a hand-written state machine.
    pub(super) fn is_typed(&self) -> bool {
        self.adapter.kind().is_typed()
    }

    /// Returns whether the cluster can still agree on an initial state: no command can have been applied.
    pub(super) fn takes_initial_state(&self) -> bool {
        let is_untouched = self.versions.is_blank() && self.sessions.open() == 0;
        is_untouched && self.is_typed() && !legacy::ignores_initial_state(&self.members)
    }

    /// Fails if the other members have moved on to a protocol that this release does not know.
    pub(super) fn check_protocol(&self) -> Result<(), StateError> {
        if self.members.protocol() > PROTOCOL {
            return Err("the cluster's data needs a newer release of quorate; upgrade this node".into());
        }
        Ok(())
    }
}

impl<M: StateMachine> Subject for State<M> {
    fn members(&self) -> &MemberList {
        &self.members
    }

    fn last(&self) -> Option<LogId> {
        self.last
    }

    fn applied(&self) -> LogId {
        self.sessions.applied()
    }

    fn is_forming(&self) -> bool {
        self.takes_initial_state() || self.versions.awaits_first_version()
    }

    fn has_earlier_rules(&self) -> bool {
        self.members.cluster != 0 && self.members.protocol() < PROTOCOL
    }

    fn has_error(&self) -> bool {
        self.error.is_some() || self.check_protocol().is_err() || self.sessions.apply_error().is_some()
    }

    fn flush(&mut self) -> bool {
        let flushed = self.sessions.flush();
        flushed.inspect_err(|error| self.error = Some(error.to_string())).is_ok()
    }

    fn state_hash(&self) -> Option<u64> {
        self.sessions.machine().state_hash()
    }

    fn is_cheap_to_hash(&self) -> bool {
        self.adapter.is_cheap_to_hash(self.sessions.machine())
    }

    fn arbitrary_field(&self) -> Option<String> {
        catch(|| self.adapter.arbitrary_field(self.sessions.machine())).ok().flatten()
    }

    fn release_events(&self, may_show: &dyn Fn(Step) -> bool) {
        self.adapter.release_events(self.sessions.machine(), may_show);
    }

    fn report_gap(&self) {
        self.adapter.report_gap(self.sessions.machine());
    }
}
