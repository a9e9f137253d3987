//! The history of client operations.

use bytes::Bytes;

/// One client operation, from invocation to reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Completed {
    /// The client's number.
    pub client: usize,
    /// The command or query that the workload generated.
    pub op: Bytes,
    /// `true` for a command, `false` for a query.
    pub write: bool,
    /// The invocation time in µs.
    pub invoked: u64,
    /// The reply time in µs, or `None` if the outcome is unknown.
    pub returned: Option<u64>,
    /// The log index at which the command was applied or the query was served, if known.
    pub index: Option<u64>,
    /// The machine's reply.
    pub reply: Option<Bytes>,
}

/// Records operations as they begin and end.
#[derive(Clone, Debug, Default)]
pub(crate) struct History(Vec<Completed>);

impl History {
    /// Records an invocation, and returns the operation's number.
    pub(crate) fn invoke(&mut self, client: usize, op: Bytes, write: bool, now: u64) -> usize {
        let index = None;
        self.0.push(Completed { client, op, write, invoked: now, returned: None, index, reply: None });
        self.0.len() - 1
    }

    /// Records the log index at which an operation took effect. Later calls, for retries, are ignored.
    pub(crate) fn effect(&mut self, op: usize, at: u64) {
        if let Some(op) = self.0.get_mut(op) {
            op.index.get_or_insert(at);
        }
    }

    /// Records an operation's reply. Later replies are ignored.
    pub(crate) fn returned(&mut self, op: usize, reply: Bytes, now: u64) {
        if let Some(op) = self.0.get_mut(op).filter(|op| op.returned.is_none()) {
            op.returned = Some(now);
            op.reply = Some(reply);
        }
    }

    /// Returns all operations in invocation order, including those without a reply.
    #[must_use]
    pub(crate) fn completed(&self) -> &[Completed] {
        &self.0
    }
}
