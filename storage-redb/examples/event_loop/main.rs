//! A replicated counter without an async runtime: one process per node, TCP, `RedbStore`, sessions and
//! snapshots. `docs/event-loop.md` shows how to run it.
//!
//! Connections are neither authenticated nor encrypted, so use it on loopback only.

mod client;
mod counter;
mod net;
mod node;
mod snapshots;

use std::{collections::BTreeMap, net::SocketAddr, process::ExitCode};

use quorate_core::{GroupId, Membership, NodeId, StateError, sessions::SessionId};
use quorate_storage_redb::{Identity, RedbStore};

type Result<T> = std::result::Result<T, StateError>;

const GROUP: GroupId = GroupId(0);

const USAGE: &str = "usage: event_loop NODES COMMAND

NODES is a comma-separated list of IP:PORT. Node ids are positions in it, from 1.

  init ID DIR             Create a node's store, once
  run ID DIR              Run a node, and record it in DIR for `quorate-sim flight`
  register                Open a session and print its id
  add SESSION SEQ AMOUNT  Add to the counter and print the total; SEQ counts from 1
  read                    Print the total, as read by the first node that answers";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match run(&args.iter().map(String::as_str).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &[&str]) -> Result<()> {
    let [nodes, command @ ..] = args else { return Err(USAGE.into()) };
    let addresses = nodes.split(',').map(parse).collect::<Result<Vec<SocketAddr>>>()?;
    let nodes: BTreeMap<_, _> = (1..).map(NodeId).zip(addresses.iter().copied()).collect();
    let identity = |id: &str| -> Result<Identity> {
        let node = NodeId(parse(id)?);
        if !nodes.contains_key(&node) {
            return Err(format!("node id {node} is not between 1 and {}", nodes.len()).into());
        }
        // A real service generates a random cluster id when the cluster is created.
        Ok(Identity { cluster: 1, node })
    };
    match *command {
        // This is a separate command because an empty directory may also mean a lost disk.
        ["init", id, dir] => {
            RedbStore::create(dir, identity(id)?, &[(GROUP, Membership::of_voters(nodes.keys().copied()))])?;
        }
        ["run", id, dir] => {
            let identity = identity(id)?;
            node::Node::start(identity.node, RedbStore::open(dir, identity)?, dir.as_ref(), &nodes)?.run()?;
        }
        ["register"] => println!("{}", client::register(&addresses)?),
        ["add", session, seq, amount] => {
            println!("{}", client::add(&addresses, SessionId(parse(session)?), parse(seq)?, parse(amount)?)?);
        }
        ["read"] => println!("{}", client::read(&addresses)?),
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<T> {
    text.parse().map_err(|error| format!("invalid argument {text:?}: {error}\n\n{USAGE}").into())
}
