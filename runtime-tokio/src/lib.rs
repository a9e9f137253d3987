//! A tokio runtime for [`quorate_core::Raft`]: it feeds inputs to the core and performs its actions.
//!
//! A [`Node`] is a replica of a [`StateMachine`](quorate_core::StateMachine). It needs a
//! [`Store`](quorate_core::Store) and, unless it is the only member, a [`Transport`]. Any node accepts
//! proposals and serves linearizable reads.
//!
//! ```
//! use bytes::Bytes;
//! use quorate_core::{Entry, Membership, NodeId, StateMachine};
//! use quorate_runtime_tokio::{MemoryStore, Node};
//!
//! struct Latest(Bytes);
//!
//! impl StateMachine for Latest {
//!     type Command = Bytes;
//!     type Reply = Bytes; // what was there before
//!     fn apply(&mut self, entry: &Entry) -> Bytes {
//!         std::mem::replace(&mut self.0, entry.payload.clone())
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
//! let node = Node::builder(NodeId(1)).store(store).start(Latest(Bytes::new())).await?;
//! node.propose("one").await?;
//! assert_eq!(node.propose("two").await?, "one");
//! assert_eq!(node.read(|machine| machine.0.clone()).await?, "two");
//! node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! # How it works
//!
//! ```text
//!   callers ──┐                                    ┌──► store thread ── one group commit for all queued writes
//!   peers ────┼──► inbox ──► the task that owns ───┼──► read thread ─── old entries, for a slow follower or apply
//!   threads ──┘              the Raft              ├──► apply thread ── the state machine: commands, reads
//!                            (never blocks)        └──► transport ───── messages to peers
//! ```
//!
//! Concurrent proposals are batched into one log block and one write. Proposals that arrive before that batch
//! commits form the next one, unless the peers are far away. Concurrent reads share a read index. The store
//! thread persists all queued writes with one group commit, so a slower disk makes larger commits. The driver
//! task sleeps until a thread finishes some work or the core's next deadline arrives. A slow state machine or
//! disk delays its own callers, but never a heartbeat.
//!
//! When no entries are waiting to be applied, the driver task runs [short
//! commands](quorate_core::StateMachine::is_brief) and [short reads](Node::glance) inline, which saves a
//! thread wakeup.
//!
//! Leader leases depend on the clock, so it counts time during which the machine is suspended (CLOCK_BOOTTIME
//! on Linux, where `std::time::Instant` does not).
//!
//! # Snapshots
//!
//! A snapshot starts when the log has grown by enough entries or bytes ([`SnapshotPolicy`]), or on a call to
//! [`Node::snapshot`]. The apply thread takes a [point-in-time view](quorate_core::StateMachine::freeze) of
//! the state, which should be cheap. Another thread writes the view, at the rate that [`SnapshotLimits`]
//! allows, while commands continue to be applied. Once the snapshot is durable, the log is compacted
//! incrementally.
//!
//! A follower that needs compacted entries receives the newest snapshot over a separate, low-priority stream.
//! An interrupted transfer resumes where it stopped. A leader at its limit of concurrent sends asks another
//! member to send its own snapshot. The follower's core learns of the snapshot only after it is published in
//! the store. [`Node::snapshot_progress`] shows current activity, and [`Node::snapshot_counts`] the totals.
//!
//! # Queue limits
//!
//! | queue | limit | when exceeded |
//! | --- | --- | --- |
//! | pending proposals | [`Builder::max_pending`] | [`ProposeError::Overloaded`] |
//! | queueing time of the oldest proposals (ignoring a few), with 256 or more pending and a known leader | a quarter of [`Builder::request_timeout`] | the same |
//! | bytes of proposals in the inbox | `Config::max_uncommitted_bytes` | the same |
//! | bytes of proposals not yet committed | `Config::max_uncommitted_bytes`, in the core | the same |
//! | bytes being forwarded or awaiting a leader | `Config::max_uncommitted_bytes` | the same |
//! | pending reads | [`Builder::max_pending`] | [`ReadError::Overloaded`] |
//! | messages in the inbox | 16,384, and `Config::max_unpersisted_bytes` of entries | dropped |
//! | bytes of entries for the store thread | `Config::max_unpersisted_bytes` | proposals are refused, appends dropped |
//! | entries for the apply thread | `Config::max_applying_bytes`, in the core | the core holds them back |
//! | admin requests | [`Builder::max_pending`]; one transfer and one membership change in progress, in the core | [`ControlError::Overloaded`], or the specific error |
//! | snapshots being taken | one per process | others wait |
//! | snapshots being sent or received | [`SnapshotLimits`]; others are queued | refused as busy after a timeout, then retried |
//! | bytes of a snapshot in memory | one or two chunks per transfer | backpressure on the sender |
//! | streams awaiting their first frame | 64 | dropped |
//! | log reads | one per peer and one for apply, in the core; one per feed | no more are issued |
//! | entries cached for all feeds | [`Builder::feed_bytes`], counting 128 extra bytes per entry batch; none without feeds | lagging feeds read the log |
//! | entries held by one feed | one item: [`Feed::max_bytes`], or one entry | nothing more is read until it is polled |
//! | state hashes kept for comparison | the last 256 per replica | a replica that lags further is not compared |
//! | hash reports in flight | one per peer, with 16 hashes | the next report covers the rest |
//! | reported divergences | one per replica | the newest is kept |
//!
//! # Changefeeds
//!
//! [`Node::subscribe`] delivers the entries that a node applies, in order, from any index. A subscriber that
//! keeps up is served from memory, and one that lags from the log. Where a snapshot has replaced entries, the
//! [`Feed`] reports the gap and continues after it. A slow subscriber never delays the node.
//!
//! # Divergence detection
//!
//! With [`Builder::compare_state_every`], replicas exchange [state
//! hashes](quorate_core::StateMachine::state_hash) taken at the same indexes. If two replicas differ after
//! applying the same entries, both detect it. [`Node::divergences`] reports the peer and the range of entries
//! in which they diverged.
//!
//! # Settings from a file
//!
//! [`NodeConfig`] holds a node's settings in one value, with the builder's defaults. Pass it to
//! [`Builder::with_config`]. With the `serde` feature it can be read from TOML or any other serde format.
//!
//! # Testing in virtual time
//!
//! With the `virtual-time` feature, a host can run on a tokio runtime's paused clock
//! (`HostBuilder::in_virtual_time`). It starts no threads, and the same seed reproduces the same run. For that,
//! set `HostBuilder::virtual_run_id`, give each session client a [clock](sessions::Client::clock), and let at
//! most one task at a time wait on each watch channel or feed, or in [`Node::until`], because tokio wakes such
//! tasks in random order. `quorate-sim run --stack real` tests this crate that way.
//!
//! # Observability
//!
//! A node reports [`metrics`](mod@metrics) to the installed recorder. If a tracing subscriber enables them,
//! it also creates [spans](trace) for each proposal, linked across nodes.
//!
//! # Custom stores
//!
//! `quorate-storage-conformance` tests any implementation against the
//! [`Store`](quorate_core::Store) contract.
//!
//! # Limitations
//!
//! A [`Node`] is one replica of one group; use a [`Host`] for many groups. If
//! [`freeze`](quorate_core::StateMachine::freeze) returns `None`, no snapshots are taken and the log grows
//! without bound. The log also grows if [`restore`](quorate_core::StateMachine::restore) is missing. A
//! [`Transport`] without streams can't send snapshots, so a follower that needs one can't catch up.
//! Snapshots are always full, never incremental.

// Layers, from the top. A module imports only from modules in later groups; `.ci/layers` checks this.
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;

pub mod sessions;

mod api;

mod driver;

mod request;

mod divergence;
mod feed;

mod host;

mod snapshot;

mod transport;

mod telemetry;

mod exec;
mod types;

pub use api::{Builder, Node};
pub use divergence::{Agreement, Divergence};
#[cfg(feature = "virtual-time")]
pub use exec::serial::Kind as WorkKind;
pub use feed::{DEFAULT_BATCH_BYTES, Feed, FeedEntries, FeedError, FeedItem};
pub use host::{Host, HostBuilder};
pub use quorate_core::driver::StateMismatch;
#[cfg(feature = "record")]
pub use quorate_core::recording::Payloads;
pub use quorate_storage_memory::MemoryStore;
pub use snapshot::{SnapshotActivity, SnapshotCounts, SnapshotProgress, SnapshotSource};
#[cfg(feature = "record")]
pub use telemetry::record::{DumpError, Recording, RecordingDump, RecordingEnded, RecordingStatus};
pub use telemetry::{
    metrics::{self, MetricsLevel},
    trace,
};
pub use transport::{
    BoxFuture, BoxStream, ForwardError, Handshake, Inbound, Stream, Transport, memory::MemoryNetwork,
};
pub use types::{
    config::{
        LimitsConfig, NodeConfig, NodeConfigError, SnapshotConfigError, SnapshotLimits, SnapshotPolicy,
        SnapshotSourcing,
    },
    consistency::Consistency,
    error::{
        ControlError, FreezeError, GroupError, ProposeError, ReadError, SnapshotError, StartError,
        StopReason, Stopped,
    },
    status::{Counts, Leadership, NodeStatus, Progress},
};
#[doc(hidden)]
pub use {
    request::{InitialState, Resend},
    snapshot::SnapshotGuard,
    types::{machine::AnyMachine, reply::AnyReply, status::Stalled},
};
