//! Short requests on a shared stream, tested with a peer that writes raw bytes.

use std::time::Duration;

use quinn::{Connection, RecvStream, SendStream};
use quorate_core::{GroupId, NodeId};
use quorate_runtime_tokio::{ForwardError, Transport as _};

use crate::common::{
    BUSY, Cluster, GROUP, Node, REFUSING, SILENT, WORDY, assert_closed, eventually, greeted_connection,
    logged, raw_client, within,
};

const ASK: u8 = 0;
const GONE: u8 = 1;

/// Node 1, and whoever has the certificate of node 3.
struct Scene {
    node: Node,
    connection: Connection,
    _client: quinn::Endpoint,
}

impl Scene {
    async fn set(change: impl FnOnce(&mut quorate_transport_quic::Limits)) -> Self {
        let cluster = Cluster::of(1);
        let node = cluster.start_with(1, |options| change(&mut options.limits));
        let issued = cluster.ca.issue(NodeId(3)).unwrap();
        let client = raw_client(&cluster.ca, Some(&issued));
        let connection = greeted_connection(&cluster, &client, &node).await;
        Self { node, connection, _client: client }
    }

    async fn open(&self) -> (SendStream, RecvStream) {
        let (mut send, recv) = self.connection.open_bi().await.unwrap();
        send.write_all(b"qrte\x06\x04").await.unwrap();
        (send, recv)
    }
}

fn frame(group: GroupId, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 8).to_le_bytes()[..], &group.0.to_le_bytes(), body].concat()
}

fn call(group: GroupId, number: u64, say: u8, request: &[u8]) -> Vec<u8> {
    frame(group, &[&number.to_le_bytes()[..], &[say], request].concat())
}

/// The next answer: its number, its status, and the rest.
async fn answer(recv: &mut RecvStream) -> (u64, u8, String) {
    within("there is an answer", async {
        let mut head = [0; 13];
        recv.read_exact(&mut head).await.unwrap();
        let len = u32::from_le_bytes(*head.first_chunk().unwrap()) as usize;
        let mut rest = vec![0; len - 9];
        recv.read_exact(&mut rest).await.unwrap();
        (u64::from_le_bytes(head[4..12].try_into().unwrap()), head[12], String::from_utf8(rest).unwrap())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_do_not_wait_for_earlier_requests() {
    let scene = Scene::set(|_| {}).await;
    let (mut send, mut recv) = scene.open().await;
    let asked =
        [call(SILENT, 4, ASK, b"x"), call(REFUSING, 9, ASK, b"x"), call(GROUP, 10, ASK, b"abc")].concat();
    send.write_all(&asked).await.unwrap();
    let mut answers = [answer(&mut recv).await, answer(&mut recv).await];
    answers.sort();
    assert_eq!(answers, [(9, 1, "not for node 3".into()), (10, 0, "cba".into())]);
    send.write_all(&call(BUSY, 11, ASK, b"x")).await.unwrap();
    assert_eq!(answer(&mut recv).await, (11, 3, "much to do".into()));
    assert_eq!(scene.node.peer(NodeId(3)).served, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_long_response_blocks_no_other() {
    let scene = Scene::set(|_| {}).await;
    let (mut send, mut recv) = scene.connection.open_bi().await.unwrap();
    let asked = [b"qrte\x06\x04".to_vec(), call(WORDY, 1, ASK, b"x"), call(GROUP, 2, ASK, b"abc")].concat();
    send.write_all(&asked).await.unwrap();
    assert_eq!(answer(&mut recv).await, (2, 0, "cba".into()));
    let expected = [b"qrte\x06\x05".to_vec(), frame(GroupId(1), &vec![0; 100_001])].concat();
    // The node may have something to say as well.
    loop {
        let mut stream = within("it comes", scene.connection.accept_uni()).await.unwrap();
        let mut hello = [0; 6];
        within("it comes", stream.read_exact(&mut hello)).await.unwrap();
        if hello == expected[..6] {
            let rest = within("it ends", stream.read_to_end(1 << 20)).await.unwrap();
            assert!(rest == expected[6..]);
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_request_frees_its_slot() {
    let scene = Scene::set(|limits| limits.forwards = 2).await;
    let (mut send, mut recv) = scene.open().await;
    let asked = [call(SILENT, 0, ASK, b"x"), call(SILENT, 1, ASK, b"x"), call(GROUP, 2, ASK, b"x")].concat();
    send.write_all(&asked).await.unwrap();
    assert_eq!(answer(&mut recv).await, (2, 3, "the peer's limit on pending requests is reached".into()));
    let asked = [call(GroupId(0), 1, GONE, b""), call(GROUP, 3, ASK, b"ab")].concat();
    send.write_all(&asked).await.unwrap();
    assert_eq!(answer(&mut recv).await, (3, 0, "ba".into()));
    assert_eq!(*scene.node.inbox.requests.borrow(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_malformed_requests() {
    let twice = [call(SILENT, 1, ASK, b"x"), call(SILENT, 1, ASK, b"x")].concat();
    for (bytes, why) in [
        (frame(GROUP, b"12345678"), "a request has no request number"),
        (call(GROUP, 1, 7, b""), "a request has an unknown operation code"),
        (twice, "a request reuses the number of a pending request"),
        (call(GROUP, 1, ASK, &vec![0; (32 << 10) + 1]), "a frame of 32786 bytes is announced"),
    ] {
        let scene = Scene::set(|_| {}).await;
        let (mut send, _recv) = scene.open().await;
        let _refused = send.write_all(&bytes).await;
        is_refused(&scene, 6, why).await;
    }
    // One stream is enough.
    let scene = Scene::set(|_| {}).await;
    let _streams = (scene.open().await, scene.open().await);
    is_refused(&scene, 4, "a stream of an unknown or misplaced kind 4").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skips_an_oversized_response_and_reads_the_next() {
    const LONG: usize = 3_000_000;
    let scene = Scene::set(|limits| {
        limits.answer_bytes = 50_000;
        limits.forward_timeout = Duration::from_secs(3600);
    })
    .await;
    let connected = || scene.node.transport.stats().peers.iter().any(|peer| peer.connected);
    eventually("the peer is connected", connected).await;
    let ask = || tokio::spawn(scene.node.transport.forward(GROUP, NodeId(3), "x".into()));
    let asked = ask();
    let (mut send, mut recv) = within("it asks", scene.connection.accept_bi()).await.unwrap();
    is_read(&mut recv, b"qrte\x06\x04").await;
    is_read(&mut recv, &call(GROUP, 0, ASK, b"x")).await;

    // Its beginning is enough.
    let answer = frame(GroupId(0), &vec![0; LONG]);
    let (begun, rest) = answer.split_at(1000);
    send.write_all(begun).await.unwrap();
    let why = "the response is longer than 50000 bytes".into();
    let result = within("it is answered", asked).await.unwrap();
    assert_eq!(result, Err(ForwardError::Unknown { to: NodeId(3), why }));
    let asked = ask();
    is_read(&mut recv, &call(GROUP, 1, ASK, b"x")).await;
    within("the rest is taken", send.write_all(rest)).await.unwrap();
    send.write_all(&frame(GroupId(1), b"\0yes")).await.unwrap();
    assert_eq!(within("it is answered", asked).await.unwrap(), Ok("yes".into()));
    assert_eq!(scene.node.peer(NodeId(3)).violations, 0);
}

async fn is_read(recv: &mut RecvStream, expected: &[u8]) {
    let mut read = vec![0; expected.len()];
    within("it comes", recv.read_exact(&mut read)).await.unwrap();
    assert_eq!(read, expected);
}

async fn is_refused(scene: &Scene, code: u64, why: &str) {
    assert_closed(&scene.connection, code).await;
    eventually("it is logged", || !logged(&["protocol violation", "peer=3", why]).is_empty()).await;
}
