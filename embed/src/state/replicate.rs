//! [`Replicate`]: what the kinds of replicated state have in common.

use std::{convert::Infallible, marker::PhantomData};

use bytes::Bytes;
use quorate_core::StateMachine;
use quorate_runtime_tokio::BoxFuture;

use super::{memory::Machine, service::Service};
use crate::{
    error::{Error, Result},
    format::{Formats, encode_command},
};

/// What a [`Node`](crate::Node) can replicate: any [`Service`] or [`App`](crate::App), a state
/// [on disk](crate::engine::OnDisk), or a [`Plain`] state machine. This trait is sealed.
pub trait Replicate: sealed::Sealed + 'static {
    /// What [`Node::propose`](crate::Node::propose) takes.
    type Command;
    /// What [`Node::propose`](crate::Node::propose) returns.
    type Reply;
    /// What [`Node::read`](crate::Node::read) sees.
    type State;
    /// What its subscribers receive.
    type Event: Clone + Send + 'static;
    /// The state machine that runs it.
    type Machine: StateMachine;

    #[doc(hidden)]
    const TAKES_BATCHES: bool;
    #[doc(hidden)]
    const TAKES_ENVELOPES: bool;
    #[doc(hidden)]
    const RELEASE: u32;
    #[doc(hidden)]
    fn required_version(command: &Self::Command) -> u32;
    #[doc(hidden)]
    fn encode(command: Self::Command, formats: Formats) -> Result<Bytes>;
    #[doc(hidden)]
    fn decode(reply: Bytes) -> Result<Self::Reply>;
    #[doc(hidden)]
    fn state(machine: &Self::Machine) -> &Self::State;

    /// Runs `read` on the current state, at once or on another thread.
    #[doc(hidden)]
    fn begin_read<R: Send + 'static>(
        machine: &Self::Machine,
        read: impl FnOnce(&Self::State) -> R + Send + 'static,
    ) -> Reading<R> {
        Reading::Done(read(Self::state(machine)))
    }
}

/// A read that has begun.
#[expect(missing_debug_implementations, reason = "it is not exported")]
pub enum Reading<R> {
    Done(R),
    Running(BoxFuture<Result<R>>),
}

impl<R> Reading<R> {
    pub(crate) async fn finish(self) -> Result<R> {
        match self {
            Self::Done(value) => Ok(value),
            Self::Running(result) => result.await,
        }
    }
}

/// **Advanced.** Marks the [`Node`](crate::Node) of a hand-written [`StateMachine`]. See
/// [`Builder::start_machine`](crate::Builder::start_machine).
#[derive(Debug)]
pub struct Plain<M>(PhantomData<fn(M)>);

mod sealed {
    pub trait Sealed {}
    impl<A: super::Service> Sealed for A {}
    impl<M> Sealed for super::Plain<M> {}
    impl<E> Sealed for crate::state::OnDisk<E> {}
}

impl<A: Service> Replicate for A {
    type Command = <A as Service>::Command;
    type Reply = <A as Service>::Reply;
    type State = A;
    type Event = <A as Service>::Event;
    type Machine = Machine<A>;
    const TAKES_BATCHES: bool = true;
    const TAKES_ENVELOPES: bool = A::USES_CONTEXT;
    const RELEASE: u32 = A::VERSION;

    fn required_version(command: &<A as Service>::Command) -> u32 {
        <A as Service>::required_version(command)
    }

    fn encode(command: <A as Service>::Command, formats: Formats) -> Result<Bytes> {
        encode_command(&command, formats).map_err(Error::Encode)
    }

    fn decode(reply: Bytes) -> Result<<A as Service>::Reply> {
        crate::format::decode(&reply).map_err(|error| Error::Reply(error.to_string()))
    }

    fn state(machine: &Machine<A>) -> &A {
        machine.app()
    }
}

impl<M: StateMachine> Replicate for Plain<M> {
    type Command = M::Command;
    type Reply = M::Reply;
    type State = M;
    type Event = Infallible;
    type Machine = M;
    // It may rely on each command having its own log index.
    const TAKES_BATCHES: bool = false;
    const TAKES_ENVELOPES: bool = false;
    const RELEASE: u32 = 1;

    fn required_version(_: &M::Command) -> u32 {
        1
    }

    fn encode(command: M::Command, _: Formats) -> Result<Bytes> {
        Ok(command.into())
    }

    fn decode(reply: Bytes) -> Result<M::Reply> {
        M::Reply::try_from(reply).map_err(|error| Error::Reply(error.to_string()))
    }

    fn state(machine: &M) -> &M {
        machine
    }
}
