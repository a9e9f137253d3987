//! Client sessions: exactly-once commands (dissertation 6.3).
//!
//! A node never retries a proposal that may have been applied. It returns
//! [`ProposeError::Unknown`](crate::ProposeError::Unknown) instead. Wrap the state machine in [`Sessions`] to
//! filter out duplicates, and propose through a [`Client`], which retries until it knows the outcome.
//!
//! ```
//! use bytes::Bytes;
//! use quorate_core::{Entry, Membership, NodeId, StateMachine};
//! use quorate_runtime_tokio::{MemoryStore, Node, sessions::{Client, Limits, Sessions}};
//!
//! struct Count(u8);
//!
//! impl StateMachine for Count {
//!     type Command = Bytes;
//!     type Reply = Bytes;
//!     fn apply(&mut self, _: &Entry) -> Bytes {
//!         self.0 += 1;
//!         Bytes::copy_from_slice(&[self.0])
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
//! let machine = Sessions::new(Count(0), Limits::default())?;
//! let node = Node::builder(NodeId(1)).store(store).start(machine).await?;
//! let client = Client::<Count, _>::new(node.clone());
//! assert_eq!(client.propose("up").await?[..], [1]);
//! assert_eq!(client.propose("up").await?[..], [2]);
//! # client.close().await?;
//! # node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! The state machine and its types come from [`quorate_core::sessions`], which lists their limitations.

mod client;
#[cfg(test)]
mod tests;

pub use client::{Client, Failure, Propose, SessionError};
pub use quorate_core::sessions::{Limits, Sessions};
