//! `quorate archive log`: lists the writes in an archive.

use std::{ops::RangeInclusive, time::SystemTime};

use quorate::archive::{Range, Reader, Scan, Segment};
use quorate_coord_api::pb::etcdserverpb::RangeRequest;
use quorate_coord_machine::Machine;
use quorate_core::{Entry, EntryKind, Run};
use serde_json::json;

use super::{Source, describe::describe, failure, of_application, replay::Replay, time};
use crate::{Failure, Result, client, escape::escape};

/// An error names at most this many gaps.
const MAX_GAPS: usize = 8;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    source: Source,
    /// Begin at this time, such as '10m ago' or 2027-01-04T09:30:00Z [default: the oldest]
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    since: Option<SystemTime>,
    /// Only the entries that have changed this key, also through a range or a lease. This loads the state into memory
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
}

pub(super) fn run(args: &Args) -> Result {
    let reader = Reader::open(&args.source.open()?).map_err(failure)?;
    if reader.load(None, |backup| Ok(backup.is_application)).map_err(failure)? {
        return Err(of_application());
    }

    let since = args.since.unwrap_or(SystemTime::UNIX_EPOCH);
    let (gaps, cause) = if let Some(key) = &args.key {
        (list_changes(args, &reader, since, key)?, None)
    } else {
        let mut scan = reader.scan_since(since).map_err(failure)?;
        if !list_writes(args, &mut scan, since)? {
            return Ok(());
        }
        (scan.gaps, scan.cause)
    };
    if gaps.is_empty() {
        return Ok(());
    }

    let mut shown =
        Vec::from_iter(gaps.iter().take(MAX_GAPS).map(|gap| format!("{} to {}", gap.start(), gap.end())));
    if gaps.len() > MAX_GAPS {
        shown.push(format!("{} more", gaps.len() - MAX_GAPS));
    }
    let lacks = if args.key.is_some() { "cannot replay" } else { "lacks" };
    Err(Failure::new(format!(
        "this list is incomplete, because the archive {lacks} the entries {}{}",
        shown.join(", "),
        cause.map(|cause| format!(". {cause}")).unwrap_or_default()
    )))
}

/// Prints what clients have asked for. Returns `false` if nobody reads the rest.
fn list_writes(args: &Args, scan: &mut Scan, since: SystemTime) -> Result<bool> {
    for segment in scan {
        let segment = segment.map_err(failure)?;
        let mut text = String::new();

        for entry in segment.runs.iter().flat_map(Run::entries).filter(|it| it.kind == EntryKind::Command) {
            if let Some((write, user)) = describe(entry.payload.clone()) {
                text.extend(line(args, since, &segment, &entry, &write, user));
            }
        }
        if !client::try_print(text.as_bytes())? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Replays the archive, and prints each entry that changes `key`. Returns the entries that cannot be replayed.
fn list_changes(
    args: &Args,
    reader: &Reader,
    since: SystemTime,
    key: &str,
) -> Result<Vec<RangeInclusive<u64>>> {
    let ranges = reader.ranges().map_err(failure)?;
    let request =
        RangeRequest { key: key.as_bytes().to_vec().into(), keys_only: true, ..RangeRequest::default() };
    let changed_at = |machine: &Machine| match machine.range(&request) {
        Ok(found) => Ok(found.kvs.first().map(|it| it.mod_revision)),
        Err(error) => Err(Failure::usage(format!("--key: {error}"))),
    };

    for range in
        ranges.iter().filter(|range| range.last_time >= since && range.first_index < range.last_index)
    {
        let mut replay =
            Replay::begin(reader, reader.last_backup_by(since).clamp(range.first_index, range.last_index))?;
        let mut before = changed_at(&replay.machine)?;

        replay.run_to(reader, range.last_index, &mut |machine, segment, entry| {
            let after = changed_at(machine)?;
            if after != before {
                // Only the clock changes a key without a client.
                let (write, user) =
                    describe(entry.payload.clone()).unwrap_or(("its lease expires".into(), None));
                let effect = if after.is_some() { "written" } else { "deleted" };
                let write = format!("{} is {effect}: {write}", escape(key));
                client::try_print(
                    line(args, since, segment, entry, &write, user).unwrap_or_default().as_bytes(),
                )?;
            }
            before = after;
            Ok(())
        })?;
    }

    // A gap ends with the next range, or with the archive.
    let ends = ranges.iter().skip(1).map(|next| (next.first_index, next.first_time));
    let ends = ends.chain([(reader.last_index(), SystemTime::now().max(since))]);
    let gap_after = |(range, (last, time)): (&Range, (u64, SystemTime))| {
        (range.last_index < last && time >= since).then_some(range.last_index + 1..=last)
    };
    Ok(ranges.iter().zip(ends).filter_map(gap_after).collect())
}

/// Returns the line for an entry, unless it is from before `since`.
fn line(
    args: &Args,
    since: SystemTime,
    segment: &Segment,
    entry: &Entry,
    write: &str,
    user: Option<String>,
) -> Option<String> {
    let index = entry.id.index;
    let time = segment.time_of(index);
    if time.is_some_and(|time| time < since) {
        return None;
    }

    let time = time.map(time::show);
    let is_exact = !segment.is_uncertain(index);
    if args.source.json {
        let fields = json!({ "index": index.0, "time": time, "time_is_exact": is_exact, "user": user, "write": write });
        return Some(format!("{fields}\n"));
    }

    let time = match time {
        Some(time) if is_exact => time,
        Some(time) => format!("before {time}"),
        None => "at an unknown time".to_owned(),
    };
    let user = user.map(|user| format!("  (by {user})")).unwrap_or_default();
    Some(format!("{index}  {time}  {write}{user}\n"))
}
