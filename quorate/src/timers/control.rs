//! The log entry that corrects the clock. Its tag is part of the log format.

use bytes::Bytes;

use crate::codec::message::control_entry;

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Control {
    /// Sets the clock to the time in the entry's envelope.
    #[prost(message, tag = "5")]
    ResetClock(()),
}

#[derive(prost::Message)]
struct Frame {
    #[prost(oneof = "Control", tags = "5")]
    control: Option<Control>,
}

impl Control {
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
