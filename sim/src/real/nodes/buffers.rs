//! Makes some of a node's buffers tiny, so that a light load fills them.

use quorate::Builder;

use crate::{
    Options,
    real::env::Fault,
    rng::{Purpose, Rng},
};

#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Buffers {
    /// About half of the buffers are tiny, which only makes the nodes slower.
    pub(crate) are_tiny: bool,
    /// A node refuses requests as overloaded once a few are waiting.
    pub(crate) has_short_queues: bool,
    /// The tiny buffers may limit the log to one entry per round trip.
    pub(crate) may_throttle: bool,
}

impl Buffers {
    /// Makes the buffers tiny with the probability `share`.
    pub(crate) fn draw(options: &Options, share: f64) -> Self {
        let mut rng = Rng::new(!options.seed, Purpose::Buffers);
        let are_tiny = rng.chance(share);

        // A test without crashes may expect every request to succeed.
        let may_crash = Fault::allowed(options.profile, &options.without).contains(&Fault::Crash);
        Self { are_tiny, has_short_queues: may_crash && rng.chance(0.2), may_throttle: true }
    }

    /// For clients that never stop. If they filled the log as fast as it can grow, no node could catch up.
    #[cfg(feature = "server")]
    pub(crate) const fn without_throttling(self) -> Self {
        Self { may_throttle: false, ..self }
    }

    /// A seed chooses the same sizes for all nodes.
    pub(crate) fn configure(self, mut builder: Builder, seed: u64) -> Builder {
        let mut rng = Rng::new(seed, Purpose::Buffers);
        let max_reads = rng.pick(&[2, 8]);
        let max_pending = rng.pick(&[4, 16]);

        if self.has_short_queues {
            builder = builder.config(|config| {
                config.limits.max_reads = max_reads;
                config.max_pending = max_pending;
            });
        }
        if self.are_tiny { self.shrink(builder, &mut rng) } else { builder }
    }

    fn shrink(self, builder: Builder, rng: &mut Rng) -> Builder {
        let builder = builder.event_buffer(rng.pick(&[1, 2, 16]));
        builder.config(|config| {
            let limits = &mut config.limits;
            let throttling = [
                (&mut limits.max_append_bytes, [1, 256]),
                (&mut limits.max_inflight_messages, [1, 2]),
                (&mut limits.max_inflight_bytes, [1, 1024]),
                (&mut limits.max_unpersisted_bytes, [1, 2048]),
            ];
            let others = [
                (&mut limits.max_cached_bytes, [0, 256]),
                (&mut limits.max_applying_bytes, [1, 512]),
                (&mut config.feed_bytes, [0, 256]),
            ];

            for (limit, tiny) in throttling.into_iter().filter(|_| self.may_throttle).chain(others) {
                if rng.chance(0.5) {
                    *limit = rng.pick(&tiny);
                }
            }
            if rng.chance(0.5) {
                config.snapshots.piece_bytes = 256;
            }
        })
    }
}
