//! Optional extensions of a service: stateful clients, a background task on each node, and an auditor that
//! follows the log. Such clients handle retries themselves, without sessions.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::{Instant, Term};

use super::{Op, Random, Replica};
use crate::{
    check::violation::{Broken, Verdict},
    report::stats::Counts,
};

/// Factories for the extensions of a service.
#[derive(Clone)]
pub(crate) struct Extensions {
    pub(crate) stateful: Arc<dyn Fn() -> Box<dyn StatefulClients> + Send + Sync>,
    pub(crate) task: Arc<dyn Fn() -> Box<dyn BackgroundTask> + Send + Sync>,
    /// Takes the maximum clock drift in parts per million.
    pub(crate) auditor: Arc<dyn Fn(u64) -> Box<dyn Auditor> + Send + Sync>,
}

/// Clients whose next operation depends on earlier replies.
pub(crate) trait StatefulClients: Send {
    /// Generates a client's next operation: a read if `read` is set, and a command otherwise.
    fn next(&mut self, client: usize, read: bool, random: &mut Random) -> Op;

    /// Reports that an operation was sent. Not every generated operation is.
    fn begun(&mut self, client: usize, op: &Bytes);

    /// Reports that an operation ended, with or without a reply.
    fn ended(&mut self, client: usize, op: &Bytes, reply: Option<&Bytes>);
}

/// A task that runs beside a core. Each process gets a new one.
pub(crate) trait BackgroundTask: Send {
    /// Returns a command to propose, if any. Called periodically while the node leads, but not until the
    /// previous command has ended or timed out.
    fn next(&mut self, term: Term, machine: &dyn Replica, now: Instant) -> Option<Bytes>;
}

/// Checks the committed log against facts that the state machine cannot know, such as true time.
pub(crate) trait Auditor: Send {
    /// Checks a command that the reference state machine has applied at true time `now`, before any node.
    /// `jumped` is the total forward jump of all clocks so far, in µs.
    fn committed(
        &mut self,
        now: u64,
        jumped: u64,
        command: &Bytes,
        reply: &Bytes,
        machine: &dyn Replica,
        counts: &mut Counts,
    ) -> Verdict;

    /// Checks a node's state machine after an apply or restore. `dice` holds random bits derived from the
    /// node and index.
    fn visited(&mut self, machine: &dyn Replica, dice: u64, counts: &mut Counts) -> Verdict;

    /// Returns whether background activity remains in a cluster that has been idle and led since `since`.
    /// Fails if that activity should have finished by `now`.
    fn goes_on(&self, since: u64, now: u64) -> Result<bool, Broken>;
}
