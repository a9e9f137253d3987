//! Keeps a run's [`Timeline`], and counts its commits and elections.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use quorate_core::{Index, RoleKind};
use quorate_runtime_tokio::Leadership;
use tokio::sync::watch;

use crate::{
    Count,
    real::env::{Run, lock},
    report::timeline::{Event, Kind, Timeline},
};

pub(crate) struct EventLog {
    run: Arc<Run>,
    timeline: Mutex<Timeline>,
    /// The highest commit index of each cluster.
    commits: Mutex<BTreeMap<u64, Index>>,
}

impl EventLog {
    pub(crate) fn new(run: &Arc<Run>) -> Arc<Self> {
        Arc::new(Self { run: run.clone(), timeline: Mutex::default(), commits: Mutex::default() })
    }

    /// Records an event of the host in `slot`, or of the whole cluster.
    pub(crate) fn record(&self, slot: impl Into<Option<usize>>, kind: Kind, text: impl Into<String>) {
        let event = Event { at: self.run.now(), slot: slot.into(), kind, text: text.into() };

        // Other tasks may run for an instant after a failure.
        if !self.run.is_over() {
            lock(&self.timeline).push(event);
        }
    }

    pub(crate) fn timeline(&self) -> Timeline {
        lock(&self.timeline).clone()
    }

    pub(crate) fn note_commit(&self, cluster: u64, commit: Index) {
        let mut commits = lock(&self.commits);
        let known = commits.entry(cluster).or_default();
        self.run.add(Count::Commits, commit.0.saturating_sub(known.0));
        *known = commit.max(*known);
    }

    /// Records when the node in `slot` gains and loses the leadership, until it stops.
    pub(crate) async fn follow(&self, slot: usize, mut leadership: watch::Receiver<Leadership>) {
        let mut led = None;
        loop {
            let now = *leadership.borrow_and_update();
            let leads = (now.role == RoleKind::Leader).then_some(now.term);
            match leads {
                _ if leads == led => {}
                Some(term) => {
                    self.run.count(Count::Elections);
                    self.record(slot, Kind::Elected, format!("leads in term {}", term.0));
                }
                None => self.record(slot, Kind::Deposed, "no longer leads"),
            }

            led = leads;
            if leadership.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Names directed links between slots, as in "between nodes 1 and 2, and from node 3 to 1".
pub(crate) fn describe_links(links: &[(usize, usize)]) -> String {
    let describe = |&(from, to): &(usize, usize)| match links.contains(&(to, from)) {
        true => (from < to).then(|| format!("between nodes {} and {}", from + 1, to + 1)),
        false => Some(format!("from node {} to {}", from + 1, to + 1)),
    };
    links.iter().filter_map(describe).collect::<Vec<_>>().join(", and ")
}
