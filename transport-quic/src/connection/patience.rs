//! [`Patience`]: how long a peer may be silent before it is reported.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// What has been learned counts half as much after this long.
const HALF_LIFE: Duration = Duration::from_secs(600);

/// Learns from the silences that have ended with an answer. They come from a busy machine or a firewall's reload, and
/// are likely to recur.
#[derive(Debug, Default)]
pub(crate) struct Patience(Mutex<Option<(Duration, Instant)>>);

impl Patience {
    /// Returns twice the longest recent silence, or `least`.
    pub(super) fn at_least(&self, least: Duration) -> Duration {
        least.max(self.longest() * 2)
    }

    pub(super) fn learn(&self, silence: Duration) {
        if silence > self.longest() {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((silence, Instant::now()));
        }
    }

    fn longest(&self) -> Duration {
        let Some((silence, at)) = *self.0.lock().unwrap_or_else(PoisonError::into_inner) else {
            return Duration::ZERO;
        };
        silence.mul_f64(0.5_f64.powf(at.elapsed().div_duration_f64(HALF_LIFE)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn doubles_the_longest_silence_and_forgets_it_slowly() {
        let millis = Duration::from_millis;
        let patience = Patience::default();
        patience.learn(millis(40));
        assert_eq!(patience.at_least(millis(150)), millis(150));

        patience.learn(millis(400));
        patience.learn(millis(100));
        assert_eq!(patience.at_least(millis(150)), millis(800));

        tokio::time::advance(HALF_LIFE).await;
        assert_eq!(patience.at_least(millis(150)), millis(400));
    }
}
