//! [`Plain`]: a hand-written state machine, which does its own encoding.

use std::{convert::Infallible, marker::PhantomData};

use bytes::Bytes;
use quorate_core::StateMachine;

use crate::{
    apply::{Adapter, Context, Failure, Reading, Replicate, Sealed},
    env::Kind,
    error::{Error, Result},
};

/// **Advanced.** Marks the [`Node`](crate::Node) of a hand-written [`StateMachine`]. See
/// [`Builder::start_machine`](crate::Builder::start_machine).
#[derive(Debug)]
pub struct Plain<M>(PhantomData<fn(M)>);

impl<M> Sealed for Plain<M> {}

impl<M: StateMachine> Replicate for Plain<M> {
    type Command = M::Command;
    type Reply = M::Reply;
    type State = M;
    type Event = Infallible;
    type Machine = M;
    type PrivateAdapter = PlainAdapter;
}

#[derive(Debug)]
pub struct PlainAdapter;

impl<M: StateMachine> Adapter<Plain<M>> for PlainAdapter {
    const KIND: Kind = Kind::Plain;
    const VERSION: u32 = 1;

    fn required_version(_: &M::Command) -> u32 {
        1
    }

    fn encode(command: M::Command) -> Result<Bytes> {
        Ok(command.into())
    }

    fn decode(reply: Bytes) -> Result<M::Reply> {
        M::Reply::try_from(reply).map_err(|error| Error::Reply(error.to_string()))
    }

    fn begin_read<R>(machine: &M, read: impl FnOnce(&M) -> R) -> Reading<R> {
        Reading::Done(read(machine))
    }

    /// The state machine applies whole entries itself, so there are no steps.
    type Target = Infallible;

    fn apply(target: &mut Infallible, _: M::Command, _: &mut Context<Plain<M>>) -> Result<M::Reply, Failure> {
        match *target {}
    }

    fn migrate(target: &mut Infallible, _: u32, _: &mut Context<Plain<M>>) -> Result<(), Failure> {
        match *target {}
    }

    fn inspect(target: &Infallible, _: impl FnOnce(&M, &dyn Fn() -> Option<u64>)) -> Result<(), String> {
        match *target {}
    }
}
