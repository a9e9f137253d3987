//! Compares durable commits in one run: a plain file, redb in several modes, and the store.
//!
//! `cargo run --profile bench -p quorate-benches --bin store_commit -- [--dir DIR] [--case 100,256,1] [--all] [--json]`

fn main() -> anyhow::Result<()> {
    quorate_benches::store::commits::main()
}
