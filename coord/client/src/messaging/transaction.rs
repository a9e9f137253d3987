//! Atomic changes across keys, locks, queues and streams.

use quorate_coord_api::{
    bytes,
    pb::{
        etcdserverpb::{RequestOp, TxnResponse},
        messaging::{self as pb, operation::Target, outcome::Result as Done, queue_operation::Action},
    },
};

use super::{
    Consumer, Delivery, EntryId, Message, queue,
    request::{Retry, malformed, refusal},
    stream,
};
use crate::{Client, Compare, Error, Result, Txn};

impl Client {
    /// Starts an empty transaction across keys, locks, queues and streams.
    pub fn transaction(&self) -> Transaction {
        Transaction { client: self.clone(), keys: Txn::new(), operations: Vec::new(), receipts: Vec::new() }
    }
}

/// Changes keys, queues and streams atomically, if all comparisons hold and all receipts are current.
///
/// ```no_run
/// use quorate_coord_client::{Client, Error, Lock, Put, messaging::{Delivery, Outcome}};
///
/// # async fn example(client: Client, lock: Lock, task: Delivery) -> Result<(), Error> {
/// let finish = client
///     .transaction()
///     .when(lock.held())
///     .acknowledge(&task)
///     .then(Put::new("results/7", "done"))
///     .append("events", [("finished", "7")]);
/// match finish.commit().await? {
///     Outcome::Committed(done) => println!("appended {}", done.entry_ids[0]),
///     Outcome::ComparisonFailed(_) => println!("the lock was lost"),
///     other => println!("another worker has the task: {other:?}"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a transaction does nothing until it is committed"]
pub struct Transaction {
    client: Client,
    keys: Txn,
    operations: Vec<pb::Operation>,
    /// The positions of the acknowledgements in `operations`.
    receipts: Vec<usize>,
}

impl Transaction {
    /// Adds a comparison of keys, such as [`Lock::held`](crate::Lock::held).
    pub fn when(self, compare: Compare) -> Self {
        Self { keys: self.keys.when(compare), ..self }
    }

    /// Adds a [`Put`](crate::Put), [`Delete`](crate::Delete) or [`Get`](crate::Get).
    pub fn then(self, operation: impl Into<RequestOp>) -> Self {
        Self { keys: self.keys.then(operation), ..self }
    }

    /// Requires that a message's receipt is current, and deletes the message.
    pub fn acknowledge(mut self, delivery: &Delivery) -> Self {
        self.receipts.push(self.operations.len());
        let acknowledge =
            Action::Acknowledge(pb::Acknowledge { receipt: delivery.receipt.clone(), accept_earlier: false });
        self.push(queue::operation(&delivery.queue, acknowledge))
    }

    /// Requires that stream entries are pending for a consumer, and acknowledges them.
    pub fn acknowledge_entries(
        mut self,
        consumer: &Consumer,
        ids: impl IntoIterator<Item = EntryId>,
    ) -> Self {
        self.receipts.push(self.operations.len());
        self.push(consumer.strict_acknowledgement(ids))
    }

    /// Sends a message to a queue.
    pub fn send(self, queue: &str, message: impl Into<Message>) -> Self {
        self.push(queue::operation(queue, message.into().into_action()))
    }

    /// Appends an entry to a stream.
    pub fn append(
        self,
        stream: impl Into<Vec<u8>>,
        fields: impl IntoIterator<Item = (impl Into<Vec<u8>>, impl Into<Vec<u8>>)>,
    ) -> Self {
        self.push(stream::operation(bytes(stream), stream::append(fields)))
    }

    fn push(mut self, target: Target) -> Self {
        self.operations.push(pb::Operation { target: Some(target) });
        self
    }

    /// Runs the transaction. Either all of it takes effect, or none.
    ///
    /// # Errors
    /// The [common errors](super#errors), for example if a queue does not exist. After
    /// [`Error::OutcomeUnknown`] it is safe to commit again if the transaction acknowledges something, because
    /// at most one attempt finds the receipt current.
    pub async fn commit(&self) -> Result<Outcome> {
        // A response does not name the comparison that failed, so the failure branch repeats each but the last.
        let probes = self.keys.compare.split_last().map_or(&[][..], |(_, others)| others);
        let keys =
            probes.iter().fold(self.keys.clone(), |keys, it| keys.otherwise(Txn::new().when(it.clone())));
        let keys = Some(keys).filter(|keys| *keys != Txn::new());
        let request = pb::ExecuteRequest { keys, operations: self.operations.clone(), ..Default::default() };
        let response =
            self.client.execute(&request, Retry::IfNotApplied, self.client.nodes.timeout()).await?;

        let mut done = Committed {
            revision: response.header.map_or(0, |header| header.revision),
            keys: response.keys.unwrap_or_default(),
            message_ids: Vec::new(),
            entry_ids: Vec::new(),
        };
        for (at, outcome) in response.outcomes.into_iter().enumerate() {
            match (outcome.result, self.receipts.binary_search(&at).ok()) {
                (Some(Done::Failure(failure)), receipt) => {
                    return match refusal(failure) {
                        Error::StaleReceipt(_) => receipt.map(Outcome::StaleReceipt).ok_or_else(malformed),
                        error => Err(error),
                    };
                }
                (Some(Done::Queue(sent)), None) => {
                    done.message_ids.extend(sent.messages.into_iter().map(|message| message.id));
                }
                (Some(Done::Stream(appended)), None) => done.entry_ids.push(EntryId::decode(appended.id)),
                _ => {}
            }
        }
        if response.succeeded {
            return Ok(Outcome::Committed(done));
        }
        let failed = (0..probes.len()).find(|at| done.keys.txn(*at).is_some_and(|probe| !probe.succeeded));
        Ok(Outcome::ComparisonFailed(failed.unwrap_or(probes.len())))
    }
}

/// Whether a [`Transaction`] took effect and, if not, the first condition that failed. Comparisons are checked
/// before receipts.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
#[must_use = "the transaction may not have taken effect"]
pub enum Outcome {
    /// Everything took effect.
    Committed(Committed),
    /// Nothing changed, because this comparison is false. Comparisons are counted from 0.
    ComparisonFailed(usize),
    /// Nothing changed, because this acknowledgement's message or entries are no longer held. Acknowledgements
    /// are counted from 0.
    StaleReceipt(usize),
}

impl Outcome {
    /// Returns whether the transaction took effect.
    #[must_use]
    pub const fn is_committed(&self) -> bool {
        matches!(self, Self::Committed(_))
    }
}

/// The results of a [`Transaction`] that took effect.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct Committed {
    /// The revision of the keys afterwards.
    pub revision: i64,
    /// The responses to the operations on keys.
    pub keys: TxnResponse,
    /// The ids of the sent messages, in order.
    pub message_ids: Vec<String>,
    /// The ids of the appended entries, in order.
    pub entry_ids: Vec<EntryId>,
}
