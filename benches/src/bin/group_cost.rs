//! Measures the CPU time and memory of idle groups, in three processes that each host every group.
//!
//! `cargo run --profile bench -p quorate-benches --bin group_cost -- [--groups N] [--quiesce MS] [--seconds N] [--json]`

fn main() -> anyhow::Result<()> {
    quorate_benches::groups::main()
}
