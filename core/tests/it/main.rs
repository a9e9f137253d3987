//! Integration tests of the core. `paper` is a separate binary because the mutation runner builds it alone,
//! and `size` because it replaces the global allocator.

#[path = "../common/chaos.rs"]
#[allow(unreachable_pub, reason = "shared with the fuzzer")]
mod chaos_driver;
#[path = "../common/mod.rs"]
mod common;
#[allow(unreachable_pub, reason = "nothing here is public")]
mod script;

mod bounds;
mod chaos;
mod checkpoint;
mod cluster;
mod disk;
mod driver;
mod features;
mod hostile;
mod proto;
mod quiesce;
mod quorum;
mod regressions;
mod scripts;
mod sessions;
mod snapshot_at;
mod start;
mod wire;
