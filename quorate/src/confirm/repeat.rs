//! [`Repeat`]: which steps a replica executes a second time, to compare the results (decision 67).

/// Which steps are executed twice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Repeat {
    None,
    /// A few. A difference is only reported, because the peers may not have tried that step.
    Samples,
    /// Those of a sole voter's earlier run. A difference is only reported, because the step may have been shown.
    Replay,
    /// A sole voter is its own second replica, so a difference fails the step.
    All,
}

impl Repeat {
    pub(crate) const fn is_for_sole_voter(self) -> bool {
        matches!(self, Self::Replay | Self::All)
    }
}
