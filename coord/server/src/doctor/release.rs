//! Which release a node runs, for `quorate status` and `quorate doctor`.

use tonic::metadata::{MetadataMap, MetadataValue};

/// Response metadata of `Status`.
const METADATA: &str = "quorate-version";

pub(crate) fn write_release(metadata: &mut MetadataMap) {
    metadata.insert(METADATA, MetadataValue::from_static(env!("CARGO_PKG_VERSION")));
}

/// Returns the release that a node has reported. etcd reports none.
pub fn read_release(metadata: &MetadataMap) -> Option<String> {
    Some(metadata.get(METADATA)?.to_str().ok()?.to_owned())
}
