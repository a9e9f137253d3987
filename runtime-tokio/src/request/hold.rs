//! How the driver tells the inbox to hold requests back for a larger batch. `driver::batching` decides when.

/// A batch of this many commands or bytes does not wait for the previous commit: the leader can write it while
/// the followers write the previous batch.
const FULL_COMMANDS: usize = 128;
const FULL_BYTES: usize = 64 << 10;

/// The requests that stay in the inbox without waking the driver.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Hold {
    pub(crate) proposals: HoldProposals,
    /// Applies to linearizable reads only.
    pub(crate) reads: bool,
}

/// How long proposals are held.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum HoldProposals {
    #[default]
    No,
    /// Until they fill a batch, or the driver releases them.
    UntilFull,
    /// Until the driver releases them.
    UntilReleased,
}

impl HoldProposals {
    /// Returns whether this many queued proposals stay held.
    pub(crate) const fn holds(self, proposals: usize, bytes: usize) -> bool {
        match self {
            Self::No => false,
            Self::UntilFull => proposals < FULL_COMMANDS && bytes < FULL_BYTES,
            Self::UntilReleased => true,
        }
    }
}

/// Counts of the requests that can be batched.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Backlog {
    pub(crate) proposals: usize,
    /// Linearizable reads only.
    pub(crate) reads: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_batch_is_released() {
        let full = |proposals, bytes| !HoldProposals::UntilFull.holds(proposals, bytes);
        assert_eq!(
            [full(1, 100), full(127, 10_000), full(128, 10_000), full(1, 70_000)],
            [false, false, true, true]
        );
    }
}
