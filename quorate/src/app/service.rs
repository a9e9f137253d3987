//! [`Service`]: a replicated state whose commands can read the time, set timers and emit events.

use std::convert::Infallible;

use serde::{Serialize, de::DeserializeOwned};

use super::simple::App;
use crate::{apply::Context, codec::hash};

/// A replicated state, the commands that change it, and the events that it reports.
///
/// ```
/// use std::{collections::BTreeSet, time::Duration};
///
/// use quorate::service::{Context, Service};
/// use serde::{Deserialize, Serialize};
///
/// /// The users who have signed in during the last hour.
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Logins {
///     users: BTreeSet<String>,
/// }
///
/// #[derive(Serialize, Deserialize)]
/// enum Command {
///     SignIn(String),
///     Expire(String),
/// }
///
/// impl Service for Logins {
///     type Command = Command;
///     type Reply = ();
///     type Event = String;
///
///     fn apply(&mut self, command: Command, cx: &mut Context<Self>) {
///         match command {
///             Command::SignIn(user) => {
///                 if self.users.insert(user.clone()) {
///                     cx.schedule(Duration::from_secs(3600), Command::Expire(user));
///                 }
///             }
///             Command::Expire(user) => {
///                 self.users.remove(&user);
///                 cx.emit(format!("{user} was signed out"));
///             }
///         }
///     }
/// }
/// ```
///
/// An [`App`] is a service that needs no [`Context`]. Its rules apply to every service:
///
/// - [Determinism](App#determinism): take the time and random numbers from the context, and nowhere else.
/// - [Upgrades](App#upgrades): behave like the previous release until the [version](Context::version) rises. That
///   includes the first use of the clock, random numbers or timers in a release that turns an `App` into a service.
///   Keep a command for as long as a timer may hold it.
/// - [Encoding](App#encoding) and [large states](App#large-states).
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a replicated state",
    note = "implement `quorate::App` for it, or `quorate::service::Service` if it needs time, timers or events",
    note = "both need `#[derive(Clone, serde::Serialize, serde::Deserialize)]`",
    note = "a state in tables starts with `start_tables`, and its node is a `Node<Tables<{Self}>>`"
)]
pub trait Service: Clone + Serialize + DeserializeOwned + Send + 'static {
    /// A request to change the state.
    type Command: Serialize + DeserializeOwned;
    /// The result that the proposer of a command receives.
    type Reply: Serialize + DeserializeOwned;
    /// What [subscribers](crate::Node::subscribe) receive. Events are never stored or sent: each replica emits its own.
    type Event: Clone + Send + 'static;

    /// See [`App::VERSION`].
    const VERSION: u32 = 1;

    /// Whether commands carry the time and a seed.
    #[doc(hidden)]
    const USES_CONTEXT: bool = true;

    /// Applies one command, which a client has proposed or a timer has held. Report an invalid command in the reply,
    /// because a [panic](crate::App#panics) is slow.
    fn apply(&mut self, command: Self::Command, cx: &mut Context<Self>) -> Self::Reply;

    /// Like [`App::migrate`], with a context.
    fn migrate(&mut self, version: u32, cx: &mut Context<Self>) {
        let _ = (version, cx);
    }

    /// See [`App::required_version`].
    fn required_version(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// See [`App::frees_space`].
    fn frees_space(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// See [`App::state_hash`].
    fn state_hash(&self) -> Option<u64> {
        hash::of(self)
    }

    /// See [`App::is_brief`].
    fn is_brief(&self) -> bool {
        false
    }
}

impl<A: App> Service for A {
    type Command = <A as App>::Command;
    type Reply = <A as App>::Reply;
    type Event = Infallible;

    const VERSION: u32 = <A as App>::VERSION;
    const USES_CONTEXT: bool = false;

    fn apply(&mut self, command: <A as App>::Command, _: &mut Context<Self>) -> <A as App>::Reply {
        App::apply(self, command)
    }

    fn migrate(&mut self, version: u32, _: &mut Context<Self>) {
        App::migrate(self, version);
    }

    fn required_version(command: &<A as App>::Command) -> u32 {
        <A as App>::required_version(command)
    }

    fn frees_space(command: &<A as App>::Command) -> bool {
        <A as App>::frees_space(command)
    }

    fn state_hash(&self) -> Option<u64> {
        App::state_hash(self)
    }

    fn is_brief(&self) -> bool {
        App::is_brief(self)
    }
}
