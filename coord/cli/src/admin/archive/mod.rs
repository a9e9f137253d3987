//! `quorate archive`: works with the continuous backup that `serve --archive` keeps.

mod describe;
mod log;
pub(super) mod replay;
pub(super) mod time;

use std::path::PathBuf;

use quorate::archive::{Archive, Range, Reader, Settings};
use serde_json::{Value, json};

use super::progress::Progress;
use crate::{Failure, Result, client};

const EXAMPLES: &str = "\
URL is what the nodes have as --archive: a directory, or s3://BUCKET/PREFIX with the
parameters region and endpoint. S3's credentials come from AWS_ACCESS_KEY_ID and
AWS_SECRET_ACCESS_KEY, from a profile in ~/.aws, or from the machine's role. The key
comes from --archive-key-file or QUORATE_ARCHIVE_KEY. The archive is never modified.

Examples:
  (umask 077; quorate archive key > archive.key)
  quorate serve --data DIR --archive /mnt/archive --archive-key-file archive.key
  quorate archive check /mnt/archive --archive-key-file archive.key
  quorate archive log 's3://backups/coord?region=eu-west-1' --since '10m ago'
  quorate archive log /mnt/archive --key /orders/17
  quorate restore /mnt/archive --until 2027-01-04T09:30:00Z --data ./restored";

/// What follows a problem, depending on whether the last entry can be restored.
const OLD_DAMAGE: &str = "The last entry can still be restored, and the problem ends with the retention";
const NEW_DAMAGE: &str = "If the key is right and the cluster still runs, `quorate cluster reset-backups` makes it take a new full backup";

/// `quorate archive`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Print a new key. Keep a copy away from the cluster: nothing can be restored without it
    Key,
    /// List what can be restored, and verify every object; exits with 1 if any is missing or damaged
    #[command(visible_alias = "verify")]
    Check {
        #[command(flatten)]
        source: Source,
        /// Only list, without downloading anything
        #[arg(long)]
        list_only: bool,
    },
    /// List the writes with their indexes and times, to find the moment before a mistake
    Log(log::Args),
}

/// The flags that name an archive.
#[derive(Debug, clap::Args)]
struct Source {
    /// The archive's directory or URL
    #[arg(value_name = "URL")]
    location: String,
    /// File with the archive's keys, in place of `QUORATE_ARCHIVE_KEY`
    #[arg(long, value_name = "FILE", env = "QUORATE_ARCHIVE_KEY_FILE", hide_env_values = true, value_parser = crate::values::path())]
    archive_key_file: Option<PathBuf>,
    /// The id of the cluster, if the archive has several
    #[arg(long, value_name = "HEX")]
    from_cluster: Option<String>,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

impl Source {
    fn open(&self) -> Result<Archive> {
        open(self.location.clone(), self.archive_key_file.clone(), self.from_cluster.clone())
    }
}

pub(super) fn open(location: String, key_file: Option<PathBuf>, cluster: Option<String>) -> Result<Archive> {
    let archive = Settings { location, key_file, ..Settings::default() }.open();
    let archive = archive.map_err(|error| Failure::usage(error.to_string()))?;
    Ok(match cluster {
        Some(cluster) => archive.cluster(cluster),
        None => archive,
    })
}

pub(crate) fn run(args: Args) -> Result {
    match args.action {
        Action::Key => client::print(format!("{}\n", Archive::generate_key()).as_bytes()),
        Action::Check { source, list_only } => check(&source, list_only),
        Action::Log(args) => log::run(&args),
    }
}

/// Goes on after a problem, because the other clusters may be whole.
fn check(source: &Source, list_only: bool) -> Result {
    let mut first_problem = None;
    for mut reader in Reader::open_all(&source.open()?).map_err(failure)? {
        let cluster = format!("{:016x}", reader.cluster());
        let bytes = reader.stored_bytes().map_err(failure)?;
        let checked = if list_only {
            reader.check_names()
        } else {
            let mut progress = Progress::new("verifying", bytes, ());
            reader.verify(&mut |bytes| _ = progress.advance(bytes as usize))
        };
        let problem = checked.err().map(|error| error.to_string());

        // The ranges leave out what the check has found damaged.
        let ranges = reader.ranges().map_err(failure)?;
        if source.json {
            client::print_json(&json!({
                "cluster": cluster,
                "bytes": bytes,
                "ranges": ranges.iter().map(range_json).collect::<Vec<_>>(),
                "verified": !list_only && problem.is_none(),
                "problem": problem,
            }))?;
        } else {
            let verdict = if list_only { "none is missing; not verified" } else { "OK" };
            let mut text = format!("cluster    {cluster}\nsize       {}\n", client::size(bytes));
            text.extend(ranges.iter().map(|range| format!("restores   {range}\n")));
            text.extend([format!("objects    {}\n", problem.as_ref().map_or(verdict, |_| "PROBLEM"))]);
            client::print(text.as_bytes())?;
        }

        let restores_end = ranges.last().is_some_and(|range| range.last_index == reader.last_index());
        let advice = if restores_end { OLD_DAMAGE } else { NEW_DAMAGE };
        first_problem = first_problem.or(problem.map(|problem| format!("{problem}. {advice}")));
    }
    first_problem.map_or(Ok(()), |problem| Err(Failure::new(problem)))
}

fn range_json(range: &Range) -> Value {
    json!({
        "first_index": range.first_index,
        "first_time": time::show(range.first_time),
        "last_index": range.last_index,
        "last_time": time::show(range.last_time),
    })
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn failure(error: quorate::Error) -> Failure {
    Failure::new(error.to_string())
}

fn of_application() -> Failure {
    Failure::new(
        "this is the archive of an application, and not of a quorate server. Only that application can decode it, with \
         `quorate::history::History`",
    )
}
