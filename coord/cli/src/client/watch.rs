//! `watch`: streams changes to keys.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt as _,
    process::Stdio,
};

use quorate_coord_client::{Changes, Event, Watch};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, process::Command};

use super::{
    Common, child,
    keys::Keys,
    output::{self, kv_json},
};
use crate::{Result, failure::Context as _};

const EXAMPLES: &str = "\
Prints PUT or DELETE, the key and the value, each on its own line; with --json, one
object per revision. The watch survives node failures without missing events. It
exits with code 1 if the cluster id changes, as after a restore.

If a command is given, it runs once per event, in order, with QUORATE_WATCH_EVENT
(PUT or DELETE), _KEY, _VALUE and _REVISION in its environment and the value on
stdin. A key or value that has a zero byte or exceeds 100 KiB is left out of the
environment. If the command fails, the watch exits with its exit code.

Examples:
  quorate watch greeting
  quorate watch user/ --prefix --rev 42    include changes since revision 42
  quorate watch config -- sh -c 'cat > app.conf && systemctl reload app'
  quorate watch '' --prefix --json | jq .revision";

/// `quorate watch`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct WatchCommand {
    #[command(flatten)]
    keys: Keys,
    /// Start at this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Print the previous key and value with each event
    #[arg(long, visible_alias = "prev")]
    prev_kv: bool,
    /// Periodically print the current revision while there are no events
    #[arg(long, visible_alias = "progress")]
    progress_notify: bool,
    /// Exit after the first revision that has events
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    common: Common,
    /// Command to run for each event
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl WatchCommand {
    /// Prints events until the watch is stopped.
    pub(crate) async fn run(self) -> Result {
        let Self { keys, rev, prev_kv, progress_notify, once, common, command } = self;
        let (key, range_end) = keys.range();
        let start_revision = rev.unwrap_or(0);
        let watch = Watch { key, range_end, start_revision, prev_kv, progress_notify, ..Watch::default() };
        let client = common.client()?;
        let mut watcher = client.watch(watch).await?;
        while let Some(changes) = watcher.next().await {
            let changes = changes?;
            if let Some((program, args)) = command.split_first() {
                for event in &changes.events {
                    run(program, args, event, changes.revision).await?;
                }
            } else {
                let text =
                    if common.json { format!("{}\n", to_json(&changes)).into() } else { to_text(&changes) };
                // Stop once stdout is closed.
                if !output::try_print(&text)? {
                    break;
                }
            }
            if once && !changes.events.is_empty() {
                break;
            }
        }
        Ok(())
    }
}

fn kind(event: &Event) -> &'static str {
    if event.is_delete() { "DELETE" } else { "PUT" }
}

fn to_text(changes: &Changes) -> Vec<u8> {
    let mut text = Vec::new();
    if changes.events.is_empty() {
        text.extend_from_slice(format!("progress: {}\n", changes.revision).as_bytes());
    }
    for event in &changes.events {
        text.extend_from_slice(format!("{}\n", kind(event)).as_bytes());
        output::write_kvs(&mut text, event.prev_kv.as_slice(), output::Show::Both);
        output::write_kvs(&mut text, event.kv.as_slice(), output::Show::Both);
    }
    text
}

fn to_json(changes: &Changes) -> Value {
    let events = changes.events.iter().map(|event| {
        json!({
            "type": kind(event),
            "kv": event.kv.as_ref().map(kv_json),
            "prev_kv": event.prev_kv.as_ref().map(kv_json),
        })
    });
    json!({ "revision": changes.revision, "events": events.collect::<Vec<_>>() })
}

/// The largest environment variable that all systems accept.
const LONGEST: usize = 100 << 10;

async fn run(program: &OsStr, args: &[OsString], event: &Event, revision: i64) -> Result {
    let mut command = Command::new(program);
    command
        .args(args)
        .env("QUORATE_WATCH_EVENT", kind(event))
        .env("QUORATE_WATCH_REVISION", revision.to_string())
        .stdin(Stdio::piped())
        .kill_on_drop(true);
    for (name, bytes) in [("QUORATE_WATCH_KEY", event.key()), ("QUORATE_WATCH_VALUE", event.value())] {
        if bytes.len() <= LONGEST && !bytes.contains(&0) {
            command.env(name, OsStr::from_bytes(bytes));
        } else {
            command.env_remove(name);
        }
    }
    let mut child = command.spawn().map_err(|error| child::not_run(program, &error))?;
    if let Some(mut stdin) = child.stdin.take() {
        // The command need not read its stdin.
        let _unread = stdin.write_all(event.value()).await;
    }
    child::ended(child.wait().await.context("can't wait for the command")?)
}
