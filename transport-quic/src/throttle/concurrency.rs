//! Limits the number of requests in flight to a peer.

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

/// Keeps the requests in flight within what a peer with the same limits serves, so that waiting requests do
/// not occupy streams. One group may use at most seven eighths of the permits: a group with a stuck state
/// machine keeps its permits, but the others can proceed.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimiter {
    total: Semaphore,
    /// Limits the requests that wait for a permit.
    waiting: Semaphore,
    per_group: usize,
    /// The remaining permits of each group that holds any.
    groups: Mutex<BTreeMap<GroupId, Arc<Semaphore>>>,
}

/// Allows one request to be in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct Permit<'a> {
    limiter: &'a ConcurrencyLimiter,
    group: GroupId,
    group_permit: Option<OwnedSemaphorePermit>,
    _total_permit: SemaphorePermit<'a>,
}

impl ConcurrencyLimiter {
    pub(crate) fn new(total: u32, waiting: u32) -> Self {
        let (total, waiting) = (total as usize, waiting as usize);
        Self {
            total: Semaphore::new(total),
            waiting: Semaphore::new(waiting),
            per_group: total - total / 8,
            groups: Mutex::default(),
        }
    }

    /// Waits for a permit for `group`. Fails with the reason if too many requests are waiting or `max_wait`
    /// elapses.
    pub(crate) async fn acquire(&self, group: GroupId, max_wait: Duration) -> Result<Permit<'_>, String> {
        let share =
            self.groups().entry(group).or_insert_with(|| Arc::new(Semaphore::new(self.per_group))).clone();
        if let (Ok(group_permit), Ok(total_permit)) =
            (share.clone().try_acquire_owned(), self.total.try_acquire())
        {
            return Ok(Permit {
                limiter: self,
                group,
                group_permit: Some(group_permit),
                _total_permit: total_permit,
            });
        }
        let _place =
            self.waiting.try_acquire().map_err(|_full| "too many requests are waiting to be sent")?;
        let permit = timeout(max_wait, async {
            let group_permit = share.acquire_owned().await?;
            Ok(Permit {
                limiter: self,
                group,
                group_permit: Some(group_permit),
                _total_permit: self.total.acquire().await?,
            })
        });
        // Boxed, so that this state does not enlarge the futures that do not wait.
        match Box::pin(permit).await {
            Ok(permit) => permit.map_err(|closed: tokio::sync::AcquireError| closed.to_string()),
            Err(_elapsed) => Err(format!("no request slot became free within {max_wait:?}")),
        }
    }

    fn groups(&self) -> MutexGuard<'_, BTreeMap<GroupId, Arc<Semaphore>>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut groups = self.limiter.groups();
        self.group_permit = None;
        // Waiters also hold a reference to the group's semaphore.
        if groups.get(&self.group).is_some_and(|share| Arc::strong_count(share) == 1) {
            groups.remove(&self.group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_WAIT: Duration = Duration::from_millis(10);

    #[tokio::test(start_paused = true)]
    async fn one_group_cannot_take_all_slots() {
        let limiter = ConcurrencyLimiter::new(16, 4);
        let (stuck, other) = (GroupId(1), GroupId(2));
        let mut taken = Vec::new();
        for _ in 0..14 {
            taken.push(limiter.acquire(stuck, MAX_WAIT).await.unwrap());
        }
        assert_eq!(
            limiter.acquire(stuck, MAX_WAIT).await.unwrap_err(),
            "no request slot became free within 10ms"
        );
        let others = [
            limiter.acquire(other, MAX_WAIT).await.unwrap(),
            limiter.acquire(other, MAX_WAIT).await.unwrap(),
        ];
        limiter.acquire(other, MAX_WAIT).await.unwrap_err();
        drop(others);
        assert_eq!(limiter.groups().len(), 1, "nothing is kept of those that have nothing");
        let (next, ()) = tokio::join!(limiter.acquire(stuck, MAX_WAIT), async { drop(taken.pop()) });
        drop((next.unwrap(), taken));
        assert!(limiter.groups().is_empty());
        assert_eq!(limiter.total.available_permits(), 16);
    }
}
