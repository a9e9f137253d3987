//! The command line: what each command takes, and how the program ends.

mod admin;
mod bench;
mod client;
mod dev;
mod escape;
mod failure;
mod help;
mod node;
mod usage;
mod values;

use std::{io, pin::Pin, process::ExitCode};

use clap::{Parser, Subcommand};
use tokio::runtime::{Builder, Runtime};

use admin::{backup, ca, inspect, recover, restore};
#[cfg(feature = "fuzz")]
pub(crate) use client::transaction;
use failure::Context as _;
pub(crate) use failure::{Failure, Result};
use node::serve;

const ABOUT: &str = "A coordination engine that speaks etcd's API, replicated by Raft";

const AFTER: &str = "\
Examples:
  quorate dev                          three nodes on this machine, for development
  quorate put greeting hello           write a key
  quorate get greeting                 read it back, from whichever node answers first
  quorate watch greeting               what becomes of it
  quorate lock nightly -- ./job        a job that runs on one machine at a time
  quorate doctor                       is the cluster well?
  quorate backup coord.backup          all of it, into a file

Exit codes:
  0  done (a key that does not exist is an empty answer, not a failure)
  1  failed; nothing was changed
  2  wrong usage
  3  a write was sent, but what became of it is not known: read before you
     try again
  4  a lock or an election was not won in time, or was lost
lock, elect and watch end with the exit code of the command that they ran.";

/// The whole command line.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, about = ABOUT, after_help = AFTER, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a whole cluster on this machine, for development
    Dev(dev::Args),
    /// Run one node
    Serve(Box<serve::Args>),
    /// Write a key
    Put(client::PutCommand),
    /// Read a key, or a range of keys
    Get(client::GetCommand),
    /// Delete a key, or a range of keys
    Del(client::DelCommand),
    /// Compare, then do one of two lists of operations, atomically
    Txn(client::TxnCommand),
    /// Forget history
    #[command(visible_alias = "compaction")]
    Compact(client::CompactCommand),
    /// Show what happens to keys, or run a command for it
    Watch(client::WatchCommand),
    /// Grant, renew and end leases
    Lease(client::LeaseCommand),
    /// Hold a lock while a command runs
    Lock(client::LockCommand),
    /// Lead while a command runs, or show who leads
    Elect(client::ElectCommand),
    /// Ask every endpoint how it is
    Status(client::StatusCommand),
    /// Check a cluster end to end, and say what is wrong
    Doctor(client::DoctorCommand),
    /// Show and change who the cluster consists of
    Member(client::MemberCommand),
    /// Let another member lead
    MoveLeader(client::MoveLeaderCommand),
    /// Show alarms, and end them
    Alarm(client::AlarmCommand),
    /// Give back to the system what nodes don't need of their disks
    Defrag(client::DefragCommand),
    /// Compare what nodes hold
    Hash(client::HashCommand),
    /// Have users asked who they are, or not
    Auth(client::AuthCommand),
    /// Show and change users
    User(client::UserCommand),
    /// Show and change what roles may do
    Role(client::RoleCommand),
    /// Write the state of a running cluster into a file
    #[command(visible_alias = "snapshot")]
    Backup(backup::Args),
    /// Make a node of a new cluster from a backup
    Restore(Box<restore::Args>),
    /// Show what a node's data directory, or a backup, holds; and check it
    Inspect(inspect::Args),
    /// Go on with one node, when the others are lost for good
    Recover(recover::Args),
    /// Issue certificates for nodes, and prepare one that is to join
    Ca(ca::Args),
    /// Measure a running cluster
    Bench(bench::Args),
    /// Print what a shell needs to complete commands
    Completions(help::Completions),
    /// Print the manual, or write its pages
    Man(help::Man),
}

/// Runs the program.
pub fn main() -> ExitCode {
    if let Some(guard) = client::GuardCommand::if_meant() {
        guard.run();
        return ExitCode::SUCCESS;
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return usage::report(&error, &<Cli as clap::CommandFactory>::command()),
    };
    let result = match cli.command {
        // How many threads it has is in its configuration.
        Command::Serve(args) => {
            serve::prepare(*args).and_then(|(threads, serve)| run_on(threads, Box::pin(serve)))
        }
        command => run_on(None, Box::pin(command.run())),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

/// Runs a command. It comes in a box, or all of the program is compiled three times: once for each way in which the runtime waits for something.
fn run_on(threads: Option<u16>, command: Pin<Box<dyn Future<Output = Result>>>) -> Result {
    let runtime = runtime(threads).context("no threads to run on")?;
    let result = runtime.block_on(command);
    // A blocking read of the terminal must not hold up the end.
    runtime.shutdown_background();
    result
}

/// Has so many threads, or one for each core.
fn runtime(threads: Option<u16>) -> io::Result<Runtime> {
    let mut builder = match threads {
        // No other worker is woken to share the work.
        Some(1) => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    if let Some(threads) = threads {
        builder.worker_threads(threads.into());
    }
    builder.enable_all().build()
}

impl Command {
    async fn run(self) -> Result {
        match self {
            Self::Dev(args) => dev::run(args).await,
            Self::Serve(args) => serve::prepare(*args)?.1.await,
            Self::Put(command) => command.run().await,
            Self::Get(command) => command.run().await,
            Self::Del(command) => command.run().await,
            Self::Txn(command) => command.run().await,
            Self::Status(command) => command.run().await,
            Self::Compact(command) => command.run().await,
            Self::Watch(command) => command.run().await,
            Self::Lease(command) => command.run().await,
            Self::Lock(command) => command.run().await,
            Self::Elect(command) => command.run().await,
            Self::Doctor(command) => command.run().await,
            Self::Member(command) => command.run().await,
            Self::MoveLeader(command) => command.run().await,
            Self::Alarm(command) => command.run().await,
            Self::Defrag(command) => command.run().await,
            Self::Hash(command) => command.run().await,
            Self::Auth(command) => command.run().await,
            Self::User(command) => command.run().await,
            Self::Role(command) => command.run().await,
            Self::Backup(args) => backup::run(args).await,
            Self::Restore(args) => restore::run(*args),
            Self::Inspect(args) => inspect::run(&args),
            Self::Recover(args) => recover::run(&args),
            Self::Ca(args) => ca::run(args),
            Self::Bench(args) => bench::run(args).await,
            Self::Completions(args) => args.run(<Cli as clap::CommandFactory>::command()),
            Self::Man(args) => args.run(<Cli as clap::CommandFactory>::command()),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;
    use tokio::runtime::RuntimeFlavor;

    use super::*;

    #[test]
    fn the_command_line_is_consistent_and_every_command_has_examples() {
        let mut command = Cli::command();
        command.build();
        command.clone().debug_assert();
        for sub in command.get_subcommands().filter(|sub| sub.get_name() != "help") {
            let help = sub.clone().render_long_help().to_string();
            assert!(help.contains("Examples:"), "`quorate {}` has no examples", sub.get_name());
        }
    }

    #[test]
    fn a_node_has_as_many_threads_as_it_is_told() {
        let prepared = |more: &[&str]| {
            let node = ["quorate", "serve", "--id", "1", "--cluster", "00c0ffee00c0ffee", "--data", "one"];
            let Command::Serve(args) = Cli::parse_from(node.iter().chain(more)).command else {
                unreachable!()
            };
            serve::prepare(*args).map(|(threads, _)| threads)
        };
        assert_eq!(prepared(&[]).unwrap(), None);
        assert!(prepared(&["--threads", "0"]).unwrap_err().to_string().contains("from 1 to 1024, not 0"));
        for count in [1, 3] {
            let threads = prepared(&["--threads", &count.to_string()]).unwrap();
            let runtime = runtime(threads).unwrap();
            let alone = runtime.handle().runtime_flavor() == RuntimeFlavor::CurrentThread;
            assert_eq!((runtime.metrics().num_workers(), alone), (count, count == 1));
        }
    }
}
