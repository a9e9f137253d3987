//! Detects that the endpoints now belong to another cluster, as they do after a restore.

use quorate_coord_api::pb::etcdserverpb::ResponseHeader;

use super::{Error, Result};

/// The cluster that a watch, lease or lock belongs to: the first one that responded.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct ClusterPin(Option<u64>);

impl ClusterPin {
    /// Pins the first cluster id it sees and fails on any other. Ignores responses without an id, which
    /// proxies may send.
    pub(super) fn check(&mut self, header: Option<ResponseHeader>) -> Result<()> {
        let Some(new) = header.map(|header| header.cluster_id).filter(|id| *id != 0) else { return Ok(()) };
        let old = *self.0.get_or_insert(new);
        if old == new { Ok(()) } else { Err(Error::ClusterChanged { old, new }) }
    }
}
