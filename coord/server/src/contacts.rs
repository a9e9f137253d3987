//! The peers that a node hears from, and how it reports them to `quorate doctor`.

use quorate_core::RoleKind;
use quorate_runtime_tokio::NodeStatus;
use quorate_transport_quic::QuicTransport;
use tonic::metadata::MetadataMap;

/// Response metadata of `Status`: the peers' ids, separated by commas.
const METADATA: &str = "quorate-hears-from";

/// A leader reports the peers that respond to it, and any other node those that it is connected to.
pub(super) fn write(status: &NodeStatus, transport: Option<&QuicTransport>, metadata: &mut MetadataMap) {
    let peers = match (status.raft.role, transport) {
        (RoleKind::Leader, _) => status.answering.clone(),
        (_, Some(transport)) => {
            transport.stats().peers.iter().filter(|peer| peer.connected).map(|peer| peer.peer).collect()
        }
        (_, None) => return,
    };
    if let Ok(value) = peers.iter().map(ToString::to_string).collect::<Vec<_>>().join(",").parse() {
        metadata.insert(METADATA, value);
    }
}

/// Returns what a node has reported. etcd reports nothing.
pub fn read(metadata: &MetadataMap) -> Option<Vec<u64>> {
    let ids = metadata.get(METADATA)?.to_str().ok()?.split(',');
    Some(ids.filter_map(|id| id.parse().ok()).collect())
}
