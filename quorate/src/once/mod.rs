//! DOC

mod header;
mod keys;

pub(crate) use header::{Header, KeyId, NO_ROOM, REPLY_NOT_KEPT, REUSED, id_of};
pub(crate) use keys::{KeyStore, Keys, Remembered};
