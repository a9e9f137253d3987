//! `put`, `get`, `del`, `txn` and `compact`.

use std::{ffi::OsString, io::Read as _, os::unix::ffi::OsStringExt as _};

use quorate_coord_client::Compact;
use quorate_coord_server::text_file;
use serde_json::Value;

use super::{
    Common,
    output::{self, Show},
    requests::{DelArgs, GetArgs, PutArgs},
    txn,
};
use crate::{Failure, Result, failure::Context as _};

/// Maximum input from stdin, in bytes. No server accepts a request this large.
const MAX_INPUT: u64 = 64 << 20;

const PUT: &str = "\
Examples:
  quorate put greeting hello
  quorate put config - < config.json       read the value from stdin
  quorate put --prev-kv greeting goodbye   also print the previous value
  quorate put me here --lease $(quorate lease grant 60)
  quorate put -- --odd --value             arguments after -- are not options";

const GET: &str = "\
Prints each key on one line and its value on the next, or nothing if no key
matches. In JSON, data that is not UTF-8 is hexadecimal, in key_hex and value_hex.

Examples:
  quorate get greeting
  quorate get user/ --prefix --limit 10
  quorate get a c                          from a up to, but not including, c
  quorate get --all --count-only           count all keys
  quorate get greeting --rev 7             read at revision 7
  quorate get greeting --serializable      local read, which may be stale
  quorate get greeting --json | jq -r '.kvs[0].value'";

const DEL: &str = "\
Prints the number of deleted keys.

Examples:
  quorate del greeting
  quorate del user/ --prefix
  quorate del --all                        delete every key; an empty prefix is refused
  quorate del --prev-kv greeting           also print the deleted key and value";

const TXN: &str = "\
Reads from stdin: comparisons, a blank line, the operations to run if all
comparisons hold, a blank line, and the operations to run otherwise.

A comparison is value, version, create, mod or lease of (\"KEY\"), then one of
= != < >, then an operand. An operation is put, get or del, with the same options
as on the command line. Quote words that contain spaces with '...' or \"...\"; the
latter supports \\\" \\\\ \\n \\t \\xNN. A line that starts with # is a comment.

Examples:
  quorate txn <<'END'                      take a lock if free, else show its holder
  version(\"lock\") = 0

  put lock me

  get lock
  END
  printf '\\nput a 1\\nput b 2\\n' | quorate txn    write two keys atomically";

const COMPACT: &str = "\
Discards versions superseded before the revision. Reads and watches can no longer
start at an earlier revision. Current values are kept. Prints OK.

Examples:
  quorate compact 8000
  quorate compact $(quorate get x --json | jq .header.revision)   all history";

/// `quorate put`.
#[derive(Debug, clap::Args)]
#[command(after_help = PUT)]
pub(crate) struct PutCommand {
    #[command(flatten)]
    put: PutArgs,
    #[command(flatten)]
    common: Common,
}

/// `quorate get`.
#[derive(Debug, clap::Args)]
#[command(after_help = GET)]
pub(crate) struct GetCommand {
    #[command(flatten)]
    get: GetArgs,
    /// Print only values
    #[arg(long, alias = "print-value-only", conflicts_with_all = ["keys_only", "count_only", "json"])]
    value_only: bool,
    #[command(flatten)]
    common: Common,
}

/// `quorate del`.
#[derive(Debug, clap::Args)]
#[command(after_help = DEL)]
pub(crate) struct DelCommand {
    #[command(flatten)]
    del: DelArgs,
    #[command(flatten)]
    common: Common,
}

/// `quorate txn`.
#[derive(Debug, clap::Args)]
#[command(after_help = TXN)]
pub(crate) struct TxnCommand {
    #[command(flatten)]
    common: Common,
}

/// `quorate compact`.
#[derive(Debug, clap::Args)]
#[command(after_help = COMPACT)]
pub(crate) struct CompactCommand {
    /// Oldest revision to keep readable
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    revision: i64,
    /// Wait until the space is freed
    #[arg(long)]
    physical: bool,
    #[command(flatten)]
    common: Common,
}

impl PutCommand {
    /// Writes the key.
    pub(crate) async fn run(self) -> Result {
        let Self { mut put, common } = self;
        if put.value.as_ref().is_some_and(|value| value == "-") {
            put.value = Some(OsString::from_vec(stdin()?));
        }
        let answer = common.client()?.run(put.request()).await?;
        print(common.json, &answer, output::put_json, output::write_put)
    }
}

impl GetCommand {
    /// Reads the keys.
    pub(crate) async fn run(self) -> Result {
        let Self { get, value_only, common } = self;
        let show = match (value_only, get.keys_only, get.count_only) {
            (true, _, _) => Show::Values,
            (_, _, true) => Show::Count,
            (_, true, _) => Show::Keys,
            (false, false, false) => Show::Both,
        };
        let answer = common.client()?.run(get.request()).await?;
        if common.json {
            return output::print_json(&output::range_json(&answer));
        }
        let mut text = Vec::new();
        if show == Show::Count {
            text.extend_from_slice(format!("{}\n", answer.count).as_bytes());
        } else {
            output::write_kvs(&mut text, &answer.kvs, show);
        }
        output::print(&text)
    }
}

impl DelCommand {
    /// Deletes the keys.
    pub(crate) async fn run(self) -> Result {
        let Self { del, common } = self;
        let request = del.request().map_err(Failure::usage)?;
        let answer = common.client()?.run(request).await?;
        print(common.json, &answer, output::deleted_json, output::write_deleted)
    }
}

impl TxnCommand {
    /// Runs the transaction read from stdin.
    pub(crate) async fn run(self) -> Result {
        let Self { common } = self;
        let text = text_file::decode(&stdin()?).context("the transaction")?;
        let request = txn::parse(&text).map_err(|error| Failure::new(format!("the transaction, {error}")))?;
        if request.compare.is_empty() && !request.failure.is_empty() {
            eprintln!("warning: without comparisons, the operations after the second blank line never run");
        }
        let answer = common.client()?.run(request).await?;
        print(common.json, &answer, output::txn_json, output::write_txn)
    }
}

impl CompactCommand {
    /// Compacts the history.
    pub(crate) async fn run(self) -> Result {
        let Self { revision, physical, common } = self;
        let answer = common.client()?.run(Compact { revision, physical }).await?;
        output::done(common.json, answer.header.as_ref())
    }
}

/// Reads all of stdin.
pub(super) fn stdin() -> Result<Vec<u8>> {
    let mut input = Vec::new();
    match std::io::stdin().lock().take(MAX_INPUT + 1).read_to_end(&mut input) {
        Ok(_) if input.len() as u64 > MAX_INPUT => {
            Err(Failure::new(format!("more than {} MiB on stdin", MAX_INPUT >> 20)))
        }
        Ok(_) => Ok(input),
        Err(error) => Err(Failure::new(format!("can't read stdin: {error}"))),
    }
}

/// Prints a response as JSON or as text.
fn print<A>(json: bool, answer: &A, value: fn(&A) -> Value, write: fn(&mut Vec<u8>, &A)) -> Result {
    if json {
        return output::print_json(&value(answer));
    }
    let mut text = Vec::new();
    write(&mut text, answer);
    output::print(&text)
}
