//! Measures the time and memory needed to open and recover a store.
//!
//! `cargo run --profile bench -p quorate-benches --bin store_open -- [--dir DIR] [--mib N] [--json]`

fn main() -> anyhow::Result<()> {
    quorate_benches::store::open::main()
}
