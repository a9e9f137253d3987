//! Draws what `benches/cluster`, `benches/failover` or `benches/import` have saved.
//!
//! `cargo run --profile bench -p quorate-benches --bin plot -- FIGURES.json PLOT.svg --unit '(1/s)'`

fn main() -> anyhow::Result<()> {
    quorate_benches::plot::main()
}
