//! Measures the cost per entry with the system allocator. `benches/cost` counts its instructions.
//!
//! `cargo run --profile bench -p quorate-benches --bin core_cost -- entries --system quorate --payload 64 --batch 16`

fn main() -> anyhow::Result<()> {
    quorate_benches::core_cost::cli::main(None)
}
