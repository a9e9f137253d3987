//! The encoding of packets. Every other test also checks that each packet decodes as itself.

use quorate_core::{
    Body, Index, LogId, Membership, Message, NodeId, Snapshot, Term,
    driver::{Input, Packet},
    wire::DecodeError,
};

use super::{
    cluster::{Cluster, SECOND},
    snapshots::small_snapshots,
};
use crate::proto;

const HEADER_BYTES: usize = 18;

fn encode(packet: &Packet) -> Vec<u8> {
    let mut bytes = Vec::new();
    packet.encode(&mut bytes);
    bytes
}

/// Returns a cluster that has sent packets of every kind.
fn busy_cluster() -> Cluster {
    let mut cluster = Cluster::tuned(small_snapshots);
    cluster.kill(3);
    (1..30).for_each(|number| cluster.commit(number));
    cluster.run_for(SECOND);
    cluster.start(3);
    cluster.run_until("node 3 catches up", |cluster| cluster.list(3).len() == 30);
    cluster
}

#[test]
fn the_header_is_stable() {
    let bytes = b"\x01\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x01\x04\0\0\0\x08\x05\x72\0";
    let packet = Packet::decode(bytes).unwrap();
    assert_eq!(packet.sender(), NodeId(2));
    assert_eq!(packet.message(), Some(&Message { term: Term(5), body: Body::TimeoutNow }));
    assert_eq!(encode(&packet), bytes);

    assert_eq!(Packet::decode(b"GET / HTTP/1.1"), Err(DecodeError::Version { found: b'G' }));
    assert_eq!(Packet::decode(&bytes[..9]), Err(DecodeError::Truncated { len: 9, wanted: HEADER_BYTES }));
}

#[test]
fn control_packets_match_the_proto_schema() {
    let pool = proto::descriptors();
    let mut kinds = std::collections::BTreeSet::new();
    for (.., packet) in busy_cluster().sent.iter().filter(|(.., packet)| packet.message().is_none()) {
        let control = proto::read(&pool, "quorate.v1.Control", &encode(packet)[HEADER_BYTES..]);
        kinds.extend(control.fields().map(|(field, _)| field.name().to_owned()));
    }
    assert_eq!(Vec::from_iter(kinds), ["chunk", "greeting", "report", "wanted"]);
}

#[test]
fn a_snapshot_cannot_be_installed_without_its_data() {
    let snapshot =
        Snapshot { last: LogId::new(Term(1), Index(9)), membership: Membership::of_voters([NodeId(1)]) };
    let message = Message { term: Term(1), body: Body::InstallSnapshot { snapshot: Box::new(snapshot) } };
    let packet = Cluster::new().sent[0].2.with_message(message);
    assert_eq!(Packet::decode(&encode(&packet)), Err(DecodeError::Header("a snapshot without its data")));
}

#[test]
fn damaged_packets_cause_no_panic() {
    let mut cluster = busy_cluster();
    let mut decoded = 0;
    for (_, to, packet) in cluster.sent.clone() {
        let mut bytes = encode(&packet);
        let at = cluster.rng.below(bytes.len() as u64) as usize;
        let _error = Packet::decode(&bytes[..at]);

        bytes[at] ^= 1 << cluster.rng.below(8);
        if let Ok(packet) = Packet::decode(&bytes)
            && cluster.running().contains(&to)
        {
            decoded += 1;
            cluster.step(to, Input::Receive(packet));
        }
    }
    assert!(decoded > 50, "{decoded}");
}
