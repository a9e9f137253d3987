//! Measures thousands of groups in one store: creation, opening, recovery, writes, memory and removal.
//!
//! `cargo run --profile bench -p quorate-benches --bin store_groups -- [--dir DIR] [--groups N,N] [--json]`

fn main() -> anyhow::Result<()> {
    quorate_benches::store::groups::main()
}
