//! [`Replicate`]: what the kinds of replicated state have in common.

use quorate_core::StateMachine;
use serde::{Serialize, de::DeserializeOwned};

use super::adapter::Adapter;

/// What a [`Node`](crate::Node) can replicate: any [`Service`](crate::app::Service) or [`App`](crate::App), a state
/// [on disk](crate::engine::OnDisk), or a [`Plain`](crate::machine::Plain) state machine. This trait is sealed.
pub trait Replicate: Sealed + Sized + 'static {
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

    // The name is unusual, because it could be ambiguous with an item of the application's own traits.
    #[doc(hidden)]
    type PrivateAdapter: Adapter<Self>;
}

/// A state whose commands and replies are serde types: any [`Service`](crate::app::Service) or [`App`](crate::App), or a
/// state [on disk](crate::engine::OnDisk).
pub trait Typed:
    Replicate<Command: Serialize + DeserializeOwned, Reply: Serialize + DeserializeOwned>
{
}

pub trait Sealed {}
