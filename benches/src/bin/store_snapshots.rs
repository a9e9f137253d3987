//! Measures snapshot staging and reading: speed, memory and the effect on concurrent commits.
//!
//! `cargo run --profile bench -p quorate-benches --bin store_snapshots -- [--dir DIR] [--mib N] [--json]`

fn main() -> anyhow::Result<()> {
    quorate_benches::store::snapshots::main()
}
