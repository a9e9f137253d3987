//! Reports and corrects a replicated clock that is ahead of the nodes' clocks (decision 48).

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::{Control, Ticker};
use crate::{
    error::{Error, Result},
    formation::CLOCK_TOLERANCE,
    problem::{Problem, ProblemKind},
};

impl Ticker {
    /// Implements [`Status::clock_skew`](crate::Status::clock_skew).
    pub(crate) fn clock_skew(&self) -> Option<Duration> {
        let confirmed = self.envelopes.clock.now(None)?;
        let skew = self.stopwatch.replicated_time().saturating_sub(confirmed);
        Some(Duration::from_secs(skew.as_secs()))
    }

    /// Describes a condition of the clock that may need an operator.
    pub(crate) fn clock_problem(&self) -> Option<Problem> {
        let envelopes = &self.envelopes;
        let problem = |what: String, advice: &str| Some(Problem::new(ProblemKind::Clock, what, advice));

        match self.clock_skew() {
            None if envelopes.uses_context => {
                let what = format!("commands wait, because {}", envelopes.clock.problem());
                problem(what, "Check that the nodes reach each other, and that their clocks are right")
            }
            Some(skew) if skew > CLOCK_TOLERANCE => {
                let what = format!("the service's time is {} s ahead of the nodes' clocks", skew.as_secs());
                problem(
                    what,
                    "If those are right, run `quorate cluster reset-clock` or call `Node::reset_clock`",
                )
            }
            None | Some(_) => {
                let error = envelopes.clock.own_error().filter(|error| *error > CLOCK_TOLERANCE)?;
                let what = format!(
                    "this node's clock differs from its peers' by {} s, and is ignored",
                    error.as_secs()
                );
                problem(what, "Correct it")
            }
        }
    }

    /// Implements [`Node::reset_clock`](crate::Node::reset_clock).
    pub(crate) async fn reset_clock(&self) -> Result<()> {
        let envelopes = &self.envelopes;
        let began = Instant::now();
        let deadline = began + self.node.submitter.timeout();

        if !envelopes.uses_context {
            return Err(Error::Refused("this application has no `Context`, and so no clock to reset".into()));
        }

        // The operator may have corrected the clocks a moment ago, so no earlier survey counts.
        if timeout_at(deadline, envelopes.clock.until_confirmed(Some(began))).await.is_err() {
            return Err(Error::Unavailable(envelopes.clock.problem()));
        }
        self.node.submitter.submit_alone(Control::ResetClock(()).into(), deadline).await?;

        if let Err(error) = self.node.raft.read_stale(|_| ()).await {
            return Err(Error::Unknown(format!("it is unknown whether the clock was reset: {error}")));
        }
        Ok(())
    }
}
