//! Object-safe forms of a [`Replica`] and of its state's [`Adapter`], for code that does not know their types.

use std::{
    fmt::Debug,
    marker::PhantomData,
    ops::RangeInclusive,
    panic::{RefUnwindSafe, UnwindSafe},
};

use bytes::Bytes;
use quorate_core::{LogId, StateMachine};
use quorate_runtime_tokio::AnyMachine;

use super::{Due, Replica};
use crate::{
    format::{CodecError, Formats, envelope::Envelope},
    state::{Adapter, Kind, Replicate},
};

/// What a node's tasks read from its [`Replica`].
pub(crate) trait AnyReplica {
    fn due(&self) -> Option<Due>;
    fn export(&self) -> Result<Bytes, CodecError>;
    fn initial_hash(&self) -> Option<u64>;
    fn record_hash(&self) -> Option<u64>;
    fn has_arbitrary_hash(&self) -> bool;
    fn can_reset_clock(&self) -> bool;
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
        self.adapter.export(self.machine())
    }

    fn initial_hash(&self) -> Option<u64> {
        Self::initial_hash(self)
    }

    fn record_hash(&self) -> Option<u64> {
        Self::record_hash(self)
    }

    fn has_arbitrary_hash(&self) -> bool {
        Self::has_arbitrary_hash(self)
    }

    fn can_reset_clock(&self) -> bool {
        Self::can_reset_clock(self)
    }
}

/// What a [`Replica`] uses of an [`Adapter`]. It knows the state machine `M`, but not the state in it.
pub(super) trait AnyAdapter<M>: Debug + Send + Sync + UnwindSafe + RefUnwindSafe {
    fn kind(&self) -> Kind;
    fn version(&self) -> u32;
    fn switch_version(
        &self,
        machine: &mut M,
        entry: LogId,
        envelope: Option<Envelope>,
        versions: RangeInclusive<u32>,
    );
    fn reset_clock(&self, machine: &mut M, entry: LogId, envelope: Envelope);
    fn configure(&self, machine: &mut M, formats: Formats, version: u32);
    fn export(&self, machine: &M) -> Result<Bytes, CodecError>;
    fn has_arbitrary_hash(&self, machine: &M) -> bool;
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

    fn switch_version(
        &self,
        machine: &mut S::Machine,
        entry: LogId,
        envelope: Option<Envelope>,
        versions: RangeInclusive<u32>,
    ) {
        S::PrivateAdapter::switch_version(machine, entry, envelope, versions);
    }

    fn reset_clock(&self, machine: &mut S::Machine, entry: LogId, envelope: Envelope) {
        S::PrivateAdapter::reset_clock(machine, entry, envelope);
    }

    fn configure(&self, machine: &mut S::Machine, formats: Formats, version: u32) {
        S::PrivateAdapter::configure(machine, formats, version);
    }

    fn export(&self, machine: &S::Machine) -> Result<Bytes, CodecError> {
        S::PrivateAdapter::export(machine)
    }

    fn has_arbitrary_hash(&self, machine: &S::Machine) -> bool {
        S::PrivateAdapter::has_arbitrary_hash(machine)
    }
}
