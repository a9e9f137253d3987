//! [`Node::while_leader`]: a task that runs on the leader alone.

use std::{fmt::Display, future::pending};

use bytes::Bytes;
use quorate_core::Term;
use tokio::time::{Instant, sleep};
use tracing::error;

use super::{Node, shared::NodeShared};
use crate::{
    apply::Typed,
    codec::printable,
    env::BoxedFuture,
    error::Stopped,
    problem::{Backoff, Problem, ProblemKind, catch_task},
};

impl<S: Typed> Node<S> {
    /// Runs `task` each time that this node becomes the leader, and cancels it when that leadership ends. Returns once
    /// the node has stopped. Call it on every node, usually in `tokio::spawn`.
    ///
    /// The task gets a **fenced** handle. Its proposals, and those of its clones, are applied only if this leadership
    /// appended them, and otherwise fail with [`Error::Deposed`](crate::Error::Deposed). So when a task starts, the
    /// state has all that earlier ones will ever write. Fence other systems yourself: a deposed leader's task can run
    /// for a moment beside its successor.
    ///
    /// If the task returns an error, it starts again after an election timeout. If it panics, that pause doubles each time,
    /// up to 60 election timeouts. Both are logged, and shown in the [status](crate::Status::problems). If it returns `Ok`,
    /// it runs again in this node's next leadership.
    ///
    /// After a restore or a recovery, no task runs before [`Node::resume`].
    ///
    /// ```
    /// # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
    /// # struct Counter(u64);
    /// # impl quorate::App for Counter {
    /// #     type Command = u64;
    /// #     type Reply = u64;
    /// #     fn apply(&mut self, amount: u64) -> u64 { self.0 += amount; self.0 }
    /// # }
    /// async fn count_seconds(leader: quorate::Node<Counter>) -> quorate::Result<()> {
    ///     loop {
    ///         leader.propose(1).await?;
    ///         tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    ///     }
    /// }
    ///
    /// # fn example(node: quorate::Node<Counter>) {
    /// tokio::spawn(node.while_leader(count_seconds));
    /// # }
    /// ```
    ///
    /// The returned future holds a handle, so stop the node with [`Node::shutdown`].
    pub fn while_leader<T, F, E>(&self, mut task: T) -> impl Future<Output = Stopped> + use<S, T, F, E>
    where
        T: FnMut(Self) -> F,
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let node = self.clone();
        async move {
            loop {
                let term = node.shared().context.term_as_leader();
                tokio::select! {
                    biased;
                    stopped = node.stopped() => return stopped,
                    () = node.shared().context.until_term_as_leader_is_not(term) => {}
                    () = node.lead(term, &mut task) => {}
                }
            }
        }
    }

    /// Runs `task` until it succeeds, if this node leads. Never returns.
    async fn lead<F, E>(&self, term: Option<Term>, task: &mut impl FnMut(Self) -> F)
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let Some(term) = term else { return pending().await };

        let shared = self.shared();
        let mut backoff = Backoff::new(shared.context.tick);

        // A test copy must not repeat the effects of its original.
        while shared.context.operations.is_paused() {
            sleep(shared.context.tick / 10).await;
        }

        loop {
            let has_settled = shared.has_settled(term).await;
            if !has_settled {
                sleep(shared.context.tick).await;
                continue;
            }

            let run = async { task(self.fenced(term)).await.map_err(|error| printable(error)) };
            match catch_task("a leader task", run).await {
                Ok(Ok(())) => break,
                Ok(Err(error)) => {
                    shared.report_leader_task(&format!("failed: {error}"));
                    sleep(shared.context.tick).await;
                }
                Err(panic) => {
                    shared.report_leader_task(&panic.to_string());
                    backoff.wait().await;
                }
            }
        }

        pending::<()>().await;
    }
}

impl NodeShared {
    fn report_leader_task(&self, outcome: &str) {
        let advice = "It will start again. If it keeps failing, correct it";
        let problem = Problem::new(ProblemKind::Task, format!("the leader's task {outcome}"), advice);
        error!(node = %self.context.raft.id(), "{problem}");
        self.monitor.problems.note("leads", problem);
    }

    /// Returns `true` once all that earlier tasks have proposed is applied, or never will be.
    fn has_settled(&self, term: Term) -> BoxedFuture<'_, bool> {
        Box::pin(async move {
            let deadline = Instant::now() + self.submitter.limits().timeout;

            // Commit an empty command. A read would not wait for a command of this term that has yet to be committed.
            self.submitter.submit_fenced(Bytes::new(), term, deadline).await.is_ok()
        })
    }
}
