//! [`KeyLimits`]: the proposer's part. It checks a key, and turns the replica's refusals into errors.

use std::time::Duration;

use bytes::Bytes;

use super::{
    header::{Header, NO_ROOM, REPLY_NOT_KEPT, REUSED, id_of},
    lookup::MAX_REPLY_BYTES,
};
use crate::error::{Error, Result};

const MAX_KEY_BYTES: usize = 255;
const MAX_LIFETIME: Duration = Duration::from_secs(366 * 86_400);

/// See [`Builder::remember_keys`](crate::Builder::remember_keys).
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyLimits {
    pub(crate) lifetime: Duration,
    pub(crate) count: u32,
}

impl KeyLimits {
    pub(crate) const DEFAULT: Self = Self { lifetime: Duration::from_secs(3600), count: 1_000_000 };

    pub(crate) fn validate(self) -> Result<(), String> {
        let Self { lifetime, count } = self;
        if !(Duration::from_secs(1)..=MAX_LIFETIME).contains(&lifetime) {
            return Err(format!(
                "remember_keys: the lifetime is {lifetime:?}, but must be from 1 s to 366 days"
            ));
        }
        if count == 0 {
            return Err("remember_keys: the number of keys must be at least 1".into());
        }
        Ok(())
    }

    pub(crate) fn header(self, key: &[u8], command_hash: u64) -> Result<Header> {
        let bytes = key.len();
        if !(1..=MAX_KEY_BYTES).contains(&bytes) {
            return Err(Error::Refused(format!(
                "the idempotency key has {bytes} bytes, but must have from 1 to {MAX_KEY_BYTES}"
            )));
        }

        let lifetime_seconds = u32::try_from(self.lifetime.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
        Ok(Header { key: id_of(key), command_hash, lifetime_seconds, max_keys: self.count })
    }

    /// Turns a reply that stands for no command's result into an error.
    pub(crate) fn check_reply(self, reply: Bytes) -> Result<Bytes> {
        match &reply[..] {
            REUSED => Err(Error::KeyReused),
            NO_ROOM => Err(Error::Unavailable(format!(
                "the command was not applied, because the cluster remembers {} idempotency keys already. Retry once \
                 some have expired; see `Builder::remember_keys`",
                self.count
            ))),
            REPLY_NOT_KEPT => Err(Error::Reply(format!(
                "it had more than {MAX_REPLY_BYTES} bytes, so it was not kept with its idempotency key"
            ))),
            _ => Ok(reply),
        }
    }
}
