//! What a service may have beside its machine and its workload: clients that remember, somebody on each node who has commands of
//! its own, and an auditor who follows the log. Sessions are no part of that: such clients look after themselves.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::{Instant, Term};

use super::{Op, Random, Replica};
use crate::{
    check::violation::{Broken, Verdict},
    report::stats::Counts,
};

/// All of them, for one run each.
#[derive(Clone)]
pub(crate) struct Company {
    pub(crate) crew: Arc<dyn Fn() -> Box<dyn Crew> + Send + Sync>,
    pub(crate) attendant: Arc<dyn Fn() -> Box<dyn Attendant> + Send + Sync>,
    /// Is told how much faster or slower clocks may go, in parts per million.
    pub(crate) auditor: Arc<dyn Fn(u64) -> Box<dyn Auditor> + Send + Sync>,
}

/// Clients whose next operation depends on what they were answered.
pub(crate) trait Crew: Send {
    /// What a client may ask for next; a read or a command, as it is wanted.
    fn next(&mut self, client: usize, read: bool, random: &mut Random) -> Op;

    /// It asks for that: not all that it might have is asked for.
    fn begun(&mut self, client: usize, op: &Bytes);

    /// That is over: with an answer, or nobody will know.
    fn ended(&mut self, client: usize, op: &Bytes, reply: Option<&Bytes>);
}

/// Somebody in a process beside its core; there is a new one with each process.
pub(crate) trait Attendant: Send {
    /// While the node leads, it looks in now and then: at the machine as it is, and at the node's clock. Is something to be
    /// replicated? It is asked again when it is known what became of that, or after a while.
    fn next(&mut self, term: Term, machine: &dyn Replica, now: Instant) -> Option<Bytes>;
}

/// Follows the committed log, and knows what the machine can't know of itself.
pub(crate) trait Auditor: Send {
    /// A command is applied for the first time, at `now`, by the machine that follows the log; some node will be next.
    /// `jumped`: by how many µs clocks have been set forward so far, all together.
    fn committed(
        &mut self,
        now: u64,
        jumped: u64,
        command: &Bytes,
        reply: &Bytes,
        machine: &dyn Replica,
        counts: &mut Counts,
    ) -> Verdict;

    /// A node's machine has applied something, or was restored. `dice` are random bits that follow from where that is.
    fn visited(&mut self, machine: &dyn Replica, dice: u64, counts: &mut Counts) -> Verdict;

    /// Nobody asks for anything any more, since `since`, and somebody leads: is there something that goes on by itself? When it
    /// must be over, it is an error.
    fn goes_on(&self, since: u64, now: u64) -> Result<bool, Broken>;
}
