//! The command line: argument parsing, dispatch and exit codes.

mod admin;
mod bench;
mod client;
mod dev;
mod etcd;
mod failure;
mod help;
mod secret;
mod serve;
mod usage;
mod values;
mod variables;

use std::{io, pin::Pin, process::ExitCode};

use clap::{Parser, Subcommand};
use quorate::settings::{escape, redact};
use tokio::runtime::{Builder, Runtime};

#[cfg(feature = "fuzz")]
pub use admin::etcd::fuzz::read as read_etcd_file;
use admin::{archive, backup, ca, inspect, recover, restore};
#[cfg(feature = "fuzz")]
pub use client::transaction;
use failure::Context as _;
pub(crate) use failure::{Failure, Result};
use serve::Plan;

const ABOUT: &str = "An etcd-compatible coordination service, replicated with Raft";

const AFTER: &str = "\
Examples:
  quorate dev                          run three local nodes for development
  quorate serve --data DIR             run one durable node
  quorate put greeting hello           write a key
  quorate get greeting                 read it back
  quorate watch greeting               stream its changes
  quorate lock nightly -- ./job        run a job on one machine at a time
  quorate queue work jobs -- ./job     run a job for each message of a queue
  quorate doctor                       check the cluster's health
  quorate backup coord.backup          save a backup to a file
  quorate cluster status               check the server or an application, over its peer port

Exit codes:
  0  success (a missing key is an empty result, not a failure)
  1  failure, and nothing was changed; or a check found a problem
  2  invalid usage
  3  a write was sent, but its outcome is unknown: check whether it took
     effect before retrying
  4  a lock or leadership was not acquired in time, or was lost; or a message
     is no longer held
lock, elect and watch exit with the exit code of the command that they ran.";

/// The whole command line.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, about = ABOUT, after_help = AFTER, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local cluster for development
    Dev(dev::Args),
    /// Run one node
    Serve(Box<serve::Args>),
    /// Run one node from etcd's flags, variables or configuration file
    Etcd(etcd::Args),
    /// Generate a secret for the nodes of a cluster
    Secret(secret::Args),
    /// Write a key
    Put(client::PutCommand),
    /// Read a key, or a range of keys
    Get(client::GetCommand),
    /// Delete a key, or a range of keys
    Del(client::DelCommand),
    /// Run an atomic compare-and-branch transaction
    Txn(client::TxnCommand),
    /// Discard the history before a revision
    #[command(visible_alias = "compaction")]
    Compact(client::CompactCommand),
    /// Watch keys for changes, and optionally run a command for each
    Watch(client::WatchCommand),
    /// Grant, renew, revoke and list leases
    Lease(client::LeaseCommand),
    /// Hold a lock while a command runs
    Lock(client::LockCommand),
    /// Run a command as the elected leader, or observe an election
    Elect(client::ElectCommand),
    /// Manage task queues, send messages and run workers
    Queue(client::QueueCommand),
    /// Append to, read and follow event streams
    Stream(client::StreamCommand),
    /// Register, list and watch service instances
    Service(client::ServiceCommand),
    /// Show the status of each endpoint
    Status(client::StatusCommand),
    /// Check a cluster's health and report problems
    Doctor(client::DoctorCommand),
    /// List and change cluster members
    Member(client::MemberCommand),
    /// Transfer leadership to another member
    MoveLeader(client::MoveLeaderCommand),
    /// List or clear alarms
    Alarm(client::AlarmCommand),
    /// Release unused store space to the file system
    Defrag(client::DefragCommand),
    /// Compare hashes of the nodes' data
    Hash(client::HashCommand),
    /// Enable or disable authentication, or show its status
    Auth(client::AuthCommand),
    /// Manage users
    User(client::UserCommand),
    /// Manage roles and their permissions
    Role(client::RoleCommand),
    /// Manage the access keys of SQS clients
    AccessKey(client::AccessKeyCommand),
    /// Administer the server or an application, over the peer ports
    Cluster(quorate::admin::Command),
    /// Save the state of a running cluster to a file
    #[command(visible_alias = "snapshot")]
    Backup(backup::Args),
    /// Check a continuous backup, list its writes, or generate its key
    Archive(archive::Args),
    /// Create a node of a new cluster from a backup, an archive or etcd's data
    Restore(Box<restore::Args>),
    /// Show and verify a data directory, a backup or etcd's data
    Inspect(inspect::Args),
    /// Recover from one surviving node after a permanent loss of quorum
    Recover(recover::Args),
    /// Issue node certificates, and prepare a node to join
    Ca(ca::Args),
    /// Benchmark a running cluster
    Bench(bench::Args),
    /// Print a shell completion script
    Completions(help::Completions),
    /// Print or write the manual pages
    Man(help::Man),
}

/// Runs the program.
pub fn main() -> ExitCode {
    if let Some(guard) = client::GuardCommand::if_invoked() {
        guard.run();
        return ExitCode::SUCCESS;
    }
    let command = match etcd::Args::if_invoked() {
        Some(args) => Command::Etcd(args),
        None => match Cli::try_parse() {
            Ok(cli) => cli.command,
            Err(error) => return usage::report(&error, &<Cli as clap::CommandFactory>::command()),
        },
    };
    let result = match command {
        Command::Serve(args) => args.plan().and_then(run_node).map_err(Failure::redacted),
        Command::Etcd(args) => {
            args.settings().and_then(|plan| plan.map_or(Ok(()), run_node)).map_err(Failure::redacted)
        }
        Command::Cluster(command) => match runtime(Some(1)).context("can't start the runtime") {
            Ok(runtime) => return runtime.block_on(command.with_server(admin::recover::SERVER_DATA).run()),
            Err(failure) => Err(failure),
        },
        command => run_on(None, Box::pin(command.run())),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

/// Runs a node on the number of threads that it asks for.
fn run_node(plan: Plan) -> Result {
    run_on(plan.settings.threads, Box::pin(serve::run(plan)))
}

/// Runs a command. The future is boxed because otherwise the whole program is compiled three times, once for
/// each of the runtime's `block_on` paths.
fn run_on(threads: Option<u16>, command: Pin<Box<dyn Future<Output = Result>>>) -> Result {
    let runtime = runtime(threads).context("can't start the runtime")?;
    let result = runtime.block_on(command);
    // A blocking read of the terminal must not delay the exit.
    runtime.shutdown_background();
    result
}

/// Builds a runtime with `threads` workers, or one per core.
fn runtime(threads: Option<u16>) -> io::Result<Runtime> {
    let mut builder = match threads {
        // Avoids waking other workers to share the work.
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
            Self::Serve(_) | Self::Etcd(_) | Self::Cluster(_) => unreachable!("`main` runs these"),
            Self::Secret(_) => secret::run(),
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
            Self::Queue(command) => command.run().await,
            Self::Stream(command) => command.run().await,
            Self::Service(command) => command.run().await,
            Self::Doctor(command) => command.run().await,
            Self::Member(command) => command.run().await,
            Self::MoveLeader(command) => command.run().await,
            Self::Alarm(command) => command.run().await,
            Self::Defrag(command) => command.run().await,
            Self::Hash(command) => command.run().await,
            Self::Auth(command) => command.run().await,
            Self::User(command) => command.run().await,
            Self::Role(command) => command.run().await,
            Self::AccessKey(command) => command.run().await,
            Self::Backup(args) => backup::run(args).await,
            Self::Archive(args) => archive::run(args),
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
    fn a_node_uses_the_configured_thread_count() {
        let prepared = |more: &[&str]| {
            let node = ["quorate", "serve", "--id", "1", "--cluster", "00c0ffee00c0ffee", "--data", "one"];
            let Command::Serve(args) = Cli::parse_from(node.iter().chain(more)).command else {
                unreachable!()
            };
            args.plan().map(|plan| plan.settings.threads)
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
