//! Runs the conformance suite. fjall does its own I/O, so the suite cannot inject crashes or errors.

use quorate_core::NodeId;
use quorate_example_fjall::FjallStore;
use quorate_storage_conformance::{self as conformance, Closures};
use quorate_storage_redb::Identity;
use tempfile::TempDir;

const IDENTITY: Identity = Identity { cluster: 1, node: NodeId(1) };

#[test]
fn the_store_keeps_the_contract() {
    let setup = Closures::new(
        |groups| {
            let dir = TempDir::new().unwrap();
            let store = FjallStore::create(dir.path(), IDENTITY, groups).unwrap();
            (dir, store)
        },
        |dir: &TempDir| FjallStore::open(dir.path(), IDENTITY).unwrap(),
    );
    conformance::without_faults(&setup.resume_slack(64 << 10));
}
