//! Bounds the work of one request, so that it cannot stall the replicas.
//!
//! Every item that an operation visits counts towards the size limit of the response, whether or not it is
//! returned. Only ids that the request itself lists are exempt.

use quorate_coord_api::pb::messaging::{Failure, StoredEntry, StreamEntry, failure::Code};

use super::{Id, unpack};
use crate::messaging::{Payload, Scope};

/// The cost of visiting an item, and roughly the memory of a decoded one.
const ITEM_BYTES: u64 = 64;

/// The visits that an operation may make regardless, so that every append can trim a capped stream.
const FREE_VISITS: usize = 16;

/// Returns whether an operation that has visited `visited` items may visit another.
pub(super) fn visit(scope: &Scope<'_>, visited: usize) -> bool {
    visited < FREE_VISITS || fits(scope, 0)
}

/// Returns whether an item with `bytes` of names or payload fits in the response.
pub(super) fn fits(scope: &Scope<'_>, bytes: usize) -> bool {
    scope.respond_with(ITEM_BYTES + bytes as u64)
}

/// Like [`fits`], for an operation that cannot return a partial result.
pub(super) fn require(scope: &Scope<'_>, bytes: usize) -> Result<(), Failure> {
    if fits(scope, bytes) { Ok(()) } else { Err(too_large()) }
}

pub(super) fn too_large() -> Failure {
    Code::TooLarge.with("the response is too large: ask for fewer items, or split the request")
}

/// Returns an entry if it fits in the response. Without a payload, it has no fields.
pub(super) fn load(scope: &Scope<'_>, id: Id, payload: Option<&Payload>) -> Option<StreamEntry> {
    if !scope.respond_with(ITEM_BYTES + payload.map_or(0, Payload::len)) {
        return None;
    }
    let fields = payload.map(|payload| payload.load::<StoredEntry>().fields).unwrap_or_default();
    let fields_fit = scope.respond_with(ITEM_BYTES * fields.len() as u64);
    fields_fit.then(|| StreamEntry { id: Some(unpack(id)), fields })
}
