//! The simulated network. It delays, drops, duplicates and partitions, but never forges a sender.

use quorate_core::{Body, wire};

use crate::{
    check::violation::{Broken, ensure},
    cluster::Envelope,
    engine::plan::{Delays, Plan},
    report::stats::{Count, Counts},
    rng::Rng,
};

/// The state of all links.
#[derive(Debug)]
pub(crate) struct Network {
    rng: Rng,
    nodes: usize,
    /// `cut[from * nodes + to]` is set if the link drops all messages.
    cut: Vec<bool>,
    /// For each link, the time until which messages are held back.
    clogged: Vec<u64>,
    /// A sample of old messages to deliver again.
    old: Vec<Envelope>,
}

impl Network {
    pub(crate) fn new(rng: Rng, nodes: usize) -> Self {
        let links = nodes * nodes;
        Self { rng, nodes, cut: vec![false; links], clogged: vec![0; links], old: Vec::new() }
    }

    /// Cuts or heals one direction of a link.
    pub(crate) fn set_cut(&mut self, from: usize, to: usize, cut: bool) {
        self.cut[from * self.nodes + to] = cut;
    }

    pub(crate) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut[from * self.nodes + to]
    }

    /// Holds back the messages on one direction of a link until `until`.
    pub(crate) fn clog(&mut self, from: usize, to: usize, until: u64) {
        let clogged = &mut self.clogged[from * self.nodes + to];
        *clogged = until.max(*clogged);
    }

    /// Heals all links.
    pub(crate) fn heal(&mut self) {
        self.cut.fill(false);
        self.clogged.fill(0);
        self.old.clear();
    }

    /// Sends a message, calling `arrive` with the time of each delivery. Returns the reason if a copy is
    /// lost.
    ///
    /// # Errors
    /// Fails if the message does not survive a round trip through the wire codec.
    pub(crate) fn send(
        &mut self,
        now: u64,
        envelope: Envelope,
        plan: &Plan,
        counts: &mut Counts,
        mut arrive: impl FnMut(u64, Envelope),
    ) -> Result<Option<&'static str>, Broken> {
        counts.bump(Count::Sent);
        let envelope = self.make_vague(envelope, plan, counts);
        let Some(envelope) = self.carry(envelope, plan, counts)? else { return Ok(Some("it was corrupted")) };
        let link = envelope.from * self.nodes + envelope.to;
        let copies = 1 + usize::from(self.rng.chance(plan.duplicate));
        if copies > 1 {
            counts.bump(Count::Duplicated);
        }
        let mut lost = None;
        for _ in 0..copies {
            if self.rng.chance(plan.loss) {
                counts.bump(Count::Lost);
                lost = Some("the network lost it");
            } else {
                let sent = now.max(self.clogged[link]);
                arrive(sent + self.delay(plan), envelope.clone());
            }
        }
        if plan.replay > 0.0 {
            if self.old.len() < 64 {
                self.old.push(envelope);
            } else {
                let at = self.rng.index(64);
                self.old[at] = envelope;
            }
            if self.rng.chance(plan.replay) {
                counts.bump(Count::Replayed);
                let at = self.rng.index(self.old.len());
                let again = self.old[at].clone();
                arrive(now + self.delay(plan), again);
            }
        }
        Ok(lost)
    }

    /// Returns the times at which the copies of a driver's greeting arrive.
    pub(crate) fn arrivals(&mut self, now: u64, from: usize, to: usize, plan: &Plan) -> Vec<u64> {
        let sent = now.max(self.clogged[from * self.nodes + to]);
        let copies = 1 + usize::from(self.rng.chance(plan.duplicate));

        let mut arrivals = Vec::new();
        for _ in 0..copies {
            if !self.rng.chance(plan.loss) {
                arrivals.push(sent + self.delay(plan));
            }
        }
        if self.rng.chance(plan.replay) {
            arrivals.push(sent + self.rng.below(10 * plan.election()));
        }
        arrivals
    }

    /// Sometimes weakens a conflict hint, as another release might.
    fn make_vague(&mut self, mut envelope: Envelope, plan: &Plan, counts: &mut Counts) -> Envelope {
        if matches!(envelope.message.body, Body::Conflict { .. }) && self.rng.chance(plan.vague) {
            counts.bump(Count::Vague);
            envelope.make_vague();
        }
        envelope
    }

    fn delay(&mut self, plan: &Plan) -> u64 {
        let mean = plan.delay_mean;
        plan.delay_min
            + match plan.delays {
                Delays::Exponential => self.rng.exponential(mean),
                Delays::Uniform => self.rng.below(2 * mean + 1),
                // One message in ten is much slower than the rest.
                Delays::TwoWays => {
                    let slow = self.rng.chance(0.1);
                    self.rng.exponential(if slow { 6 * mean } else { mean / 2 })
                }
                // A Pareto distribution with a finite mean.
                Delays::HeavyTailed => {
                    let unit = 1.0 - self.rng.unit();
                    ((mean as f64 / 2.0) / unit.max(1e-4).sqrt()) as u64
                }
            }
    }

    /// Passes some messages through the wire codec, and drops those that it corrupts.
    fn carry(
        &mut self,
        envelope: Envelope,
        plan: &Plan,
        counts: &mut Counts,
    ) -> Result<Option<Envelope>, Broken> {
        if !self.rng.chance(plan.as_bytes.max(plan.corrupt)) {
            return Ok(Some(envelope));
        }
        let frame = wire::encode(&envelope.message).into_bytes();
        if self.rng.chance(plan.corrupt) {
            counts.bump(Count::Corrupted);
            let mut damaged = frame.to_vec();
            for _ in 0..=self.rng.below(3) {
                let at = self.rng.index(damaged.len());
                damaged[at] ^= 1 << self.rng.below(8);
            }
            // The decoder must not panic. Its result is unused, because a real transport's checksum rejects
            // the frame.
            let _read_or_refused = wire::decode(&damaged);
            return Ok(None);
        }
        let decoded = wire::decode(&frame);
        ensure!(
            decoded.as_ref() == Ok(&envelope.message),
            "wire",
            "{:?} arrives as {decoded:?}",
            envelope.message
        );
        Ok(Some(envelope))
    }
}
