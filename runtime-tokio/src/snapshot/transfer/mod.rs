//! Snapshot transfer. Each transfer has its own stream, separate from Raft messages.
//!
//! | module | job |
//! | --- | --- |
//! | `frame` | the wire format |
//! | `outgoing` | the leader's side: retries, and delegation to another node |
//! | `send` | one attempt over one stream |
//! | `serve` | dispatches a stream that a peer opened |
//! | `receive` | stages and publishes the snapshot, and only then notifies the core |
//!
//! ```text
//!   leader                                   follower
//!     │ install: snapshot header and term       │
//!     ├────────────────────────────────────────►│ waits for a permit, opens the store
//!     │                           accept: offset│ (resumes an interrupted transfer of the same bytes)
//!     │◄────────────────────────────────────────┤
//!     │ chunk, chunk, …, end                    │ stages and syncs; the stream applies backpressure
//!     ├────────────────────────────────────────►│ checks length and checksum, publishes,
//!     │                                         │ then passes InstallSnapshot to its core
//!     │                                     done│
//!     │◄────────────────────────────────────────┤
//! ```
//!
//! A follower that already has the snapshot replies `holds`, and the leader then names the message to pass to
//! the core (`adopt`). This lets another node send the bytes (`relay`, `stage`) while the message that the
//! follower's core sees still comes from the leader, over an authenticated stream.
//!
//! The other node's snapshot may be older or newer than the leader's, but must not end before the leader's log
//! starts. The leader's core ignores an acknowledgement of more than it sent. The probe that follows every
//! snapshot still finds the follower's position, because entries before a log's base always match.

pub(crate) mod frame;
pub(crate) mod outgoing;
pub(crate) mod receive;
pub(crate) mod send;
pub(crate) mod serve;
