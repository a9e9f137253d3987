//! The wire protocol: versions, framing and close codes. The crate documentation specifies the formats.

pub(crate) mod code;
pub(crate) mod framing;
pub(crate) mod stream_io;
pub(crate) mod version;
