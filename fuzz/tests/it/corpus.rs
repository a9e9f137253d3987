//! Every corpus file still does what it should, on a stable toolchain.

use std::{fs, path::Path};

use quorate_core::wire;

#[path = "../../examples/common/examples.rs"]
mod examples;

fn corpus(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name)
}

#[test]
fn every_corpus_file_passes() {
    for (name, target) in quorate_fuzz::TARGETS {
        let files: Vec<_> = fs::read_dir(corpus(name)).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert!(files.len() >= 10, "the corpus of {name} is missing");
        for file in files {
            target(&fs::read(&file).unwrap());
        }
    }
}

#[test]
fn etcds_files_are_read_and_no_damaged_byte_causes_a_panic() {
    use quorate_coord::fuzz::etcd;
    assert!(examples::etcd::seeds().iter().all(|seed| etcd(seed)));
    let good = examples::etcd::database(7);
    for at in 0..good.len() {
        // Small changes turn page ids into those of other pages, which creates cycles.
        for byte in [good[at].wrapping_add(2), !good[at]] {
            let mut bytes = good.clone();
            bytes[at] = byte;
            etcd(&bytes);
        }
    }
}

#[test]
fn an_etcd_page_whose_count_is_damaged_to_zero_is_refused() {
    let mut bytes = examples::etcd::database(7);
    // The first leaf follows the two meta pages.
    let count = 2 * examples::etcd::PAGE + 10;
    assert_eq!(std::mem::take(&mut bytes[count]), 2);
    assert!(!quorate_coord::fuzz::etcd(&bytes));
}

/// Releases share a cluster during a rolling upgrade. **If this fails, they cannot understand each other**: a change of
/// encoding needs a new wire version.
#[test]
fn wire_encoding_matches_the_committed_corpus() {
    for (name, written) in examples::messages() {
        let committed = fs::read(corpus("wire").join(&name)).unwrap();
        assert_eq!(written, committed, "{name}");
        assert!(wire::decode(&committed).is_ok(), "{name}");
    }
}
