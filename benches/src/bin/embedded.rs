//! Measures an embedded service: three processes, with each write durable on a majority.
//!
//! `cargo run --profile bench -p quorate-benches --bin embedded -- [--clients N] [--size B] [--seconds S] [--json]`

fn main() -> anyhow::Result<()> {
    quorate_benches::embedded::main()
}
