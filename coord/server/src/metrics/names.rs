//! The metrics of this crate. The node's metrics are in [`quorate_runtime_tokio::metrics::names`].

use metrics::Unit;
pub use quorate_runtime_tokio::metrics::names::{Kind, Metric};

macro_rules! metrics {
    ($($name:ident = $text:literal, $kind:ident, $unit:ident, [$($label:literal),*], $help:literal;)*) => {
        $(#[doc = $help] pub const $name: Metric = Metric {
            name: $text,
            kind: Kind::$kind,
            unit: Unit::$unit,
            labels: &[$($label),*],
            help: $help,
        };)*

        /// All metrics of this crate.
        pub const ALL: &[Metric] = &[$($name),*];
    };
}

metrics! {
    BUILD_INFO = "quorate_build_info", Gauge, Count, ["version"],
        "Always 1. The label is the running version.";

    CERTIFICATE_EXPIRY = "quorate_certificate_expiry_timestamp_seconds", Gauge, Seconds, ["node", "certificate"],
        "Unix time of the earliest expiry in a loaded certificate file: peer, peer_ca, client or client_ca.";

    // The key-value store.
    REVISION = "quorate_kv_revision", Gauge, Count, ["node"],
        "Current revision of the key-value store.";
    KV_BYTES = "quorate_kv_bytes", Gauge, Bytes, ["node"],
        "Bytes of keys and values in the store, including history.";

    // Queues and streams.
    MESSAGE_BYTES = "quorate_message_bytes", Gauge, Bytes, ["node"],
        "Bytes of queues and streams that count against the message quota.";
    MESSAGE_QUOTA_BYTES = "quorate_message_quota_bytes", Gauge, Bytes, ["node"],
        "The size of queues and streams at which new messages are refused.";
    MESSAGES_EXPIRED = "quorate_expired_messages_total", Counter, Count, ["node"],
        "Messages discarded at the end of their queue's retention period, for lack of a dead-letter queue.";
    QUEUE_MESSAGES = "quorate_queue_messages", Gauge, Count, ["node", "queue", "state"],
        "Messages in the queue: ready, in_flight or delayed.";
    QUEUE_OLDEST_AGE = "quorate_queue_oldest_message_age_seconds", Gauge, Seconds, ["node", "queue"],
        "Age of the queue's oldest message that is not delayed, or 0.";
    STREAM_ENTRIES = "quorate_stream_entries", Gauge, Count, ["node", "stream"],
        "Entries in the stream.";
    STREAM_LAG = "quorate_stream_consumer_lag", Gauge, Count, ["node", "stream", "group"],
        "Entries not yet delivered to the consumer group.";
    STREAM_PENDING = "quorate_stream_pending_entries", Gauge, Count, ["node", "stream", "group"],
        "Entries delivered to the consumer group and not yet acknowledged.";

    // Service discovery.
    DNS_QUERIES = "quorate_dns_queries_total", Counter, Count, ["rcode"],
        "DNS queries answered, by response code.";
    MALFORMED_INSTANCES = "quorate_discovery_malformed_instances", Gauge, Count, ["node"],
        "Keys under the service prefix that are skipped because they are not valid instances.";

    PROBLEMS = "quorate_problems", Gauge, Count, ["node", "kind"],
        "Problems of each kind in this node's status.";
    BACKUP_AGE = "quorate_backup_age_seconds", Gauge, Seconds, ["node"],
        "Age of this node's newest backup in --backup-dir, or the time since its start if there is none.";
    BACKUP_OVERDUE = "quorate_backup_overdue", Gauge, Count, ["node"],
        "1 if a scheduled backup is late by more than --backup-interval.";
    BACKUP_FAILING = "quorate_backup_failing", Gauge, Count, ["node"],
        "1 if the last scheduled backup, or the probe of --backup-dir, has failed.";
    ARCHIVE_LAG = "quorate_archive_lag_seconds", Gauge, Seconds, ["node"],
        "On the leader, the age of the oldest entry that is not in --archive.";
    ARCHIVE_FAILING = "quorate_archive_failing", Gauge, Count, ["node"],
        "1 if --archive cannot be written or is behind, or has lost objects within a day.";

    // Client requests, under the standard gRPC server names that etcd also uses.
    GRPC_STARTED = "grpc_server_started_total", Counter, Count, ["grpc_type", "grpc_service", "grpc_method"],
        "RPCs started.";
    GRPC_HANDLED = "grpc_server_handled_total", Counter, Count,
        ["grpc_type", "grpc_service", "grpc_method", "grpc_code"],
        "RPCs completed, by status code.";
    GRPC_SECONDS = "grpc_server_handling_seconds", Histogram, Seconds,
        ["grpc_type", "grpc_service", "grpc_method"],
        "Time from receiving the request headers to the end of the response.";

    // Peer transport.
    PEER_CONNECTED = "quorate_transport_connected", Gauge, Count, ["node", "peer"],
        "1 if the peer is connected, otherwise 0.";
    PEER_CONNECTIONS = "quorate_transport_connections_total", Counter, Count, ["node", "peer"],
        "Connections established with the peer.";
    PEER_VIOLATIONS = "quorate_transport_violations_total", Counter, Count, ["node", "peer"],
        "Protocol violations by the peer. Each closes its connection.";
    PEER_FORWARDED = "quorate_transport_forwarded_total", Counter, Count, ["node", "peer"],
        "Requests forwarded to the peer.";
    PEER_SERVED = "quorate_transport_served_total", Counter, Count, ["node", "peer"],
        "Forwarded requests received from the peer.";
    PEER_SENT = "quorate_transport_sent_messages_total", Counter, Count, ["node", "peer", "class"],
        "Messages sent to the peer.";
    PEER_SENT_BYTES = "quorate_transport_sent_bytes_total", Counter, Bytes, ["node", "peer", "class"],
        "Encoded bytes of messages sent to the peer.";
    PEER_RECEIVED = "quorate_transport_received_messages_total", Counter, Count, ["node", "peer", "class"],
        "Messages received from the peer.";
    PEER_RECEIVED_BYTES = "quorate_transport_received_bytes_total", Counter, Bytes, ["node", "peer", "class"],
        "Encoded bytes of messages received from the peer.";
    PEER_DROPPED = "quorate_transport_dropped_messages_total", Counter, Count, ["node", "peer", "class"],
        "Messages dropped because of a full queue, a connection timeout or their size.";
    PEER_QUEUE = "quorate_transport_queue_depth", Gauge, Count, ["node", "peer", "class"],
        "Messages queued for the peer.";
    PEER_QUEUE_BYTES = "quorate_transport_queue_bytes", Gauge, Bytes, ["node", "peer", "class"],
        "Bytes of messages queued for the peer.";
    OPEN_CONNECTIONS = "quorate_transport_open_connections", Gauge, Count, ["node"],
        "Open peer connections, including those that are closing.";
    SOCKET_BUFFER = "quorate_transport_socket_buffer_bytes", Gauge, Bytes, ["node"],
        "Size of the peer socket's buffers, as granted by the operating system.";
    UNROUTABLE = "quorate_transport_unroutable_total", Counter, Count, ["node"],
        "Messages to nodes with no known address.";
    REFUSED = "quorate_transport_refused_total", Counter, Count, ["node"],
        "Incoming connections that were refused or never used.";

    // Series that exist only under etcd's names.
    QUOTA_BYTES = "etcd_server_quota_backend_bytes", Gauge, Bytes, ["node"],
        "The store size at which writes are refused.";
    KV_BYTES_IN_USE = "etcd_mvcc_db_total_size_in_use_in_bytes", Gauge, Bytes, ["node"],
        "Equal to the total size, because the store does not fragment.";
    PEER_ROUND_TRIP = "etcd_network_peer_round_trip_time_seconds", Histogram, Seconds, ["To"],
        "The smoothed round-trip time to a connected peer, sampled once a second.";
    PEER_SEND_FAILURES = "etcd_network_peer_sent_failures_total", Counter, Count, ["To"],
        "Messages to the peer that were dropped or found no connection.";
    CLIENT_RECEIVED_BYTES = "etcd_network_client_grpc_received_bytes_total", Counter, Bytes, [],
        "Bytes received on the client port, including HTTP framing and requests other than gRPC.";
    CLIENT_SENT_BYTES = "etcd_network_client_grpc_sent_bytes_total", Counter, Bytes, [],
        "Bytes sent on the client port, counted likewise.";

    // The process, under the standard Prometheus names.
    CPU_SECONDS = "process_cpu_seconds_total", Gauge, Seconds, [],
        "CPU time used by the process. A gauge, because counters cannot hold fractions.";
    RESIDENT_BYTES = "process_resident_memory_bytes", Gauge, Bytes, [],
        "Resident memory of the process.";
    VIRTUAL_BYTES = "process_virtual_memory_bytes", Gauge, Bytes, [],
        "Virtual memory of the process.";
    OPEN_FDS = "process_open_fds", Gauge, Count, [],
        "Open file descriptors.";
    MAX_FDS = "process_max_fds", Gauge, Count, [],
        "Limit on open file descriptors.";
    THREADS = "process_threads", Gauge, Count, [],
        "Threads of the process.";
    START_SECONDS = "process_start_time_seconds", Gauge, Seconds, [],
        "Start time of the process, in Unix seconds.";
}
