//! Answers as a Redis Sentinel, so that clients fail over without a load balancer.
//!
//! Every node serves every command, so each names itself as the master, provided that it reaches a quorum. A client
//! that gets no such answer asks the next node in its list.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use super::{
    arguments::{Arguments, Parsed, ensure},
    client::Control,
    command::Command,
    execute::refusal,
    reply::Reply,
};
use crate::context::Context;

/// The name of the one master.
const NAME: &str = "quorate";

/// What the connections of one listener share.
#[derive(Default)]
pub(super) struct Sentinel {
    /// The address to report, if not the one at which each client has reached the node.
    pub(super) advertised: Option<Arc<str>>,
    has_answered: AtomicBool,
}

impl Sentinel {
    pub(super) fn new(advertised: Option<Arc<str>>) -> Arc<Self> {
        Arc::new(Self { advertised, ..Self::default() })
    }

    /// Returns whether a new connection may be that of a Sentinel client. Some of those look for another master only
    /// when they lose their connection, so it must be closed when the node has no leader.
    pub(super) fn has_clients(&self) -> bool {
        self.has_answered.load(Relaxed)
    }
}

/// The form in which a client asks for the master.
#[derive(Clone, Copy)]
pub(super) enum Query {
    Address,
    One,
    All,
}

pub(super) fn address(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    Ok(check_name(arguments).map_or(Command::Constant(Reply::NilArray), |()| ask(Query::Address)))
}

pub(super) fn master(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    check_name(arguments).map(|()| ask(Query::One))
}

pub(super) fn masters(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    arguments.end().map(|()| ask(Query::All))
}

/// Lists replicas or other sentinels. A node does not know where its peers serve Redis clients.
pub(super) fn others(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    check_name(arguments).map(|()| Command::Constant(Reply::array([])))
}

/// Clients confirm with this that a sentinel's answer is right.
pub(super) fn role(arguments: &mut Arguments<'_>) -> Parsed<Command> {
    arguments.end()?;
    Ok(Command::Constant(Reply::array([Reply::text("master"), Reply::Integer(0), Reply::array([])])))
}

fn check_name(arguments: &mut Arguments<'_>) -> Parsed<()> {
    ensure(arguments.next()? == NAME, "No such master with that name: the name is quorate")
}

const fn ask(query: Query) -> Command {
    Command::Control(Control::Sentinel(query))
}

/// `address` is `HOST:PORT`, with an IPv6 address in brackets.
pub(super) async fn answer(
    context: &Context,
    sentinel: &Sentinel,
    query: Query,
    address: &str,
) -> Parsed<Reply> {
    context.read(false, |_machine| Ok(())).await.map_err(|status| refusal(&status))?;
    sentinel.has_answered.store(true, Relaxed);
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    let [host, port] = [host.trim_matches(['[', ']']), port].map(|text| Reply::text(text.to_owned()));
    let master = |host, port| {
        let (name, flags) = (Reply::text(NAME), Reply::text("master"));
        let counts = [("num-slaves", "0"), ("num-other-sentinels", "0"), ("quorum", "1")];
        let fields = [
            ("name", name),
            ("ip", host),
            ("port", port),
            ("flags", flags.clone()),
            ("role-reported", flags),
        ];
        Reply::Map(fields.into_iter().chain(counts.map(|(name, count)| (name, Reply::text(count)))).collect())
    };
    Ok(match query {
        Query::Address => Reply::array([host, port]),
        Query::One => master(host, port),
        Query::All => Reply::array([master(host, port)]),
    })
}
