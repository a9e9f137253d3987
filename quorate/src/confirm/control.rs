//! The log entries by which the members confirm a state. The tags are part of the log and snapshot formats.

use bytes::Bytes;

use super::{Report, Verdict};
use crate::codec::{message::control_entry, names::Application};

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Control {
    /// Makes every replica hash its state at this entry.
    #[prost(message, tag = "1")]
    Compare(()),
    #[prost(message, tag = "7")]
    Report(Report),
    #[prost(message, tag = "10")]
    Announce(Announcement),
    #[prost(message, tag = "14")]
    Verdict(Verdict),
    #[prost(message, tag = "18")]
    Pause(SetPause),
}

/// What a member says about the release that it runs.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Announcement {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    /// The highest version whose migration has passed its dry run.
    #[prost(uint32, tag = "2")]
    pub(crate) offers: u32,
    /// Whether a switch needs the operator's word.
    #[prost(bool, tag = "3")]
    pub(crate) is_manual: bool,
    #[prost(message, required, tag = "4")]
    pub(crate) application: Application,
    /// Its build, or [`STOPPING`](super::STOPPING). It is 0 in a [`legacy`](crate::legacy) entry.
    #[prost(fixed64, tag = "6")]
    pub(crate) build: u64,
    /// The leader says that the member does not answer. Only `node` is set then.
    #[prost(bool, tag = "7")]
    pub(crate) is_silent: bool,
}

/// Begins a [`Pause`](super::Pause), whose fields these are, or ends one.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct SetPause {
    /// The index of the pause that it ends, or 0. The entry has no effect once that pause has ended.
    #[prost(uint64, tag = "1")]
    pub(crate) ends: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) node: u64,
    #[prost(bool, tag = "3")]
    pub(crate) keeps_state: bool,
    #[prost(bool, tag = "4")]
    pub(crate) may_have_diverged: bool,
    #[prost(fixed64, optional, tag = "5")]
    pub(crate) rollback: Option<u64>,
}

#[derive(prost::Message)]
struct Frame {
    #[prost(oneof = "Control", tags = "1, 7, 10, 14, 18")]
    control: Option<Control>,
}

impl Control {
    pub(crate) fn end_pause(index: u64) -> Self {
        Self::Pause(SetPause { ends: index, ..SetPause::default() })
    }

    /// Decodes what follows the marker. Returns `None` if it is another kind of entry.
    pub(crate) fn read(message: &[u8]) -> Option<Self> {
        <Frame as prost::Message>::decode(message).ok()?.control
    }
}

impl From<Control> for Bytes {
    fn from(control: Control) -> Self {
        control_entry(&Frame { control: Some(control) })
    }
}
