//! A replicated counter without an async runtime: one process per node, `mio`, `RedbStore`, sessions, snapshots and
//! membership changes. `node.rs` has the loop, and `docs/event-loop.md` explains it.
//!
//! Connections are neither authenticated nor encrypted, so use it on loopback only.

mod client;
mod counter;
mod net;
mod node;
mod protocol;

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    net::SocketAddr,
    process::ExitCode,
    time::Duration,
};

use quorate_core::{Config, GroupId, Membership, NodeId, StateError, driver::Options};
use quorate_storage_redb::{Identity, RedbStore};

use crate::{client::Client, net::Net, node::Node, protocol::Request};

type Result<T> = std::result::Result<T, StateError>;

const USAGE: &str = "usage: event_loop NODES COMMAND

NODES is a comma-separated list of IP:PORT. Node ids are positions in it, from 1. It may
include nodes that join later.

  init ID DIR VOTERS      Create a node's store, once. VOTERS is a list of ids such as 1,2,3:
                          the founding nodes, or the current voters for a node that joins
  run ID DIR [ENTRIES]    Run a node. It takes a snapshot after this many entries (100000)
  register                Open a session and print its id
  add SESSION SEQ AMOUNT  Add to the counter and print the total; SEQ counts from 1
  read                    Print the total
  add-member ID           Add a node, which becomes a voter once it has caught up
  remove-member ID        Remove a node
  load CLIENTS SECONDS    Add as fast as possible, and print the rate";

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
    let nodes = nodes.split(',').map(parse).collect::<Result<Vec<SocketAddr>>>()?;
    let node_id = |text: &str| -> Result<NodeId> {
        let id: usize = parse(text)?;
        if !(1..=nodes.len()).contains(&id) {
            return Err(
                format!("NODES has no address for node {id}; its ids are 1 to {}", nodes.len()).into()
            );
        }
        Ok(NodeId(id as u64))
    };

    match *command {
        // This is a separate command because an empty directory may also mean a lost disk.
        ["init", id, dir, voters] => {
            let voters = voters.split(',').map(node_id).collect::<Result<Vec<_>>>()?;
            RedbStore::create(dir, identity(node_id(id)?), &[(GroupId(0), Membership::of_voters(voters))])?;
        }
        ["run", id, dir] => serve(&nodes, node_id(id)?, dir, None)?,
        ["run", id, dir, entries] => serve(&nodes, node_id(id)?, dir, Some(parse(entries)?))?,
        ["load", clients, seconds] => {
            client::load(&nodes, parse(clients)?, Duration::from_secs(parse(seconds)?))?;
        }
        _ => {
            let line = command.join(" ");
            let request = Request::parse(&line).map_err(|error| format!("{error}\n\n{USAGE}"))?;
            if let Request::AddMember(id) = request {
                node_id(&id.to_string())?;
            }
            println!("{}", Client::new(&nodes).request(&line)?);
        }
    }
    Ok(())
}

fn serve(nodes: &[SocketAddr], id: NodeId, dir: &str, snapshot_entries: Option<u64>) -> Result<()> {
    // The standard library seeds `RandomState` from the operating system.
    let run = RandomState::new().hash_one(id);
    let mut options = Options::new("counter", Config::new(id), run);
    if let Some(entries) = snapshot_entries {
        options.snapshots.entries = entries;
        options.snapshots.keep_entries = entries / 10;
    }

    let store = RedbStore::open(dir, identity(id))?;
    let addresses: BTreeMap<_, _> = (1..).map(NodeId).zip(nodes.iter().copied()).collect();
    let net = Net::listen(addresses[&id], addresses)?;
    Node::start(&options, store, net)?.run()
}

/// The store records this, and refuses to be opened as any other node.
const fn identity(node: NodeId) -> Identity {
    Identity { cluster: 1, node }
}

fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<T> {
    text.parse().map_err(|error| format!("invalid argument {text:?}: {error}").into())
}
