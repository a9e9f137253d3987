//! The redb database: its record formats, and how logs are written, read and recovered.

pub(crate) mod handle;
pub(crate) mod reader;
pub(crate) mod record;
pub(crate) mod recovery;
pub(crate) mod writer;
