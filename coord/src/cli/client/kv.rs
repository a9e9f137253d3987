//! `put`, `get`, `del`, `txn` and `compact`.

use std::{ffi::OsString, io::Read as _, os::unix::ffi::OsStringExt as _};

use quorate_coord::client::Compact;

use super::{
    Common,
    output::{self, Show},
    requests::{DelArgs, GetArgs, PutArgs},
    txn,
};
use crate::{
    cli::{Failure, Result, failure::Context as _},
    input,
};

/// The biggest input that is read from stdin, in bytes; no server takes as much.
const MAX_INPUT: u64 = 64 << 20;

const PUT: &str = "\
Examples:
  quorate put greeting hello
  quorate put config - < config.json       the value is all that stdin holds
  quorate put --prev-kv greeting goodbye   and shows what was there before
  quorate put me here --lease $(quorate lease grant 60)
  quorate put -- --odd --value             after -- nothing is an option";

const GET: &str = "\
Prints the key on one line and its value on the next; nothing if there is none.
In JSON, what is not UTF-8 comes in hexadecimal, as key_hex and value_hex.

Examples:
  quorate get greeting
  quorate get user/ --prefix --limit 10
  quorate get a c                          from a up to, but not including, c
  quorate get '' --prefix --count-only     how many keys there are
  quorate get greeting --rev 7             as it was at revision 7
  quorate get greeting --serializable      what the node has; it may be stale
  quorate get greeting --json | jq -r '.kvs[0].value'";

const DEL: &str = "\
Prints how many keys were deleted.

Examples:
  quorate del greeting
  quorate del user/ --prefix
  quorate del --prev-kv greeting           and shows what was there";

const TXN: &str = "\
Reads from stdin: comparisons, a blank line, the operations if all of them hold,
a blank line, the operations if not.
A comparison is value, version, create, mod or lease of (\"KEY\"), then one of
= != < >, then what to compare with. An operation is put, get or del, with the
options that it has on the command line. Words with blanks stand in '...' or in
\"...\", which knows \\\" \\\\ \\n \\t \\xNN. A line that begins with # is a comment.

Examples:
  quorate txn <<'END'                      take a lock if nobody has it, else show who
  version(\"lock\") = 0

  put lock me

  get lock
  END
  printf '\\nput a 1\\nput b 2\\n' | quorate txn    two keys at once";

const COMPACT: &str = "\
What was superseded before the revision can't be read any more, and watches can't
begin there; nothing that is there now is lost. Prints OK.

Examples:
  quorate compact 8000
  quorate compact $(quorate get x --json | jq .header.revision)   all of it";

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
    /// The oldest revision that can be read afterwards
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    revision: i64,
    /// Return only when the space is free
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
        if common.json {
            return output::print_json(&output::put_json(&answer));
        }
        let mut text = Vec::new();
        output::write_put(&mut text, &answer);
        output::print(&text)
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
        let answer = common.client()?.run(del.request()).await?;
        if common.json {
            return output::print_json(&output::deleted_json(&answer));
        }
        let mut text = Vec::new();
        output::write_deleted(&mut text, &answer);
        output::print(&text)
    }
}

impl TxnCommand {
    /// Does the transaction that stdin holds.
    pub(crate) async fn run(self) -> Result {
        let Self { common } = self;
        let text = input::file::decode(&stdin()?).context("the transaction")?;
        let request = txn::parse(&text).map_err(|error| Failure::new(format!("the transaction, {error}")))?;
        if request.compare.is_empty() && !request.failure.is_empty() {
            eprintln!("warning: without comparisons, the operations after the second blank line never run");
        }
        let answer = common.client()?.run(request).await?;
        if common.json {
            return output::print_json(&output::txn_json(&answer));
        }
        let mut text = Vec::new();
        output::write_txn(&mut text, &answer);
        output::print(&text)
    }
}

impl CompactCommand {
    /// Forgets history.
    pub(crate) async fn run(self) -> Result {
        let Self { revision, physical, common } = self;
        let answer = common.client()?.run(Compact { revision, physical }).await?;
        output::done(common.json, answer.header.as_ref())
    }
}

/// All of stdin.
fn stdin() -> Result<Vec<u8>> {
    let mut input = Vec::new();
    match std::io::stdin().lock().take(MAX_INPUT + 1).read_to_end(&mut input) {
        Ok(_) if input.len() as u64 > MAX_INPUT => {
            Err(Failure::new(format!("more than {} MiB on stdin", MAX_INPUT >> 20)))
        }
        Ok(_) => Ok(input),
        Err(error) => Err(Failure::new(format!("can't read stdin: {error}"))),
    }
}
