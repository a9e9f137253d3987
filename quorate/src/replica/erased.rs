//! An object-safe form of an [`Adapter`], for a [`Replica`](super::Replica), which does not know the state's type.

use std::{
    fmt::Debug,
    marker::PhantomData,
    panic::{RefUnwindSafe, UnwindSafe},
};

use bytes::Bytes;
use quorate_core::{Entry, LogId, StateError};
use quorate_runtime_tokio::BoxFuture;

use crate::{
    apply::{Adapter, Check, Replicate, Settings, Switch, Trial, Verdict},
    codec::{CodecError, Step, envelope::Envelope},
    env::Kind,
};

/// What a replica uses of an [`Adapter`]. It knows the state machine `M`, but not the state in it.
pub(super) trait AnyAdapter<M>: Debug + Send + Sync + UnwindSafe + RefUnwindSafe {
    fn kind(&self) -> Kind;
    fn switch_version(&self, machine: &mut M, switch: Switch);
    fn dry_run(&self, machine: &M, switch: Switch, twice: bool) -> Result<(), String>;
    fn check_timers(&self, machine: &M, checks_values: bool) -> Result<(), String>;
    fn reset_clock(&self, machine: &mut M, entry: LogId, envelope: Envelope);
    fn rebuild_indexes(&self, machine: &mut M) -> Result<(), StateError>;
    fn report_gap(&self, machine: &M);
    fn release_events(&self, machine: &M, may_show: &dyn Fn(Step) -> bool);
    fn configure(&self, machine: &mut M, settings: Settings);
    fn check_release(&self, machine: &M, check: Check, switch: Option<Switch>) -> Option<BoxFuture<Verdict>>;
    fn maintenance(&self, machine: &M, is_space_low: bool) -> Option<BoxFuture<()>>;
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

    fn switch_version(&self, machine: &mut S::Machine, switch: Switch) {
        S::PrivateAdapter::switch_version(machine, switch);
    }

    fn dry_run(&self, machine: &S::Machine, switch: Switch, twice: bool) -> Result<(), String> {
        S::PrivateAdapter::dry_run(machine, switch, twice)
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
            sinks.0.gate.report_gap();
        }
    }

    fn release_events(&self, machine: &S::Machine, may_show: &dyn Fn(Step) -> bool) {
        if let Some(sinks) = S::PrivateAdapter::sinks(machine) {
            sinks.0.gate.release(may_show);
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

    fn maintenance(&self, machine: &S::Machine, is_space_low: bool) -> Option<BoxFuture<()>> {
        S::PrivateAdapter::maintenance(machine, is_space_low)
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
