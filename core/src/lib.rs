//! The Raft consensus protocol as a pure, synchronous state machine: no I/O, clock, threads, async or
//! `unsafe`.
//!
//! Raft replicates a log of commands across several nodes and makes progress while a majority of them is
//! available. This crate is meant to be read beside Ongaro and Ousterhout, *In Search of an Understandable
//! Consensus Algorithm* (2014, "the paper") and Ongaro's dissertation, *Consensus: Bridging Theory and
//! Practice* (2014, "dissertation" or "diss."). Files and functions follow their terminology, each rule cites
//! its section, and each deviation is marked `Differs from the paper:` with the reason.
//!
//! # Where to start
//!
//! To run a node in your own event loop, use [`driver::Driver`]. It owns a [`Raft`], follows the contract below, and adds
//! the rules that Raft needs in practice, such as those against a node that lost its disk. The repository's
//! `docs/event-loop.md` is its guide. On tokio, use the `quorate` crate or `quorate-runtime-tokio`.
//!
//! # The contract
//!
//! A *driver* is the code that owns a [`Raft`], feeds it [`Input`]s and performs its [`Action`]s:
//!
//! ```text
//! raft.step(now, input) -> Result<(), Rejected>       // process one input
//! raft.poll() -> Option<Action>  /  raft.drain()      // take actions from the output queue
//! raft.deadline() -> Option<(Instant, Reason)>        // when to step with Input::Tick next
//! ```
//!
//! * Time and randomness are arguments. The same configuration, recovered state, inputs and polls produce the
//!   same actions, bit for bit, on every platform. Any run can be recorded (feature `serde`) and replayed
//!   (feature `replay`).
//! * An [`Action`] may be performed as soon as it is polled, concurrently with all others. Order matters only
//!   among [writes](Action::Write), among [applies](Action::Apply) and [restores](Action::Restore), and (as a
//!   hint) among messages of one [`Class`] to one peer. The driver never has to delay a send until a write
//!   completes: the core withholds each message until the state that it depends on is durable
//!   ([`Message::claims`]).
//! * Each [`Write`] carries a [`Receipt`], which cannot be cloned. The driver reports durability by returning
//!   it in [`Input::Persisted`].
//! * A request carries the caller's [`Token`] and is resolved exactly once: by an error from [`Raft::step`]
//!   (the request had no effect), by [`Apply::done`], or by [`Action::Resolve`].
//! * After [`Input::StorageFailed`], every step returns [`Rejected::Stopped`]. There is no retry, because the
//!   contents of a disk are unknown after a failed fsync.
//! * No input causes a panic. Invalid inputs are [`Rejected`] and change nothing.
//! * Every queue and buffer is bounded; see [`Config`].
//!
//! Comments that cite "contract rule N" refer to the full, numbered contract in the repository's
//! `docs/architecture.md`.
//!
//! # From the paper to the files
//!
//! | Source | Topic | Files |
//! | --- | --- | --- |
//! | Figure 2, "State" | term, vote, log, commitIndex, lastApplied | `raft.rs`, `log.rs`, `apply.rs` |
//! | Figure 2, "Rules for Servers"; Figure 4 | terms, roles | `raft.rs`, `receive.rs` |
//! | Figure 2, RPCs | messages and their encoding | `message.rs`, `wire.rs` |
//! | §5.2, §5.4.1; diss. 4.2.3, 9.6 | elections, pre-vote, leader stickiness | `election.rs` |
//! | §5.3; diss. 10.2.2 | replication, consistency check, pipelining | `replication.rs`, `progress.rs` |
//! | §5.4.2, Figure 8 | commit rule | `replication.rs`, `quorum.rs` |
//! | §6; diss. 4.1, 4.3 | membership, joint quorums | `membership.rs`, `memberships.rs`, `quorum.rs` |
//! | §6; diss. 4.2 | membership changes, learner catch-up, leader removal | `change.rs`, `reconfigure.rs` |
//! | §7, Figure 13 | snapshots, log compaction | `snapshot.rs` |
//! | §8; diss. 6.4 | linearizable reads, leases | `read.rs` |
//! | diss. 3.10 | leadership transfer | `transfer.rs` |
//! | diss. 3.8, 10.2.1 | persist before send | `outbox.rs` |
//! | diss. 6.2 | check-quorum: a leader without a quorum steps down | `raft.rs` |
//! | — | quiescence of idle groups | `quiesce.rs` |
//! | §5.4.3 | evidence that a node lost durable state | `loss.rs`, [`driver`] |
//!
//! What the paper calls a cluster configuration is a [`Membership`] here; [`Config`] holds a node's settings.
//!
//! # Differences from the paper
//!
//! * RPCs are one-way messages, and each reply identifies its request. The reply to an append reports how
//!   much of the log is durable ([`Body::Appended`]), or hints at the last entry that the logs may share
//!   ([`Body::Conflict`]) so that the leader backtracks a term at a time.
//! * Heartbeats are separate messages, so they never queue behind entries. Their replies depend only on the
//!   term and vote, so confirming a read never waits for a log write.
//! * A follower's ReadIndex request counts as its heartbeat reply. With three voters, a follower read
//!   therefore needs no heartbeat round (diss. 6.4 has one).
//! * InstallSnapshot only identifies the snapshot. The driver transfers the data separately.
//! * Any membership change is a single request. It takes one entry if the old and new majorities must overlap
//!   (diss. 4.1), and otherwise two, by joint consensus (§6).
//! * The first entry of a log is its membership, so nothing depends on the membership that each node was
//!   started with.
//! * Vote requests and replies also carry the commit index. A candidate that can no longer win gives up at
//!   once.
//! * Seeing a higher term does not by itself reset a follower's election timer.
//! * A node that withholds its vote because it has a live leader ignores the request instead of rejecting it.
//! * A leader that is removed tells another voter to campaign, as in a leadership transfer.
//! * With [`Config::quiesce_after`], an idle leader stops sending heartbeats once its followers agree, and
//!   those followers stop their election timers. In §5.2, heartbeats never stop.
//! * A leader writes its log in parallel with replicating it, and counts itself towards a majority only for
//!   entries that are durable locally (diss. 10.2.1).
//! * A node that its own log has never listed as a member may have been wiped. With a [`driver::Screen`], it votes only
//!   if a majority of the voters that it knows would grant the candidate a pre-vote.
//! * With a [`driver::FirstVote`], the first election after a start does not wait for a timeout.
//! * With a [`driver::Failover`], neither does the election after the leader's process has ended.
//!
//! # Out of scope
//!
//! * Client sessions (diss. 6.3) belong to the state machine, not to the protocol.
//! * The driver transfers snapshot data (`offset`, `data` and `done` in Figure 13), and detects the failure
//!   of a quiescent group's leader.
//! * Byzantine faults are not tolerated. Pre-vote, stickiness and leases assume that nodes may fail but do
//!   not lie; a member that forges messages can do harm.
#![no_std]
#![deny(
    clippy::arithmetic_side_effects,
    clippy::as_underscore,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unreachable,
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm
)]
#![cfg_attr(
    test,
    allow(
        clippy::arithmetic_side_effects,
        clippy::indexing_slicing,
        clippy::unwrap_used,
        reason = "tests may fail loudly"
    )
)]

extern crate alloc;

mod action;
mod apply;
mod backlog;
mod change;
mod collections;
mod config;
pub mod driver;
mod election;
mod entry;
mod input;
mod log;
mod loss;
mod machine;
mod membership;
mod memberships;
mod message;
mod outbox;
mod progress;
mod quiesce;
pub mod quorum;
mod raft;
mod read;
mod receive;
mod reconfigure;
#[cfg(feature = "serde")]
pub mod recording;
mod recovery;
mod replication;
mod rng;
#[cfg(feature = "sessions")]
pub mod sessions;
mod snapshot;
mod status;
mod store;
mod transfer;
mod types;
pub mod wire;

pub use action::{
    Action, Apply, Done, Event, Load, Outcome, Rebase, Receipt, RoleKind, SendSnapshot, Snapshot, Write,
};
pub use change::{ChangeError, ChangeOp, MembershipChange, Transition};
pub use collections::few::Few;
pub use config::{Config, ConfigError};
pub use entry::{Batch, BlockError, ENTRY_HEADER, Entry, EntryKind, EntryRef, EntryRefs, Run};
pub use input::{Input, LoadId, Loaded, Proposal, ReadKind, Rejected, Resource, SendId};
pub use loss::Loss;
pub use machine::{Frozen, PendingCheckpoint, RestoreUnsupported, Sink, Source, StateError, StateMachine};
pub use membership::{Membership, MembershipError, MembershipParts};
pub use message::{Body, Claims, Class, Malformed, Message, RequestId};
pub use raft::{Raft, Reason, StartError};
pub use status::{Mode, PeerStatus, Status};
pub use store::{
    LogReader, Reclaimed, Recovered, SnapshotInfo, SnapshotReader, SnapshotWriter, Snapshots, Store,
    TermStart,
};
pub use types::{
    GroupId, HardState, Incarnation, Index, Instant, LogId, NodeId, Term, Token, Tokens, WriteSeq,
};
