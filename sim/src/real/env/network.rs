//! The links between slots: cuts, delays and the fate of each packet. It knows nothing of nodes or connections.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{sync::Notify, time::timeout};

use super::{Run, lock, sleep};
use crate::{
    Count,
    rng::{Purpose, Rng},
};

/// How long a lost packet takes to be sent again, in µs.
const RETRANSMISSION: u64 = 50_000;

pub(crate) struct Network {
    run: Arc<Run>,
    /// The least one-way delay, in µs.
    latency: u64,
    state: Mutex<State>,
    changed: Notify,
}

struct State {
    /// The number of faults that cut each direction of a link. They may overlap.
    cuts: BTreeMap<(usize, usize), u32>,
    /// How often each slot's connections were reset.
    resets: BTreeMap<usize, u64>,
    weather: Weather,
    rng: Rng,
}

/// The faults that affect all links.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Weather {
    pub(super) loss: f64,
    pub(super) duplicates: f64,
    pub(super) corruption: f64,
    /// The longest extra delay, in µs.
    pub(super) jitter: u64,
}

impl State {
    fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts.get(&(from, to)).is_some_and(|cuts| *cuts > 0)
    }
}

impl Network {
    pub(crate) fn new(run: &Arc<Run>, latency: u64) -> Arc<Self> {
        let (cuts, resets, rng) = (BTreeMap::new(), BTreeMap::new(), run.rng(Purpose::Network));
        let state = Mutex::new(State { cuts, resets, weather: Weather::default(), rng });
        Arc::new(Self { run: run.clone(), latency, state, changed: Notify::new() })
    }

    /// Cuts the directed `links`, or undoes one such call.
    pub(crate) fn set_cut(&self, links: &[(usize, usize)], cut: bool) {
        for link in links {
            let mut state = lock(&self.state);
            let cuts = state.cuts.entry(*link).or_default();
            *cuts = if cut { *cuts + 1 } else { *cuts - 1 };
        }
        self.changed.notify_waiters();
    }

    /// Breaks the current connections of `slot`.
    pub(super) fn reset(&self, slot: usize) {
        *lock(&self.state).resets.entry(slot).or_default() += 1;
        self.changed.notify_waiters();
    }

    pub(super) fn change_weather(&self, change: impl FnOnce(&mut Weather)) {
        change(&mut lock(&self.state).weather);
    }

    /// Sends an unreliable packet. Calls `arrives` with the delay in µs of each copy that is not lost, and with a
    /// random number if that copy is corrupted.
    pub(super) fn datagram(&self, from: usize, to: usize, mut arrives: impl FnMut(u64, Option<u64>)) {
        let state = &mut *lock(&self.state);
        if state.is_cut(from, to) {
            return self.run.count(Count::Cut);
        }
        let State { weather, rng, .. } = state;
        if rng.chance(weather.loss) {
            return self.run.count(Count::Lost);
        }
        let duplicated = rng.chance(weather.duplicates);
        for _ in 0..=u8::from(duplicated) {
            arrives(
                self.latency + rng.below(weather.jitter),
                rng.chance(weather.corruption).then(|| rng.next()),
            );
        }
        self.run.add(Count::Duplicated, duplicated.into());
    }

    /// Waits until reliably sent data has arrived, which takes as long as the link is cut.
    pub(crate) async fn cross(&self, from: usize, to: usize) {
        self.until(|state| !state.is_cut(from, to)).await;
        let delay = {
            let State { weather, rng, .. } = &mut *lock(&self.state);
            self.latency
                + rng.below(weather.jitter)
                + if rng.chance(weather.loss) { RETRANSMISSION } else { 0 }
        };
        sleep(delay).await;
    }

    /// Waits until a connection between two slots breaks: it is reset, or cut in either direction for `idle`.
    pub(crate) async fn broken(&self, a: usize, b: usize, idle: Duration) {
        let resets = |state: &State| [a, b].map(|slot| state.resets.get(&slot).copied());
        let before = resets(&lock(&self.state));
        let is_reset = |state: &State| resets(state) != before;
        let is_cut = |state: &State| state.is_cut(a, b) || state.is_cut(b, a);
        loop {
            self.until(|state| is_reset(state) || is_cut(state)).await;
            let healed = timeout(idle, self.until(|state| is_reset(state) || !is_cut(state))).await;
            if healed.is_err() || is_reset(&lock(&self.state)) {
                return;
            }
        }
    }

    async fn until(&self, holds: impl Fn(&State) -> bool) {
        while !holds(&lock(&self.state)) {
            self.changed.notified().await;
        }
    }
}
