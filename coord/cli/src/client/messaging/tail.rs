//! `stream tail`: follows a stream, alone or as a member of a consumer group.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _};

use quorate_coord_client::{
    self as client, Client,
    messaging::{Consumer, Entry, EntryId},
};

use super::{
    POLL, persist, show,
    stream::{PAGE, entry_id},
};
use crate::Result;

const EXAMPLES: &str = "\
Prints each new entry until it is interrupted, and waits out outages without missing
entries. The stream need not exist yet.

With --group, the group's consumers share the entries, and the cluster remembers the
position. The group is created if necessary. Entries are acknowledged after they are
printed, and those that this consumer left unacknowledged are printed first. Give
each consumer its own name.

Examples:
  quorate stream tail events
  quorate stream tail events --after 0 --json          start with the oldest entry
  quorate stream tail events --group audit --consumer $(hostname)";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Tail {
    /// Stream name
    name: OsString,
    /// Start after this id; an existing group keeps its position [default: the last id]
    #[arg(long, value_name = "ID", value_parser = entry_id)]
    after: Option<EntryId>,
    /// Exit after this many entries
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Read as a member of this consumer group
    #[arg(long, requires = "consumer")]
    group: Option<OsString>,
    /// This member's name in the group
    #[arg(long, value_name = "NAME", requires = "group")]
    consumer: Option<OsString>,
}

/// Where the next entries come from.
enum Position {
    After(EntryId),
    Group(Consumer),
}

impl Tail {
    pub(super) async fn run(self, client: &Client, json: bool) -> Result {
        let (stream, mut left) = (client.stream(self.name.into_vec()), self.limit.unwrap_or(u64::MAX));
        let mut position = match (self.group.zip(self.consumer), self.after) {
            (Some((group, name)), after) => {
                stream.create_group(group.as_encoded_bytes(), after).await?;
                Position::Group(stream.consumer(group.into_vec(), name.into_vec()))
            }
            (None, Some(id)) => Position::After(id),
            // Unlike the reads below, this fails if the cluster is unreachable.
            (None, None) => Position::After(stream.last_id().await?),
        };
        while left > 0 {
            let limit = left.min(PAGE);
            let entries = match &position {
                Position::After(id) => persist(async || stream.read(*id, limit, POLL).await).await?,
                Position::Group(consumer) => persist(async || take(consumer, limit).await).await?,
            };
            let Some(last) = entries.last() else { continue };
            if !show::entries(&entries, json)? {
                break;
            }
            left =
                left.saturating_sub(entries.iter().filter(|entry| !entry.fields.is_empty()).count() as u64);
            match &mut position {
                Position::After(id) => *id = last.id,
                Position::Group(consumer) => {
                    persist(async || consumer.acknowledge(entries.iter().map(|entry| entry.id)).await)
                        .await?;
                }
            }
        }
        Ok(())
    }
}

/// Returns pending entries before new ones. A read whose response was lost leaves entries pending, and may
/// take effect late.
async fn take(consumer: &Consumer, limit: u64) -> client::Result<Vec<Entry>> {
    let pending = consumer.pending(EntryId::ZERO, limit).await?;
    if pending.is_empty() { consumer.read(limit, POLL).await } else { Ok(pending) }
}
