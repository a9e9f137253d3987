//! How many requests may be on their way to a peer at a time.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_core::GroupId;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit},
    time::timeout,
};

/// No more are on their way than the peer serves, if it has the same limits: those that wait leave streams for others. Of each group there is
/// an eighth less: one whose state machine is stuck keeps what it has taken, and the others go on.
#[derive(Debug)]
pub(crate) struct Turns {
    all: Semaphore,
    /// How many may wait, beside those on their way.
    waiting: Semaphore,
    each: usize,
    /// What the groups may take yet that have taken something.
    groups: Mutex<BTreeMap<GroupId, Arc<Semaphore>>>,
}

/// May be on its way, until it is dropped.
#[derive(Debug)]
pub(crate) struct Turn<'a> {
    turns: &'a Turns,
    group: GroupId,
    own: Option<OwnedSemaphorePermit>,
    _one: SemaphorePermit<'a>,
}

impl Turns {
    pub(crate) fn new(all: u32, waiting: u32) -> Self {
        let (all, waiting) = (all as usize, waiting as usize);
        Self {
            all: Semaphore::new(all),
            waiting: Semaphore::new(waiting),
            each: all - all / 8,
            groups: Mutex::default(),
        }
    }

    /// Waits until one more of this group may be on its way, unless too many wait already, or for too long: why not is the error.
    pub(crate) async fn take(&self, group: GroupId, patience: Duration) -> Result<Turn<'_>, String> {
        let share = self.groups().entry(group).or_insert_with(|| Arc::new(Semaphore::new(self.each))).clone();
        if let (Ok(own), Ok(one)) = (share.clone().try_acquire_owned(), self.all.try_acquire()) {
            return Ok(Turn { turns: self, group, own: Some(own), _one: one });
        }
        let _place = self.waiting.try_acquire().map_err(|_full| "too many requests wait for their turn")?;
        let turn = timeout(patience, async {
            let own = share.acquire_owned().await?;
            Ok(Turn { turns: self, group, own: Some(own), _one: self.all.acquire().await? })
        });
        // In a box, or those that don't wait would have room for it, too.
        match Box::pin(turn).await {
            Ok(turn) => turn.map_err(|closed: tokio::sync::AcquireError| closed.to_string()),
            Err(_elapsed) => Err(format!("no turn has come within {patience:?}")),
        }
    }

    fn groups(&self) -> MutexGuard<'_, BTreeMap<GroupId, Arc<Semaphore>>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut groups = self.turns.groups();
        self.own = None;
        // Who waits for it has it, too.
        if groups.get(&self.group).is_some_and(|share| Arc::strong_count(share) == 1) {
            groups.remove(&self.group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_millis(10);

    #[tokio::test(start_paused = true)]
    async fn one_group_leaves_some_to_the_others() {
        let turns = Turns::new(16, 4);
        let (stuck, other) = (GroupId(1), GroupId(2));
        let mut taken = Vec::new();
        for _ in 0..14 {
            taken.push(turns.take(stuck, PATIENCE).await.unwrap());
        }
        assert_eq!(turns.take(stuck, PATIENCE).await.unwrap_err(), "no turn has come within 10ms");
        let others = [turns.take(other, PATIENCE).await.unwrap(), turns.take(other, PATIENCE).await.unwrap()];
        turns.take(other, PATIENCE).await.unwrap_err();
        drop(others);
        assert_eq!(turns.groups().len(), 1, "nothing is kept of those that have nothing");
        let (next, ()) = tokio::join!(turns.take(stuck, PATIENCE), async { drop(taken.pop()) });
        drop((next.unwrap(), taken));
        assert!(turns.groups().is_empty());
        assert_eq!(turns.all.available_permits(), 16);
    }
}
