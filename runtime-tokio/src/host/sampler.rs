//! Samples the groups periodically to update the gauges.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_core::GroupId;
use tokio::time::{MissedTickBehavior, interval};

use super::{GroupHandle, Shared};
use crate::telemetry::metrics::{Gauges, GroupSample, QueueSample};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

type Samples = BTreeMap<GroupId, LastSample>;

/// A group's last sample.
struct LastSample {
    /// The group's version when the sample was taken.
    version: u64,
    sample: GroupSample,
}

impl LastSample {
    /// Returns whether the sample still describes a group that is now at `version`.
    fn is_current(&self, version: u64) -> bool {
        // The state machine, for example, can finish queued work without the driver running.
        let had_queued_work = self.sample.queues != QueueSample::default();
        self.version == version && !had_queued_work
    }
}

/// Runs until the host is gone.
pub(super) async fn run(host: Weak<Shared>, mut gauges: Gauges) {
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut samples = Samples::new();

    loop {
        ticks.tick().await;

        let Some(shared) = host.upgrade() else { return };
        let handles = shared.groups.all();
        let store_queue_len = shared.store_queue_len();
        // Waiting for the groups must not keep the host alive.
        drop(shared);

        samples = sample_groups(samples, handles).await;
        gauges.publish(samples.iter().map(|(group, last)| (*group, &last.sample)), store_queue_len as u64);
    }
}

/// Refreshes the samples. Skips unchanged groups, so that thousands of idle ones are not woken.
async fn sample_groups(mut previous: Samples, handles: Vec<(GroupId, Arc<dyn GroupHandle>)>) -> Samples {
    let mut samples = Samples::new();
    for (group, handle) in handles {
        // Read the version first, so that a concurrent change triggers another sample.
        let version = handle.version();
        let sample = match previous.remove(&group) {
            Some(last) if last.is_current(version) => Some(last.sample),
            _ => handle.sample().await,
        };

        if let Some(sample) = sample {
            samples.insert(group, LastSample { version, sample });
        }
    }
    samples
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::host::stub::Stub;

    #[tokio::test]
    async fn idle_group_is_not_sampled_again() {
        let (idle, busy) = (Arc::new(Stub::default()), Arc::new(Stub::default()));
        let handles = || -> Vec<(GroupId, Arc<dyn GroupHandle>)> {
            vec![(GroupId(1), idle.clone()), (GroupId(2), busy.clone())]
        };
        let mut samples = Samples::new();
        for _ in 0..5 {
            busy.version.fetch_add(1, Relaxed);
            samples = sample_groups(samples, handles()).await;
        }
        assert_eq!((idle.asked.load(Relaxed), busy.asked.load(Relaxed)), (1, 5));
        // It is still told about; one that is gone is not.
        assert_eq!(samples[&GroupId(1)].sample.term, 1);
        assert_eq!(samples[&GroupId(2)].sample.term, 5);
        samples = sample_groups(samples, handles().split_off(1)).await;
        assert!(!samples.contains_key(&GroupId(1)));
    }

    #[tokio::test]
    async fn group_is_sampled_until_its_queues_are_empty() {
        let handle = Arc::new(Stub::default());
        let handles = || -> Vec<(GroupId, Arc<dyn GroupHandle>)> { vec![(GroupId(1), handle.clone())] };
        handle.reads.store(3, Relaxed);
        let mut samples = sample_groups(Samples::new(), handles()).await;
        assert_eq!(samples[&GroupId(1)].sample.queues.reads, 3);
        // They are answered without a turn.
        handle.reads.store(0, Relaxed);
        for _ in 0..3 {
            samples = sample_groups(samples, handles()).await;
            assert_eq!(samples[&GroupId(1)].sample.queues.reads, 0);
        }
        assert_eq!(handle.asked.load(Relaxed), 2);
    }
}
