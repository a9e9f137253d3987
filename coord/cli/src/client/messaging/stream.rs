//! `stream`: manages event streams, and appends and reads entries.

use std::{
    ffi::OsString,
    ops::Bound::{Excluded, Included, Unbounded},
    os::unix::ffi::OsStringExt as _,
};

use clap::{ArgGroup, Subcommand};
use quorate_coord_api::support::input;
use quorate_coord_client::{
    Client,
    messaging::{EntryId, ParseEntryIdError},
};
use serde_json::{Value, json};

use super::{show, tail::Tail};
use crate::{
    Failure, Result,
    client::{Common, output},
};

const EXAMPLES: &str = "\
A stream keeps its entries until they are trimmed. Each entry is printed on one line
as ID FIELD=VALUE..., with control characters escaped; use --json for exact values.
Redis clients use the same streams.

Examples:
  quorate stream add events type login user ada
  quorate stream range events --reverse --limit 10     the newest ten entries
  quorate stream tail events                           print new entries
  quorate stream tail events --group audit --consumer host-1
  quorate stream info events                           show the groups' lag
  quorate stream trim events --max-length 10000";

/// The most entries that one request reads.
pub(super) const PAGE: u64 = 1000;

/// `quorate stream`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct StreamCommand {
    #[command(subcommand)]
    what: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Append an entry, creating the stream if necessary, and print its id
    Add {
        /// Stream name
        name: OsString,
        /// Field names, each followed by its value
        #[arg(required = true, allow_negative_numbers = true, value_name = "FIELD VALUE")]
        fields: Vec<OsString>,
    },
    /// List streams with their lengths
    List {
        /// List only names with this prefix
        prefix: Option<OsString>,
    },
    /// Show a stream's length and consumer groups
    Info {
        /// Stream name
        name: OsString,
    },
    /// Print the entries in a range of ids
    Range(RangeArgs),
    /// Print entries as they are appended
    Tail(Tail),
    /// Delete the oldest entries, and print their number
    #[command(group = ArgGroup::new("keep").required(true))]
    Trim {
        /// Stream name
        name: OsString,
        /// Keep this many entries
        #[arg(long, value_name = "N", group = "keep")]
        max_length: Option<u64>,
        /// Keep the entries from this id on
        #[arg(long, value_name = "ID", group = "keep", value_parser = entry_id)]
        min_id: Option<EntryId>,
    },
    /// Set the size at which a stream refuses entries, creating it if necessary
    Limit {
        /// Stream name
        name: OsString,
        /// Size in bytes, or 0 for no limit
        bytes: u64,
    },
    /// Delete a stream, and print 1 if it existed or 0
    Delete {
        /// Stream name
        name: OsString,
        /// Delete only this consumer group
        #[arg(long)]
        group: Option<OsString>,
    },
}

#[derive(Debug, clap::Args)]
struct RangeArgs {
    /// Stream name
    name: OsString,
    /// Lowest id to print, as MILLISECONDS[-SEQUENCE]
    #[arg(long, value_name = "ID", value_parser = entry_id)]
    from: Option<EntryId>,
    /// Highest id to print; without a sequence, that whole millisecond is included
    #[arg(long, value_name = "ID", value_parser = last_entry_id)]
    to: Option<EntryId>,
    /// Maximum number of entries
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print the newest entry first
    #[arg(long)]
    reverse: bool,
}

pub(super) fn entry_id(text: &str) -> Result<EntryId, ParseEntryIdError> {
    input::trim(text).parse()
}

fn last_entry_id(text: &str) -> Result<EntryId, ParseEntryIdError> {
    entry_id(text).map(|id| if text.contains('-') { id } else { EntryId::new(id.milliseconds(), u64::MAX) })
}

impl StreamCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self) -> Result {
        let (client, json) = (self.common.client()?, self.common.json);
        let stream = |name: OsString| client.stream(name.into_vec());
        match self.what {
            Action::Add { name, fields } => {
                let (pairs, []) = fields.as_chunks::<2>() else {
                    return Err(Failure::usage("the last field has no value: give FIELD VALUE pairs"));
                };
                let pairs =
                    pairs.iter().map(|[name, value]| (name.as_encoded_bytes(), value.as_encoded_bytes()));
                show::value(json, "id", stream(name).append(pairs).await?.to_string())
            }
            Action::List { prefix } => {
                let streams = client.streams(prefix.unwrap_or_default().into_vec()).await?;
                let as_json =
                    || json!({ "streams": streams.iter().map(show::stream_json).collect::<Value>() });
                output::either(json, as_json, || show::streams(&streams))
            }
            Action::Info { name } => {
                let info = stream(name).info().await?;
                output::either(json, || show::stream_json(&info), || show::stream(&info))
            }
            Action::Range(args) => args.run(&client, json).await,
            Action::Tail(tail) => tail.run(&client, json).await,
            Action::Trim { name, max_length, min_id } => {
                let deleted = match max_length {
                    Some(length) => stream(name).trim_to(length).await?,
                    None => stream(name).trim_before(min_id.unwrap_or_default()).await?,
                };
                show::value(json, "deleted", deleted)
            }
            Action::Limit { name, bytes } => {
                stream(name).set_max_bytes(bytes).await?;
                show::ok(json)
            }
            Action::Delete { name, group } => {
                let existed = match group {
                    Some(group) => stream(name).remove_group(group.into_vec()).await?,
                    None => stream(name).remove().await?,
                };
                show::value(json, "deleted", u8::from(existed))
            }
        }
    }
}

impl RangeArgs {
    async fn run(self, client: &Client, json: bool) -> Result {
        let (stream, mut left) = (client.stream(self.name.into_vec()), self.limit.unwrap_or(u64::MAX));
        // Without a fixed end, a busy stream would be printed forever.
        let last = match self.to {
            Some(id) => id,
            None => stream.last_id().await?,
        };
        let (mut start, mut end) = (self.from.map_or(Unbounded, Included), Included(last));
        while left > 0 {
            let page = if self.reverse {
                stream.reverse_range((start, end), left.min(PAGE)).await?
            } else {
                stream.range((start, end), left.min(PAGE)).await?
            };
            let Some(last) = page.last() else { break };
            *(if self.reverse { &mut end } else { &mut start }) = Excluded(last.id);
            left = left.saturating_sub(page.len() as u64);
            if !show::entries(&page, json)? {
                break;
            }
        }
        Ok(())
    }
}
