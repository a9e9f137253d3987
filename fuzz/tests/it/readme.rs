//! The README's examples are copies of files that CI compiles.

#[test]
fn every_rust_block_equals_its_file() {
    let blocks = include_str!("../../README.md").split("```rust\n").skip(1);
    let blocks: Vec<&str> = blocks.map(|block| block.split_once("```").unwrap().0).collect();
    assert_eq!(blocks, [include_str!("../../fuzz_targets/ledger.rs"), include_str!("ledger.rs")]);
}
