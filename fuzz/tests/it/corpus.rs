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

/// Nodes of this release and of those before it are in one cluster while it is upgraded. **If this fails, they don't understand each other**: a message
/// that is written otherwise needs another version on the wire.
#[test]
fn messages_are_written_as_they_always_were() {
    for (name, written) in examples::messages() {
        let committed = fs::read(corpus("wire").join(&name)).unwrap();
        assert_eq!(written, committed, "{name}");
        assert!(wire::decode(&committed).is_ok(), "{name}");
    }
}
