//! The `quorate-sim` command line.

mod cli;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Simulate quorate clusters under faults, checking every invariant after every step
#[derive(Parser)]
#[command(name = "quorate-sim", version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run seeds until one violates an invariant
    ///
    /// On a violation, writes the failing run to a schedule file and exits with code 1.
    #[command(
        after_help = "Examples:\n  quorate-sim run --seeds 0..500\n  quorate-sim run --for 10m --profile network --nodes 5\n  \
                            quorate-sim run --seed 42 --trace | less\n  quorate-sim run --seed 42 --html run.html\n  \
                            quorate-sim run --stack real --seeds 0..50"
    )]
    Run(cli::run::Args),
    /// Replay a schedule file; exit with code 1 if it violates an invariant
    Replay(cli::replay::Args),
    /// Minimize a schedule file while it still violates the same invariant
    Shrink(cli::shrink::Args),
    /// Convert an input of the `cluster` fuzz target to a schedule file
    ///
    /// If the input violates an invariant, writes the schedule and exits with code 1. Otherwise writes
    /// nothing.
    Draw(cli::draw::Args),
    Flight(quorate_sim::flight::FlightArgs),
}

fn main() -> ExitCode {
    let Cli { command } = Cli::parse();
    let result = match command {
        Command::Run(args) => cli::run::run(&args),
        Command::Replay(args) => cli::replay::run(&args),
        Command::Shrink(args) => cli::shrink::run(&args),
        Command::Draw(args) => cli::draw::run(&args),
        Command::Flight(args) => return quorate_sim::flight::main(&args),
    };
    result.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::from(2)
    })
}
