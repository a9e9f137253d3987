//! An embedded replicated service: three nodes, each with an on-disk store, connected by QUIC with mutual
//! TLS. Here they share one process. On separate machines, each would listen on an address known to the
//! others and use `pki::Identity::load` to load a certificate from `quorate ca issue`.
//!
//!     cargo run -p quorate-coord --example embedded

use std::{collections::BTreeMap, error::Error, sync::Arc};

use bytes::Bytes;
use quorate_core::{Entry, GroupId, Membership, NodeId, StateError, StateMachine};
use quorate_runtime_tokio::Node;
use quorate_storage_redb::{Identity, RedbStore};
use quorate_transport_quic::{ClusterId, Options, QuicTransport, pki::Ca};
use serde::{Deserialize, Serialize};

/// The command: add an amount to an account.
#[derive(Serialize, Deserialize)]
struct Deposit(String, u64);

/// The reply: the new balance.
#[derive(Serialize, Deserialize, Debug)]
struct Balance(u64);

/// The replicated state.
#[derive(Default)]
struct Bank {
    balances: BTreeMap<String, u64>,
    error: Option<String>,
}

impl StateMachine for Bank {
    type Command = Deposit;
    type Reply = Balance;

    fn apply(&mut self, entry: &Entry) -> Balance {
        let Ok(Deposit(account, amount)) = serde_json::from_slice(&entry.payload) else {
            // A newer release may understand the command, so stop this replica rather than skip it.
            self.error = Some("cannot decode the command; upgrade this node".into());
            return Balance(0);
        };
        let balance = self.balances.entry(account).or_default();
        *balance = balance.saturating_add(amount);
        Balance(*balance)
    }

    fn apply_error(&self) -> Option<StateError> {
        self.error.as_deref().map(StateError::from)
    }
}

impl From<Deposit> for Bytes {
    fn from(deposit: Deposit) -> Self {
        serde_json::to_vec(&deposit).expect("a text and a number have a JSON form").into()
    }
}

impl From<Balance> for Bytes {
    fn from(balance: Balance) -> Self {
        serde_json::to_vec(&balance).expect("a number has a JSON form").into()
    }
}

impl TryFrom<Bytes> for Balance {
    type Error = serde_json::Error;

    fn try_from(bytes: Bytes) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(&bytes)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (ids, cluster) = ([1, 2, 3].map(NodeId), ClusterId(0x00c0_ffee));
    let (data, ca) = (tempfile::tempdir()?, Ca::generate(cluster)?);

    let mut transports = Vec::new();
    for id in ids {
        let options = Options::new("127.0.0.1:0".parse()?, ca.issue(id)?.identity()?);
        transports.push((id, Arc::new(QuicTransport::bind(options)?)));
    }
    let mut nodes = Vec::new();
    for (id, transport) in &transports {
        for (peer, other) in &transports {
            transport.set_peer(*peer, other.local_addr())?;
        }
        // Create the store on first start only. Later starts use `RedbStore::open(dir, identity)`.
        let (dir, identity) =
            (data.path().join(id.to_string()), Identity { cluster: cluster.0.into(), node: *id });
        let store = RedbStore::create(dir, identity, &[(GroupId(0), Membership::of_voters(ids))])?;
        let builder = Node::builder(*id).store(store).transport(transport.clone());
        nodes.push(builder.start(Bank::default()).await?);
    }

    for node in &nodes {
        let Balance(balance) = node.propose(Deposit("ada".into(), 10)).await?;
        println!("node {} adds 10: {balance}", node.id());
    }
    for node in &nodes {
        let balance = node.read(|bank| bank.balances.get("ada").copied()).await?;
        println!("node {} reads {balance:?}", node.id());
    }
    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}
