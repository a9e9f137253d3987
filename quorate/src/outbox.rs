//! Effects outside the cluster, such as webhooks and mail, that must not be lost.
//!
//! A command must not do I/O. It pushes an item to an [`Outbox`] in the state instead, and [`Node::deliver`] sends that
//! from the leader. Once that has succeeded, a command of yours removes the item.
//!
//! ```
//! use quorate::outbox::Outbox;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Shop {
//!     receipts: Outbox<String>,
//! }
//!
//! #[derive(Serialize, Deserialize)]
//! enum Command {
//!     Order(String),
//!     Delivered(Vec<u64>),
//! }
//!
//! impl quorate::App for Shop {
//!     type Command = Command;
//!     type Reply = ();
//!
//!     fn apply(&mut self, command: Command) {
//!         match command {
//!             Command::Order(customer) => _ = self.receipts.push(customer),
//!             Command::Delivered(ids) => self.receipts.remove(ids),
//!         }
//!     }
//! }
//!
//! async fn send_receipt(id: u64, customer: String) -> std::io::Result<()> {
//!     println!("receipt {id} for {customer}");
//!     Ok(())
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let node = quorate::open(dir.path(), Shop::default()).await?;
//! tokio::spawn(node.deliver(|shop| shop.receipts.pending(), Command::Delivered, send_receipt));
//!
//! node.propose(Command::Order("ada".into())).await?;
//! node.wait_for(|shop| shop.receipts.is_empty().then_some(())).await?;
//! # node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! In [tables](crate::tables), use an [`OutboxTable`].
//!
//! # Guarantees
//!
//! - Each item is delivered **at least once**. It is repeated if the leader changes before its removal, so let the
//!   receiver ignore an id that it has seen.
//! - Every attempt has the same id. Each outbox counts from 1. After a restore or a recovery, new ids jump above all that
//!   the lost cluster can have used, and deliveries wait for [`Node::resume`].
//! - First attempts begin in the order of the ids, but run concurrently. An item that fails is overtaken.
//! - An item is retried until it succeeds. To give it up, return `Ok`, or remove it in a command.

#[cfg(doc)]
use crate::node::Node;
pub use crate::{
    feed::Delivery,
    feed::{Outbox, Pending},
    tables::outbox::OutboxTable,
};
