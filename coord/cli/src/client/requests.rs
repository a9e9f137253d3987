//! Arguments of get, put and delete, on the command line and in a transaction, and their conversion to
//! requests.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _};

use bytes::Bytes;
use clap::ValueEnum;
use quorate_coord_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_coord_client::{Delete, Get, Put};

use super::keys::{Keys, lease_id};

/// Write a key.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(crate) struct PutArgs {
    /// Key
    pub(crate) key: OsString,
    /// Value
    #[arg(
        allow_negative_numbers = true,
        required_unless_present = "ignore_value",
        conflicts_with = "ignore_value"
    )]
    pub(crate) value: Option<OsString>,
    /// Attach the key to this lease
    #[arg(long, value_name = "ID", value_parser = lease_id, conflicts_with = "ignore_lease")]
    pub(crate) lease: Option<i64>,
    /// Print the previous key and value
    #[arg(long, visible_alias = "prev")]
    pub(crate) prev_kv: bool,
    /// Keep the current value
    #[arg(long)]
    pub(crate) ignore_value: bool,
    /// Keep the current lease
    #[arg(long)]
    pub(crate) ignore_lease: bool,
}

/// Read keys.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    pub(crate) keys: Keys,
    /// Maximum number of keys to return
    #[arg(long, value_name = "N", default_value = "0", hide_default_value = true)]
    pub(crate) limit: u32,
    /// Read at this revision
    #[arg(
        long,
        value_name = "REVISION",
        default_value = "0",
        hide_default_value = true,
        value_parser = clap::value_parser!(i64).range(0..)
    )]
    pub(crate) rev: i64,
    /// Print only keys
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Print only the number of keys
    #[arg(long)]
    pub(crate) count_only: bool,
    /// Read the node's local state without a quorum: faster, but may be stale
    #[arg(long)]
    pub(crate) serializable: bool,
    /// etcdctl's form of --serializable: "s" is serializable
    #[arg(long, value_enum, hide = true, conflicts_with = "serializable")]
    pub(crate) consistency: Option<Consistency>,
    /// Sort field
    #[arg(long, value_enum, value_name = "BY", ignore_case = true)]
    pub(crate) sort_by: Option<SortBy>,
    /// Sort order
    #[arg(long, value_enum, ignore_case = true)]
    pub(crate) order: Option<Order>,
}

/// Delete keys.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(crate) struct DelArgs {
    #[command(flatten)]
    pub(crate) keys: Keys,
    /// Print the deleted keys and values
    #[arg(long, visible_alias = "prev")]
    pub(crate) prev_kv: bool,
}

/// Read consistency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Consistency {
    /// Linearizable: sees all previously acknowledged writes
    L,
    /// Serializable: reads the node's local state
    S,
}

/// The sort field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SortBy {
    /// The key
    Key,
    /// Number of writes since creation
    Version,
    /// Creation revision
    Create,
    /// Last modification revision
    Modify,
    /// The value
    Value,
}

/// The sort order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    /// Smallest first
    Ascend,
    /// Largest first
    Descend,
}

impl PutArgs {
    /// Builds the request.
    pub(crate) fn request(self) -> Put {
        Put {
            key: raw(self.key),
            value: self.value.map(raw).unwrap_or_default(),
            lease: self.lease.unwrap_or(0),
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        }
    }
}

impl GetArgs {
    /// Builds the request.
    pub(crate) fn request(self) -> Get {
        let (key, range_end) = self.keys.range();
        let sort_target = match self.sort_by.unwrap_or(SortBy::Key) {
            SortBy::Key => SortTarget::Key,
            SortBy::Version => SortTarget::Version,
            SortBy::Create => SortTarget::Create,
            SortBy::Modify => SortTarget::Mod,
            SortBy::Value => SortTarget::Value,
        };
        let sort_order = match (self.order, self.sort_by) {
            (Some(Order::Descend), _) => SortOrder::Descend,
            (Some(Order::Ascend), _) | (None, Some(_)) => SortOrder::Ascend,
            (None, None) => SortOrder::None,
        };
        Get {
            key,
            range_end,
            limit: self.limit.into(),
            revision: self.rev,
            sort_order: sort_order.into(),
            sort_target: sort_target.into(),
            serializable: self.serializable || self.consistency == Some(Consistency::S),
            keys_only: self.keys_only,
            count_only: self.count_only,
            ..Get::default()
        }
    }
}

impl DelArgs {
    /// Builds the request.
    pub(crate) fn request(self) -> Result<Delete, &'static str> {
        let (key, range_end) = self.keys.explicit_range()?;
        Ok(Delete { key, range_end, prev_kv: self.prev_kv })
    }
}

/// The bytes of an argument: keys and values need not be UTF-8.
pub(crate) fn raw(argument: OsString) -> Bytes {
    argument.into_vec().into()
}
