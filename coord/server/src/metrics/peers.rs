//! Exports the peer transport's statistics as metrics.

use metrics::{Label, counter, gauge, histogram};
use quorate_core::NodeId;
use quorate_transport_quic::{ClassStats, PeerStats, QuicTransport, Stats};

use super::names;

/// Records the current statistics.
pub(super) fn record(node: NodeId, transport: &QuicTransport) {
    let Stats { peers, open_connections, unroutable, refused, handshakes: _, outdated: _, disallowed: _ } =
        &transport.stats();
    let labels = vec![Label::new("node", node.0.to_string())];
    gauge!(names::OPEN_CONNECTIONS.name, labels.clone()).set(*open_connections as f64);
    gauge!(names::SOCKET_BUFFER.name, labels.clone()).set(transport.socket_buffer() as f64);
    counter!(names::UNROUTABLE.name, labels.clone()).absolute(*unroutable);
    counter!(names::REFUSED.name, labels.clone()).absolute(refused.total());
    for peer in peers {
        record_peer(&labels, peer);
    }
}

fn record_peer(labels: &[Label], stats: &PeerStats) {
    let PeerStats {
        peer,
        connected,
        connections,
        violations,
        forwarded,
        served,
        control,
        append,
        connection,
        disallows: _,
        found_ended: _,
        sent_packets: _,
        lost_packets: _,
        forward_sent_bytes: _,
        forward_received_bytes: _,
        bulk: _,
    } = stats;
    let mut labels = labels.to_vec();
    labels.push(Label::new("peer", peer.0.to_string()));
    gauge!(names::PEER_CONNECTED.name, labels.clone()).set(u8::from(*connected));
    counter!(names::PEER_CONNECTIONS.name, labels.clone()).absolute(*connections);
    counter!(names::PEER_VIOLATIONS.name, labels.clone()).absolute(*violations);
    counter!(names::PEER_FORWARDED.name, labels.clone()).absolute(*forwarded);
    counter!(names::PEER_SERVED.name, labels.clone()).absolute(*served);
    for (class, stats) in [("control", control), ("append", append)] {
        let mut labels = labels.clone();
        labels.push(Label::new("class", class));
        record_class(&labels, stats);
    }
    // etcd's alerts aggregate these over `To` and expect no other label.
    let to = vec![Label::new("To", peer.0.to_string())];
    if let Some(connection) = connection {
        histogram!(names::PEER_ROUND_TRIP.name, to.clone()).record(connection.rtt);
    }
    // Without a connection, messages queue for minutes before any is dropped. `absolute` never lowers a
    // counter, so it does not matter that the queue empties again.
    let unsent = if *connected { 0 } else { control.queued + append.queued };
    counter!(names::PEER_SEND_FAILURES.name, to).absolute(control.dropped + append.dropped + unsent as u64);
}

fn record_class(labels: &[Label], stats: &ClassStats) {
    let ClassStats { sent, sent_bytes, received, received_bytes, dropped, queued, queued_bytes } = *stats;
    counter!(names::PEER_SENT.name, labels.to_vec()).absolute(sent);
    counter!(names::PEER_SENT_BYTES.name, labels.to_vec()).absolute(sent_bytes);
    counter!(names::PEER_RECEIVED.name, labels.to_vec()).absolute(received);
    counter!(names::PEER_RECEIVED_BYTES.name, labels.to_vec()).absolute(received_bytes);
    counter!(names::PEER_DROPPED.name, labels.to_vec()).absolute(dropped);
    gauge!(names::PEER_QUEUE.name, labels.to_vec()).set(queued as f64);
    gauge!(names::PEER_QUEUE_BYTES.name, labels.to_vec()).set(queued_bytes as f64);
}
