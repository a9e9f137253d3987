//! The commands of `quorate cluster`, for your own program. Needs the feature `clap`.
//!
//! They reach any running application or server over its peer port, and need only its secret or certificates. `recover` works on the
//! directory of a stopped node. Add them to your own command line:
//!
//! ```no_run
//! use clap::Parser;
//!
//! #[derive(Parser)]
//! enum Program {
//!     /// Run a node
//!     Serve,
//!     /// Administer the cluster
//!     Cluster(quorate::admin::Command),
//! }
//!
//! #[tokio::main]
//! async fn main() -> std::process::ExitCode {
//!     match Program::parse() {
//!         Program::Cluster(command) => command.run().await,
//!         Program::Serve => serve().await,
//!     }
//! }
//! # async fn serve() -> std::process::ExitCode { std::process::ExitCode::SUCCESS }
//! ```
//!
//! A program that does not use clap calls [`run_if_invoked`] instead.

// | Module | Job |
// | --- | --- |
// | `arguments` | The command line |
// | `overview` | Asks all members, and counts the quorum |
// | `changes` | The commands that change a running cluster |
// | `show` | Prints the status |
// | `recover` | The commands for a stopped node |
mod arguments;
mod changes;
mod overview;
mod recover;
mod show;

use std::{
    env,
    io::{self, Write as _},
    process::{self, ExitCode},
};

use clap::Parser;
use serde_json::{Value, json};

use crate::settings::escape::{escape, escape_json};
use arguments::{Change, Connection, Task};
use overview::Client;

#[doc(hidden)]
pub use recover::{ServerData, recover};

/// The exit codes, as [`Command::run`] describes them.
const FAILED: u8 = 1;
const USAGE: u8 = 2;
const UNKNOWN: u8 = 3;

/// The arguments of `quorate cluster`.
#[derive(Debug, clap::Args)]
#[command(after_help = arguments::EXAMPLES, long_about = None)]
pub struct Command {
    #[command(subcommand)]
    task: Task,
    #[command(flatten)]
    connection: Connection,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[arg(skip)]
    server: Option<ServerData>,
}

/// If the program's first argument is `cluster`, runs that [`Command`] and ends the process. Call it at the start of `main`.
pub async fn run_if_invoked() {
    #[derive(Parser)]
    enum Program {
        /// Administer this application's cluster
        Cluster(Command),
    }

    if env::args_os().nth(1).is_some_and(|first| first == "cluster") {
        let Program::Cluster(command) = Program::parse();
        process::exit(command.exit_code().await.into());
    }
}

impl Command {
    /// Runs the command, and prints its result or its error.
    ///
    /// | Exit code | Meaning |
    /// | --- | --- |
    /// | 0 | Success |
    /// | 1 | Failure, and nothing was changed; or a check has found a problem |
    /// | 2 | Invalid usage |
    /// | 3 | It is unknown whether the change was made |
    pub async fn run(self) -> ExitCode {
        self.exit_code().await.into()
    }

    /// Lets `recover` work on the server's directories too.
    #[doc(hidden)]
    #[must_use]
    pub fn with_server(self, server: ServerData) -> Self {
        Self { server: Some(server), ..self }
    }

    async fn exit_code(self) -> u8 {
        let output = match Box::pin(self.output()).await {
            Ok(output) => output,
            Err(Failure { why, code }) => {
                let _closed = writeln!(io::stderr(), "error: {}", escape(&why));
                if !self.json {
                    return code;
                }
                Output { text: String::new(), json: json!({ "error": why }), code }
            }
        };

        let text = if self.json { escape_json(&output.json.to_string()) } else { output.text };

        // The exit code must tell what was done, even if nobody reads the text.
        let _closed = writeln!(io::stdout(), "{}", text.trim_end());
        output.code
    }

    async fn output(&self) -> Result<Output, Failure> {
        let client = || Client::new(&self.connection);
        match &self.task {
            Task::Status => Ok(show::status(&client()?.overview().await?)),
            Task::SafeToStop { member } => {
                let overview = client()?.overview().await?.unambiguous()?;
                let id = overview.find(member)?.id;

                let (is_safe, text) = overview.is_safe_to_stop(id);
                let json = json!({ "member": id.to_string(), "safe": is_safe, "reason": text });
                Ok(Output::of_check(text, json, is_safe))
            }
            Task::Change(Change::KeepState { dir: Some(dir), .. }) => recover::keep_state(dir),
            Task::Change(change) => changes::make(&client()?, change).await,
            Task::Skip { step } => changes::skip(&client()?, *step).await,
            Task::Recover { dir, undo: true, .. } => recover::undo(dir),
            Task::Recover { dir, yes, .. } => recover::run(dir, *yes, self.server),
        }
    }
}

/// What a command prints.
struct Output {
    /// What comes from the nodes has been escaped.
    text: String,
    json: Value,
    code: u8,
}

impl Output {
    fn done(text: &str, json: Value) -> Self {
        Self { text: escape(text), json, code: 0 }
    }

    const fn of_check(text: String, json: Value, is_good: bool) -> Self {
        Self { text, json, code: if is_good { 0 } else { FAILED } }
    }
}

struct Failure {
    why: String,
    code: u8,
}

impl Failure {
    /// Nothing was changed.
    fn new(why: impl Into<String>) -> Self {
        Self { why: why.into(), code: FAILED }
    }

    fn usage(why: impl Into<String>) -> Self {
        Self { why: why.into(), code: USAGE }
    }

    /// Something may have been changed.
    fn unknown(why: impl Into<String>) -> Self {
        Self { why: why.into(), code: UNKNOWN }
    }
}
