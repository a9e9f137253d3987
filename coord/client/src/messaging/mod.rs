//! Task queues, event streams, and transactions that combine them with keys and locks.
//!
//! These need quorate. etcd refuses every request with [`Code::Unimplemented`].
//!
//! ```no_run
//! use std::time::Duration;
//! use quorate_coord_client::{Client, Error, messaging::{QueueSettings, Receive}};
//!
//! # async fn example(client: Client) -> Result<(), Error> {
//! let jobs = client.queue("jobs");
//! jobs.create(QueueSettings::new()).await?;
//! jobs.send("resize photo 7").await?;
//! for task in jobs.receive(Receive::new().wait(Duration::from_secs(20))).await? {
//!     println!("{:?}", task.body);
//!     jobs.acknowledge(&task.receipt).await?;
//! }
//! client.stream("events").append([("resized", "7")]).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Errors
//!
//! Every request can fail as [`Client::run`] does. Reads and receives are retried after an unknown outcome,
//! and other requests are not. [`Error::StaleReceipt`] means that the caller no longer holds a message. Other
//! refusals are [`Error::Refused`], with one of these codes:
//!
//! | Code | Meaning |
//! | --- | --- |
//! | `NotFound` | The queue, stream, consumer group, user or access key does not exist |
//! | `AlreadyExists` | The consumer group exists, or the queue exists with other settings |
//! | `ResourceExhausted` | The message quota or another limit is reached |
//! | `PermissionDenied` | The user lacks access |
//! | `InvalidArgument` | A name, setting, message or receipt is invalid |
//!
//! [`Code::Unimplemented`]: tonic::Code::Unimplemented
//! [`Client::run`]: super::Client::run
//! [`Error::StaleReceipt`]: super::Error::StaleReceipt
//! [`Error::Refused`]: super::Error::Refused

mod access_keys;
mod entry;
mod message;
mod queue;
mod request;
mod stream;
mod transaction;

pub use access_keys::AccessKey;
pub use entry::{Entry, EntryId, ParseEntryIdError};
pub use message::{Delivery, Message, Peeked, Receive};
pub use queue::{Queue, QueueInfo, QueueSettings};
pub use stream::{Consumer, GroupInfo, Stream, StreamInfo};
pub use transaction::{Committed, Outcome, Transaction};
