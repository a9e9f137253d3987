//! [`Step`]: names one command or timer in the log. The tags are part of the log and archive formats.

/// One command or timer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(crate) struct Step {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    /// Its position among the steps of that log entry.
    #[prost(uint32, tag = "2")]
    pub(crate) position: u32,
}

impl Step {
    /// Returns a position that follows all steps of the entry at `index`.
    pub(crate) const fn end_of(index: u64) -> Self {
        Self { index, position: u32::MAX }
    }

    /// Returns the last position before this step.
    pub(crate) const fn previous(self) -> Self {
        match self.position.checked_sub(1) {
            Some(position) => Self { position, ..self },
            None => Self::end_of(self.index.saturating_sub(1)),
        }
    }
}
