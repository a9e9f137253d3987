//! The path of a request from a caller or a peer to the driver, and back.
//!
//! | module | job |
//! | --- | --- |
//! | `propose` | routes a proposal: to the local driver, or forwarded to the leader |
//! | `read`, `admin`, `snapshots` | submit reads, admin requests and snapshot requests |
//! | `acknowledged` | the last write that this node has acknowledged, for which local reads wait |
//! | `inbound` | accepts messages, forwarded proposals and streams from peers |
//! | `tickets` | lets a forwarded proposal be sent again |
//! | `retry` | backoff between attempts |
//! | `admission`, `permit` | overload protection |
//! | `inbox`, `hold`, `pending` | the queue that the driver drains, and the requests in it |
//! | `replace`, `rebuild` | take the state machine back to a peer's snapshot, or to its own |
//! | `large_snapshot` | waits for a follower's turn to take a snapshot, or fetches one for the leader |
//! | `backup` | provides the state for a backup that is written slowly |
//! | `feed_log` | reads the log for feeds that lag |
//! | `state` | [`Shared`], the per-group state that all of these use |
//!
//! This code runs on the caller's task. It reaches the driver only through the inbox.

mod acknowledged;
mod admin;
mod admission;
mod backup;
pub(crate) mod feed_log;
pub(crate) mod hold;
mod inbound;
pub(crate) mod inbox;
pub(crate) mod large_snapshot;
pub(crate) mod pending;
mod permit;
mod ping;
mod propose;
mod published;
mod read;
mod rebuild;
pub(crate) mod replace;
mod retry;
mod snapshots;
mod state;
pub(crate) mod tickets;

pub(crate) use backup::BackupState;
pub(crate) use propose::Retry;
pub use rebuild::InitialState;
pub(crate) use state::{Answerer, CommitObserver, Shared, Stamp};
pub use tickets::Resend;
