//! Checks whether log compaction releases disk space.
//!
//! `cargo run --profile bench -p quorate-benches --bin store_space -- [--dir DIR] [--mib N] [--json]`

fn main() -> anyhow::Result<()> {
    quorate_benches::store::space::main()
}
