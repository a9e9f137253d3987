//! Released paths of items that other crates now define.

use std::any::type_name;

use quorate_runtime_tokio::{self as runtime, conformance, sessions};

#[test]
fn released_paths_name_the_moved_items() {
    for name in [
        type_name::<sessions::Command>(),
        type_name::<sessions::Limits>(),
        type_name::<sessions::LimitsError>(),
        type_name::<sessions::Reply>(),
        type_name::<sessions::SessionId>(),
        type_name::<sessions::Sessions<()>>(),
        type_name::<sessions::SessionsError>(),
        type_name::<sessions::SnapshotError>(),
        type_name::<sessions::WireError>(),
    ] {
        assert!(name.starts_with("quorate_core::sessions::"), "{name}");
    }
    for name in [
        type_name::<runtime::MemorySnapshotReader>(),
        type_name::<runtime::MemorySnapshotWriter>(),
        type_name::<runtime::MemorySnapshots>(),
        type_name::<runtime::MemoryStore>(),
        type_name::<runtime::MemoryStoreError>(),
        type_name::<runtime::MemoryStoreReader>(),
        // The module is re-exported as a whole.
        type_name::<conformance::Disk>(),
    ] {
        assert!(name.starts_with("quorate_storage_memory::"), "{name}");
    }
}
