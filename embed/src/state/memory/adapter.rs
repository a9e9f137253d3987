//! The [`Adapter`] of a [`Service`].

use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_core::LogId;

use super::{Machine, snapshot};
use crate::{
    error::{Error, Result},
    format::{self, CodecError, Formats, envelope::Envelope},
    state::{
        Context, Replicate, Service, Typed,
        adapter::{Adapter, Failure, Kind, Reading},
        replicate::Sealed,
    },
};

impl<A: Service> Sealed for A {}

impl<A: Service> Typed for A {}

impl<A: Service> Replicate for A {
    type Command = <A as Service>::Command;
    type Reply = <A as Service>::Reply;
    type State = A;
    type Event = <A as Service>::Event;
    type Machine = Machine<A>;
    type PrivateAdapter = MemoryAdapter;
}

#[derive(Debug)]
pub struct MemoryAdapter;

impl<A: Service> Adapter<A> for MemoryAdapter {
    const KIND: Kind = Kind::Memory { uses_context: A::USES_CONTEXT };
    const VERSION: u32 = A::VERSION;

    fn required_version(command: &A::Command) -> u32 {
        A::required_version(command)
    }

    fn encode(command: A::Command, formats: Formats) -> Result<Bytes> {
        format::encode_command(&command, formats).map_err(Error::Encode)
    }

    fn decode(reply: Bytes) -> Result<A::Reply> {
        format::decode(&reply).map_err(|error| Error::Reply(error.to_string()))
    }

    fn begin_read<R>(machine: &Machine<A>, read: impl FnOnce(&A) -> R) -> Reading<R> {
        Reading::Done(read(&machine.app))
    }

    type Target = A;

    fn apply(state: &mut A, command: A::Command, cx: &mut Context<A>) -> Result<A::Reply, Failure> {
        Ok(state.apply(command, cx))
    }

    fn migrate(state: &mut A, version: u32, cx: &mut Context<A>) -> Result<(), Failure> {
        state.migrate(version, cx);
        Ok(())
    }

    fn inspect(state: &A, look: impl FnOnce(&A, Option<u64>)) -> Result<(), String> {
        look(state, state.state_hash());
        Ok(())
    }

    fn switch_version(
        machine: &mut Machine<A>,
        entry: LogId,
        envelope: Option<Envelope>,
        versions: RangeInclusive<u32>,
    ) {
        machine.executor.migrate::<A>(&mut machine.app, entry, envelope, versions);
    }

    fn reset_clock(machine: &mut Machine<A>, entry: LogId, envelope: Envelope) {
        machine.executor.reset_clock::<A>(entry, envelope);
    }

    fn configure(machine: &mut Machine<A>, formats: Formats, version: u32) {
        machine.snapshots.formats = formats;
        machine.executor.version = version;
    }

    fn export(machine: &Machine<A>) -> Result<Bytes, CodecError> {
        snapshot::read_back(&machine.app, Formats::All).map(|(bytes, _)| bytes)
    }

    fn has_arbitrary_hash(machine: &Machine<A>) -> bool {
        snapshot::has_arbitrary_hash(&machine.app)
    }
}
