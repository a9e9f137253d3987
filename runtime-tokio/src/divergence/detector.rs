//! Connects a [`Comparison`] to the apply worker and the transport, and publishes the divergences that it
//! finds.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, Once, Weak},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{GroupId, Index, NodeId, StateMachine};
use tokio::{sync::watch, time::timeout};
use tracing::{error, warn};

use super::{Agreement, Comparison, Divergence, Origin, Report, Stride, accepted};
use crate::{
    host::{self, lock},
    telemetry::metrics::Meter,
    transport::{BoxFuture, ForwardError, forward},
    types::{error::Refusal, machine::AnyMachine},
};

/// The timeout for sending a report. A lost report does no harm, because the next one repeats its hashes.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Compares one replica with the others of its group.
pub(crate) struct DivergenceDetector {
    group: GroupId,
    stride: Stride,
    host: Arc<host::Shared>,
    meter: Arc<Meter>,
    found: Findings,
    state: Mutex<State>,
    /// Limits the warning about a missing hash to one.
    warned: Once,
}

/// The channels on which a detector publishes its results.
#[derive(Clone, Default)]
pub(crate) struct Findings {
    pub(crate) divergences: watch::Sender<Vec<Divergence>>,
    pub(crate) agreement: watch::Sender<Agreement>,
}

struct State {
    comparison: Comparison,
    others: Vec<NodeId>,
    /// Peers with a report in flight. Each has at most one.
    busy: BTreeSet<NodeId>,
    /// Peers that have not been sent the newest report.
    behind: BTreeSet<NodeId>,
    stopped: bool,
}

impl DivergenceDetector {
    /// Creates the detector for the replica of `group` on `host`, whose state comes from `origin`.
    pub(crate) fn new(
        group: GroupId,
        stride: Stride,
        origin: Origin,
        members: Vec<NodeId>,
        host: Arc<host::Shared>,
        meter: Arc<Meter>,
        found: Findings,
    ) -> Arc<Self> {
        let comparison = Comparison::new(host.id, origin, members.iter().copied());
        let state = Mutex::new(State {
            comparison,
            others: others(host.id, members),
            busy: BTreeSet::new(),
            behind: BTreeSet::new(),
            stopped: false,
        });
        Arc::new(Self { group, stride, host, meter, found, state, warned: Once::new() })
    }

    /// Returns whether the state must be hashed after this entry.
    pub(crate) fn is_due(&self, applied: Index) -> bool {
        self.stride.next(applied) == applied
    }

    /// Hashes `machine`, which has applied `index`, and compares it with the other replicas.
    pub(crate) fn hash(self: &Arc<Self>, machine: &AnyMachine, index: Index) {
        match machine.state_hash() {
            Some(hash) => self.compare_and_report(index, hash),
            None if machine.is_tidy() => self.warn_of_missing_hash(index),
            // The hash may be unavailable until deferred cleanup is done.
            None => {}
        }
    }

    /// Compares the local `hash` at `index` and reports it to all peers. Never blocks.
    fn compare_and_report(self: &Arc<Self>, index: Index, hash: u64) {
        let mut state = lock(&self.state);
        let found = state.comparison.own(index, hash);
        let idle = state.mark_all_behind();
        self.publish(state, &found);

        if self.host.transport.is_some() {
            for to in idle {
                let _detached = self.host.runtime.spawn(send_reports(Arc::downgrade(self), to));
            }
        }
    }

    /// Warns, the first time only, that the state machine had no hash to compare at `index`.
    fn warn_of_missing_hash(&self, index: Index) {
        self.warned.call_once(|| {
            warn!(
                node = %self.host.id, group = %self.group, %index,
                "`compare_state_every` is set, but the state machine returned no hash, so divergence is not \
                 detected; `state_hash` is missing or has failed"
            );
        });
    }

    /// Updates the members.
    pub(crate) fn members(&self, members: Vec<NodeId>) {
        let mut state = lock(&self.state);
        state.comparison.members(members.iter().copied());
        state.others = others(self.host.id, members);
    }

    /// Notes that the state was restored from a snapshot at `to`.
    pub(crate) fn restored(&self, to: Index, members: Vec<NodeId>) {
        let mut state = lock(&self.state);
        state.comparison.restored(to);
        self.publish(state, &[]);
        self.members(members);
    }

    /// Stops sending reports.
    pub(crate) fn stop(&self) {
        lock(&self.state).stopped = true;
    }

    /// Handles a peer's [report](Report::is_report), and returns the response.
    pub(crate) fn take(&self, from: NodeId, request: &[u8]) -> Bytes {
        let report = match Report::decode(request) {
            Ok(report) => report,
            Err(error) => {
                let node = self.host.id;
                warn!(%node, group = %self.group, %from, %error, "report refused");
                let why = format!("node {node} can't read the report: {error}");
                return forward::encode_answer(Err(Refusal::Other(why)));
            }
        };

        let mut state = lock(&self.state);
        let found = state.comparison.report(from, &report);
        self.publish(state, found.as_slice());
        accepted()
    }

    /// Publishes new divergences, and updates to earlier ones. Releases the lock before it logs them.
    fn publish(&self, state: MutexGuard<'_, State>, found: &[Divergence]) {
        // Count first, so that a watcher sees the metric already updated.
        for _ in found {
            self.meter.diverged();
        }

        let all = state.comparison.divergences();
        if !all.is_empty() {
            self.found.divergences.send_if_modified(|published| {
                let changed = published != all;
                if changed {
                    all.clone_into(published);
                }
                changed
            });
        }

        let agreement = state.comparison.agreement();
        self.found.agreement.send_if_modified(|published| {
            let changed = *published != agreement;
            *published = agreement;
            changed
        });
        drop(state);

        for divergence in found {
            let Divergence { node: other, last_equal, first_different, ours, theirs, minority } = divergence;
            error!(
                node = %self.host.id, group = %self.group, %other, %last_equal, %first_different,
                ours = format_args!("{ours:016x}"), theirs = format_args!("{theirs:016x}"), ?minority,
                "replica divergence: state differs from another replica's"
            );
        }
    }

    /// Starts sending the newest report to `to`. Returns `None` if that peer is up to date.
    fn send_next(&self, to: NodeId) -> Option<BoxFuture<Result<Bytes, ForwardError>>> {
        let mut state = lock(&self.state);
        let should_send = !state.stopped && state.behind.contains(&to);
        let Some(transport) = self.host.transport.as_ref().filter(|_| should_send) else {
            // The peer's task ends, so the next hash must start another.
            state.busy.remove(&to);
            return None;
        };

        state.behind.remove(&to);
        let report = state.comparison.to_send().encode();
        drop(state);

        Some(transport.forward(self.group, to, report))
    }
}

impl State {
    /// Marks all peers as needing the newest report. Returns those with no send in progress, which now count as busy.
    fn mark_all_behind(&mut self) -> Vec<NodeId> {
        if self.stopped {
            return Vec::new();
        }

        self.behind = self.others.iter().copied().collect();

        let mut idle = Vec::new();
        for &peer in &self.others {
            let was_idle = self.busy.insert(peer);
            if was_idle {
                idle.push(peer);
            }
        }
        idle
    }
}

/// Sends reports to one peer until it has the newest. Does not keep the detector alive while waiting.
async fn send_reports(detector: Weak<DivergenceDetector>, to: NodeId) {
    while let Some(sending) = detector.upgrade().and_then(|detector| detector.send_next(to)) {
        // A failure is not retried, because the next report repeats these hashes.
        let _outcome = timeout(SEND_TIMEOUT, sending).await;
    }
}

fn others(me: NodeId, mut members: Vec<NodeId>) -> Vec<NodeId> {
    members.retain(|id| *id != me);
    members
}
