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

/// The sampling interval.
const EVERY: Duration = Duration::from_secs(1);

/// Each group's last sample, with the version at which it was taken.
type Samples = BTreeMap<GroupId, (u64, GroupSample)>;

/// Runs until the host is gone.
pub(super) async fn run(host: Weak<Shared>, mut gauges: Gauges) {
    let mut ticks = interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut samples = Samples::new();
    loop {
        ticks.tick().await;
        let Some((handles, store)) = host.upgrade().map(|host| (host.groups.all(), host.store_queue()))
        else {
            return;
        };
        samples = sample_groups(samples, handles).await;
        gauges.publish(samples.iter().map(|(group, (_, sample))| (*group, sample)), store as u64);
    }
}

/// Refreshes the samples. Skips unchanged groups, so that thousands of idle ones are not woken. A group that
/// had queued work is sampled anyway, because the state machine, for example, can finish work without the
/// driver running.
async fn sample_groups(mut samples: Samples, handles: Vec<(GroupId, Arc<dyn GroupHandle>)>) -> Samples {
    let mut now = Samples::new();
    for (group, handle) in handles {
        // Read the version first, so that a concurrent change triggers another sample.
        let version = handle.version();
        let sample = match samples.remove(&group) {
            Some((before, sample)) if before == version && sample.queues == QueueSample::default() => {
                Some(sample)
            }
            _ => handle.sample().await,
        };
        now.extend(sample.map(|sample| (group, (version, sample))));
    }
    now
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
        assert_eq!(samples[&GroupId(1)].1.term, 1);
        assert_eq!(samples[&GroupId(2)].1.term, 5);
        samples = sample_groups(samples, handles().split_off(1)).await;
        assert!(!samples.contains_key(&GroupId(1)));
    }

    #[tokio::test]
    async fn group_is_sampled_until_its_queues_are_empty() {
        let handle = Arc::new(Stub::default());
        let handles = || -> Vec<(GroupId, Arc<dyn GroupHandle>)> { vec![(GroupId(1), handle.clone())] };
        handle.reads.store(3, Relaxed);
        let mut samples = sample_groups(Samples::new(), handles()).await;
        assert_eq!(samples[&GroupId(1)].1.queues.reads, 3);
        // They are answered without a turn.
        handle.reads.store(0, Relaxed);
        for _ in 0..3 {
            samples = sample_groups(samples, handles()).await;
            assert_eq!(samples[&GroupId(1)].1.queues.reads, 0);
        }
        assert_eq!(handle.asked.load(Relaxed), 2);
    }
}
