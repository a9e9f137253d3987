//! Object-safe forms of a [`Replica`] and of its state's [`Adapter`], for code that does not know their types.

use std::{
    fmt::Debug,
    marker::PhantomData,
    panic::{RefUnwindSafe, UnwindSafe},
};

use bytes::Bytes;
use quorate_core::{Entry, EntryKind, LogId, NodeId, StateError, StateMachine};
use quorate_runtime_tokio::{AnyMachine, BoxFuture};

use super::{Announcement, Due, PROTOCOL, Replica};
use crate::{
    apply::{Adapter, Check, Replicate, Settings, Switch, Trial, Verdict},
    codec::{CodecError, Step, envelope::Envelope},
    env::Kind,
    problem::catch,
};

/// What a node's tasks read from its [`Replica`].
pub(crate) trait AnyReplica {
    fn due(&self) -> Option<Due>;
    fn export(&self) -> Result<Bytes, CodecError>;
    fn initial_hash(&self) -> Option<u64>;
    /// Returns a field whose hash differs between equal states.
    fn arbitrary_field(&self) -> Option<String>;
    fn takes_snapshots(&self) -> bool;
    /// Returns whether the application's state must not be used, because a failed step awaits its verdict.
    fn is_undecided(&self) -> bool;
    /// If nothing has changed since the last confirmation, returns whether the state still matches it.
    fn check_at_rest(&self) -> Option<bool>;
    fn check_timers(&self) -> Result<(), String>;
    fn rehearse(&self, version: u32, envelope: Option<Envelope>) -> Result<(), String>;
    fn has_announcement(&self, announcement: &Announcement) -> bool;
    fn offers(&self) -> Vec<(NodeId, u32)>;
    /// Returns whether any member has announced that a switch needs the operator's word.
    fn is_manual(&self) -> bool;
    fn is_forming(&self) -> bool;
    fn check_release(&self, check: Check, envelope: Option<Envelope>) -> Option<BoxFuture<Verdict>>;
    fn upkeep(&self, is_space_low: bool) -> Option<BoxFuture<()>>;

    /// Begins to try an encoded command on a copy of the state, as if it were the next entry.
    fn begin_trial(&self, command: Bytes) -> Option<Trial>;
    /// Returns the members that have published the same versions as this node's release has.
    fn members_on_this_release(&self) -> Vec<NodeId>;
}

/// Finds the replica in the runtime's state machine.
pub(crate) type DowncastReplica = fn(&AnyMachine) -> &dyn AnyReplica;

impl<M: StateMachine> Replica<M> {
    /// The [`DowncastReplica`] for this type.
    pub(crate) fn downcast(machine: &AnyMachine) -> &dyn AnyReplica {
        machine.downcast_ref::<Self>()
    }
}

impl<M: StateMachine> AnyReplica for Replica<M> {
    fn due(&self) -> Option<Due> {
        Self::due(self)
    }

    fn export(&self) -> Result<Bytes, CodecError> {
        catch(|| self.adapter.export(self.machine()))
            .unwrap_or_else(|panic| Err(CodecError::Encode(format!("its serde code {panic}"))))
    }

    fn members_on_this_release(&self) -> Vec<NodeId> {
        let own = (PROTOCOL, self.adapter.version());
        let members =
            self.members.members.iter().filter(|member| (member.protocol, member.app_version) == own);
        members.map(|member| NodeId(member.id)).collect()
    }

    fn initial_hash(&self) -> Option<u64> {
        Self::initial_hash(self)
    }

    fn arbitrary_field(&self) -> Option<String> {
        Self::arbitrary_field(self)
    }

    fn is_undecided(&self) -> bool {
        Self::is_undecided(self)
    }

    fn takes_snapshots(&self) -> bool {
        self.is_typed() || self.machine().freeze().is_some()
    }

    fn check_at_rest(&self) -> Option<bool> {
        Self::check_at_rest(self, || self.split_hash())
    }

    fn check_timers(&self) -> Result<(), String> {
        let checks_values = !self.monitor.is_accepting.get();
        catch(|| self.adapter.check_timers(self.machine(), checks_values))
            .unwrap_or_else(|panic| Err(format!("decoding the command of a pending timer {panic}")))
    }

    fn rehearse(&self, version: u32, envelope: Option<Envelope>) -> Result<(), String> {
        catch(|| Self::rehearse(self, version, envelope))
            .unwrap_or_else(|panic| Err(format!("copying, encoding or hashing the state {panic}")))
    }

    fn has_announcement(&self, announcement: &Announcement) -> bool {
        let build = self.count.verdicts.builds.get(&announcement.node);
        self.releases.of(announcement.node) == Some(announcement) && build == Some(&announcement.build)
    }

    fn offers(&self) -> Vec<(NodeId, u32)> {
        Self::offers(self).collect()
    }

    fn is_manual(&self) -> bool {
        self.releases.is_manual(&self.members)
    }

    fn is_forming(&self) -> bool {
        Self::is_forming(self)
    }

    fn check_release(&self, check: Check, envelope: Option<Envelope>) -> Option<BoxFuture<Verdict>> {
        Self::check_release(self, check, envelope)
    }

    fn upkeep(&self, is_space_low: bool) -> Option<BoxFuture<()>> {
        self.adapter.upkeep(self.machine(), is_space_low)
    }

    fn begin_trial(&self, command: Bytes) -> Option<Trial> {
        let last = self.last.filter(|_| !self.is_withdrawn())?;
        let entry = Entry {
            id: LogId::new(last.term, last.index.next()),
            kind: EntryKind::Command,
            payload: command,
        };
        catch(|| self.adapter.begin_trial(self.machine(), entry)).ok()?
    }
}

/// What a [`Replica`] uses of an [`Adapter`]. It knows the state machine `M`, but not the state in it.
pub(super) trait AnyAdapter<M>: Debug + Send + Sync + UnwindSafe + RefUnwindSafe {
    fn kind(&self) -> Kind;
    fn version(&self) -> u32;
    fn switch_version(&self, machine: &mut M, switch: Switch);
    fn rehearse(&self, machine: &M, switch: Switch, twice: bool) -> Result<(), String>;
    fn check_timers(&self, machine: &M, checks_values: bool) -> Result<(), String>;
    fn reset_clock(&self, machine: &mut M, entry: LogId, envelope: Envelope);
    fn rebuild_indexes(&self, machine: &mut M) -> Result<(), StateError>;
    fn report_gap(&self, machine: &M);
    fn release_events(&self, machine: &M, may_show: &dyn Fn(Step) -> bool);
    fn configure(&self, machine: &mut M, settings: Settings);
    fn check_release(&self, machine: &M, check: Check, switch: Option<Switch>) -> Option<BoxFuture<Verdict>>;
    fn upkeep(&self, machine: &M, is_space_low: bool) -> Option<BoxFuture<()>>;
    fn begin_trial(&self, machine: &M, entry: Entry) -> Option<Trial>;
    fn export(&self, machine: &M) -> Result<Bytes, CodecError>;
    fn arbitrary_field(&self, machine: &M) -> Option<String>;
    fn is_cheap_to_hash(&self, machine: &M) -> bool;
}

pub(super) fn adapter_of<S: Replicate>() -> Box<dyn AnyAdapter<S::Machine>> {
    Box::new(PhantomData::<fn(S)>)
}

impl<S: Replicate> AnyAdapter<S::Machine> for PhantomData<fn(S)> {
    fn kind(&self) -> Kind {
        S::PrivateAdapter::KIND
    }

    fn version(&self) -> u32 {
        S::PrivateAdapter::VERSION
    }

    fn switch_version(&self, machine: &mut S::Machine, switch: Switch) {
        S::PrivateAdapter::switch_version(machine, switch);
    }

    fn rehearse(&self, machine: &S::Machine, switch: Switch, twice: bool) -> Result<(), String> {
        S::PrivateAdapter::rehearse(machine, switch, twice)
    }

    fn check_timers(&self, machine: &S::Machine, checks_values: bool) -> Result<(), String> {
        S::PrivateAdapter::check_timers(machine, checks_values)
    }

    fn rebuild_indexes(&self, machine: &mut S::Machine) -> Result<(), StateError> {
        S::PrivateAdapter::rebuild_indexes(machine)
    }

    fn reset_clock(&self, machine: &mut S::Machine, entry: LogId, envelope: Envelope) {
        S::PrivateAdapter::reset_clock(machine, entry, envelope);
    }

    fn report_gap(&self, machine: &S::Machine) {
        if let Some(sinks) = S::PrivateAdapter::sinks(machine) {
            sinks.0.report_gap();
        }
    }

    fn release_events(&self, machine: &S::Machine, may_show: &dyn Fn(Step) -> bool) {
        if let Some(sinks) = S::PrivateAdapter::sinks(machine) {
            sinks.0.release(may_show);
        }
    }

    fn configure(&self, machine: &mut S::Machine, settings: Settings) {
        S::PrivateAdapter::configure(machine, settings);
    }

    fn check_release(
        &self,
        machine: &S::Machine,
        check: Check,
        switch: Option<Switch>,
    ) -> Option<BoxFuture<Verdict>> {
        S::PrivateAdapter::check_release(machine, check, switch)
    }

    fn upkeep(&self, machine: &S::Machine, is_space_low: bool) -> Option<BoxFuture<()>> {
        S::PrivateAdapter::upkeep(machine, is_space_low)
    }

    fn begin_trial(&self, machine: &S::Machine, entry: Entry) -> Option<Trial> {
        S::PrivateAdapter::begin_trial(machine, entry)
    }

    fn export(&self, machine: &S::Machine) -> Result<Bytes, CodecError> {
        S::PrivateAdapter::export(machine)
    }

    fn arbitrary_field(&self, machine: &S::Machine) -> Option<String> {
        S::PrivateAdapter::arbitrary_field(machine)
    }

    fn is_cheap_to_hash(&self, machine: &S::Machine) -> bool {
        S::PrivateAdapter::is_cheap_to_hash(machine)
    }
}
