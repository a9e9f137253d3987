//! While a disk is full, tries a command on a copy of the state in memory, to see whether it frees space (decision 58).
//!
//! Only a command that makes the state smaller is admitted, so those that are cannot use up the reserve.

use std::{cmp::Ordering, collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout_at},
};

use super::shared::NodeShared;
use crate::{
    env::{BoxedFuture, backup_file::blocking},
    error::{Error, Result},
};

/// After a trial has found that a command adds data, similar ones are refused without one for this many times its duration.
/// Otherwise the writes that clients keep repeating would leave no turn for a delete.
const REFUSAL_FACTOR: u32 = 20;

/// Commands are similar if they have the same variant and about the same size.
type Shape = (Option<String>, u32);

/// Until when each shape is refused. The lock is held during a trial, so there is one copy at a time.
#[derive(Default)]
pub(super) struct Trials(Arc<Mutex<BTreeMap<Shape, Instant>>>);

impl NodeShared {
    /// `command` is `None` if the state cannot try it.
    pub(super) fn admit_on_full_disk(
        &self,
        variant: Option<String>,
        command: Option<Bytes>,
        deadline: Instant,
    ) -> BoxedFuture<'_, Result<()>> {
        Box::pin(async move {
            let Ok(result) = timeout_at(deadline, self.run_trial(variant, command)).await else {
                let why = "the command was not applied: a voter's disk is full, and there was no time to find out \
                    whether the command frees space";
                return Err(Error::Unavailable(why.into()));
            };
            result
        })
    }

    async fn run_trial(&self, variant: Option<String>, command: Option<Bytes>) -> Result<()> {
        let command = command.ok_or(Error::NoSpace)?;
        let shape = (variant, command.len().max(1).ilog2());

        let mut refused = self.trials.0.clone().lock_owned().await;
        refused.retain(|_, until| *until > Instant::now());
        if refused.contains_key(&shape) {
            return Err(Error::NoSpace);
        }

        // A stale state may lack what the command deletes.
        self.context.raft.read(|_| ()).await?;

        let began = Instant::now();
        let trial = self.replica.read_slowly(|replica| replica.begin_trial(command)).await.flatten();
        let trial = trial.ok_or(Error::NoSpace)?;

        // The job holds the lock, because it goes on if its caller is cancelled.
        let job = move || match trial() {
            Some(Ordering::Less) => Ok(()),
            // A delete that has found nothing says nothing about the next one.
            Some(Ordering::Equal) => Err(Error::NoSpace),
            Some(Ordering::Greater) | None => {
                refused.insert(shape, Instant::now() + began.elapsed() * REFUSAL_FACTOR);
                Err(Error::NoSpace)
            }
        };

        // A thread would make a simulation irreproducible.
        let is_simulated = self.context.dir.is_none();
        if is_simulated { job() } else { blocking(job).await }
    }
}
