//! Client sessions over real clusters: what is sent again is applied once.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::sessions::{Command, Reply};
use quorate_core::{Membership, NodeId};
use quorate_runtime_tokio::{
    MemoryNetwork, MemoryStore, Node, Transport,
    sessions::{Client, Limits, SessionError, Sessions},
};

use crate::{
    cluster::{Fault, Unreliable},
    freeze::{frozen, publish},
    support::{ELECTION, LONG, Words, alone, virtual_host, within},
};

type Replica = Node<Sessions<Words>>;

async fn start(store: MemoryStore, id: NodeId, transport: Option<Arc<dyn Transport>>) -> Replica {
    let builder = Node::builder(id).virtual_host(virtual_host(id));
    let mut builder = builder.election_timeout(ELECTION).request_timeout(LONG / 8);
    if let Some(transport) = transport {
        builder = builder.transport(transport);
    }
    let machine = Sessions::new(Words::default(), Limits::default()).unwrap();
    builder.store(store).start(machine).await.unwrap()
}

async fn texts(node: &Replica) -> Vec<String> {
    within(node.read(|sessions| sessions.machine().texts())).await.unwrap()
}

/// X1. Clients run on all three nodes while answers are lost, requests are duplicated and the leader is isolated.
#[tokio::test(start_paused = true)]
async fn commands_apply_once_despite_lost_answers() {
    const CALLERS: u64 = 4;
    const EACH: u64 = 12;
    let (network, ids) = (MemoryNetwork::new(), [1, 2, 3].map(NodeId));
    let mut nodes = Vec::new();
    for id in ids {
        let faults = &[Fault::Nothing, Fault::LoseAnswer, Fault::Duplicate];
        let transport = Unreliable { inner: network.transport(id), faults, requests: Arc::default() };
        let store = MemoryStore::new(Membership::of_voters(ids));
        nodes.push(start(store, id, Some(Arc::new(transport))).await);
    }
    let mut callers = Vec::new();
    for node in &nodes {
        let client: Arc<Client<Words>> = Arc::new(Client::new(node.clone()).timeout(LONG));
        for caller in 0..CALLERS {
            let (client, id) = (client.clone(), node.id());
            callers.push(tokio::spawn(async move {
                let mut places = Vec::new();
                for n in 0..EACH {
                    let word = format!("{id}/{caller}/{n}");
                    places.push((word.clone(), client.propose(word).await.unwrap()));
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                places
            }));
        }
    }
    let leader = within(nodes[0].leadership().wait_for(|seen| seen.leader.is_some())).await.unwrap().leader;
    network.isolate(leader.unwrap());
    tokio::time::sleep(ELECTION).await;
    network.heal();
    let mut places = Vec::new();
    for caller in callers {
        places.extend(within(caller).await.unwrap());
    }
    let words = texts(&nodes[0]).await;
    for node in &nodes {
        assert_eq!(texts(node).await, words, "on node {}", node.id());
    }
    assert_eq!(words.len() as u64, 3 * CALLERS * EACH);
    assert_eq!(words.iter().collect::<BTreeSet<_>>().len(), words.len());
    // Each reply is that of the one time it was applied.
    for (word, place) in places {
        assert_eq!(words[usize::try_from(place.0).unwrap() - 1], word);
    }
}

/// The snapshot contains the session table.
#[tokio::test(start_paused = true)]
async fn retry_is_deduplicated_after_a_restart_from_a_snapshot() {
    let store = alone();
    let node = start(store.clone(), NodeId(1), None).await;
    let client: Client<Words> = Client::new(node.clone());
    let place = within(client.propose("once")).await.unwrap();
    let session = client.session().unwrap();
    let (at, bytes) = frozen(&node).await;
    within(node.shutdown()).await;
    publish(&store, &at, &bytes);

    let node = start(store, NodeId(1), None).await;
    assert_eq!(node.read(|sessions| (sessions.open(), sessions.machine().applied)).await, Ok((1, 0)));
    let command = Bytes::from_static(b"once");
    let (seq, acknowledged, time) = (1, 0, 0);
    let retry = Command::Apply { session, seq, acknowledged, time, command };
    let reply = within(node.propose(retry)).await.unwrap();
    assert_eq!(reply, Reply::Applied(place.into()));
    assert_eq!(texts(&node).await, ["once"]);
    // The node that the client goes through has stopped for ever, and nothing is left open.
    let stopped = within(client.propose("more")).await;
    assert!(matches!(stopped, Err(SessionError::Refused(_))), "{stopped:?}");
}

/// The client decodes replies with the inner state machine's reply type.
#[tokio::test(start_paused = true)]
async fn undecodable_reply_is_reported_as_applied() {
    let node = start(alone(), NodeId(1), None).await;
    let client: Client<Words> = Client::new(node.clone());
    let unreadable = within(client.propose("unreadable")).await;
    assert_eq!(unreadable, Err(SessionError::Unreadable { why: "places begin at 1".to_owned() }));
    within(client.close()).await.unwrap();
    assert_eq!(node.read(Sessions::open).await, Ok(0));
}
